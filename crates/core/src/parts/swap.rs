//! What limits the use of the swap's disk: the writes of a day, and a rest after the disk has been slow.

use crate::aside::Aside;
use crate::time::{Micros, SECOND, Time};

const DAY_US: Micros = 86_400 * SECOND;
/// The writes of so long may be made at once.
const BURST_US: Micros = DAY_US / 6;
const REST_US: Micros = 60 * SECOND;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Swap {
    /// When the writes so far will have been earned.
    earned_at: Time,
    slow_until: Time,
    /// The starts after evictions that a wake would have replaced, less those wakes.
    pub(crate) missed_us: Aside<Micros>,
}

impl Swap {
    pub(crate) fn may_write(&self, mb: u64, daily_mb: u64, now: Time) -> bool {
        daily_mb > 0 && self.earned_at.since(now) + earning_us(mb, daily_mb) <= BURST_US
    }

    pub(crate) fn write(&mut self, mb: u64, daily_mb: u64, now: Time) {
        self.earned_at = self.earned_at.max(now) + earning_us(mb, daily_mb);
    }

    /// Gives back what was granted and not written.
    pub(crate) fn refund(&mut self, mb: u64, daily_mb: u64) {
        self.earned_at = self.earned_at - earning_us(mb, daily_mb);
    }

    pub(crate) fn note_slow(&mut self, now: Time) {
        self.slow_until = now + REST_US;
    }

    pub(crate) fn is_slow(&self, now: Time) -> bool {
        now < self.slow_until
    }
}

fn earning_us(mb: u64, daily_mb: u64) -> Micros {
    mb.saturating_mul(DAY_US) / daily_mb.max(1)
}
