//! Orders the changes of one entity, such as an action or a secret, and tells whether one was made in sight of another.
//!
//! The highest revision wins at every node. Its counter is a hybrid logical clock (Kulkarni et al., 2014): the time of
//! the change in microseconds, but always above the revision that it replaces.

use std::collections::BTreeMap;

use crate::{Epoch, Revision};

/// A counter this far ahead is from a wrong clock, and time will not catch up with it soon.
const FAR_AHEAD_US: u64 = 60_000_000;
/// Above such a counter, the low bits carry the time in milliseconds. They wrap every two years.
const WRAP_MS: u64 = 1 << 36;
const MOST_AUTHORS: usize = 8;

/// The counter for a change at Unix time `now_ms`, above `floor`. `None` if no number is left.
pub fn next_counter(floor: u64, now_ms: u64, epoch: Epoch) -> Option<u64> {
    let (above, now_us) = (floor.checked_add(1)?, now_ms.saturating_mul(1_000));
    if above > now_us.saturating_add(FAR_AHEAD_US) {
        // One millisecond may have several changes, and the clocks of their nodes differ a little.
        let step = now_ms.wrapping_sub(above) % WRAP_MS;
        return above.checked_add(if step > WRAP_MS - 60_000 { 0 } else { step });
    }
    // The epoch sets the number apart from one that this node has given out and forgotten, if its clock does not.
    above.max(now_us).checked_add(epoch.0 % 997)
}

/// The revisions that a revision descends from: a version vector of their latest authors.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Ancestry {
    /// Nothing is known about the revisions up to this counter.
    unknown_to: u64,
    latest: BTreeMap<String, u64>,
}

impl Ancestry {
    pub fn unknown_to(counter: u64) -> Self {
        Self { unknown_to: counter, latest: BTreeMap::new() }
    }

    /// The ancestry of the next revision, which includes that one.
    pub fn then(mut self, next: &Revision) -> Self {
        self.latest.insert(next.node.to_string(), next.counter);
        if self.latest.len() > MOST_AUTHORS {
            self.unknown_to = self.latest.values().copied().min().unwrap_or(0).max(self.unknown_to);
            self.latest.retain(|_, counter| *counter > self.unknown_to);
        }
        self
    }

    pub fn includes(&self, revision: &Revision) -> bool {
        self.latest.get(revision.node.as_str()).is_some_and(|latest| *latest >= revision.counter)
    }

    /// Whether it is certain that no author had seen that revision.
    pub fn has_missed(&self, revision: &Revision) -> bool {
        revision.counter > self.unknown_to && !self.includes(revision)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::NodeId;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn one_later_change_beats_many_earlier_ones_whatever_the_epochs_and_the_clock_that_made_their_base() {
        for base in [0, 7, (NOW_MS - 1) * 1_000, (NOW_MS + 3_600_000) * 1_000, NOW_MS * 2_000, u64::MAX / 2] {
            let earlier = (0..100).fold(base, |floor, change| {
                next_counter(floor, NOW_MS + change / 3, Epoch(NOW_MS * 3_000)).filter(|next| *next > floor).unwrap()
            });
            assert!(next_counter(base, NOW_MS + 1_000, Epoch(1)).unwrap() > earlier, "after {base}");
        }
    }

    #[test]
    fn a_restarted_node_whose_clock_is_behind_gives_out_another_number() {
        let next = |epoch| next_counter(NOW_MS * 1_000, NOW_MS - 5_000, Epoch(epoch));
        assert_ne!(next(1), next(2));
    }

    #[test]
    fn an_ancestry_stays_small_and_never_calls_an_ancestor_missed() {
        let revision = |counter, node: u64| Revision { counter, node: NodeId::new(&format!("n{node}")) };
        let line = Vec::from_iter((1..50).map(|counter| revision(counter, counter % 20)));
        let ancestry = line.iter().fold(Ancestry::default(), Ancestry::then);
        assert_eq!(ancestry.latest.len(), MOST_AUTHORS);
        assert!(!line.iter().any(|ancestor| ancestry.has_missed(ancestor)));
        assert!(ancestry.has_missed(&revision(48, 7)) && ancestry.has_missed(&revision(48, 99)));
    }
}
