//! Tracks the nodes admitted to this gossip domain, so that the digest never outgrows a datagram.
//!
//! chitchat sends its whole digest in one datagram and panics when the digest nears 64 KB. It also adds every node that
//! a peer's digest names. The transport therefore checks each node against the roster first.

use std::collections::HashMap;
use std::time::Duration;

use chitchat::{ChitchatId, Serializable};
use tokio::time::Instant;

use crate::{DIGEST_MAX_BYTES, MAX_NODES};

/// Heartbeat, last collected version and version of a digest entry.
const ENTRY_BYTES: usize = 24;
/// How long an admitted node counts before chitchat lists it. Its message may still be queued.
const SETTLE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Roster {
    /// Ids as chitchat writes them.
    known: HashMap<Box<[u8]>, Instant>,
    digest_bytes: usize,
}

impl Roster {
    /// Whether the node may stay in a digest that chitchat will read.
    pub(super) fn admits(&mut self, id: &[u8], now: Instant) -> bool {
        if self.known.contains_key(id) {
            return true;
        }
        let grown = self.digest_bytes + id.len() + ENTRY_BYTES;
        if self.known.len() >= MAX_NODES || grown > DIGEST_MAX_BYTES {
            return false;
        }
        self.digest_bytes = grown;
        self.known.insert(id.into(), now);
        true
    }

    /// Syncs the roster with chitchat's nodes, which frees the room of forgotten nodes.
    pub(super) fn refresh<'a>(&mut self, ids: impl Iterator<Item = &'a ChitchatId>, now: Instant) {
        let old = std::mem::take(&mut self.known);
        self.known = ids.map(|id| (id.serialize_to_vec().into_boxed_slice(), now)).collect();
        for (id, admitted) in old {
            // Nodes that chitchat lists keep the timestamp `now`, because `or_insert` does not overwrite.
            if now.saturating_duration_since(admitted) < SETTLE {
                self.known.entry(id).or_insert(admitted);
            }
        }
        self.digest_bytes = 2 + self.known.keys().map(|id| id.len() + ENTRY_BYTES).sum::<usize>();
    }

    pub(super) fn len(&self) -> usize {
        self.known.len()
    }

    pub(super) fn digest_bytes(&self) -> usize {
        self.digest_bytes
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn id(number: usize, name_length: usize) -> ChitchatId {
        let name = format!("{number:0>name_length$}");
        ChitchatId::new(name, 1, ([10, 0, 0, 1], 7411).into())
    }

    #[tokio::test(start_paused = true)]
    async fn the_roster_is_full_at_its_bound_and_takes_in_others_once_some_are_forgotten() {
        let mut roster = Roster::default();
        let now = Instant::now();
        for number in 0..MAX_NODES {
            assert!(roster.admits(&id(number, 4).serialize_to_vec(), now));
        }
        assert!(!roster.admits(&id(MAX_NODES, 4).serialize_to_vec(), now));
        assert!(roster.admits(&id(0, 4).serialize_to_vec(), now), "a known node stays");

        let kept: Vec<_> = (0..10).map(|number| id(number, 4)).collect();
        roster.refresh(kept.iter(), now);
        assert_eq!(roster.len(), MAX_NODES, "what was just let in may still be on its way");
        roster.refresh(kept.iter(), now + 2 * SETTLE);
        // Those seen at the first refresh were confirmed then, at `now`.
        assert_eq!(roster.len(), 10);
        assert!(roster.admits(&id(MAX_NODES, 4).serialize_to_vec(), now));
    }
}
