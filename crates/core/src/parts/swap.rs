//! How much the swap adds to a node's memory, which follows the host's swap and the budget for writes, and how hard the node pages.

use crate::aside::Aside;
use crate::config::Config;
use crate::pressure::Paging;
use crate::time::{Micros, SECOND, Time};

const DAY_US: Micros = 86_400 * SECOND;
/// The writes of so long may be made at once.
const BURST_US: Micros = DAY_US / 6;
/// The containers' cached files share their limit, and a growth shows late. The memory divided by this is left for both.
const SPARE_DIVISOR: u64 = 8;
/// The rate of faults is a mean over about this time, so that one wake makes no pressure.
const MEAN_OVER_US: Micros = 20 * SECOND;
/// The first level of [`Paging`]. A wake of a server takes some thousand faults.
const NOTABLE_FAULTS_PER_S: u64 = 200;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Swap {
    /// By how much the charges may exceed the node's memory.
    room_mb: u64,
    /// When the writes so far will have been earned.
    earned_at: Time,
    faults: Aside<Faults>,
    /// The starts after evictions that a wake would have replaced, less those wakes.
    pub(crate) missed_us: Aside<Micros>,
}

/// What the engine has been told about one container's pages.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Pages {
    /// The kernel pages other containers out first.
    pub(crate) is_protected: bool,
    pub(crate) of_start: StartPages,
    pub(crate) compressed: Compressed,
}

/// Where the engine has put what only a container's start has touched.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum StartPages {
    #[default]
    InMemory,
    InZswap,
    OnDisk,
}

/// How much of a container the engine has compressed for headroom, since so many of its runs had ended.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Compressed {
    pub(crate) after_runs: u64,
    pub(crate) mb: u64,
}

#[derive(Debug, Clone, Default)]
struct Faults {
    per_s: u64,
    measured_at: Time,
    notable_since: Option<Time>,
}

impl Swap {
    pub(crate) fn new(cfg: &Config) -> Self {
        Self {
            room_mb: room_in_mb(cfg.swap_mb, cfg),
            earned_at: Time::default(),
            faults: Aside::default(),
            missed_us: Aside::default(),
        }
    }

    pub(crate) fn room_mb(&self) -> u64 {
        self.room_mb
    }

    pub(crate) fn lacks_writes(&self, now: Time) -> bool {
        self.earned_at.since(now) > BURST_US
    }

    /// Containers that fit fault too, when they first read their files.
    pub(crate) fn paging(&self, charged_mb: u64, cfg: &Config) -> Paging {
        let Some(excess_mb) = charged_mb.checked_sub(cfg.memory_mb).filter(|mb| *mb > 0) else {
            return Paging::default();
        };
        let level = (self.faults.0.per_s / NOTABLE_FAULTS_PER_S).checked_ilog2().map_or(0, |bits| 1 + bits / 2);
        let excess = Paging::EXCESS_STEPS * excess_mb / cfg.memory_mb.max(1);
        Paging { level: level as u8, excess: u8::try_from(excess).unwrap_or(u8::MAX) }
    }

    /// For how long the faults have been notable.
    pub(crate) fn faulting_us(&self, now: Time) -> Micros {
        self.faults.0.notable_since.map_or(0, |since| now.since(since))
    }

    pub(crate) fn note_faults(&mut self, count: u64, now: Time) {
        let faults = &mut self.faults.0;
        let kept_us = MEAN_OVER_US.saturating_sub(now.since(faults.measured_at));
        faults.per_s = count.saturating_mul(SECOND).saturating_add(faults.per_s.saturating_mul(kept_us)) / MEAN_OVER_US;
        faults.measured_at = now;
        faults.notable_since = (faults.per_s >= NOTABLE_FAULTS_PER_S).then(|| faults.notable_since.unwrap_or(now));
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
