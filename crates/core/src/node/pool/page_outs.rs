//! Which pages go before the kernel takes any, once it has to page. Only the node knows when a start has ended, and which
//! containers are idle.
//!
//! What only a start has touched goes first. A later visit needs a little of that, so it is compressed while the memory can
//! spare the room, and lies on the disk beyond that.

use super::sleep::LEAST_SLEEPER_MB;
use crate::container::{Container, Lifecycle};
use crate::node::Node;
use crate::node::views::Memory;
use crate::parts::swap::{Compressed, StartPages};
use crate::time::{Micros, SECOND, Time};

/// Starts stay compressed while the charges are at most so many times the memory. Beyond that, visits need their room.
const COMPRESSED_UP_TO_TIMES: u64 = 3;
/// That also ends when zswap's pool takes this much of the memory, which is before it overflows.
const POOL_PERCENT: u64 = 62;
/// A container counts as idle after so long without a run.
const IDLE_US: Micros = 2 * SECOND;
/// A move that waits longer for the disk has found it saturated. Zswap is off meanwhile, so the kernel sends the pages of visits
/// there too. The next move then waits so many times as long, up to a bound.
const SLOW_MOVE_US: Micros = 2 * SECOND;
const BACKOFF_FACTOR: u64 = 20;
const MAX_BACKOFF_US: Micros = 600 * SECOND;

/// What a container gives up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PageOut {
    /// What it has not touched since its start ended goes into zswap.
    StartToZswap,
    /// The same goes past zswap.
    StartToDisk,
    /// A part of what has lain in zswap since [`Self::StartToZswap`] goes on to the disk.
    ZswapToDisk,
    /// Up to [`Self::HEADROOM_MB`] are compressed if little memory is free, so that no request has to wait for that.
    Headroom,
}

impl PageOut {
    /// A request that comes meanwhile shares the processor with that work.
    pub const HEADROOM_MB: u64 = 4;

    fn note_in(self, container: &mut Container, has_more: bool) {
        match self {
            Self::StartToZswap => container.pages.0.of_start = StartPages::InZswap,
            Self::ZswapToDisk if has_more => {}
            Self::StartToDisk | Self::ZswapToDisk => container.pages.0.of_start = StartPages::OnDisk,
            Self::Headroom => {
                let mb = if has_more { compressed_mb(container) + Self::HEADROOM_MB } else { container.memory_mb };
                container.pages.0.compressed = Compressed { after_runs: container.runs_ended, mb };
            }
        }
    }
}

/// Chooses the pages that the engine moves next.
#[derive(Debug, Clone, Default)]
pub struct Pager {
    /// As in [`Input::ZswapMeasured`](crate::Input::ZswapMeasured).
    pub(in crate::node) zswap_mb: Option<u64>,
    /// No pages go from zswap to the disk before then.
    moves_from: Time,
}

impl Pager {
    pub fn next(&self, memory: Memory<'_>) -> Option<(u64, PageOut)> {
        if !memory.is_overfilled() || memory.swap.lacks_writes(memory.now) {
            return None;
        }
        let compresses = self.keeps_starts_compressed(memory);
        let resting = |start| memory.pool.iter().filter(move |(_, c)| c.pages.0.of_start == start && rests(c, memory));
        if let Some((number, _)) = resting(StartPages::InMemory).find(|(_, c)| c.resident_mb() >= LEAST_SLEEPER_MB) {
            return Some((number, if compresses { PageOut::StartToZswap } else { PageOut::StartToDisk }));
        }
        self.zswap_mb?;
        if compresses {
            return to_compress(memory).map(|number| (number, PageOut::Headroom));
        }
        if memory.now < self.moves_from {
            return None;
        }
        // The container with the most runs is the least likely to need more of its start.
        let (number, _) = resting(StartPages::InZswap)
            .filter(|(_, c)| !c.pages.0.is_protected)
            .max_by_key(|(_, container)| container.runs_ended)?;
        Some((number, PageOut::ZswapToDisk))
    }

    /// Whether [`PageOut::Headroom`] may soon be due.
    pub fn keeps_starts_compressed(&self, memory: Memory<'_>) -> bool {
        let memory_mb = memory.cfg.memory_mb;
        memory.is_overfilled()
            && memory.pool.charged_mb() <= COMPRESSED_UP_TO_TIMES * memory_mb
            && self.zswap_mb.is_some_and(|pool_mb| pool_mb < memory_mb * POOL_PERCENT / 100)
    }

    fn note_duration(&mut self, what: PageOut, blocked_us: Micros, now: Time) {
        if what == PageOut::ZswapToDisk && blocked_us > SLOW_MOVE_US {
            self.moves_from = now + blocked_us.saturating_mul(BACKOFF_FACTOR).min(MAX_BACKOFF_US);
        }
    }
}

impl Node {
    pub(in crate::node) fn handle_paged_out(&mut self, number: u64, what: PageOut, has_more: bool, blocked_us: Micros) {
        self.env.pager.note_duration(what, blocked_us, self.now);
        let Some(container) = self.pool.get_mut(number) else { return };
        what.note_in(container, has_more);
        self.review_protection();
    }
}

/// Whether it is paused, or between runs that have shown what it needs. A service's first request may still be part of its start,
/// but that is not waited for beyond its grace.
fn rests(container: &Container, memory: Memory<'_>) -> bool {
    let has_run = container.runs_ended > u64::from(container.is_service())
        || container.connections > 0
        || !container.is_lively(memory.now, memory.cfg);
    match container.state() {
        Lifecycle::Warm => has_run && container.busy_since().is_none(),
        state => state == Lifecycle::Paused,
    }
}

/// What it has given for headroom since its last run.
fn compressed_mb(container: &Container) -> u64 {
    let Compressed { after_runs, mb } = container.pages.0.compressed;
    if after_runs == container.runs_ended { mb } else { 0 }
}

/// The container that has been idle longest, while a processor has no run to work on.
fn to_compress(memory: Memory<'_>) -> Option<u64> {
    let busy = memory.pool.active().filter(|(_, c)| c.busy_since().is_some() || c.is_starting()).count();
    if 100 * busy as u64 >= u64::from(memory.processors.available_percent).max(100) {
        return None;
    }
    // A program may touch its pages again without a run, so it gives its size at most.
    let is_due = |c: &Container| {
        rests(c, memory)
            && memory.now.since(c.idle_since) >= IDLE_US
            && !c.pages.0.is_protected
            && compressed_mb(c) < c.charge_mb
    };
    memory.pool.iter().filter(|(_, c)| is_due(c)).min_by_key(|(_, c)| c.idle_since).map(|(number, _)| number)
}
