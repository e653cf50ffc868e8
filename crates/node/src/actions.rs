//! Replicates actions and the other entities across the mesh. The node that makes a change pushes it to all live peers, and
//! `exchange` repairs missed updates.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::{ActionId, Input, NodeId, Revision};
use embermesh_engine::{Engine, EngineError, Runtime};
use embermesh_host::detached::Detached;
use embermesh_host::inbox::Inbox;
use embermesh_proto::v1;
use embermesh_store::{CodeError, StoredEntry};
use embermesh_types::action::{Collection, EntryRevision, Kind};
use embermesh_types::labels;
use embermesh_types::volume::Place;
use futures::future::join_all;
use tokio::task::coop::consume_budget;
use tokio::time::timeout;

use crate::actions::catalog::Catalog;
use crate::actions::registry::entity::{Action, CodeRef, Collected, Entity, Head, Program, Secret};
use crate::actions::registry::wire::{self, DecodeError};
use crate::actions::registry::{ActionChange, Change, Deleted, Draft, MAX_SEQUENCE_ACTIONS, Registry, RegistryError};
use crate::code::bundles::{BundleError, Bundles};
use crate::code::{Adding, CodeFiles};
use crate::config::Ceilings;
use crate::context::Context;
use crate::peers::Client;
use crate::peers::membership::Membership;
use crate::tenants::Tenants;

mod bundles;
pub(crate) mod catalog;
mod exchange;
pub(crate) mod parameters;
pub mod registry;
mod stack_secrets;
pub(crate) mod target;
mod urls;
pub(crate) mod variables;
mod warnings;

/// The timeout for pushing a change to a peer. Peers that miss the push learn of the change through gossip.
const PUSH: Duration = Duration::from_secs(1);
const LOOK_UP: Duration = Duration::from_secs(1);
/// For this long after its start a node waits for a first peer before it calls a name unknown.
const FIRST_PEER: Duration = Duration::from_secs(3);
/// How long to wait for a peer's entries to reach the disk. They are usable before that, and failed writes are retried.
const STORE: Duration = Duration::from_secs(1);
/// How long a user's request waits for code. The download goes on for the next one.
const CODE: Duration = Duration::from_secs(60);

/// Tells why no container could start new code of that kind and `main`. It may block its thread.
pub type CodeCheck = fn(Kind, &str, &[u8]) -> Result<(), String>;

/// The entities of the mesh, as this node changes and finds them.
pub(crate) struct Actions {
    /// The namespaces and entry names of schedules with a new revision.
    pub(crate) changed_schedules: Inbox<(String, String)>,
    tenants: Arc<Tenants>,
    bundles: Arc<Bundles>,
    catalog: Arc<Catalog>,
    code_files: Arc<CodeFiles>,
    engine: Arc<dyn Engine>,
    check_code: CodeCheck,
    membership: Arc<Membership>,
    context: Arc<Context>,
}

/// Why an action can't be changed.
#[derive(Debug, thiserror::Error)]
pub enum ActionError {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(transparent)]
    Code(#[from] CodeError),
    #[error(transparent)]
    Bundle(#[from] BundleError),
    #[error("this node can't run the action: {0}")]
    Unsupported(#[from] EngineError),
    #[error("{0}")]
    BadCode(String),
    #[error("the action fits no node: {0}")]
    FitsNoNode(String),
    /// `outcome` says what has become of the service and its data.
    #[error("{outcome}. {error}")]
    TrialFailed { outcome: String, error: String, logs: Vec<String> },
    #[error(
        "no node could finish the trial of the new revision, so it is not deployed: {0}. `action update` and `action rollback --force` need no trial"
    )]
    NotTried(String),
    #[error(
        "the new revision is not deployed, and has not run, since its volume can't be kept as a snapshot first: {0}. \
         With --force, `deploy`, `action rollback` and `restore` go on without one"
    )]
    NoSnapshot(String),
    #[error("the new revision is not deployed: {0}")]
    DropsData(String),
    /// `traces` says what the deployment may have left.
    #[error("{cause}. {traces}")]
    Unpublished { cause: Box<Self>, traces: String },
    #[error(
        "the release command of an earlier deployment is still under way: `action logs` shows it; deploy again after its end"
    )]
    Releasing,
    #[error("the change was aborted: this node is going down")]
    GoingDown,
}

impl Actions {
    pub(crate) fn new(
        catalog: Arc<Catalog>,
        code_files: Arc<CodeFiles>,
        engine: Arc<dyn Engine>,
        check_code: CodeCheck,
        membership: Arc<Membership>,
        context: Arc<Context>,
    ) -> Self {
        Self {
            changed_schedules: Inbox::default(),
            tenants: Arc::new(Tenants::new(context.clone())),
            bundles: Arc::new(Bundles::new(code_files.clone(), catalog.clone())),
            catalog,
            code_files,
            engine,
            check_code,
            membership,
            context,
        }
    }

    pub(crate) fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }

    pub(crate) fn code_files(&self) -> &Arc<CodeFiles> {
        &self.code_files
    }

    pub(crate) fn bundles(&self) -> &Arc<Bundles> {
        &self.bundles
    }

    pub(crate) fn tenants(&self) -> &Arc<Tenants> {
        &self.tenants
    }

    pub(crate) fn registry(&self) -> &Registry {
        self.catalog.registry()
    }

    pub(crate) fn ceilings(&self) -> Ceilings {
        self.context.limits().ceilings_or(self.membership.default_ceilings())
    }

    pub(crate) fn publish_digest(&self) {
        self.membership.publish_registry(self.registry().digest());
    }

    /// Creates or updates an entity, and pushes it to all live peers. Only an action takes `code`.
    pub(crate) async fn put(
        self: &Arc<Self>,
        namespace: &str,
        name: &str,
        mut change: Change,
        code: Option<Bytes>,
        overwrite: bool,
    ) -> Result<Entity, ActionError> {
        let has_new_code = code.is_some();
        let _held = self.spread_named_bundles(namespace, name, &mut change).await?;
        let entity = self.put_here(namespace, name, change, code, overwrite).await?;
        let spread = async {
            if let Some(code) = Action::of(&entity).and_then(|action| action.code()).filter(|_| has_new_code) {
                self.code_files.spread_new(&code.hash).await;
            }
        };
        tokio::join!(self.push_to_peers(std::slice::from_ref(&entity)), spread);
        Ok(entity)
    }

    /// Like `put`, for a caller that tells the peers itself.
    pub(crate) async fn put_here(
        self: &Arc<Self>,
        namespace: &str,
        name: &str,
        change: Change,
        code: Option<Bytes>,
        overwrite: bool,
    ) -> Result<Entity, ActionError> {
        let entry =
            self.change_with(namespace, name, change, code, move |registry, namespace, name, change, now_ms| {
                match overwrite {
                    true => registry.update(namespace, name, change, true, now_ms),
                    false => registry.create(namespace, name, change, now_ms),
                }
            });
        let entry = entry.await?;
        self.report_revision(&entry);
        Ok(entry)
    }

    pub(crate) async fn draft(
        self: &Arc<Self>,
        namespace: &str,
        name: &str,
        change: ActionChange,
        code: Option<Bytes>,
    ) -> Result<Draft, ActionError> {
        self.change_with(namespace, name, change.into(), code, Registry::draft).await
    }

    /// Makes a draft the action's revision. Spread its code first, so that the loss of this node can't strand it.
    pub(crate) async fn publish(
        self: &Arc<Self>,
        draft: Draft,
        tried_on: Option<NodeId>,
    ) -> Result<Entity, ActionError> {
        self.look_up_at_peers(&draft.entry.namespace, &draft.entry.name).await;
        let (actions, now_ms) = (self.clone(), self.context.wall_ms());
        let publish = move |catalog: &Catalog| {
            Ok(catalog.registry().publish(&draft, tried_on.as_ref().map(NodeId::as_str), now_ms)?)
        };
        Detached::new(async move {
            let entry = actions.catalog().on_disk(publish).await?;
            actions.report_revision(&entry);
            actions.push_to_peers(std::slice::from_ref(&entry)).await;
            Ok(entry)
        })
        .await
    }

    /// Sends a service's requests to the node that has its volume now.
    pub(crate) async fn relocate(self: &Arc<Self>, service: ActionId, place: Place) -> Result<(), ActionError> {
        self.look_up_at_peers(service.namespace(), service.name()).await;
        let now_ms = self.context.wall_ms();
        let relocate = move |catalog: &Catalog| {
            Ok(catalog.registry().relocate(service.namespace(), service.name(), place, now_ms)?)
        };
        if let Some(entry) = self.catalog().on_disk(relocate).await? {
            self.report_revision(&entry);
            self.push_to_peers(&[entry]).await;
        }
        Ok(())
    }

    /// Has peers make their copies of a revision's code.
    pub(crate) async fn spread_code(self: &Arc<Self>, entry: &Action) {
        if let Some(code) = entry.code() {
            self.code_files.spread_new(&code.hash).await;
        }
        self.spread_bundles(entry).await;
    }

    /// Checks and stores the code of a change, and passes the change to the registry.
    async fn change_with<T: Send + 'static>(
        self: &Arc<Self>,
        namespace: &str,
        name: &str,
        mut change: Change,
        code: Option<Bytes>,
        apply: impl FnOnce(&Registry, &str, &str, Change, u64) -> Result<T, RegistryError> + Send + 'static,
    ) -> Result<T, ActionError> {
        // The entry and the entries it refers to may exist only at peers so far.
        let before = self.find_action(namespace, name).await;
        if let Change::Action(change) = &change {
            self.check_labels(change, before.as_deref())?;
            self.check_host_name(change, before.as_deref())?;
            self.check_stacks_are_known(change, before.as_deref())?;
            self.registry().set_default_ceilings(self.membership.default_ceilings());
        }
        let references = change.needs().iter().take(MAX_SEQUENCE_ACTIONS);
        let lookups: Vec<_> = references.map(|other| self.find_action(&other.namespace, &other.name)).collect();
        join_all(lookups).await;
        let held = self.complete_bundles(namespace, &mut change).await?;
        let (actions, namespace, name) = (self.clone(), namespace.to_owned(), name.to_owned());
        self.catalog()
            .on_disk(move |catalog| {
                let (adding, _held) = (actions.code_files.adding(), held);
                if let Change::Action(change) = &mut change {
                    let known = catalog.registry().get_as::<Action>(&namespace, &name).ok();
                    let kind = change.kind.or(known.as_ref().map(|known| known.kind)).unwrap_or(Kind::Builtin);
                    if let Some(code) = code {
                        change.code = Some(actions.add_code(&adding, change, kind, &code)?);
                    }
                    let service = change
                        .service
                        .as_ref()
                        .or_else(|| Some(change.restores.as_ref().or(known.as_ref())?.service()?));
                    actions
                        .check_runtime(Program::runtime_of(kind, service), change.limits.concurrency.unwrap_or(1))?;
                }
                Ok(apply(catalog.registry(), &namespace, &name, change, actions.context.wall_ms())?)
            })
            .await
    }

    /// Blocks.
    fn add_code(
        &self,
        adding: &Adding<'_>,
        change: &ActionChange,
        kind: Kind,
        code: &[u8],
    ) -> Result<CodeRef, ActionError> {
        if !change.is_import && !code.is_empty() {
            (self.check_code)(kind, change.main.as_deref().unwrap_or_default(), code).map_err(ActionError::BadCode)?;
        }
        let arch = labels::arch_of(code).filter(|_| matches!(kind, Kind::Native | Kind::ActionLoop));
        let hash = adding.put(code)?;
        self.registry().release_code(hash.clone());
        Ok(CodeRef { hash, bytes: code.len() as u64, archive: is_archive(code), arch: arch.map(str::to_owned) })
    }

    /// Checks only without peers: a peer may support a runtime that this host lacks. Blocks.
    fn check_runtime(&self, runtime: Option<Runtime>, concurrency: u32) -> Result<(), EngineError> {
        let runs_all = self.membership.peers().live().is_empty() && self.context.identity().memory_mb() > 0;
        runtime.filter(|_| runs_all).map_or(Ok(()), |runtime| self.engine.supports(runtime, concurrency))
    }

    /// Deletes an action, a trigger, a rule or a schedule; its entry stays as a tombstone.
    pub(crate) async fn delete(
        self: &Arc<Self>,
        collection: Collection,
        namespace: &str,
        name: &str,
    ) -> Result<Entity, ActionError> {
        self.delete_with(namespace, name, move |registry, namespace, name, now_ms| {
            registry.delete(collection, namespace, name, now_ms)
        })
        .await
    }

    /// Deletes a package or a binding; with `force` the package's actions as well.
    pub(crate) async fn delete_package(
        self: &Arc<Self>,
        namespace: &str,
        name: &str,
        force: bool,
    ) -> Result<Entity, ActionError> {
        self.delete_with(namespace, name, move |registry, namespace, name, now_ms| {
            registry.delete_package(namespace, name, force, now_ms)
        })
        .await
    }

    pub(crate) async fn delete_secret(self: &Arc<Self>, namespace: &str, name: &str) -> Result<(), ActionError> {
        self.delete_with(namespace, name, Registry::delete_secret).await.map(drop)
    }

    async fn delete_with(
        self: &Arc<Self>,
        namespace: &str,
        name: &str,
        delete: impl FnOnce(&Registry, &str, &str, u64) -> Result<Deleted, RegistryError> + Send + 'static,
    ) -> Result<Entity, ActionError> {
        self.find_action(namespace, name).await;
        let (actions, namespace, name) = (self.clone(), namespace.to_owned(), name.to_owned());
        let deleted = self
            .catalog()
            .on_disk(move |catalog| Ok(delete(catalog.registry(), &namespace, &name, actions.context.wall_ms())?))
            .await?;
        for tombstone in &deleted.tombstones {
            self.report_revision(tombstone);
            // A package may have had any number of actions.
            consume_budget().await;
        }
        self.push_to_peers(&deleted.tombstones).await;
        Ok(deleted.last)
    }

    /// Resolves a name to an action, possibly through a package or a binding.
    pub(crate) async fn find_action(self: &Arc<Self>, namespace: &str, name: &str) -> Option<Arc<Action>> {
        self.resolve(namespace, name).await.ok().map(|target| target.action)
    }

    /// Looks an entity up locally, and asks the peers if the name is unknown here.
    pub(crate) async fn find<T: Collected>(
        self: &Arc<Self>,
        namespace: &str,
        name: &str,
    ) -> Result<Arc<T>, RegistryError> {
        let known = self.registry().get_as(namespace, name);
        if known.is_ok() || self.registry().get_any(namespace, name).is_some() {
            return known;
        }
        // Boxed, so that the future of a warm call stays small.
        Box::pin(self.look_up_at_peers(namespace, name)).await;
        self.registry().get_as(namespace, name)
    }

    /// Returns those that have answered.
    pub(crate) async fn look_up_at_peers(self: &Arc<Self>, namespace: &str, name: &str) -> Vec<NodeId> {
        if self.context.lifecycle().uptime() < FIRST_PEER && !self.membership.mesh_wait_is_over() {
            timeout(FIRST_PEER.saturating_sub(self.context.lifecycle().uptime()), self.membership.wait_for_mesh())
                .await
                .ok();
        }
        let ask = |(peer, mut client): (NodeId, Client)| {
            let message = v1::LookupActionRequest { namespace: namespace.to_owned(), name: name.to_owned() };
            async move { Some((peer, timeout(LOOK_UP, client.lookup_action(message)).await.ok()?.ok()?.into_inner().entry)) }
        };
        let answers = join_all(self.membership.peers().live().into_iter().map(ask)).await;
        let (answered, entries) = answers.into_iter().flatten().unzip();
        self.merge_entries(entries).await;
        answered
    }

    /// Returns the action, after trying to fetch it from `from` if the local entry is missing or older than `revision`.
    pub(crate) async fn known_at_least(
        self: &Arc<Self>,
        action: &ActionId,
        revision: &Revision,
        from: &NodeId,
    ) -> Option<Arc<Action>> {
        let wanted = EntryRevision::from(revision);
        let known = || self.registry().get_any(action.namespace(), action.name());
        if known().is_none_or(|k| k.revision < wanted)
            && let Some(mut client) = self.membership.peers().client(from)
        {
            let message =
                v1::LookupActionRequest { namespace: action.namespace().to_owned(), name: action.name().to_owned() };
            if let Ok(Ok(reply)) = timeout(LOOK_UP, client.lookup_action(message)).await {
                self.merge_entries(vec![reply.into_inner().entry]).await;
            }
        }
        Action::of(&known()?).filter(|action| action.kind.has_containers()).cloned()
    }

    /// The values of an action's secrets, by variable.
    pub(crate) async fn secrets_of(
        self: &Arc<Self>,
        action: &Action,
    ) -> Result<BTreeMap<String, String>, RegistryError> {
        let mut values = BTreeMap::new();
        for (variable, name) in action.secrets() {
            let secret = self.find::<Secret>(&action.namespace, &Secret::entry_name(&name)).await;
            let value = secret.ok().and_then(|secret| secret.value.clone());
            values.insert(
                variable,
                value.ok_or_else(|| RegistryError::SecretMissing { namespace: action.namespace.clone(), name })?,
            );
        }
        Ok(values)
    }

    /// Another revision of an action than `entry`, if that is meant and still known.
    pub(crate) fn other_revision(&self, entry: &Action, revision: &Revision) -> Option<Arc<Action>> {
        let is_meant = |entry: &Action| {
            entry.revision.counter == revision.counter && entry.revision.node_id == revision.node.as_str()
        };
        if is_meant(entry) {
            return None;
        }
        self.registry()
            .get_as::<Action>(&entry.namespace, &entry.name)
            .ok()?
            .revisions()
            .find(|action| is_meant(action))
    }

    /// An action's code, from here or a peer.
    pub(crate) async fn code(&self, entry: &Action) -> Option<Bytes> {
        self.code_files.read(self.code_file(entry).await?).await.ok().map(Bytes::from)
    }

    pub(crate) async fn code_file(&self, entry: &Action) -> Option<File> {
        timeout(CODE, self.code_files.ensure(&entry.code()?.hash)).await.ok()?.ok()
    }

    /// Sends as many entries as one message takes; the next exchange brings the rest.
    pub(crate) async fn push_to_peers(&self, entries: &[Entity]) {
        self.publish_digest();
        let entries = exchange::fill_message(entries);
        let push = |(peer, mut client): (NodeId, Client)| {
            let message = v1::SyncActionsRequest { entries: entries.clone(), ..Default::default() };
            async move {
                if !matches!(timeout(PUSH, client.sync_actions(message)).await, Ok(Ok(_))) {
                    tracing::debug!(peer = %peer, "could not push a changed action; the peer will learn of it by gossip");
                }
            }
        };
        join_all(self.membership.peers().live().into_iter().map(push)).await;
    }

    /// Merges a peer's entries and returns how many were newer. The core and gossip are updated even if the caller is
    /// cancelled.
    async fn merge_entries(self: &Arc<Self>, entries: Vec<Vec<u8>>) -> usize {
        if entries.iter().all(Vec::is_empty) {
            return 0;
        }
        let actions = self.clone();
        let news = Detached::new(async move {
            let newer = actions.merge(entries).await;
            newer.iter().for_each(|entry| actions.report_revision(entry));
            actions.publish_digest();
            newer.len()
        })
        .await;
        // A stalled or full disk must not block invocations of these actions.
        timeout(STORE, self.catalog().store_merged()).await.ok();
        news
    }

    async fn merge(self: &Arc<Self>, entries: Vec<Vec<u8>>) -> Vec<Entity> {
        let actions = self.clone();
        let merged = self
            .catalog()
            .on_disk(move |catalog| {
                let readable = entries.iter().filter_map(|json| actions.readable(json)).collect();
                Ok(catalog.registry().merge(readable))
            })
            .await;
        // The node is shutting down.
        let Ok(merged) = merged else { return Vec::new() };
        if let Some(error) = merged.refused.first() {
            tracing::warn!(%error, actions = merged.refused.len(), "the registry refused actions from a peer");
        }
        merged.newer
    }

    /// Decodes a peer's entry. Skips kinds from newer versions, and counts malformed entries.
    fn readable(&self, json: &[u8]) -> Option<StoredEntry> {
        match wire::decode(json) {
            Ok(entry) => Some(entry),
            Err(_) if json.is_empty() => None,
            Err(error) => {
                if matches!(error, DecodeError::Malformed(_)) {
                    self.context.metrics().malformed_calls.add();
                }
                tracing::warn!(%error, "could not decode an action from a peer");
                None
            }
        }
    }

    /// Reports the stored limits, which the core has to know before any call.
    pub(crate) fn report_limits(&self) {
        self.registry().all(|_| true).into_iter().for_each(|limits| self.report_revision(&Entity::Limits(limits)));
    }

    /// Reports the stored actions that have containers without any call.
    pub(crate) fn report_kept_warm(&self) {
        let kept_warm = self.registry().all::<Action>(|action| action.min_warm().is_some());
        kept_warm.into_iter().for_each(|action| self.report_revision(&Entity::Action(action)));
    }

    pub(crate) fn report_services(&self) {
        for service in self.registry().all::<Action>(|action| action.service().is_some()) {
            self.context.step(Input::ServiceStored { spec: self.catalog().spec(&service) });
        }
    }

    /// Reports a new revision or a deletion to the part that acts on it. The core retires the containers of older ones.
    pub(crate) fn report_revision(&self, entity: &Entity) {
        let Head { collection, namespace, name, revision, .. } = &**entity;
        tracing::debug!(namespace, name, %revision, "an entity changed");
        self.report_changed_variables(namespace, name);
        match (collection, entity) {
            (Collection::Limits, _) => self.tenants.update(namespace, || self.registry().limits_of(namespace)),
            (Collection::Schedules, _) => self.changed_schedules.add([(namespace.clone(), name.clone())]),
            (Collection::Secrets, _) => {
                self.context.step(Input::SecretChanged {
                    namespace: namespace.clone(),
                    secret: entity.shown_name().to_owned(),
                });
            }
            (_, Entity::Action(action)) if action.kind.has_containers() => {
                action.bundles().for_each(|bundle| self.bundles.on_published(namespace, &bundle.hash));
                self.context.step(Input::ActionChanged { spec: self.catalog().spec(action) });
            }
            // For the core, an action is also deleted when a sequence or a package takes its name.
            _ => self
                .context
                .step(Input::ActionDeleted { action: ActionId::new(namespace, name), revision: revision.into() }),
        }
    }
}

/// Whether the code is a zip, gzip or tar file.
fn is_archive(code: &[u8]) -> bool {
    let is_tar = code.get(257..265).is_some_and(|magic| magic.starts_with(b"ustar") && magic.contains(&0));
    is_tar || code.starts_with(b"PK\x03\x04") || code.starts_with(b"\x1f\x8b")
}
