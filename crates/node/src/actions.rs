//! Replicates actions and packages across the mesh. The node that makes a change pushes it to all live peers, and
//! `exchange` repairs missed updates. Code is fetched by hash from any peer that has it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use embermesh_core::{ActionId, ActionSpec, Input, NodeId, Revision};
use embermesh_proto::v1;
use futures::StreamExt as _;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use tokio::time::timeout;

use crate::containers::EngineError;
use crate::detached::Detached;
use crate::local_containers::runtime_for;
use crate::node::Node;
use crate::peers::Client;
use crate::registry::action::{self, ActionEntry, Collection, Kind};
use crate::registry::wire::{self, DecodeError};
use crate::registry::{ActionChange, CodeRef, Deleted, MAX_SEQUENCE_ACTIONS, Registry, RegistryError};
use crate::store::{CodeError, code};

pub(crate) mod copies;
pub(crate) mod exchange;

/// The timeout for pushing a change to a peer. Peers that miss the push learn of the change through gossip.
const TELL_PEERS: Duration = Duration::from_secs(1);
const LOOK_UP: Duration = Duration::from_secs(1);
/// For this long after its start a node waits for a first peer before it calls a name unknown.
const FIRST_PEER: Duration = Duration::from_secs(3);
/// How long to wait for a peer's entries to reach the disk. They are usable before that, and failed writes are retried.
const STORE: Duration = Duration::from_secs(1);
const FETCH_CODE: Duration = Duration::from_secs(30);
/// If no chunk of code arrives for this long, another peer is asked in parallel, up to `MOST_ASKED` peers.
const SILENT: Duration = Duration::from_secs(2);
const MOST_ASKED: usize = 3;

/// How zip and gzip files begin.
const ARCHIVE_MAGICS: [&[u8]; 2] = [b"PK\x03\x04", b"\x1f\x8b"];

/// Why an action can't be changed.
#[derive(Debug, thiserror::Error)]
pub enum ActionError {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(transparent)]
    Code(#[from] CodeError),
    #[error("this node can't run that: {0}")]
    Unsupported(#[from] EngineError),
    #[error("the change was given up: this node is going down")]
    GoingDown,
}

impl Node {
    /// Creates or updates an action or a package, and pushes it to all live peers.
    pub fn put_action<'a>(
        &'a self,
        namespace: &'a str,
        name: &'a str,
        change: ActionChange,
        code: Option<Bytes>,
        overwrite: bool,
    ) -> BoxFuture<'a, Result<Arc<ActionEntry>, ActionError>> {
        Box::pin(self.take_action(namespace, name, change, code, overwrite))
    }

    async fn take_action(
        &self,
        namespace: &str,
        name: &str,
        mut change: ActionChange,
        code: Option<Bytes>,
        overwrite: bool,
    ) -> Result<Arc<ActionEntry>, ActionError> {
        // The entry and the entries it refers to may exist only at peers so far.
        self.find_action(namespace, name).await;
        let references = change.components.iter().flatten().take(MAX_SEQUENCE_ACTIONS).chain(&change.binding);
        let lookups: Vec<_> = references.map(|other| self.find_action(&other.namespace, &other.name)).collect();
        join_all(lookups).await;
        let has_new_code = code.is_some();
        let (node, namespace, name) = (self.clone(), namespace.to_owned(), name.to_owned());
        let entry = self
            .blocking(move || {
                let known = node.registry().get(&namespace, &name);
                let kind = change.kind.or(known.as_ref().map(|k| k.kind)).unwrap_or(Kind::Builtin);
                if let Some(code) = code {
                    let archive = ARCHIVE_MAGICS.iter().any(|magic| code.starts_with(magic));
                    let hash = node.codes().put(&code)?;
                    change.code = Some(CodeRef { hash, bytes: code.len() as u64, archive });
                }
                let concurrency = change.limits.concurrency.unwrap_or(1);
                // Check only without peers: a peer may support a runtime that this host lacks.
                if node.peers().live().is_empty() {
                    node.engine().supports(runtime_for(kind), concurrency)?;
                }
                let now = node.wall_ms();
                Ok(match overwrite {
                    true => node.registry().update(&namespace, &name, change, true, now)?,
                    false => node.registry().create(&namespace, &name, change, now)?,
                })
            })
            .await?;
        self.learned(&entry);
        let spread = async {
            if let Some(hash) = entry.code_hash.as_deref().filter(|_| has_new_code) {
                self.spread_new_code(hash).await;
            }
        };
        tokio::join!(self.tell_peers(std::slice::from_ref(&entry)), spread);
        Ok(entry)
    }

    /// Deletes an action; its entry stays as a tombstone.
    pub async fn delete_action(&self, namespace: &str, name: &str) -> Result<Arc<ActionEntry>, ActionError> {
        self.delete_with(namespace, name, Registry::delete).await
    }

    /// Deletes a package or a binding; with `force` the package's actions as well.
    pub async fn delete_package(
        &self,
        namespace: &str,
        name: &str,
        force: bool,
    ) -> Result<Arc<ActionEntry>, ActionError> {
        self.delete_with(namespace, name, move |registry, namespace, name, now_ms| {
            registry.delete_package(namespace, name, force, now_ms)
        })
        .await
    }

    async fn delete_with(
        &self,
        namespace: &str,
        name: &str,
        delete: impl FnOnce(&Registry, &str, &str, u64) -> Result<Deleted, RegistryError> + Send + 'static,
    ) -> Result<Arc<ActionEntry>, ActionError> {
        self.find_action(namespace, name).await;
        let (node, namespace, name) = (self.clone(), namespace.to_owned(), name.to_owned());
        let deleted = self.blocking(move || Ok(delete(node.registry(), &namespace, &name, node.wall_ms())?)).await?;
        deleted.tombstones.iter().for_each(|tombstone| self.learned(tombstone));
        self.tell_peers(&deleted.tombstones).await;
        Ok(deleted.last)
    }

    /// Resolves a name to an action, possibly through a package or a binding.
    pub async fn find_action(&self, namespace: &str, name: &str) -> Option<Arc<ActionEntry>> {
        self.resolve(namespace, name).await.ok().map(|target| target.action)
    }

    /// Looks an entry up locally, and asks the peers if the name is unknown here.
    pub(crate) async fn find_entry(
        &self,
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

    async fn look_up_at_peers(&self, namespace: &str, name: &str) {
        if self.uptime() < FIRST_PEER && !self.has_mesh() {
            timeout(FIRST_PEER.saturating_sub(self.uptime()), self.await_mesh()).await.ok();
        }
        let ask = |(_, mut client): (NodeId, Client)| {
            let message = v1::LookupActionRequest { namespace: namespace.to_owned(), name: name.to_owned() };
            async move { timeout(LOOK_UP, client.lookup_action(message)).await.ok()?.ok().map(|r| r.into_inner().entry) }
        };
        let answers = join_all(self.peers().live().into_iter().map(ask)).await;
        self.take_entries(answers.into_iter().flatten().collect()).await;
    }

    /// Returns the action, after trying to fetch it from `from` if the local entry is missing or older than `revision`.
    pub(crate) async fn known_at_least(
        &self,
        action: &ActionId,
        revision: &Revision,
        from: &NodeId,
    ) -> Option<Arc<ActionEntry>> {
        let wanted = action::Revision { counter: revision.counter, node_id: revision.node.to_string() };
        let known = || self.registry().get_any(action.namespace(), action.name());
        if known().is_none_or(|k| k.revision < wanted)
            && let Some(mut client) = self.peers().client(from)
        {
            let message =
                v1::LookupActionRequest { namespace: action.namespace().to_owned(), name: action.name().to_owned() };
            if let Ok(Ok(reply)) = timeout(LOOK_UP, client.lookup_action(message)).await {
                self.take_entries(vec![reply.into_inner().entry]).await;
            }
        }
        known().filter(|k| !k.deleted && k.kind.has_containers())
    }

    pub fn actions(&self, namespace: &str, skip: usize, limit: usize) -> Vec<Arc<ActionEntry>> {
        self.registry().list(namespace, skip, limit)
    }

    pub fn action_count(&self, namespace: &str) -> usize {
        self.registry().count(namespace)
    }

    /// An action's code, from here or a peer.
    pub async fn code(&self, entry: &ActionEntry) -> Option<Bytes> {
        self.code_by_hash(entry.code_hash.as_deref()?).await
    }

    async fn own_code(&self, hash: &str) -> Option<Bytes> {
        let (node, hash) = (self.clone(), hash.to_owned());
        self.blocking(move || Ok(node.codes().get(&hash)?)).await.ok().flatten()
    }

    pub(crate) async fn piece_of_code(&self, hash: &str, from: u64, most_bytes: u64) -> Option<Bytes> {
        let (node, hash) = (self.clone(), hash.to_owned());
        self.blocking(move || Ok(node.codes().piece(&hash, from, most_bytes)?)).await.ok().flatten()
    }

    pub(crate) async fn code_by_hash(&self, hash: &str) -> Option<Bytes> {
        if let Some(code) = self.own_code(hash).await {
            return Some(code);
        }
        // A node that has just started may not know any peers yet.
        self.await_mesh().await;
        // Each node starts with its successor, to spread the load.
        let mut peers = self.peers().live();
        let next = peers.partition_point(|(peer, _)| peer < self.id());
        peers.rotate_left(next);
        let mut peers = peers.into_iter();
        let chunks = AtomicUsize::new(0);
        let (mut asked, mut ask_another) = (FuturesUnordered::new(), true);
        loop {
            if ask_another
                && asked.len() < MOST_ASKED
                && let Some((peer, client)) = peers.next()
            {
                asked.push(self.fetch_code(hash, peer, client, &chunks));
            }
            if asked.is_empty() {
                return None;
            }
            let before = chunks.load(Ordering::Relaxed);
            ask_another = match timeout(SILENT, asked.next()).await {
                Ok(Some(Some(code))) => return Some(code),
                Ok(_) => true,
                // While chunks are arriving, a second download would only compete for bandwidth.
                Err(_) => chunks.load(Ordering::Relaxed) == before,
            };
        }
    }

    /// Downloads code from one peer. Returns `None` on a failure, a timeout or a hash mismatch.
    async fn fetch_code(
        &self,
        hash: &str,
        peer: NodeId,
        mut client: Client,
        chunks_so_far: &AtomicUsize,
    ) -> Option<Bytes> {
        let fetch = async {
            let mut chunks = client.fetch_code(v1::FetchCodeRequest { hash: hash.to_owned() }).await.ok()?.into_inner();
            let most = self.limits().code_max.bytes() as usize;
            let mut code = BytesMut::new();
            while let Some(chunk) = chunks.message().await.ok()? {
                if code.len() + chunk.data.len() > most {
                    return None;
                }
                code.extend_from_slice(&chunk.data);
                chunks_so_far.fetch_add(1, Ordering::Relaxed);
            }
            Some(code.freeze())
        };
        let fetched = timeout(FETCH_CODE, fetch).await.ok()??;
        let (node, kept, wanted) = (self.clone(), fetched.clone(), hash.to_owned());
        let is_right = self.blocking(move || {
            let is_right = code::hash(&kept) == wanted;
            if is_right && let Err(error) = node.codes().put(&kept) {
                tracing::warn!(hash = wanted, %error, "fetched code could not be kept");
            }
            Ok(is_right)
        });
        if is_right.await.ok()? {
            return Some(fetched);
        }
        tracing::warn!(peer = %peer, hash, "a peer sent other code than was asked for");
        None
    }

    /// The core's view of a revision, cached.
    pub(crate) fn spec(&self, entry: &Arc<ActionEntry>) -> Arc<ActionSpec> {
        self.specs().get(entry)
    }

    /// Sends as many entries as one message takes; the next exchange brings the rest.
    async fn tell_peers(&self, entries: &[Arc<ActionEntry>]) {
        self.publish_facts();
        let entries = exchange::fill_message(entries.iter().cloned());
        let tell = |(peer, mut client): (NodeId, Client)| {
            let message = v1::SyncActionsRequest { known: Vec::new(), entries: entries.clone() };
            async move {
                if !matches!(timeout(TELL_PEERS, client.sync_actions(message)).await, Ok(Ok(_))) {
                    tracing::debug!(peer = %peer, "a peer will hear of a changed action by gossip only");
                }
            }
        };
        join_all(self.peers().live().into_iter().map(tell)).await;
    }

    /// Merges a peer's entries and returns how many were newer. The core and gossip are updated even if the caller is
    /// cancelled.
    async fn take_entries(&self, entries: Vec<Vec<u8>>) -> usize {
        if entries.iter().all(Vec::is_empty) {
            return 0;
        }
        let node = self.clone();
        let news = Detached::new(async move {
            let newer = node.merge(entries).await;
            newer.iter().for_each(|entry| node.learned(entry));
            node.publish_facts();
            newer.len()
        })
        .await;
        // A stalled or full disk must not block invocations of these actions.
        timeout(STORE, self.store_taken()).await.ok();
        news
    }

    /// Writes entries received from peers to disk. The lock ensures that a stalled disk blocks only one thread.
    pub(crate) async fn store_taken(&self) {
        if !self.registry().has_unstored() {
            return;
        }
        let turn = self.storing().lock_owned().await;
        let node = self.clone();
        let stored = self.blocking_work().run(move || {
            let _turn = turn;
            node.registry().store_taken()
        });
        if let Ok(Err(error)) = stored.await {
            tracing::warn!(%error, "actions of peers are not on disk; it is tried again");
        }
    }

    async fn merge(&self, entries: Vec<Vec<u8>>) -> Vec<Arc<ActionEntry>> {
        let node = self.clone();
        let merged = self
            .blocking(move || {
                let readable = entries.iter().filter_map(|json| node.readable(json)).collect();
                Ok(node.registry().merge(readable))
            })
            .await;
        // The node is shutting down.
        let Ok(merged) = merged else { return Vec::new() };
        if let Some(error) = merged.refused.first() {
            tracing::warn!(%error, actions = merged.refused.len(), "actions of a peer can't be taken");
        }
        merged.newer
    }

    /// Runs blocking disk I/O.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, ActionError> + Send + 'static,
    ) -> Result<T, ActionError> {
        self.blocking_work().run(work).await.unwrap_or(Err(ActionError::GoingDown))
    }

    /// Decodes a peer's entry. Skips kinds from newer versions, and counts malformed entries.
    fn readable(&self, json: &[u8]) -> Option<ActionEntry> {
        match wire::decode(json) {
            Ok(entry) => Some(entry),
            Err(_) if json.is_empty() => None,
            Err(error) => {
                if matches!(error, DecodeError::Malformed(_)) {
                    self.metrics().malformed_calls.add();
                }
                tracing::warn!(%error, "an action of a peer can't be read here");
                None
            }
        }
    }

    /// Reports a new revision to the core, which retires the containers of older ones.
    pub(crate) fn learned(&self, entry: &Arc<ActionEntry>) {
        let revision = Revision { counter: entry.revision.counter, node: NodeId::new(&entry.revision.node_id) };
        let action = ActionId::new(&entry.namespace, &entry.name);
        // The core treats an action that was replaced by a sequence or a package as deleted.
        self.step(match entry.deleted || !entry.kind.has_containers() {
            true => Input::ActionDeleted { action, revision },
            false => Input::ActionChanged { spec: self.spec(entry) },
        });
        tracing::debug!(action = %entry.name, revision = %entry.revision, "an action changed");
    }
}
