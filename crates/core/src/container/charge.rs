//! What a container is charged, and how a growth, a pause or a removal changes that.

use crate::container::{Container, Lifecycle};
use crate::output::IntentKind;
use crate::quota::Amount;
use crate::time::Time;
use crate::usage::Used;

impl Container {
    /// What counts for its namespace's limits, usage and fair share: the limit, unless it is frozen.
    pub fn booked_mb(&self) -> u64 {
        if self.is_frozen { self.resident_mb() } else { self.memory_mb }
    }

    /// Whether it waits for memory to grow into.
    pub fn is_stalled(&self) -> bool {
        self.allowance.stalled_since.is_some()
    }

    pub(crate) fn may_grow(&self) -> bool {
        !self.is_frozen && !matches!(self.state, Lifecycle::Failed | Lifecycle::Removing)
    }

    pub(crate) fn lacks_headroom(&self) -> bool {
        let runs_on = self.may_grow() && self.state != Lifecycle::Pausing;
        runs_on && self.allowance.mb < self.memory_mb && self.allowance.is_nearly_used_up()
    }

    /// By how much it may still outgrow its charge.
    pub(crate) fn gap_mb(&self) -> u64 {
        if self.may_grow() { self.memory_mb - self.charge_mb } else { 0 }
    }

    /// By how much its charge has to rise to restore its headroom.
    pub(crate) fn growth_mb(&self) -> u64 {
        self.allowance.wanted_mb(self.memory_mb).saturating_sub(self.charge_mb)
    }

    /// Its charge once the engine has confirmed a lower allowance.
    pub(crate) fn lowered_mb(&self) -> u64 {
        self.allowance.asked_mb.filter(|_| self.may_grow()).map_or(self.charge_mb, |mb| mb.min(self.charge_mb))
    }

    /// The charge that a resume gives it.
    pub(crate) fn resumed_mb(&self) -> u64 {
        self.allowance.mb.max(self.charge_mb)
    }

    /// Brings its use up to date. Has to precede each change of its runs or its charge.
    pub fn meter(&mut self, now: Time) -> &mut Used {
        let booked_mb = self.booked_mb();
        let is_idle = self.runs().is_empty();
        let (at, used) = &mut self.meter.0;
        let sum = if is_idle { &mut used.warm_mb_us } else { &mut used.running_mb_us };
        *sum = sum.saturating_add(booked_mb.saturating_mul(now.since(std::mem::replace(at, now))));
        used
    }

    /// The memory that a pause is expected to free, or that a removal frees.
    pub fn frees_mb(&self, kind: IntentKind) -> u64 {
        self.charge_mb.saturating_sub(match kind {
            IntentKind::Pause => self.paused_mb,
            IntentKind::Remove => 0,
        })
    }

    /// The part of its charge that is not in swap.
    pub fn resident_mb(&self) -> u64 {
        self.charge_mb.saturating_sub(self.swap_mb)
    }

    /// Whether it is paused, and mostly in swap. Its resume is then a *wake*.
    pub fn is_asleep(&self) -> bool {
        self.state == Lifecycle::Paused && self.swap_mb > self.resident_mb()
    }

    /// What a pause or a removal of the container would free: its running memory, or its place.
    pub(crate) fn amount_freed_by(&self, freed_by: IntentKind, now: Time) -> Amount {
        let is_memory = freed_by == IntentKind::Pause;
        let held = if self.is_stuck(now) || self.is_adopted_soon() {
            0
        } else if !is_memory {
            1
        } else if self.state() == Lifecycle::Paused {
            0
        } else {
            self.booked_mb().saturating_sub(self.ending.exit_mb)
        };
        let gives_way = self.gives_way() && self.intent.as_ref().is_some_and(|intent| intent.kind >= freed_by);
        if self.is_ending() || gives_way || (is_memory && self.state() == Lifecycle::Pausing) {
            Amount { held, kept: 0, leaving: if self.unused() { held } else { 0 } }
        } else {
            Amount::in_use(held)
        }
    }
}
