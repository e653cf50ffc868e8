//! Replicates actions and packages across the mesh. The node that makes a change pushes it to all live peers, and
//! `exchange` repairs missed updates.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::{ActionId, Input, NodeId, Revision};
use embermesh_engine::{Engine, EngineError};
use embermesh_host::detached::Detached;
use embermesh_host::inbox::Inbox;
use embermesh_proto::v1;
use embermesh_store::CodeError;
use embermesh_types::action::{ActionEntry, Collection, EntryRevision, Kind};
use embermesh_types::labels;
use futures::future::join_all;
use tokio::task::coop::consume_budget;
use tokio::time::timeout;

use crate::actions::catalog::Catalog;
use crate::actions::registry::wire::{self, DecodeError};
use crate::actions::registry::{
    ActionChange, CodeRef, Deleted, Draft, MAX_SEQUENCE_ACTIONS, Registry, RegistryError, secrets,
};
use crate::code::CodeFiles;
use crate::context::Context;
use crate::peers::Client;
use crate::peers::membership::Membership;
use crate::tenants::Tenants;

pub(crate) mod catalog;
mod exchange;
pub(crate) mod parameters;
pub mod registry;
pub(crate) mod target;
mod warnings;

/// The timeout for pushing a change to a peer. Peers that miss the push learn of the change through gossip.
const PUSH: Duration = Duration::from_secs(1);
const LOOK_UP: Duration = Duration::from_secs(1);
/// For this long after its start a node waits for a first peer before it calls a name unknown.
const FIRST_PEER: Duration = Duration::from_secs(3);
/// How long to wait for a peer's entries to reach the disk. They are usable before that, and failed writes are retried.
const STORE: Duration = Duration::from_secs(1);

/// Tells why no container could start new code of that kind and `main`. It may block its thread.
pub type CodeCheck = fn(Kind, &str, &[u8]) -> Result<(), String>;

/// The actions and packages of the mesh, as this node changes and finds them.
pub(crate) struct Actions {
    /// The namespaces and entry names of schedules with a new revision.
    pub(crate) changed_schedules: Inbox<(String, String)>,
    tenants: Arc<Tenants>,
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
    #[error("this node can't run the action: {0}")]
    Unsupported(#[from] EngineError),
    #[error("{0}")]
    BadCode(String),
    #[error("the action fits no node: {0}")]
    FitsNoNode(String),
    #[error("the new revision does not start on node {node}, so nothing was changed. {error}")]
    TrialFailed { node: NodeId, error: String, logs: Vec<String> },
    #[error(
        "no node could try the new revision, so nothing was changed: {0}. `action update` and `action rollback --force` need no trial"
    )]
    NotTried(String),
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

    pub(crate) fn tenants(&self) -> &Arc<Tenants> {
        &self.tenants
    }

    pub(crate) fn registry(&self) -> &Registry {
        self.catalog.registry()
    }

    pub(crate) fn publish_digest(&self) {
        self.membership.publish_registry(self.registry().digest());
    }

    /// Creates or updates an action or a package, and pushes it to all live peers.
    pub(crate) async fn put_action(
        self: &Arc<Self>,
        namespace: &str,
        name: &str,
        change: ActionChange,
        code: Option<Bytes>,
        overwrite: bool,
    ) -> Result<Arc<ActionEntry>, ActionError> {
        let has_new_code = code.is_some();
        let entry = self.put_here(namespace, name, change, code, overwrite).await?;
        let spread = async {
            if let Some(hash) = entry.code_hash.as_deref().filter(|_| has_new_code) {
                self.code_files.spread_new(hash).await;
            }
        };
        tokio::join!(self.push_to_peers(std::slice::from_ref(&entry)), spread);
        Ok(entry)
    }

    /// Like `put_action`, for a caller that tells the peers itself.
    pub(crate) async fn put_here(
        self: &Arc<Self>,
        namespace: &str,
        name: &str,
        change: ActionChange,
        code: Option<Bytes>,
        overwrite: bool,
    ) -> Result<Arc<ActionEntry>, ActionError> {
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
        self.change_with(namespace, name, change, code, Registry::draft).await
    }

    /// Makes a draft the action's revision. Its code spreads first, so that the loss of this node can't strand it.
    pub(crate) async fn publish(
        self: &Arc<Self>,
        draft: Draft,
        tried_on: Option<NodeId>,
    ) -> Result<Arc<ActionEntry>, ActionError> {
        if let Some(hash) = &draft.entry.code_hash {
            self.code_files.spread_new(hash).await;
        }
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

    /// Checks and stores the code of a change, and passes the change to the registry.
    async fn change_with<T: Send + 'static>(
        self: &Arc<Self>,
        namespace: &str,
        name: &str,
        mut change: ActionChange,
        code: Option<Bytes>,
        apply: impl FnOnce(&Registry, &str, &str, ActionChange, u64) -> Result<T, RegistryError> + Send + 'static,
    ) -> Result<T, ActionError> {
        // The entry and the entries it refers to may exist only at peers so far.
        let before = self.find_action(namespace, name).await;
        self.check_labels(&change, before.as_deref())?;
        let references = change.components.iter().flatten().take(MAX_SEQUENCE_ACTIONS).chain(&change.binding);
        let lookups: Vec<_> = references.map(|other| self.find_action(&other.namespace, &other.name)).collect();
        join_all(lookups).await;
        let (actions, namespace, name) = (self.clone(), namespace.to_owned(), name.to_owned());
        self.catalog()
            .on_disk(move |catalog| {
                let adding = actions.code_files.adding();
                let known = catalog.registry().get(&namespace, &name);
                let kind = change.kind.or(known.as_ref().map(|k| k.kind)).unwrap_or(Kind::Builtin);
                if let Some(code) = code {
                    let main = change.main.as_deref().unwrap_or_default();
                    if !change.skips_code_check && !code.is_empty() {
                        (actions.check_code)(kind, main, &code).map_err(ActionError::BadCode)?;
                    }
                    change.arch = labels::arch_of(&code).filter(|_| matches!(kind, Kind::Native | Kind::ActionLoop));
                    let archive = is_archive(&code);
                    let hash = adding.put(&code)?;
                    catalog.registry().release_code(hash.clone());
                    change.code = Some(CodeRef { hash, bytes: code.len() as u64, archive });
                }
                let concurrency = change.limits.concurrency.unwrap_or(1);
                // Check only without peers: a peer may support a runtime that this host lacks.
                if actions.membership.peers().live().is_empty() && actions.context.identity().memory_mb() > 0 {
                    actions.engine.supports(kind.into(), concurrency)?;
                }
                Ok(apply(catalog.registry(), &namespace, &name, change, actions.context.wall_ms())?)
            })
            .await
    }

    /// Deletes an action, a trigger, a rule or a schedule; its entry stays as a tombstone.
    pub(crate) async fn delete(
        self: &Arc<Self>,
        collection: Collection,
        namespace: &str,
        name: &str,
    ) -> Result<Arc<ActionEntry>, ActionError> {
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
    ) -> Result<Arc<ActionEntry>, ActionError> {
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
    ) -> Result<Arc<ActionEntry>, ActionError> {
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
    pub(crate) async fn find_action(self: &Arc<Self>, namespace: &str, name: &str) -> Option<Arc<ActionEntry>> {
        self.resolve(namespace, name).await.ok().map(|target| target.action)
    }

    /// Looks an entry up locally, and asks the peers if the name is unknown here.
    pub(crate) async fn find_entry(
        self: &Arc<Self>,
        collection: Collection,
        namespace: &str,
        name: &str,
    ) -> Result<Arc<ActionEntry>, RegistryError> {
        let known = self.registry().get_in(collection, namespace, name);
        if known.is_ok() || self.registry().get_any(namespace, name).is_some() {
            return known;
        }
        // Boxed, so that the future of a warm call stays small.
        Box::pin(self.look_up_at_peers(namespace, name)).await;
        self.registry().get_in(collection, namespace, name)
    }

    pub(crate) async fn look_up_at_peers(self: &Arc<Self>, namespace: &str, name: &str) {
        if self.context.lifecycle().uptime() < FIRST_PEER && !self.membership.mesh_wait_is_over() {
            timeout(FIRST_PEER.saturating_sub(self.context.lifecycle().uptime()), self.membership.wait_for_mesh())
                .await
                .ok();
        }
        let ask = |(_, mut client): (NodeId, Client)| {
            let message = v1::LookupActionRequest { namespace: namespace.to_owned(), name: name.to_owned() };
            async move { timeout(LOOK_UP, client.lookup_action(message)).await.ok()?.ok().map(|r| r.into_inner().entry) }
        };
        let answers = join_all(self.membership.peers().live().into_iter().map(ask)).await;
        self.merge_entries(answers.into_iter().flatten().collect()).await;
    }

    /// Returns the action, after trying to fetch it from `from` if the local entry is missing or older than `revision`.
    pub(crate) async fn known_at_least(
        self: &Arc<Self>,
        action: &ActionId,
        revision: &Revision,
        from: &NodeId,
    ) -> Option<Arc<ActionEntry>> {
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
        known().filter(|k| !k.deleted && k.kind.has_containers())
    }

    /// The values of an action's secrets, by variable.
    pub(crate) async fn secrets_of(
        self: &Arc<Self>,
        action: &ActionEntry,
    ) -> Result<BTreeMap<String, String>, RegistryError> {
        let mut values = BTreeMap::new();
        for (variable, name) in action.secrets() {
            let secret = self.find_entry(Collection::Secrets, &action.namespace, &secrets::entry_name(&name)).await;
            let value = secret.ok().and_then(|secret| secrets::value_of(&secret));
            values.insert(
                variable,
                value.ok_or_else(|| RegistryError::SecretMissing { namespace: action.namespace.clone(), name })?,
            );
        }
        Ok(values)
    }

    /// Another revision of an action than `entry`, if that is meant and still known.
    pub(crate) fn other_revision(&self, entry: &ActionEntry, revision: &Revision) -> Option<Arc<ActionEntry>> {
        let is_meant = |entry: &ActionEntry| {
            entry.revision.counter == revision.counter && entry.revision.node_id == revision.node.as_str()
        };
        if is_meant(entry) {
            return None;
        }
        self.registry().get(&entry.namespace, &entry.name)?.revisions().find(is_meant).map(Arc::new)
    }

    /// An action's code, from here or a peer.
    pub(crate) async fn code(&self, entry: &ActionEntry) -> Option<Bytes> {
        let file = self.code_files.ensure(entry.code_hash.as_deref()?).await.ok()?;
        self.code_files.read(file).await.ok().map(Bytes::from)
    }

    /// Sends as many entries as one message takes; the next exchange brings the rest.
    pub(crate) async fn push_to_peers(&self, entries: &[Arc<ActionEntry>]) {
        self.publish_digest();
        let entries = exchange::fill_message(entries.iter().cloned());
        let push = |(peer, mut client): (NodeId, Client)| {
            let message = v1::SyncActionsRequest { known: Vec::new(), entries: entries.clone() };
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

    async fn merge(self: &Arc<Self>, entries: Vec<Vec<u8>>) -> Vec<Arc<ActionEntry>> {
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
    fn readable(&self, json: &[u8]) -> Option<ActionEntry> {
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

    /// Reports the stored entries that the core has to know before any call.
    pub(crate) fn report_all(&self, which: impl Fn(&ActionEntry) -> bool) {
        self.registry().all_where(which).iter().for_each(|entry| self.report_revision(entry));
    }

    /// Reports a new revision to the core, which retires the containers of older ones.
    pub(crate) fn report_revision(&self, entry: &Arc<ActionEntry>) {
        if entry.kind == Kind::Limits {
            return self.tenants.update(&entry.namespace, || self.registry().limits_of(&entry.namespace));
        }
        if entry.kind == Kind::Schedule {
            return self.changed_schedules.add([(entry.namespace.clone(), entry.name.clone())]);
        }
        if entry.kind == Kind::Secret {
            let (namespace, secret) = (entry.namespace.clone(), secrets::name_of(entry).to_owned());
            return self.context.step(Input::SecretChanged { namespace, secret });
        }
        let revision = Revision::from(&entry.revision);
        let action = ActionId::new(&entry.namespace, &entry.name);
        // The core treats an action that was replaced by a sequence or a package as deleted.
        self.context.step(match entry.deleted || !entry.kind.has_containers() {
            true => Input::ActionDeleted { action, revision },
            false => Input::ActionChanged { spec: self.catalog().spec(entry) },
        });
        tracing::debug!(action = %entry.name, revision = %entry.revision, "an action changed");
    }
}

/// Whether the code is a zip, gzip or tar file.
fn is_archive(code: &[u8]) -> bool {
    let is_tar = code.get(257..265).is_some_and(|magic| magic.starts_with(b"ustar") && magic.contains(&0));
    is_tar || code.starts_with(b"PK\x03\x04") || code.starts_with(b"\x1f\x8b")
}
