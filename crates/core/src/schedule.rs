//! Schedules that fire each tick at most once in the whole mesh.
//!
//! | file | decides |
//! | --- | --- |
//! | `cursor` | which ticks of one schedule fire |
//! | `spent` | which times never fire again |
//! | `tally` | what became of the ticks |
//! | `record_search` | how long the outcome of an inherited tick is sought |
//! | `stray` | whether a tick may run at a node that has lost its cursor |
//! | `custody` | which node has a cursor, and when a booked tick may run |
//!
//! Times are Unix milliseconds by the clock of the node that has the cursor. No clock takes part in "at most once".

mod cursor;
mod custody;
mod record_search;
mod spent;
mod stray;
mod tally;
#[cfg(test)]
mod tests;

use crate::ids::ActivationId;

pub use cursor::{Birth, Cursor, MOST_TICKS, Plan};
pub use custody::{ALONE, Batch, Changes, Custody};
pub use record_search::{Finding, LONGEST_PAUSE_US, Search};
pub use stray::{Firing, Resumption, Stray};
pub use tally::{Fate, Miss, Tally};

/// Votes list cursors as they list activations.
pub type CursorId = ActivationId;

/// An activation id begins with 48 bits of time.
const TIME_SHIFT: u32 = 80;
/// The wall clock has been set if it moves by more than this against the monotonic one.
const JUMP_MS: u64 = 1_000;

/// The times of a schedule's ticks.
pub trait Timetable {
    fn after(&self, ms: u64) -> Option<u64>;
    fn before(&self, ms: u64) -> Option<u64>;
    /// The number of ticks from `first` to `last`, which are ticks. It may be too low if there are many.
    fn count(&self, first: u64, last: u64) -> u64;
    /// Whether the pace matters more than the time of day.
    fn keeps_pace(&self) -> bool;
}

/// The times that are a multiple of the period away from `phase_ms`.
#[derive(Debug, Clone, Copy)]
pub struct Interval {
    pub period_ms: u64,
    pub phase_ms: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Policy {
    pub missed: Missed,
    /// The bound of [`Missed::All`].
    pub catch_up: usize,
    pub overlap: Overlap,
}

/// Which of the ticks fire that passed while no node could fire them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
pub enum Missed {
    Skip,
    #[default]
    Latest,
    /// One after the other.
    All,
}

/// What happens to a tick whose predecessor still runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
pub enum Overlap {
    #[default]
    Skip,
    Queue,
    Run,
}

/// How a wall clock was set between two readings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Jump {
    Ahead,
    /// Every cursor has to advance, since its next tick may be another.
    Back,
}

impl Jump {
    /// `elapsed_ms` is by the monotonic clock.
    pub fn between(before_ms: u64, now_ms: u64, elapsed_ms: u64) -> Option<Self> {
        let expected_ms = before_ms + elapsed_ms;
        (now_ms.abs_diff(expected_ms) > JUMP_MS).then_some(if now_ms > expected_ms { Self::Ahead } else { Self::Back })
    }
}

pub fn tick_id(cursor: CursorId, at_ms: u64) -> ActivationId {
    ActivationId(u128::from(at_ms) << TIME_SHIFT | cursor.0 & ((1 << TIME_SHIFT) - 1))
}

/// The time in a tick's activation id, which is given in hex digits.
pub fn tick_ms(activation: &str) -> Option<u64> {
    u128::from_str_radix(activation, 16).ok().map(|id| (id >> TIME_SHIFT) as u64)
}

impl Timetable for Interval {
    fn after(&self, ms: u64) -> Option<u64> {
        let next = ms.checked_add(self.period_ms)?;
        Some(next - (next - self.phase_ms.checked_rem(self.period_ms)?) % self.period_ms)
    }

    fn before(&self, ms: u64) -> Option<u64> {
        self.after(ms.checked_sub(1)?)?.checked_sub(self.period_ms)
    }

    fn count(&self, first: u64, last: u64) -> u64 {
        (last - first) / self.period_ms + 1
    }

    fn keeps_pace(&self) -> bool {
        true
    }
}
