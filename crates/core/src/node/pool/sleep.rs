//! What the core knows of the swap. The kernel decides which pages go there, under one limit for all containers. So the
//! swap only adds to the room for charges, and the other rules make room when that is spent.
//!
//! A *sleeper* is a paused container that is mostly in swap. A claim resumes it like any other.

use crate::cause::ColdCause;
use crate::history::Fact;
use crate::ids::NodeId;
use crate::node::Node;
use crate::output::Event;
use crate::time::Micros;

/// A smaller container would not be worth a swap.
pub(super) const LEAST_SLEEPER_MB: u64 = 16;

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

    /// Whether the containers of this node or of a peer often wait for a page.
    pub fn is_paging(&self, node: &NodeId) -> bool {
        let paging =
            if *node == self.id { Some(self.hosts().paging) } else { self.peers.get(node).map(|it| it.room.paging) };
        paging.is_some_and(|paging| paging.level > 0)
    }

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
            self.note_if_asleep(number);
        }
    }

    pub(in crate::node) fn note_if_asleep(&mut self, number: u64) {
        let Some(sleeper) = self.pool.get(number).filter(|container| container.is_asleep()) else { return };
        let action = sleeper.action.clone();
        self.record(|_| Fact::PagedOut { container: number });
        self.note(Event::ContainerAsleep { container: number, action });
    }

    /// A container has started. After an eviction, that says what sleep would have saved.
    pub(in crate::node) fn note_start_after_eviction(&mut self, number: u64, took_us: Micros) {
        let container = &self.pool[number];
        if !matches!(container.start.cause.as_deref(), Some(ColdCause::Evicted { .. })) {
            return;
        }
        let held_mb = self.env.prices.get(container.action.price_key()).map_or(0, |price| price.held_mb);
        let wake_us = self.costs().wake_us(held_mb);
        if held_mb >= LEAST_SLEEPER_MB && 2 * wake_us < took_us {
            self.swap.missed_us.0 += took_us - wake_us;
        }
    }
}
