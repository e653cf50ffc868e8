//! The step between a pause and a removal: a paused container's memory goes to swap, if a wake is far cheaper than a start.
//! `views::memory` says which containers may sleep. This file pages them out, and measures their wakes.
//!
//! A sleeper stays `Paused`, so a claim resumes it like any other, also while it is being paged out.

use crate::cause::ColdCause;
use crate::container::{Cause, Container, Lifecycle, PageOutCall, Stage, WakeSample};
use crate::history::Fact;
use crate::node::Node;
use crate::node::views::{LEAST_SLEEPER_MB, Usage};
use crate::output::{EndCause, Event, IntentKind, Output};
use crate::price::MOST_START_US;
use crate::time::{Micros, SECOND};

/// Reading pages back from swap is assumed to take this many times as long as writing them.
const SWAP_READ_SLOWDOWN: u64 = 8;
/// A wake counts against `parallel_starts` for at most this long.
const LONGEST_TURN_US: Micros = SECOND;
/// A container sleeps on while its charge is below `LEAST_SLEEPER_MB` plus one MB for each so many MB in swap.
const SWAP_MB_PER_RESIDENT_MB: u64 = 64;

/// What a node shows of its swap.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SleepView {
    pub sleepers: u64,
    pub swap_mb: u64,
    /// The time that starts after evictions have taken, beyond a wake.
    pub missed_us: Micros,
    /// The day's writes allow no sleep of the usual size.
    pub lacks_writes: bool,
    pub is_slow: bool,
}

impl Node {
    pub fn sleep_view(&self) -> SleepView {
        let cfg = self.cfg();
        let sleepers = self.pool.paused().filter(|(_, c)| c.sleep.stage == Stage::Asleep).count();
        let usual_mb = (self.pool.swap_mb() / sleepers.max(1) as u64).max(LEAST_SLEEPER_MB);
        SleepView {
            sleepers: sleepers as u64,
            swap_mb: self.pool.swap_mb(),
            missed_us: self.swap.missed_us.0,
            lacks_writes: cfg.swap_mb > 0 && !self.swap.may_write(usual_mb, cfg.swap_writes_mb, self.now),
            is_slow: self.swap.is_slow(self.now),
        }
    }

    /// Whether the core still waits for the container's memory to go to swap.
    pub fn is_paging_out(&self, number: u64) -> bool {
        self.pool.get(number).is_some_and(|container| container.sleep.stage == Stage::PagingOut)
    }

    /// Begins to page the container out, or to make room for that in the swap. Returns false if it can't sleep.
    pub(in crate::node) fn put_to_sleep(&mut self, number: u64, cause: Cause, pinned: &[u64]) -> bool {
        let Some(container) = self.pool.get(number).filter(|container| self.memory().may_sleep(container)) else {
            return false;
        };
        let short_mb = self.memory().swap_short_mb(container);
        if short_mb == 0 {
            self.open_urgent(number, IntentKind::Sleep, cause);
            return true;
        }
        let Some(victims) = self.memory().swap_victims(number, cause, pinned) else { return false };
        for victim in victims {
            self.note(Event::Evicting { container: victim, needed_mb: short_mb });
            self.open_urgent(victim, IntentKind::Remove, cause);
        }
        true
    }

    /// Keeps room for one wake or start, so that a call does not wait for the disk twice.
    pub(in crate::node) fn sleep_ahead(&mut self) {
        if self.cfg().swap_mb == 0 || self.memory().free_mb() >= self.cfg().memory_mb / 2 || self.memory().pages_out() {
            return;
        }
        let largest_mb = self.pool.containers().map(|container| container.memory_mb).max().unwrap_or(0);
        let Some(short_mb @ 1..) = largest_mb.checked_sub(self.memory().survey().ready_mb) else { return };
        let is_free = |(number, c): &(u64, &Container)| {
            self.memory().may_sleep(c)
                && self.memory().usage(c) == Usage::Paused
                && self.memory().may_take(c, Cause::Memory)
                && !self.memory().is_kept_warm(*number)
        };
        if let Some((number, _)) =
            self.memory().by_worth(short_mb).into_iter().map(|it| (it.number, it.container)).find(is_free)
        {
            self.put_to_sleep(number, Cause::Memory, &[]);
        }
    }

    /// Carries out a committed intent to sleep.
    pub(in crate::node) fn page_out(&mut self, number: u64) {
        let now = self.now;
        let daily_mb = self.cfg().swap_writes_mb;
        let charge_mb = self.pool[number].charge_mb;
        let most_mb = self.pool[number].footprint_mb();
        self.swap.write(charge_mb, daily_mb, now);
        self.pool.change_sleep(number, |sleep| {
            sleep.stage = Stage::PagingOut;
            sleep.swap_mb = most_mb;
            sleep.call = Some(PageOutCall { began: now, before_mb: charge_mb });
        });
        self.record(|_| Fact::PagesOut { container: number });
        self.emit(Output::PageOut { container: number });
    }

    /// `charge_mb` is `None` if nothing was paged out.
    pub(in crate::node) fn handle_paged_out(&mut self, number: u64, charge_mb: Option<u64>, swap_mb: Option<u64>) {
        let Some(container) = self.pool.get(number) else { return };
        let Some(PageOutCall { began, before_mb }) = container.sleep.call else { return };
        let name = container.action.clone();
        let is_same_pause = container.sleep.stage == Stage::PagingOut;
        let charge_mb = charge_mb.unwrap_or(before_mb).min(before_mb);
        let took_us = self.now.since(began);
        let written_mb = before_mb - charge_mb;
        let is_asleep = 2 * charge_mb <= before_mb;
        // An engine that can't tell what is in swap may have written all of it.
        self.swap.refund(if swap_mb.is_none() { 0 } else { charge_mb }, self.cfg().swap_writes_mb);
        self.pool.change_sleep(number, |sleep| {
            sleep.call = None;
            sleep.swap_mb = swap_mb.map_or(sleep.swap_mb, |mb| mb.min(sleep.swap_mb));
            if is_same_pause {
                sleep.stage = if is_asleep { Stage::Asleep } else { Stage::Sleepless };
            }
        });
        self.record(|_| Fact::PagedOut { container: number });
        self.env.memory_moved = true;
        if is_same_pause {
            self.charge(number, charge_mb);
            self.reassess(number);
        }
        if is_same_pause && is_asleep {
            self.note(Event::ContainerAsleep { container: number, action: name.clone() });
            // A small write says little of the disk's speed.
            let read_us = if swap_mb.is_some_and(|mb| 2 * written_mb >= mb) { took_us * SWAP_READ_SLOWDOWN } else { 0 };
            if self.actions.get(&name).is_some_and(|action| read_us > action.spec.timeout_us) {
                self.env.estimates.woke(&name, read_us.min(MOST_START_US));
                self.note(Event::SleepTooSlow { container: number, action: name.clone(), took_us });
                self.note_end_cause(number, EndCause::SlowSwap);
                self.retire(number);
            }
        }
        self.arm_idle(number);
        self.touch(&name);
    }

    /// A woken container has read some of its pages back. Its run was slow for another reason if they are few.
    pub(in crate::node) fn handle_swap_measured(&mut self, number: u64, swap_mb: u64) {
        let Some(container) = self.pool.get_mut(number).filter(|c| c.sleep.call.is_none()) else { return };
        let name = container.action.clone();
        let read_mb = container.sleep.swap_mb.saturating_sub(swap_mb);
        if let Some(WakeSample { resume_us, longer_us }) = container.sleep.wake.0.take() {
            // The files that it maps are read again too.
            let most_us = self.cfg().slow_start_us / 2 + self.costs().read_us(read_mb);
            let start_us = self.actions.get(&name).map_or(0, |action| self.costs().start_us(action));
            self.env.estimates.woke(&name, (resume_us + longer_us.min(most_us)).min(start_us));
        }
        self.pool.change_sleep(number, |sleep| sleep.swap_mb -= read_mb);
    }

    /// A container that is paused with little left to page out sleeps on.
    pub(in crate::node) fn sleep_on(&mut self, number: u64) {
        if self.pool.get(number).is_some_and(|c| {
            c.state() == Lifecycle::Paused
                && c.is_mostly_in_swap()
                && c.charge_mb < LEAST_SLEEPER_MB + c.sleep.swap_mb / SWAP_MB_PER_RESIDENT_MB
        }) {
            self.pool.change_sleep(number, |sleep| sleep.stage = Stage::Asleep);
        }
    }

    /// A call waits for memory. If a page-out is late, no other is tried for a while.
    pub(in crate::node) fn note_late_page_outs(&mut self) {
        if self.pool.active().any(|(_, c)| c.sleep.stage == Stage::PagingOut && !self.memory().pages_out_in_time(c)) {
            self.swap.note_slow(self.now);
        }
    }

    /// Gives a sleeper its turn to wake. This has to precede its resume.
    pub(in crate::node) fn begin_wake(&mut self, number: u64) {
        let Some(container) = self.pool.get(number) else { return };
        let name = container.action.clone();
        let until = self.now + (2 * self.costs().wake_us(container)).min(LONGEST_TURN_US);
        self.pool.change_sleep(number, |sleep| {
            sleep.turn_until = Some(until);
            sleep.resume_us.0 = Some(0);
        });
        self.note(Event::ContainerWaking { container: number, action: name });
    }

    /// A resume has failed. If it was a wake, the swap is the likely cause, so the next container should not go there.
    pub(in crate::node) fn note_failed_resume(&mut self, number: u64) {
        let Some(container) = self.pool.get(number).filter(|c| c.sleep.turn_until.is_some()) else { return };
        let name = container.action.clone();
        let start_us = self.actions.get(&name).map_or(0, |action| self.costs().start_us(action));
        self.env.estimates.woke(&name, start_us);
        self.swap.note_slow(self.now);
    }

    /// Pages come back as a run touches them, so a wake ends with that run. `took_us` is `None` for a stream.
    pub(in crate::node) fn measure_wake(&mut self, number: u64, took_us: Option<Micros>) {
        let Some(container) = self.pool.get_mut(number) else { return };
        self.env.memory_moved |= container.sleep.turn_until.take().is_some();
        match (container.sleep.resume_us.0.take(), took_us) {
            (None, Some(took_us)) => container.sleep.usual_run_us.0 = took_us,
            (Some(resume_us), Some(took_us)) => {
                let longer_us = took_us.saturating_sub(container.sleep.usual_run_us.0);
                container.sleep.wake.0 = Some(WakeSample { resume_us, longer_us });
            }
            (_, None) => {}
        }
    }

    /// A container has started. After an eviction, that says what sleep would have saved.
    pub(in crate::node) fn note_start_after_eviction(&mut self, number: u64, took_us: Micros) {
        let container = &self.pool[number];
        if !matches!(container.cold_cause.as_deref(), Some(ColdCause::Evicted { .. })) {
            return;
        }
        let held_mb = self.env.prices.get(container.action.price_key()).map_or(0, |price| price.held_mb);
        let wake_us = self.costs().wake_of_us(&container.action, held_mb);
        if held_mb >= LEAST_SLEEPER_MB && 2 * wake_us < took_us {
            self.swap.missed_us.0 += took_us - wake_us;
        }
        // Otherwise a few slow wakes would prevent all further ones.
        self.env.estimates.doubt_wake(&container.action);
    }
}
