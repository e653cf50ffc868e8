//! Anti-entropy for the action registry: two nodes exchange their newer entries. A node starts an exchange when gossip
//! reports a digest that differs from its own. It retries with backoff while the digests differ, because an exchange
//! can fail on a cut link and gossip reports each digest only once.
//!
//! The nodes first compare their hash trees, and then list only the revisions in the buckets that differ.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::{Epoch, NodeId};
use embermesh_proto::v1;
use embermesh_types::action::EntryRevision;
use tokio::time::Instant;
use tonic::Status;

use super::registry::hash_tree::{FAN_OUT, parts_of};
use super::registry::{Registry, SummaryItem, wire};
use super::{Actions, LOOK_UP};
use crate::actions::registry::entity::Entity;
use crate::peers::{Client, MAX_MESSAGE_BYTES, reply_within};

const ANSWER: Duration = LOOK_UP.saturating_mul(5);
/// Limits of one message, in entries and in bytes. Remaining entries go into the next message.
const ENTRIES_PER_MESSAGE: usize = 500;
const ENTRY_BYTES_PER_MESSAGE: usize = MAX_MESSAGE_BYTES / 2;
const BUCKETS_PER_MESSAGE: usize = 128;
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
            if let Err(status) = actions.exchange(peer).await {
                tracing::debug!(peer = %peer, reason = status.message(), "the action registry exchange failed");
            }
        });
    }

    async fn exchange(self: &Arc<Self>, peer: &NodeId) -> Result<(), Status> {
        let client = &mut self.membership.peers().client(peer).ok_or_else(|| Status::not_found("the peer is gone"))?;
        let groups = self.differing(client, &[]).await?;
        if !groups.is_empty() {
            for buckets in self.differing(client, &groups).await?.chunks(BUCKETS_PER_MESSAGE) {
                self.sync(client, buckets).await?;
            }
        }
        Ok(())
    }

    /// The buckets of these groups, or without groups the groups, whose digests differ at the peer.
    async fn differing(&self, client: &mut Client, groups: &[u32]) -> Result<Vec<u32>, Status> {
        let theirs = reply_within(ANSWER, client.action_digests(v1::ActionDigestsRequest { groups: groups.to_vec() }))
            .await?
            .digests;
        let digests = self.registry().digests(groups).into_iter().zip(theirs);
        Ok(parts_of(groups).zip(digests).filter(|(_, (own, theirs))| own != theirs).map(|(part, _)| part).collect())
    }

    /// Exchanges the newer entries of these buckets. No buckets stand for all.
    async fn sync(self: &Arc<Self>, client: &mut Client, buckets: &[u32]) -> Result<(), Status> {
        let (mut entries, mut sent) = (Vec::new(), BTreeSet::new());
        for _ in 0..MOST_MESSAGES {
            let buckets = buckets.to_vec();
            let message = self.off_thread(move |registry| {
                let known = registry.summary(&buckets).into_iter().map(known_message).collect();
                v1::SyncActionsRequest { known, entries, buckets }
            });
            let reply = reply_within(ANSWER, client.sync_actions(message.await?)).await?;
            // A peer that requests an entry twice can't store it: the peer does not know its kind, or is full.
            let wanted = Vec::from_iter(reply.wanted.into_iter().map(summary_item).filter(|item| !sent.contains(item)));
            let learned = self.merge_entries(reply.entries).await;
            let found = Vec::from_iter(
                wanted.iter().filter_map(|(namespace, name, _)| self.registry().get_any(namespace, name)),
            );
            if learned == 0 && found.is_empty() {
                break;
            }
            entries = self.off_thread(move |_| fill_message(&found)).await?;
            sent.extend(wanted.into_iter().take(entries.len()));
        }
        Ok(())
    }

    pub(crate) fn on_action_digests(
        &self,
        request: &v1::ActionDigestsRequest,
    ) -> Result<v1::ActionDigestsReply, Status> {
        check_numbers("groups", &request.groups, FAN_OUT)?;
        Ok(v1::ActionDigestsReply { digests: self.registry().digests(&request.groups) })
    }

    /// Handles an exchange that a peer started.
    pub(crate) async fn on_sync_actions(
        self: &Arc<Self>,
        v1::SyncActionsRequest { known, entries, buckets }: v1::SyncActionsRequest,
    ) -> Result<v1::SyncActionsReply, Status> {
        check_numbers("buckets", &buckets, FAN_OUT * FAN_OUT)?;
        let only_pushes = known.is_empty() && !entries.is_empty();
        self.merge_entries(entries).await;
        if only_pushes {
            return Ok(v1::SyncActionsReply::default());
        }
        self.off_thread(move |registry| {
            let theirs = Vec::from_iter(known.into_iter().map(summary_item));
            let entries = fill_message(&registry.newer_than(&buckets, &theirs));
            let wanted = theirs.into_iter().filter(|(namespace, name, revision)| {
                registry.get_any(namespace, name).is_none_or(|known| known.revision < *revision)
            });
            v1::SyncActionsReply { entries, wanted: wanted.take(ENTRIES_PER_MESSAGE).map(known_message).collect() }
        })
        .await
    }

    /// Summaries and entries may be large enough to hold up calls.
    async fn off_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Registry) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let done = self.catalog.on_disk(move |catalog| Ok(work(catalog.registry()))).await;
        done.map_err(|error| Status::unavailable(error.to_string()))
    }
}

/// Encodes the leading entries that fit into one message. The first entry is always included.
pub(super) fn fill_message(entries: &[Entity]) -> Vec<Vec<u8>> {
    let mut filled: Vec<Vec<u8>> = Vec::new();
    let mut bytes = 0;
    for entry in entries.iter().take(ENTRIES_PER_MESSAGE) {
        let json = wire::encode(entry);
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

fn known_message((namespace, name, revision): SummaryItem) -> v1::Known {
    v1::Known { namespace, name, revision_counter: revision.counter, revision_node: revision.node_id }
}

fn check_numbers(field: &str, numbers: &[u32], end: u32) -> Result<(), Status> {
    match numbers.is_sorted_by(|a, b| a < b) && numbers.last() < Some(&end) {
        true => Ok(()),
        false => Err(Status::invalid_argument(format!("`{field}` has to have rising numbers below {end}"))),
    }
}
