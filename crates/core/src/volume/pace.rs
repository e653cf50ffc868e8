//! When a volume is copied, and when its program is frozen for that.

use crate::time::{Micros, SECOND, Time};

/// No copy should be older.
pub const MOST_AGE_US: Micros = 15 * 60 * SECOND;
/// Leaves a copy and its retries a third of that age.
const PERIOD_US: Micros = MOST_AGE_US / 3 * 2;
/// A copy at a pause waits for so many times as long as the last one took.
const REST_FACTOR: u64 = 10;
/// A peer that only restarts keeps its place.
const ABSENCE_US: Micros = 60 * SECOND;
/// This, or the time of a longer try, doubles with each failure.
const FIRST_RETRY_US: Micros = SECOND;
const TRIES_PER_PEER: u32 = 2;
/// One core hashes this in about 50 ms.
const BRIEF_FREEZE_BYTES: u64 = 96 << 20;
const MOST_PASSES: u32 = 8;
/// A gigabit link carries this in 0.3 s.
const SMALL_COPY_BYTES: u64 = 32 << 20;
const MOST_COPIES_AHEAD: u32 = 3;

/// The copies of one volume in this epoch.
#[derive(Debug, Clone, Default)]
pub struct Pace {
    /// When the last try began, and when it ended.
    last: Option<(Time, Time)>,
    failures: u32,
    has_paused: bool,
    holder_away_since: Option<Time>,
}

/// What follows a pass over files that keep changing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextPass {
    Running,
    /// The program is thawed at once if more than that has to be hashed.
    Frozen {
        most_bytes: u64,
    },
}

impl Pace {
    /// The container was paused, or has ended.
    pub fn note_pause(&mut self) {
        self.has_paused = true;
    }

    /// Whether a copy begins now. The *holder* is the peer with the last one.
    pub fn begins(&mut self, now: Time, is_holder_away: bool) -> bool {
        self.holder_away_since = is_holder_away.then(|| self.holder_away_since.unwrap_or(now));
        let is_due = match (self.last, self.holder_away_since) {
            (_, Some(since)) if now.since(since) < ABSENCE_US => false,
            (None, _) => true,
            (Some((began, ended)), _) if self.failures > 0 => {
                now.since(ended) >= (ended.since(began).max(FIRST_RETRY_US) << self.failures.min(6)).min(PERIOD_US)
            }
            (_, Some(_)) => true,
            (Some((began, ended)), None) => {
                now.since(began) >= PERIOD_US || self.has_paused && now.since(ended) >= REST_FACTOR * ended.since(began)
            }
        };
        self.has_paused &= !is_due;
        is_due
    }

    pub fn note_end(&mut self, began: Time, now: Time, has_failed: bool) {
        self.last = Some((began, now));
        self.failures = if has_failed { self.failures.saturating_add(1) } else { 0 };
    }

    /// The first of the peers, and after failures each of them in turn.
    pub fn choose<'p, T>(&self, peers: &'p [T]) -> Option<&'p T> {
        peers.get(((self.failures / TRIES_PER_PEER) as usize).checked_rem(peers.len())?)
    }
}

/// The second pass shows whether the program writes at all. After that it is frozen once no large file has changed.
pub fn next_pass(passes: u32, last_hashed_bytes: u64) -> NextPass {
    match passes {
        MOST_PASSES.. => NextPass::Frozen { most_bytes: u64::MAX },
        2.. if last_hashed_bytes <= BRIEF_FREEZE_BYTES => NextPass::Frozen { most_bytes: BRIEF_FREEZE_BYTES },
        _ => NextPass::Running,
    }
}

/// Whether a move stops the program now, after so many copies.
pub fn has_caught_up(copies: u32, last_sent_bytes: u64) -> bool {
    last_sent_bytes <= SMALL_COPY_BYTES || copies >= MOST_COPIES_AHEAD
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::default() + seconds * SECOND
    }

    fn after_copy() -> Pace {
        let mut pace = Pace::default();
        assert!(pace.begins(at(0), false));
        pace.note_end(at(0), at(1), false);
        pace
    }

    #[test]
    fn a_service_that_never_pauses_is_copied_every_ten_minutes() {
        assert_eq!([599, 600].map(|seconds| after_copy().begins(at(seconds), false)), [false, true]);
    }

    #[test]
    fn a_pause_causes_one_copy_after_a_rest() {
        let mut pace = after_copy();
        pace.note_pause();
        assert_eq!([10, 11, 12].map(|seconds| pace.begins(at(seconds), false)), [false, true, false]);
    }

    #[test]
    fn a_holder_that_is_away_is_replaced_after_a_minute() {
        let mut pace = after_copy();
        assert_eq!([5, 64, 65].map(|seconds| pace.begins(at(seconds), true)), [false, false, true]);
    }

    #[test]
    fn a_peer_that_fails_twice_gives_way_to_the_next() {
        let mut pace = after_copy();
        let chosen = [(); 4].map(|()| {
            pace.note_end(at(1), at(2), true);
            pace.choose(&["a", "b"]).copied()
        });
        assert_eq!(chosen, ["a", "b", "b", "a"].map(Some));
    }
}
