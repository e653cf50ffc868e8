//! Anti-entropy for the action registry: two nodes exchange their newer entries. A node starts an exchange when gossip
//! reports a digest that differs from its own. It retries with backoff while the digests differ, because an exchange
//! can fail on a cut link and gossip reports each digest only once.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::{Epoch, NodeId};
use embermesh_proto::v1;
use embermesh_types::action::{ActionEntry, EntryRevision};
use tokio::time::{Instant, timeout};

use super::LOOK_UP;
use crate::node::Node;
use crate::peers::MAX_MESSAGE_BYTES;
use crate::registry::{SummaryItem, wire};

const ANSWER: Duration = LOOK_UP.saturating_mul(5);
/// Limits of one message, in entries and in bytes. Remaining entries go into the next message.
const ENTRIES_PER_MESSAGE: usize = 500;
const ENTRY_BYTES_PER_MESSAGE: usize = MAX_MESSAGE_BYTES / 2;
const MOST_MESSAGES: usize = 300;
/// How long digests must differ before that alone starts an exchange. Usually gossip is only lagging.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// The state of exchanges with one peer.
#[derive(Debug, Clone, Default)]
pub(crate) struct Exchange {
    /// The registry digest that the peer reported last.
    theirs: Option<u64>,
    under_way: bool,
    differing: Option<Differing>,
}

/// A persistent digest mismatch and its backoff.
#[derive(Debug, Clone)]
struct Differing {
    own: u64,
    theirs: u64,
    next: Instant,
    pause: Duration,
}

impl Exchange {
    /// Whether the peer has reported this digest.
    pub(crate) fn agrees(&self, own: u64) -> bool {
        self.theirs == Some(own)
    }

    /// Records the peer's digest. Returns whether to start an exchange.
    pub(crate) fn on_digest(&mut self, theirs: u64, own: u64) -> bool {
        let news = self.theirs.replace(theirs) != Some(theirs);
        news && theirs != own && self.begin()
    }

    /// Returns whether to start an exchange because of a persistent mismatch.
    pub(crate) fn due(&mut self, own: u64, now: Instant) -> bool {
        let Some(theirs) = self.theirs.filter(|theirs| *theirs != own) else {
            self.differing = None;
            return false;
        };
        match &self.differing {
            Some(known) if (known.own, known.theirs) == (own, theirs) => now >= known.next && self.begin(),
            _ => {
                self.differing = Some(Differing { own, theirs, next: now + FIRST_PAUSE, pause: FIRST_PAUSE });
                false
            }
        }
    }

    /// Marks an exchange as running. Returns false if one is running already.
    pub(crate) fn begin(&mut self) -> bool {
        !std::mem::replace(&mut self.under_way, true)
    }

    fn end(&mut self, now: Instant) {
        self.under_way = false;
        if let Some(known) = &mut self.differing {
            known.pause = (known.pause * 2).min(LONGEST_PAUSE);
            known.next = now + known.pause;
        }
    }
}

/// Marks the exchange as finished when dropped.
struct UnderWay {
    node: Node,
    peer: NodeId,
    epoch: Epoch,
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.node.peers().change(&self.peer, self.epoch, |p| p.exchange.end(Instant::now()));
    }
}

impl Node {
    /// Handles a registry digest reported by a peer.
    pub(crate) fn on_registry_digest(&self, peer: NodeId, epoch: Epoch, digest: u64) {
        let own = self.registry().digest();
        let mut begins = false;
        self.peers().change(&peer, epoch, |p| begins = p.exchange.on_digest(digest, own));
        if begins {
            self.exchange_with(peer, epoch);
        }
    }

    /// Starts an exchange with each live peer whose digest persistently differs from this node's.
    pub(crate) fn exchange_where_due(&self) {
        for (peer, epoch) in self.peers().exchanges_due(self.registry().digest(), Instant::now()) {
            self.exchange_with(peer, epoch);
        }
    }

    /// Starts an exchange with a peer that is known to have newer entries.
    pub(crate) fn spawn_exchange(&self, peer: NodeId) {
        if let Some(epoch) = self.peers().begin_exchange(&peer) {
            self.exchange_with(peer, epoch);
        }
    }

    fn exchange_with(&self, peer: NodeId, epoch: Epoch) {
        let under_way = UnderWay { node: self.clone(), peer, epoch };
        tokio::spawn(async move {
            let UnderWay { node, peer, .. } = &under_way;
            if node.exchange(peer).await.is_none() {
                tracing::debug!(peer = %peer, "the action registry exchange failed");
            }
        });
    }

    async fn exchange(&self, peer: &NodeId) -> Option<()> {
        let mut client = self.peers().client(peer)?;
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
    pub(crate) async fn on_sync_actions(&self, request: v1::SyncActionsRequest) -> (Vec<Vec<u8>>, Vec<v1::Known>) {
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
pub(super) fn fill_message(entries: impl Iterator<Item = Arc<ActionEntry>>) -> Vec<Vec<u8>> {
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

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_change_that_reaches_all_directly_and_then_by_gossip_makes_no_exchange() {
        let mut exchange = Exchange::default();
        let now = Instant::now();
        assert!(!exchange.on_digest(1, 1));
        // This node has the change. Gossip has not yet reported that the peer has it too.
        assert!(!exchange.due(2, now) && !exchange.due(2, now + SECOND));
        assert!(!exchange.on_digest(2, 2));
        assert!(!exchange.due(2, now + 9 * SECOND));
    }

    #[test]
    fn digests_that_differ_make_an_exchange_at_once_and_then_again_after_pauses_that_grow() {
        let mut exchange = Exchange::default();
        let mut now = Instant::now();
        assert!(exchange.on_digest(2, 1));
        assert!(!exchange.on_digest(3, 1), "one is under way");
        exchange.end(now);
        let mut pauses = Vec::new();
        for _ in 0..6 {
            let since = now;
            while !exchange.due(1, now) {
                now += SECOND;
            }
            pauses.push((now - since).as_secs());
            assert!(!exchange.begin(), "one at a time");
            exchange.end(now);
        }
        assert_eq!(pauses, [2, 4, 8, 16, 30, 30]);
        assert!(exchange.on_digest(4, 1), "news is not held up");
        exchange.end(now);
        assert!(exchange.begin(), "nor is who knows that the peer has what is newer");
    }
}
