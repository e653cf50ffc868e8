//! Finds the databases that services write outside their volumes, and tells the core, which protects those containers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use embermesh_core::input::StartFailure;
use embermesh_core::output::{EndCause, LocalData};
use embermesh_core::{Input, NodeId};
use embermesh_engine::{Engine, EngineError};
use embermesh_proto::v1;
use embermesh_types::mesh_api::Problem;
use embermesh_types::text::shortened;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::LocalContainer;
use super::start::Failure;
use super::table::ContainerTable;
use crate::actions::registry::entity::Action;
use crate::context::Context;
use crate::peers::membership::Membership;

/// What `Inspect` is asked for.
pub(crate) const SUBJECT: &str = "databases";
/// How long a node has to tell of its containers.
pub(crate) const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);
/// A start waits only so long for a peer that is silent, which must not keep a service from scaling.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// The next start is tried at once, unless gossip has shown the data by then.
const RETRY_AFTER: Duration = Duration::from_millis(200);
const SEARCHES_AT_ONCE: usize = 8;
const PATHS_SHOWN: usize = 3;

/// One container of a service, after a search.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Searched {
    pub(crate) service: String,
    pub(crate) revision: String,
    pub(crate) container: String,
    pub(crate) databases: Vec<String>,
    pub(crate) requests: u64,
    /// Whether it may have served someone.
    is_used: bool,
    /// The search has failed or not ended in time, so `databases` are those of an earlier one.
    pub(crate) is_outdated: bool,
}

/// The scope of an `Inspect` call.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Search {
    services: Vec<String>,
    timeout: Duration,
}

/// What the searches know of one container.
#[derive(Debug, Default)]
pub(super) struct SearchState {
    /// Those that its last search has found outside a volume.
    databases: Mutex<Vec<String>>,
    /// It is not searched meanwhile, since its code is being copied, and its program may make files only for a moment.
    is_loading: AtomicBool,
    /// Held during a search.
    searching: tokio::sync::Mutex<()>,
}

/// Searches this node's containers, and asks peers to search theirs.
pub(crate) struct DatabaseSearch {
    engine: Arc<dyn Engine>,
    table: Arc<ContainerTable>,
    membership: Arc<Membership>,
    context: Arc<Context>,
}

impl DatabaseSearch {
    pub(super) fn new(
        engine: Arc<dyn Engine>,
        table: Arc<ContainerTable>,
        membership: Arc<Membership>,
        context: Arc<Context>,
    ) -> Self {
        Self { engine, table, membership, context }
    }

    /// The containers of these services at a node, which may be this one. `None` if it is silent for `reply_timeout`.
    /// A node that answers, and has not ended its search by then, gets the full time.
    pub(crate) async fn search_at(
        &self,
        node: &NodeId,
        namespace: &str,
        services: &[String],
        reply_timeout: Duration,
    ) -> Option<Vec<Searched>> {
        let found = self.ask(node, namespace, services, reply_timeout).await?;
        if reply_timeout >= SEARCH_TIMEOUT || !found.iter().any(|found| found.is_outdated) {
            return Some(found);
        }
        self.ask(node, namespace, services, SEARCH_TIMEOUT).await.or(Some(found))
    }

    async fn ask(
        &self,
        node: &NodeId,
        namespace: &str,
        services: &[String],
        reply_timeout: Duration,
    ) -> Option<Vec<Searched>> {
        // The rest of the time is for the reply, which tells a slow search from a silent node.
        let search = Search { services: services.to_vec(), timeout: reply_timeout * 2 / 3 };
        if node == self.context.id() {
            return Some(self.search_services(namespace, &search).await);
        }
        let mut client = self.membership.peers().client(node)?;
        let request = v1::InspectRequest {
            what: SUBJECT.to_owned(),
            namespace: namespace.to_owned(),
            scope: serde_json::to_vec(&search).unwrap_or_default(),
            ..Default::default()
        };
        let reply = timeout(reply_timeout, client.inspect(request)).await.ok()?.ok()?;
        serde_json::from_slice(&reply.get_ref().json).ok()
    }

    /// Leaves out the containers that are starting or ending.
    pub(crate) async fn search_services(&self, namespace: &str, search: &Search) -> Vec<Searched> {
        let is_wanted = |entry: &Action| entry.namespace == namespace && search.services.contains(&entry.name);
        self.search_those(is_wanted, search.timeout.min(SEARCH_TIMEOUT)).await
    }

    pub(crate) async fn search_all(&self) -> Vec<Searched> {
        self.search_those(|_| true, SEARCH_TIMEOUT).await
    }

    /// As of the last searches.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let problem = |local: &Arc<LocalContainer>| {
            let databases = Some(local.search.databases.lock().clone()).filter(|databases| !databases.is_empty())?;
            Some(Problem {
                found: format!("{}/{} {}", local.entry.namespace, local.entry.name, at_risk(&local.id, &databases)),
                mend: advice(&local.entry).to_owned(),
            })
        };
        self.table.read().values().filter_map(problem).collect()
    }

    /// Comes before the engine starts a container.
    pub(super) async fn admit_start(&self, container: u64) -> Result<(), Failure> {
        let Some(local) = self.table.get(container) else { return Ok(()) };
        local.search.is_loading.store(true, Ordering::Relaxed);
        self.check_is_no_duplicate(container, &local).await
    }

    /// Comes when a container is ready. It or another may have written a database during its start.
    pub(super) async fn admit_to_requests(
        &self,
        container: u64,
        local: &LocalContainer,
        is_trial: bool,
    ) -> Result<(), Failure> {
        local.search.is_loading.store(false, Ordering::Relaxed);
        if is_trial {
            timeout(START_TIMEOUT, self.search(container, local)).await.ok();
        }
        self.check_is_no_duplicate(container, local).await
    }

    /// Fails if another container of the service has a database, which this one would lack.
    async fn check_is_no_duplicate(&self, container: u64, local: &LocalContainer) -> Result<(), Failure> {
        let entry = &local.entry;
        if !entry.protects_local_data() {
            return Ok(());
        }
        let nodes = self.context.driver().look(|core| core.nodes_to_search(container));
        if nodes.is_empty() {
            return Ok(());
        }
        timeout(START_TIMEOUT, self.search(container, local)).await.ok();
        let services = std::slice::from_ref(&entry.name);
        let revision = &entry.revision.to_string();
        let search = async |node: NodeId| {
            let found = self.search_at(&node, &entry.namespace, services, START_TIMEOUT).await.unwrap_or_default();
            found.into_iter().filter(|found| found.revision == *revision).map(move |found| (found, node.clone()))
        };
        let searched = Vec::from_iter(join_all(nodes.into_iter().map(search)).await.into_iter().flatten());
        let data = Vec::from_iter(searched.iter().map(|(found, node)| (found.local_data(), node.clone())));
        if !self.context.driver().look(|core| core.must_give_way(container, &data)) {
            return Ok(());
        }
        let doubt = searched.iter().find_map(|(found, _)| found.doubt());
        sleep(RETRY_AFTER).await;
        Err((StartFailure::Busy, doubt.unwrap_or_else(|| EndCause::Duplicate.to_string())))
    }

    /// Returns whether the container's databases are known now.
    pub(super) async fn search(&self, container: u64, local: &LocalContainer) -> bool {
        let is_wanted = local.entry.protects_local_data() && local.runs_its_server();
        let Some(files) = self.engine.files().filter(|_| is_wanted) else { return true };
        // The result of an earlier search must not replace that of a later one.
        let _alone = local.search.searching.lock().await;
        let found = match files.databases(&local.id).await {
            Ok(found) => found,
            Err(EngineError::Unknown(_) | EngineError::Died(_)) => return true,
            Err(error) => {
                tracing::debug!(container = %local.id, %error, "cannot search the container for databases");
                return false;
            }
        };
        let databases = Vec::from_iter(found.iter().map(|path| path.display().to_string()));
        let has_local_data = !databases.is_empty();
        let before = std::mem::replace(&mut *local.search.databases.lock(), databases.clone());
        if before.is_empty() != has_local_data {
            return true;
        }
        if has_local_data {
            self.table
                .log_line(local, &format!("the service {}: {}", at_risk(&local.id, &databases), advice(&local.entry)));
        }
        self.context.step(Input::FilesSearched { container, has_local_data });
        true
    }

    async fn search_those(&self, is_wanted: impl Fn(&Action) -> bool, search_timeout: Duration) -> Vec<Searched> {
        let mut wanted = Vec::from_iter(self.table.read().clone());
        wanted.retain(|(_, local)| is_wanted(&local.entry) && local.runs_its_server());
        let mut writers = wanted.clone();
        writers.retain(|(_, local)| local.entry.protects_local_data() && local.may_have_written());
        let asked = Vec::from_iter(writers.iter().map(|(number, _)| *number));
        let search = |(number, local): (u64, Arc<LocalContainer>)| async move {
            self.search(number, &local).await.then_some(number)
        };
        let searches = stream::iter(writers).map(search).buffer_unordered(SEARCHES_AT_ONCE);
        let known: Vec<_> = searches.take_until(sleep(search_timeout)).collect().await;
        let searched = |(number, local): (u64, Arc<LocalContainer>)| {
            let local_data = self.context.driver().look(|core| core.local_data(number))?;
            Some(Searched {
                service: local.entry.name.clone(),
                revision: local.entry.revision.to_string(),
                container: local.id.to_string(),
                databases: local.search.databases.lock().clone(),
                requests: local.requests.load(Ordering::Relaxed),
                is_used: local_data == LocalData::Used,
                is_outdated: asked.contains(&number) && !known.contains(&Some(number)),
            })
        };
        wanted.into_iter().filter_map(searched).collect()
    }
}

impl LocalContainer {
    fn runs_its_server(&self) -> bool {
        self.entry.service().is_some()
            && !self.search.is_loading.load(Ordering::Relaxed)
            && !self.is_one_off.load(Ordering::Relaxed)
    }
}

impl Searched {
    /// A sentence if the container may have a database that is not known.
    pub(crate) fn doubt(&self) -> Option<String> {
        let Self { service, container, .. } = self;
        self.is_outdated.then(|| {
            format!("container {container} of `{service}` could not be searched for a database outside a volume")
        })
    }

    /// `None` if the search has failed.
    fn local_data(&self) -> Option<LocalData> {
        (!self.is_outdated).then_some(match (self.databases.is_empty(), self.is_used) {
            (true, _) => LocalData::None,
            (false, false) => LocalData::Unused,
            (false, true) => LocalData::Used,
        })
    }
}

/// The first of these paths, for a message.
pub(crate) fn shown(paths: &[String]) -> String {
    let first = paths.iter().take(PATHS_SHOWN).map(|path| format!("`{}`", shortened(path, 120).escape_debug()));
    Vec::from_iter(first).join(", ") + if paths.len() > PATHS_SHOWN { " and more" } else { "" }
}

pub(crate) fn at_risk(container: &str, databases: &[String]) -> String {
    format!("has written {} outside a volume, which ends with container {container}", shown(databases))
}

/// How a service keeps what it has written outside a volume.
pub(crate) fn advice(service: &Action) -> &'static str {
    match (service.volume().is_some(), service.runs_image()) {
        _ if service.stack().is_some() => {
            "copy that to one of the member's volumes with `embermesh exec`, have the Compose file use it there, and deploy with --force; or deploy with --disposable, if that is no data"
        }
        (false, true) => {
            "deploy it with `--volume FOLDER`, which begins with what the container has there; or with --disposable, if that is no data"
        }
        (false, false) => {
            "deploy it with --volume, which begins with the files that it has written, and have it use them in $EMBERMESH_VOLUME; or with --disposable, if that is no data"
        }
        (true, _) => {
            "copy that to $EMBERMESH_VOLUME with `embermesh exec`, and deploy a version that uses it there with --force; or deploy it with --disposable, if that is no data"
        }
    }
}
