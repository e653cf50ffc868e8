//! An open intent of one container: its round, its window and the vetoes counted in it.

use std::collections::BTreeMap;

use crate::ids::NodeId;
use crate::mutations::{Mutation, on};
use crate::output::IntentKind;
use crate::time::{Micros, Time};

/// Rounds in a row that may be cancelled without a run in between; the next one ignores vetoes.
const MOST_VETOED_ROUNDS: u32 = 3;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct OpenIntent {
    pub round: u32,
    pub kind: IntentKind,
    pub cause: Cause,
    pub window_us: Micros,
    pub closes_at: Time,
    /// Countable vetoes with how long each wants the container kept.
    pub vetoes: BTreeMap<NodeId, Micros>,
    /// Vetoes are ignored and grants denied: the container was kept unused for too many rounds, or the cause insists.
    pub last_word: bool,
    /// The window has closed unopposed; it waits for the engine, the container still usable.
    pub awaits_engine: bool,
}

#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Cause {
    #[default]
    Idle,
    /// Memory is needed for another container.
    Memory,
    /// A call waits for this memory and has no other choice: the round has the last word, and no window.
    Demand,
    /// Like `Demand`, for a call that waits within a limit or outside a dedicated share.
    Limit,
    Operator,
    /// An operator insists: the round has the last word.
    Force,
    /// The owner drains. Runs don't cancel the round, and only the drain's deadline bounds its vetoes.
    Drain,
    /// The owner is running short, and asks a peer for a successor. The round never commits.
    Offer,
}

impl Cause {
    /// Whether the round has the last word, whatever vetoes came before.
    pub fn insists(self) -> bool {
        matches!(self, Self::Demand | Self::Limit | Self::Force)
    }

    /// Whether only an heir hears of the round, and a deadline bounds its vetoes.
    pub fn asks_heir(self) -> bool {
        matches!(self, Self::Drain | Self::Offer)
    }

    pub fn is_urgent(self) -> bool {
        matches!(self, Self::Memory | Self::Demand | Self::Limit)
    }
}

/// The outcome of a closed window.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Closing {
    Commit,
    Vetoed,
    /// The owner noticed the close too late and may have missed vetoes.
    Late,
}

impl OpenIntent {
    pub fn urgent(&self) -> bool {
        self.cause.is_urgent()
    }

    /// Counts a veto; `false` if this round ignores it or has closed.
    pub fn veto(&mut self, peer: &NodeId, hold_us: Micros, max_hold_us: Micros, now: Time) -> bool {
        if on(Mutation::VetoIgnored) || self.last_word || self.awaits_engine || now >= self.closes_at {
            return false;
        }
        let hold = self.vetoes.entry(peer.clone()).or_default();
        *hold = (*hold).max(hold_us.min(max_hold_us));
        true
    }

    pub fn longest_hold(&self) -> Micros {
        self.vetoes.values().copied().max().unwrap_or(0)
    }

    /// Called in the first step at or after the close.
    pub fn close(&self, now: Time, late_after: Micros) -> Closing {
        if !self.vetoes.is_empty() {
            Closing::Vetoed
        } else if now.since(self.closes_at) > late_after {
            Closing::Late
        } else {
            Closing::Commit
        }
    }
}

/// State carried over from earlier rounds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Rounds {
    last: u32,
    /// Cancelled in a row without a run in between.
    cancelled: u32,
    /// No new round opens before this moment.
    pub hold_until: Time,
}

impl Rounds {
    /// The next round, and whether it has the last word.
    pub fn open(&mut self) -> (u32, bool) {
        self.last += 1;
        (self.last, self.cancelled >= MOST_VETOED_ROUNDS)
    }

    pub fn cancelled(&mut self, hold_until: Time) {
        self.cancelled += 1;
        // An operator's round may end while an earlier veto holds.
        self.hold_until = self.hold_until.max(hold_until);
    }

    pub fn used(&mut self) {
        self.cancelled = 0;
        self.hold_until = Time::default();
    }

    pub fn last(&self) -> u32 {
        self.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn intent() -> OpenIntent {
        OpenIntent {
            round: 1,
            kind: IntentKind::Remove,
            cause: Cause::Idle,
            window_us: 1000,
            closes_at: Time(1000),
            vetoes: BTreeMap::new(),
            last_word: false,
            awaits_engine: false,
        }
    }

    #[test]
    fn the_longest_hold_counts_up_to_the_most_allowed() {
        let mut intent = intent();
        assert!(intent.veto(&NodeId::new("a"), 50, 200, Time(1)));
        assert!(intent.veto(&NodeId::new("b"), 900, 200, Time(2)));
        assert_eq!(intent.longest_hold(), 200);
        assert_eq!(intent.close(Time(1000), 10), Closing::Vetoed);
    }

    #[test]
    fn a_veto_after_the_close_does_not_count() {
        let mut intent = intent();
        assert!(!intent.veto(&NodeId::new("a"), 50, 200, Time(1000)));
        assert_eq!(intent.close(Time(1000), 10), Closing::Commit);
    }
}
