//! How much the swap adds to a node's memory. That follows the host's swap, and the budget for writes to it.

use crate::aside::Aside;
use crate::config::Config;
use crate::time::{Micros, SECOND, Time};

const DAY_US: Micros = 86_400 * SECOND;
/// The writes of so long may be made at once.
const BURST_US: Micros = DAY_US / 6;
/// The containers' cached files share their limit, and a growth shows late. The memory divided by this is left for both.
const SPARE_DIVISOR: u64 = 8;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Swap {
    /// By how much the charges may exceed the node's memory.
    room_mb: u64,
    /// When the writes so far will have been earned.
    earned_at: Time,
    /// The starts after evictions that a wake would have replaced, less those wakes.
    pub(crate) missed_us: Aside<Micros>,
}

impl Swap {
    pub(crate) fn new(cfg: &Config) -> Self {
        Self { room_mb: room_in_mb(cfg.swap_mb, cfg), earned_at: Time::default(), missed_us: Aside::default() }
    }

    pub(crate) fn room_mb(&self) -> u64 {
        self.room_mb
    }

    pub(crate) fn lacks_writes(&self, now: Time) -> bool {
        self.earned_at.since(now) > BURST_US
    }

    /// The kernel writes whenever it lacks memory, so only fewer containers stop it. Beyond the budget, the room therefore
    /// shrinks by what was written.
    pub(crate) fn update(&mut self, size_mb: u64, written_mb: u64, charged_mb: u64, cfg: &Config, now: Time) {
        let earning_us = written_mb.saturating_mul(DAY_US) / cfg.swap_writes_mb.max(1);
        self.earned_at = (self.earned_at.max(now) + earning_us.min(DAY_US)).min(now + DAY_US);
        let mut room_mb = room_in_mb(size_mb, cfg);
        if self.lacks_writes(now) {
            let taken_mb = charged_mb.saturating_sub(cfg.memory_mb);
            let left_mb =
                if written_mb > 0 { self.room_mb.min(taken_mb).saturating_sub(written_mb) } else { self.room_mb };
            room_mb = room_mb.min(left_mb);
        }
        self.room_mb = room_mb;
    }
}

fn room_in_mb(size_mb: u64, cfg: &Config) -> u64 {
    size_mb.min(cfg.swap_mb).saturating_sub(cfg.memory_mb / SPARE_DIVISOR)
}
