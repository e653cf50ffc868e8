//! Anti-entropy for the action registry: two nodes exchange their newer entries. A node starts an exchange when gossip
//! reports a digest that differs from its own. It retries with backoff while the digests differ, because an exchange
//! can fail on a cut link and gossip reports each digest only once.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::{Epoch, NodeId};
use embermesh_proto::v1;
use embermesh_types::action::EntryRevision;
use tokio::time::{Instant, timeout};

use super::registry::{SummaryItem, wire};
use super::{Actions, LOOK_UP};
use crate::actions::registry::entity::Entity;
use crate::peers::MAX_MESSAGE_BYTES;

const ANSWER: Duration = LOOK_UP.saturating_mul(5);
/// Limits of one message, in entries and in bytes. Remaining entries go into the next message.
const ENTRIES_PER_MESSAGE: usize = 500;
const ENTRY_BYTES_PER_MESSAGE: usize = MAX_MESSAGE_BYTES / 2;
const MOST_MESSAGES: usize = 300;

/// Marks the exchange as finished when dropped.
struct UnderWay {
    actions: Arc<Actions>,
    peer: NodeId,
    epoch: Epoch,
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.actions.membership.peers().change(&self.peer, self.epoch, |p| p.exchange.end(Instant::now()));
    }
}

impl Actions {
    /// Handles a registry digest reported by a peer.
    pub(crate) fn on_registry_digest(self: &Arc<Self>, peer: NodeId, epoch: Epoch, digest: u64) {
        let own = self.registry().digest();
        let mut begins = false;
        self.membership.peers().change(&peer, epoch, |p| begins = p.exchange.on_digest(digest, own));
        if begins {
            self.exchange_with(peer, epoch);
        }
    }

    /// Starts an exchange with each live peer whose digest persistently differs from this node's.
    pub(crate) fn exchange_where_due(self: &Arc<Self>) {
        for (peer, epoch) in self.membership.peers().exchanges_due(self.registry().digest(), Instant::now()) {
            self.exchange_with(peer, epoch);
        }
    }

    /// Starts an exchange with a peer that is known to have newer entries.
    pub(crate) fn spawn_exchange(self: &Arc<Self>, peer: NodeId) {
        if let Some(epoch) = self.membership.peers().begin_exchange(&peer) {
            self.exchange_with(peer, epoch);
        }
    }

    fn exchange_with(self: &Arc<Self>, peer: NodeId, epoch: Epoch) {
        let under_way = UnderWay { actions: self.clone(), peer, epoch };
        tokio::spawn(async move {
            let UnderWay { actions, peer, .. } = &under_way;
            if actions.exchange(peer).await.is_none() {
                tracing::debug!(peer = %peer, "the action registry exchange failed");
            }
        });
    }

    async fn exchange(self: &Arc<Self>, peer: &NodeId) -> Option<()> {
        let mut client = self.membership.peers().client(peer)?;
        let mut entries = Vec::new();
        let mut sent: Vec<v1::Known> = Vec::new();
        for _ in 0..MOST_MESSAGES {
            let known = known_messages(&self.registry().summary());
            let message = v1::SyncActionsRequest { known, entries: std::mem::take(&mut entries) };
            let reply = timeout(ANSWER, client.sync_actions(message)).await.ok()?.ok()?.into_inner();
            // A peer that requests an entry twice can't store it: the peer runs an older version, or is full.
            let wanted: Vec<_> = reply.wanted.into_iter().filter(|known| !sent.contains(known)).collect();
            if reply.entries.is_empty() && wanted.is_empty() {
                break;
            }
            let learned = self.merge_entries(reply.entries).await;
            let found = wanted.iter().filter_map(|k| self.registry().get_any(&k.namespace, &k.name));
            entries = fill_message(found);
            if learned == 0 && entries.is_empty() {
                break;
            }
            sent.extend(wanted.into_iter().take(entries.len()));
        }
        Some(())
    }

    /// Handles an exchange that a peer started.
    pub(crate) async fn on_sync_actions(
        self: &Arc<Self>,
        request: v1::SyncActionsRequest,
    ) -> (Vec<Vec<u8>>, Vec<v1::Known>) {
        let only_pushes = request.known.is_empty() && !request.entries.is_empty();
        self.merge_entries(request.entries).await;
        if only_pushes {
            // A request with entries but no summary only pushes changes.
            return (Vec::new(), Vec::new());
        }
        let theirs: Vec<_> = request.known.into_iter().map(summary_item).collect();
        let newer = self.registry().newer_than(&theirs);
        let entries = fill_message(newer.into_iter());
        let wanted = theirs
            .into_iter()
            .filter(|(namespace, name, revision)| {
                self.registry().get_any(namespace, name).is_none_or(|known| known.revision < *revision)
            })
            .take(ENTRIES_PER_MESSAGE)
            .collect::<Vec<_>>();
        (entries, known_messages(&wanted))
    }
}

/// Encodes the leading entries that fit into one message. The first entry is always included.
pub(super) fn fill_message(entries: impl Iterator<Item = Entity>) -> Vec<Vec<u8>> {
    let mut filled: Vec<Vec<u8>> = Vec::new();
    let mut bytes = 0;
    for entry in entries.take(ENTRIES_PER_MESSAGE) {
        let json = wire::encode(&entry);
        bytes += json.len();
        if bytes > ENTRY_BYTES_PER_MESSAGE && !filled.is_empty() {
            break;
        }
        filled.push(json);
    }
    filled
}

fn summary_item(known: v1::Known) -> SummaryItem {
    let revision = EntryRevision { counter: known.revision_counter, node_id: known.revision_node };
    (known.namespace, known.name, revision)
}

fn known_messages(items: &[SummaryItem]) -> Vec<v1::Known> {
    let message = |(namespace, name, revision): &SummaryItem| v1::Known {
        namespace: namespace.clone(),
        name: name.clone(),
        revision_counter: revision.counter,
        revision_node: revision.node_id.clone(),
    };
    items.iter().map(message).collect()
}
