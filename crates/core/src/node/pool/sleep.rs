//! What the core knows of the swap. The kernel decides which pages go there, under one limit for all containers. So the
//! swap only adds to the room for charges, and the other rules make room when that is spent.
//!
//! A *sleeper* is a paused container that is mostly in swap. A claim resumes it like any other.

use crate::cause::ColdCause;
use crate::container::Container;
use crate::history::Fact;
use crate::node::Node;
use crate::node::views::{Costs, Memory};
use crate::output::Event;
use crate::parts::effects::Effects;
use crate::parts::swap::StartPages;
use crate::time::{Micros, SECOND};

/// A smaller container would not be worth a swap.
pub(super) const LEAST_SLEEPER_MB: u64 = 16;
/// Paging counts as lasting after this time.
const LASTING_US: Micros = 20 * SECOND;

/// What a node shows of its swap.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SleepView {
    pub sleepers: u64,
    pub swap_mb: u64,
    /// The time that starts after evictions have taken, beyond a wake.
    pub missed_us: Micros,
    /// The day's writes are used up.
    pub lacks_writes: bool,
    /// Containers have kept waiting for pages for a while, and hold so much in memory and in swap.
    pub is_paging: bool,
    pub charged_mb: u64,
}

impl Node {
    pub(in crate::node) fn handle_host_swap_measured(&mut self, size_mb: u64, written_mb: u64, faults: u64) {
        let before_mb = self.swap.room_mb();
        self.swap.update(size_mb, written_mb, self.pool.charged_mb(), &self.env.cfg, self.now);
        self.env.memory_moved |= self.swap.room_mb() != before_mb || self.memory().excess_mb() > 0;
        self.swap.note_faults(faults, self.now);
        self.review_protection();
        self.relieve_paging();
    }

    pub(in crate::node) fn handle_swap_measured(&mut self, number: u64, swap_mb: u64) {
        let Some(container) = self.pool.get(number) else { return };
        let was_asleep = container.is_asleep();
        self.pool.note_swap(number, swap_mb.min(container.memory_mb), self.now);
        if !was_asleep {
            self.pool[number].note_if_asleep(number, &mut self.env.effects);
        }
    }
}

impl Memory<'_> {
    pub fn sleep_view(&self) -> SleepView {
        SleepView {
            sleepers: self.pool.paused().filter(|(_, container)| container.is_asleep()).count() as u64,
            swap_mb: self.pool.swap_mb(),
            missed_us: self.swap.missed_us.0,
            lacks_writes: self.swap.lacks_writes(self.now),
            is_paging: self.keeps_paging(),
            charged_mb: self.pool.charged_mb(),
        }
    }

    pub(in crate::node) fn keeps_paging(&self) -> bool {
        self.swap.paging(self.pool.charged_mb(), self.cfg).level > 0 && self.swap.faulting_us(self.now) >= LASTING_US
    }

    pub fn is_start_paged_out(&self, number: u64) -> bool {
        self.pool.get(number).is_some_and(|container| container.pages.0.of_start != StartPages::InMemory)
    }
}

impl Container {
    pub(in crate::node) fn note_if_asleep(&self, number: u64, effects: &mut Effects) {
        if self.is_asleep() {
            effects.record(|| Fact::PagedOut { container: number });
            effects.note(Event::ContainerAsleep { container: number, action: self.action.clone() });
        }
    }

    /// The time that sleep would have saved, if the container has just started after an eviction.
    pub(in crate::node) fn missed_us(&self, took_us: Micros, costs: Costs<'_>) -> Micros {
        let was_evicted = matches!(self.start.cause.as_deref(), Some(ColdCause::Evicted { .. }));
        let held_mb = costs.prices.get(self.action.price_key()).map_or(0, |price| price.held_mb);
        let wake_us = costs.wake_us(held_mb);
        if was_evicted && held_mb >= LEAST_SLEEPER_MB && 2 * wake_us < took_us { took_us - wake_us } else { 0 }
    }
}
