//! When a volume is copied, when its program is frozen for that, and when other work on it is repeated.

use crate::time::{MS, Micros, SECOND, Time};

/// No copy should be older.
pub const MOST_AGE_US: Micros = 15 * 60 * SECOND;
/// Leaves a copy and its retries a third of that age.
const PERIOD_US: Micros = MOST_AGE_US / 3 * 2;
/// Looking for a volume's changes costs the same however few they are, so it gets only one part of the time in so many.
const SEARCH_SHARE: u64 = 10;
/// The same for all of the work on a program that keeps writing. A longer wait saves little, since the changes pile up.
const COPY_SHARE: u64 = 3;
/// The copy of a change also waits until the service has given no answer for so long, but only for `BUSY_PERIOD_US` after the last copy.
const QUIET_US: Micros = 400 * MS;
const BUSY_PERIOD_US: Micros = 5 * SECOND;
/// A peer that only restarts keeps its place.
const ABSENCE_US: Micros = 60 * SECOND;
/// This, or the time of a longer try, doubles with each failure.
const FIRST_RETRY_US: Micros = SECOND;
const TRIES_PER_PEER: u32 = 2;
/// One core hashes this in about 50 ms.
const BRIEF_FREEZE_BYTES: u64 = 96 << 20;
/// Files that were hashed within this time are not worth more passes to spare the program their freeze.
const BEARABLE_SCAN_US: Micros = 500 * MS;
const MOST_PASSES: u32 = 8;
/// Looking at so many files freezes a program for some milliseconds.
const FEW_FILES: usize = 1_000;
/// A program that keeps changing old files defeats each patch.
const LAST_PATCHED_PASS: u32 = 4;
/// Work that keeps failing is repeated after a quarter of the time since its first failure, and at least after this.
const LEAST_BACKOFF_US: Micros = 2 * SECOND;
const MOST_FAILING_US: Micros = 3_600 * SECOND;
/// A gigabit link carries this in 0.3 s.
const SMALL_COPY_BYTES: u64 = 32 << 20;
const MOST_COPIES_AHEAD: u32 = 3;

/// The copies of one volume in this epoch.
#[derive(Debug, Clone, Default)]
pub struct Pace {
    last: Option<Try>,
    failures: u32,
    holder_away_since: Option<Time>,
}

#[derive(Debug, Clone, Copy)]
struct Try {
    began: Time,
    ended: Time,
    outcome: Outcome,
}

/// Of a try that has succeeded.
#[derive(Debug, Clone, Copy, Default)]
pub struct Outcome {
    /// The time for sending pieces, and for the commit.
    pub transfer_us: Micros,
    /// The files have changed again meanwhile.
    pub is_behind: bool,
}

/// A pass over the files of a running program.
#[derive(Debug, Clone, Copy, Default)]
pub struct Pass {
    /// From 1.
    pub number: u32,
    pub files: usize,
    pub hashed_bytes: u64,
    /// Of the files that were written to meanwhile.
    pub restless_bytes: u64,
    pub sent_bytes: u64,
    pub scan_us: Micros,
}

/// What a volume's copy may lack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lag {
    None,
    /// The service has given its last answer then, or has stopped.
    Since(Time),
    /// Its program has written by itself, and may go on.
    Ongoing,
}

/// What follows a pass over files that keep changing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextPass {
    Running,
    /// The program is thawed at once if more than that has to be hashed.
    Frozen {
        most_bytes: u64,
    },
    /// The same, but only the files that have changed lately are looked at. It may turn out that others have changed too.
    Patched {
        most_bytes: u64,
    },
}

/// The failures in a row of some work other than a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    first: Time,
    last: Time,
}

impl Backoff {
    pub fn after_failure(earlier: Option<Self>, now: Time) -> Self {
        Self { first: earlier.map_or(now, |earlier| earlier.first), last: now }
    }

    pub fn is_over(&self, now: Time) -> bool {
        now.since(self.last) >= (self.last.since(self.first) / 4).clamp(LEAST_BACKOFF_US, PERIOD_US)
    }

    /// Whether a live heir has refused its volume for so long that an operator has to act.
    pub fn is_exhausted(&self) -> bool {
        self.last.since(self.first) >= MOST_FAILING_US
    }
}

impl Pace {
    /// Whether a copy begins now. The *holder* is the peer with the last one.
    pub fn begins(&mut self, now: Time, lag: Lag, is_holder_away: bool) -> bool {
        self.holder_away_since = is_holder_away.then(|| self.holder_away_since.unwrap_or(now));
        match (self.last, self.holder_away_since) {
            (_, Some(since)) if now.since(since) < ABSENCE_US => false,
            (None, _) => true,
            (Some(Try { began, ended, .. }), _) if self.failures > 0 => {
                now.since(ended) >= (ended.since(began).max(FIRST_RETRY_US) << self.failures.min(6)).min(PERIOD_US)
            }
            (_, Some(_)) => true,
            (Some(Try { began, ended, outcome }), None) => {
                let rest_us = match lag {
                    Lag::None => PERIOD_US,
                    Lag::Since(at) if now.since(at) >= QUIET_US => 0,
                    Lag::Since(_) | Lag::Ongoing => BUSY_PERIOD_US,
                };
                let took_us = ended.since(began);
                let by_search_us = SEARCH_SHARE * took_us.saturating_sub(outcome.transfer_us);
                let period_us = if outcome.is_behind { by_search_us.max(COPY_SHARE * took_us) } else { by_search_us };
                now.since(began) >= PERIOD_US || (now.since(began) >= period_us && now.since(ended) >= rest_us)
            }
        }
    }

    pub fn is_failing(&self) -> bool {
        self.failures > 0
    }

    /// A try that has failed has no outcome.
    pub fn note_end(&mut self, began: Time, now: Time, outcome: Option<Outcome>) {
        self.last = Some(Try { began, ended: now, outcome: outcome.unwrap_or_default() });
        self.failures = if outcome.is_none() { self.failures.saturating_add(1) } else { 0 };
    }

    /// The first of the peers, and after failures each of them in turn.
    pub fn choose<'p, T>(&self, peers: &'p [T]) -> Option<&'p T> {
        peers.get(((self.failures / TRIES_PER_PEER) as usize).checked_rem(peers.len())?)
    }
}

impl Pass {
    /// The second pass shows whether the program writes at all. After that it is frozen once no large file has changed.
    pub fn next(self) -> NextPass {
        match self.number {
            MOST_PASSES.. => NextPass::Frozen { most_bytes: u64::MAX },
            ..2 => NextPass::Running,
            _ if self.would_repeat_in_vain() => NextPass::Frozen { most_bytes: 2 * self.hashed_bytes },
            _ if self.hashed_bytes > BRIEF_FREEZE_BYTES => NextPass::Running,
            ..=LAST_PATCHED_PASS if self.files > FEW_FILES => NextPass::Patched { most_bytes: BRIEF_FREEZE_BYTES },
            _ => NextPass::Frozen { most_bytes: BRIEF_FREEZE_BYTES },
        }
    }

    /// A busy database never leaves its large file alone. Once little is left to send, more passes shorten no freeze.
    fn would_repeat_in_vain(self) -> bool {
        self.restless_bytes > BRIEF_FREEZE_BYTES
            && self.sent_bytes <= BRIEF_FREEZE_BYTES
            && self.scan_us <= BEARABLE_SCAN_US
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
        assert!(pace.begins(at(0), Lag::None, false));
        pace.note_end(at(0), at(1), Some(Outcome::default()));
        pace
    }

    #[test]
    fn a_volume_without_a_sign_of_change_is_looked_at_every_ten_minutes() {
        assert_eq!([599, 600].map(|seconds| after_copy().begins(at(seconds), Lag::None, false)), [false, true]);
    }

    #[test]
    fn the_search_for_changes_takes_a_tenth_of_the_time_at_most() {
        assert_eq!([9, 10].map(|seconds| after_copy().begins(at(seconds), Lag::Since(at(2)), false)), [false, true]);
    }

    #[test]
    fn a_long_transfer_delays_the_next_copy_only_if_the_program_has_kept_writing() {
        let next_begins = |is_behind| {
            let mut pace = Pace::default();
            pace.note_end(at(0), at(8), Some(Outcome { transfer_us: 7 * SECOND, is_behind }));
            (8..).find(|seconds| pace.begins(at(*seconds), Lag::Ongoing, false))
        };
        assert_eq!([false, true].map(next_begins), [Some(13), Some(24)]);
    }

    #[test]
    fn a_large_file_that_never_rests_is_frozen_after_two_passes_if_that_freeze_is_brief() {
        let large = 1 << 30;
        let pass = Pass {
            number: 2,
            files: 2_000,
            hashed_bytes: large,
            restless_bytes: large,
            sent_bytes: 0,
            scan_us: 300 * MS,
        };
        assert_eq!(pass.next(), NextPass::Frozen { most_bytes: 2 * large });
        let others = [
            Pass { number: 1, ..pass },
            Pass { scan_us: SECOND, ..pass },
            Pass { restless_bytes: 0, ..pass },
            Pass { sent_bytes: large, ..pass },
        ];
        assert_eq!(others.map(Pass::next), [NextPass::Running; 4]);
    }

    #[test]
    fn a_quick_copy_follows_a_quiet_moment_at_once_and_steady_answers_every_five_seconds() {
        let mut pace = Pace::default();
        pace.note_end(at(0), at(0), Some(Outcome::default()));
        assert!(pace.begins(at(2), Lag::Since(at(1)), false));
        assert_eq!([4, 5].map(|seconds| pace.begins(at(seconds), Lag::Since(at(seconds)), false)), [false, true]);
    }

    #[test]
    fn a_holder_that_is_away_is_replaced_after_a_minute() {
        let mut pace = after_copy();
        assert_eq!([5, 64, 65].map(|seconds| pace.begins(at(seconds), Lag::None, true)), [false, false, true]);
    }

    #[test]
    fn a_handover_that_keeps_failing_is_tried_ever_less_often_and_given_up_after_an_hour() {
        let mut backoff = Backoff::after_failure(None, at(0));
        let mut tries = Vec::new();
        for second in 1..2 * 3_600 {
            if backoff.is_over(at(second)) && !backoff.is_exhausted() {
                backoff = Backoff::after_failure(Some(backoff), at(second));
                tries.push(second);
            }
        }
        assert!(tries.starts_with(&[2, 4]) && tries.len() < 40 && backoff.is_exhausted(), "{tries:?}");
    }

    #[test]
    fn a_volume_of_many_files_is_frozen_for_a_whole_scan_only_after_three_patches() {
        let is_patched =
            |number| matches!(Pass { number, files: 50_000, ..Pass::default() }.next(), NextPass::Patched { .. });
        assert_eq!([1, 2, 4, 5].map(is_patched), [false, true, true, false]);
    }

    #[test]
    fn a_peer_that_fails_twice_gives_way_to_the_next() {
        let mut pace = after_copy();
        let chosen = [(); 4].map(|()| {
            pace.note_end(at(1), at(2), None);
            pace.choose(&["a", "b"]).copied()
        });
        assert_eq!(chosen, ["a", "b", "b", "a"].map(Some));
    }
}
