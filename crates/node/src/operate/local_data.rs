//! Keeps a command from dropping what a service has written outside a volume: it is refused, or a new volume gets the files.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_host::blocking::aside;
use embermesh_proto::v1;
use embermesh_proto::v1::operate_request::Command;
use embermesh_types::backup::LocalDatabases;
use embermesh_types::volume::Place;
use futures::{StreamExt as _, stream};
use tokio::time::timeout;
use tonic::Code;

use super::deploy::MOST_NODES;
use super::remote::{CALL_TIMEOUT, CALLS_AT_ONCE, Member};
use super::{Operations, OperatorError};
use crate::actions::ActionError;
use crate::actions::registry::entity::{Action, Entity};
use crate::actions::registry::wire;
use crate::containers::local_data::{SEARCH_TIMEOUT, Searched, advice, at_risk, shown};
use crate::peers::protocol::Feature;
use crate::volumes::seeding::Seeded;

/// For a peer that advertises no container of the service. It is asked only since gossip may be behind.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(1);
const SEED_TIMEOUT: Duration = Duration::from_mins(15);
const CANCEL_TIMEOUT: Duration = Duration::from_secs(60);
const IS_SILENT: &str = "That node does not answer: try again, or give `deploy --force` to go on without those files";

/// The containers that the nodes have of the published revisions of some services.
#[derive(Default)]
struct Survey {
    containers: Vec<(NodeId, Searched)>,
    /// The peers that advertise containers, and have not told of them.
    unsearched: Vec<Owner>,
}

struct Owner {
    node: NodeId,
    advertises_data: bool,
}

/// A volume for a service that had none.
pub(crate) struct Added {
    pub(crate) place: Place,
    pub(crate) seed: Option<Seed>,
    /// Where its files come from.
    pub(crate) note: Option<String>,
}

/// The container whose files a new volume begins with.
pub(crate) struct Seed {
    pub(crate) host_name: String,
    pub(crate) has_databases: bool,
    node: NodeId,
    command: v1::SeedVolumeCommand,
}

impl Operations {
    /// Comes before a change that replaces the containers of these services, which are of one namespace.
    pub(crate) async fn check_drops_no_data(&self, services: &[Arc<Action>]) -> Result<(), OperatorError> {
        let protected = Vec::from_iter(services.iter().filter(|service| service.protects_local_data()).cloned());
        self.containers_of(&protected).await.check(&protected, |_, _| false)
    }

    /// Comes before a secret gets another value, which replaces the containers that have the old one.
    pub(crate) async fn check_secret_drops_no_data(&self, namespace: &str, secret: &str) -> Result<(), OperatorError> {
        let gets_it = |action: &Action| action.namespace == namespace && action.secret_names().any(|it| it == secret);
        self.check_drops_no_data(&aside(|| self.actions.registry().all::<Action>(gets_it))).await
    }

    /// Those of the whole mesh. For a node that does not answer, its advert counts.
    pub(crate) async fn local_data(&self) -> Vec<LocalDatabases> {
        let mut services = aside(|| self.actions.registry().all::<Action>(Action::protects_local_data));
        services.sort_by(|one, other| one.namespace.cmp(&other.namespace));
        let mut all = Vec::new();
        for of_namespace in services.chunk_by(|one, other| one.namespace == other.namespace) {
            // A silent node's adverts may be gone after the survey.
            let owners = Vec::from_iter(of_namespace.iter().map(|service| self.owners_with_data(service)));
            let survey = self.containers_of(of_namespace).await;
            for (service, owners) in of_namespace.iter().zip(owners) {
                let mut containers = survey.containers.iter().map(|(_, found)| found);
                let found = containers.find(|it| it.service == service.name && !it.databases.is_empty());
                let risk = found.map(|found| at_risk(&found.container, &found.databases)).or_else(|| {
                    let silent = survey.unsearched.iter().find(|it| owners.contains(&(it.node.clone(), true)))?;
                    Some(format!("has written a database outside a volume on {}, which does not answer", silent.node))
                });
                all.extend(risk.map(|risk| LocalDatabases {
                    namespace: service.namespace.clone(),
                    service: service.name.clone(),
                    message: format!("{risk}: {}", advice(service)),
                }));
            }
        }
        all
    }

    /// A sentence if the service's containers have databases outside a volume.
    pub(crate) async fn warn_of_local_data(&self, service: &Action, node: &NodeId) -> Option<String> {
        let names = service.protects_local_data().then(|| [service.name.clone()])?;
        let found = self.containers.search.search_at(node, &service.namespace, &names, OTHERS_TIMEOUT).await?;
        let revision = service.revision.to_string();
        let found = found.iter().find(|it| it.revision == revision && !it.databases.is_empty())?;
        Some(format!("it {}: {}", at_risk(&found.container, &found.databases), advice(service)))
    }

    /// Finds or makes the volume of `new`, and seeds it from a container of the revision `before`. Unless `force`, it fails
    /// if a database would be left behind, or the volume could not be seeded.
    pub(crate) async fn add_volume(
        self: &Arc<Self>,
        before: Option<&Arc<Action>>,
        new: &Arc<Action>,
        paths: Vec<String>,
        force: bool,
    ) -> Result<Added, OperatorError> {
        let left = self.mesh_volumes().left_volume(new).await?;
        let before = Vec::from_iter(before.filter(|before| before.service().is_some()).cloned());
        if !before.is_empty() {
            self.membership.check_all_know(Feature::AddedVolume).map_err(OperatorError::Conflict)?;
        }
        let survey = self.containers_of(&before).await;
        let is_alike = before.iter().any(|before| before.runs_image() == new.runs_image());
        let source = survey.source().filter(|_| is_alike);
        // A command has nothing at a volume's path, so only its database is a reason to refuse.
        let is_needed = |has_data: bool| !force && (has_data || new.runs_image());
        if let Some(owner) = survey.unsearched.iter().find(|owner| is_needed(owner.advertises_data)) {
            return Err(OperatorError::Unavailable(format!(
                "the volume has to begin with the files of the container on {}. {IS_SILENT}",
                owner.node
            )));
        }
        let can_run = |node: &NodeId| self.fitting_nodes(new).contains(node);
        if let Some((node, found)) = source
            && left.is_none()
            && is_needed(!found.databases.is_empty())
            && !can_run(node)
        {
            return Err(OperatorError::Conflict(format!(
                "the volume has to begin with the files of the container on {node}, which can't run this version: add the \
                 volume first, and move the service afterwards. With --force it begins empty"
            )));
        }
        let source =
            source.filter(|(node, _)| left.as_ref().map_or_else(|| can_run(node), |left| left.term().node == *node));
        let check = |source: Option<&Searched>| {
            let is_carried = |found: &Searched, path: &str| {
                source.is_some_and(|source| source.container == found.container)
                    && (!new.runs_image() || paths.iter().any(|kept| Path::new(path).starts_with(kept)))
            };
            let checked = if force || !new.protects_local_data() { Ok(()) } else { survey.check(&before, is_carried) };
            checked.map_err(|refusal| beside_left_volume(refusal, left.as_ref()))
        };
        check(source.map(|(_, found)| found))?;
        let place = match &left {
            Some(left) => left.clone(),
            None => self.mesh_volumes().create_volume(new, source.map(|(node, _)| node.clone()), paths.clone()).await?,
        };
        let note = left
            .as_ref()
            .map(|left| format!("it gets the volume that an earlier service of this name has left on {}", left.node));
        let unseeded = Added { place, seed: None, note };
        let Some((node, found)) = source else { return Ok(unseeded) };
        let command = v1::SeedVolumeCommand {
            namespace: new.namespace.clone(),
            volume: unseeded.place.id.clone(),
            container: found.container.clone(),
            paths: paths.clone(),
            deployment: new.revision.to_string(),
        };
        let has_databases = !found.databases.is_empty();
        let mut seed = Seed { host_name: String::new(), has_databases, node: node.clone(), command: command.clone() };
        match Member::find(self, node.as_str())?.run(Command::SeedVolume(command), SEED_TIMEOUT).await {
            Ok(Some(Seeded { host_name })) => {
                seed.host_name = host_name;
                Ok(Added { seed: Some(seed), note: Some(note_of_seed(found, new)), ..unseeded })
            }
            Ok(None) => check(None).map(|()| unseeded),
            Err(error) if force => Ok(Added { note: Some(format!("its volume may begin empty: {error}")), ..unseeded }),
            Err(error) => {
                // Only the reply may have been lost.
                self.cancel_seeding(&seed).await;
                Err(error)
            }
        }
    }

    /// Returns whether the container is known to serve on. Its volume is empty again then.
    pub(crate) async fn cancel_seeding(self: &Arc<Self>, seed: &Seed) -> bool {
        let Ok(member) = Member::find(self, seed.node.as_str()) else { return false };
        member.run(Command::CancelSeeding(seed.command.clone()), CANCEL_TIMEOUT).await == Ok(true)
    }

    /// The paths that the service's image declares as `VOLUME`, and that its volume lacks. Only a node with the image knows them.
    pub(crate) async fn unkept_paths(&self, entry: &Arc<Action>) -> Result<Vec<String>, ActionError> {
        self.containers.loader.measure_bundles(entry).await;
        let mut obstacles = Vec::new();
        for node in self.trial_nodes(entry).into_iter().take(MOST_NODES) {
            match self.unkept_paths_at(&node, entry).await {
                Ok(Some(paths)) => return Ok(paths),
                Ok(None) => {}
                Err(why) => obstacles.push(format!("on {node}, {why}")),
            }
        }
        // If no node fits, the trial says why.
        if obstacles.is_empty() { Ok(Vec::new()) } else { Err(ActionError::NotTried(obstacles.join("; "))) }
    }

    /// `None` from a node of the preceding release, beside which a deployment has to go on.
    async fn unkept_paths_at(&self, node: &NodeId, entry: &Arc<Action>) -> Result<Option<Vec<String>>, String> {
        if node == self.context.id() {
            return self.containers.unkept_paths(entry).await.map(Some);
        }
        let request = v1::InspectImageRequest { entry: wire::encode(&Entity::Action(entry.clone())) };
        let mut client = self.membership.peers().client_for(node, request.entry.len()).ok_or("the node is gone")?;
        tokio::select! {
            reply = timeout(self.containers.trial_patience(entry) + CALL_TIMEOUT, client.inspect_image(request)) => match reply {
                Ok(Ok(reply)) => Ok(Some(reply.into_inner().unkept_paths)),
                Ok(Err(status)) if status.code() == Code::Unimplemented => Ok(None),
                Ok(Err(status)) => Err(status.message().to_owned()),
                Err(_) => Err("the node did not answer".to_owned()),
            },
            () = self.loss_of(node) => Err("the node is gone".to_owned()),
        }
    }

    /// Comes before a drain or a leave, which ends all containers here.
    pub(super) async fn check_has_no_local_data(&self) -> Result<(), OperatorError> {
        let all = self.containers.search.search_all().await;
        let Some(found) = all.iter().find(|found| !found.databases.is_empty()) else { return check_is_known(&all) };
        Err(OperatorError::Conflict(format!(
            "`{}` has written {} outside a volume, which would be lost: `embermesh doctor` on that node says how to keep it. \
             --force goes on all the same",
            found.service,
            shown(&found.databases)
        )))
    }

    fn fitting_nodes(&self, entry: &Arc<Action>) -> Vec<NodeId> {
        let spec = self.actions.catalog().spec(entry);
        self.context.driver().look(|core| core.placement().trial_nodes(&spec))
    }

    fn owners_with_data(&self, service: &Arc<Action>) -> Vec<(NodeId, bool)> {
        let spec = self.actions.catalog().spec(service);
        self.context.driver().look(|core| core.owners_with_data(&spec))
    }

    async fn containers_of(&self, services: &[Arc<Action>]) -> Survey {
        let Some(namespace) = services.first().map(|service| &service.namespace) else { return Survey::default() };
        let mut owners = BTreeMap::from([(self.context.id().clone(), false)]);
        for (peer, has_data) in services.iter().flat_map(|service| self.owners_with_data(service)) {
            *owners.entry(peer).or_default() |= has_data;
        }
        let names = &Vec::from_iter(services.iter().map(|service| service.name.clone()));
        let owners = &owners;
        let ask = |node: NodeId| async move {
            let reply_timeout = if owners.contains_key(&node) { SEARCH_TIMEOUT } else { OTHERS_TIMEOUT };
            let found = self.containers.search.search_at(&node, namespace, names, reply_timeout).await;
            (node, found)
        };
        let mut nodes = Vec::from_iter(self.membership.peers().live().into_iter().map(|(id, _)| id));
        nodes.push(self.context.id().clone());
        let is_published = |found: &Searched| {
            services
                .iter()
                .any(|service| service.name == found.service && service.revision.to_string() == found.revision)
        };
        // Gossip may show an owner that no call reaches.
        let unreached = owners.iter().filter(|(node, _)| !nodes.contains(node));
        let unsearched = unreached.map(|(node, &advertises_data)| Owner { node: node.clone(), advertises_data });
        let mut survey = Survey { unsearched: unsearched.collect(), ..Survey::default() };
        for (node, found) in stream::iter(nodes).map(ask).buffered(CALLS_AT_ONCE).collect::<Vec<_>>().await {
            match (found, owners.get(&node)) {
                (Some(found), _) => {
                    survey.containers.extend(found.into_iter().filter(is_published).map(|it| (node.clone(), it)))
                }
                (None, Some(&advertises_data)) => survey.unsearched.push(Owner { node, advertises_data }),
                (None, None) => {}
            }
        }
        survey
    }
}

impl Survey {
    /// The container that a new volume begins with.
    fn source(&self) -> Option<&(NodeId, Searched)> {
        self.containers.iter().max_by_key(|(_, found)| (!found.databases.is_empty(), found.requests))
    }

    /// Fails if a container has a database that is not carried on.
    fn check(
        &self,
        services: &[Arc<Action>],
        is_carried: impl Fn(&Searched, &str) -> bool,
    ) -> Result<(), OperatorError> {
        for (_, found) in &self.containers {
            let dropped = Vec::from_iter(found.databases.iter().filter(|path| !is_carried(found, path)).cloned());
            let service = services.iter().find(|service| service.name == found.service);
            if let Some(service) = service.filter(|_| !dropped.is_empty()) {
                return Err(OperatorError::Conflict(format!(
                    "this would drop {}, which `{}` has written outside a volume, in container {}: {}. With --force, `deploy`, `action rollback`, `action restart` and `secret set` drop it",
                    shown(&dropped),
                    service.name,
                    found.container,
                    advice(service)
                )));
            }
        }
        match self.unsearched.iter().find(|owner| owner.advertises_data) {
            Some(owner) => Err(OperatorError::Unavailable(format!(
                "this would drop a database that a container on {} has written outside a volume. {IS_SILENT}",
                owner.node
            ))),
            None => check_is_known(self.containers.iter().map(|(_, found)| found)),
        }
    }
}

fn check_is_known<'a>(containers: impl IntoIterator<Item = &'a Searched>) -> Result<(), OperatorError> {
    let Some(doubt) = containers.into_iter().find_map(Searched::doubt) else { return Ok(()) };
    Err(OperatorError::Unavailable(format!("{doubt}, which would be lost: try again, or go on with --force")))
}

fn beside_left_volume(refusal: OperatorError, left: Option<&Place>) -> OperatorError {
    let Some(left) = left else { return refusal };
    OperatorError::Conflict(format!(
        "{refusal}. But an earlier volume of this name is on {}: with --force the service gets that as it is, and \
         `embermesh volume delete` makes way for a new one",
        left.node
    ))
}

fn note_of_seed(source: &Searched, new: &Action) -> String {
    let container = &source.container;
    if new.runs_image() {
        format!("its volume begins with the files of container {container}")
    } else if source.databases.is_empty() {
        format!("its volume begins with the files that container {container} has written")
    } else {
        let databases = shown(&source.databases);
        format!(
            "its volume has the files of container {container}: the program has to look for {databases} in $EMBERMESH_VOLUME now"
        )
    }
}
