//! Growth: a running container is charged its *allowance*, which is what it holds plus headroom. The engine *stalls* a
//! container that has used its allowance up, until the core raises it.
//!
//! A function's container starts, resumes or grows only while its whole limit would fit beside those that run. So the one that
//! did so last can always reach its limit and end its runs, which frees enough for the one before. That is Dijkstra's banker's
//! rule for one resource. Servers wait for each other and seldom use their limits, so they follow it only while another grows.

use crate::container::{Cause, Lifecycle};
use crate::history::Fact;
use crate::node::{Node, Timer};
use crate::output::{EndCause, Event, IntentKind, Output};
use crate::parts::claims::Claim;

impl Node {
    pub(in crate::node) fn handle_memory_held(&mut self, number: u64, held_mb: u64) {
        if !self.cfg().charges_use {
            return;
        }
        // The runs of an earlier epoch end with the whole limit, since no claim knows of them.
        let Some(container) = self.pool.get_mut(number).filter(|c| c.state() != Lifecycle::Adopting) else { return };
        container.allowance.held_mb = Some(held_mb);
        container.paused_mb = held_mb.min(container.memory_mb);
        self.review_allowance(number);
    }

    pub(in crate::node) fn handle_allow_ended(&mut self, number: u64, in_force_mb: Option<u64>) {
        let Some(container) = self.pool.get_mut(number) else { return };
        let Some(asked_mb) = container.allowance.asked_mb.take() else { return };
        self.env.memory_moved = true;
        let is_lowering = asked_mb < container.allowance.mb;
        if in_force_mb != Some(asked_mb) {
            container.allowance.held_mb = None;
            // Nobody knows where the engine would stall the container now. A start reports its own failure.
            if in_force_mb != Some(container.allowance.mb) && !container.is_starting() {
                self.fail_container(number);
            }
        } else if is_lowering {
            container.allowance.mb = asked_mb;
            if container.may_grow() {
                self.charge(number, asked_mb);
            }
        }
        if is_lowering {
            self.record(|_| Fact::Lowered { container: number });
        }
        self.review_allowance(number);
    }

    /// Brings the allowance in line with what the container holds.
    pub(in crate::node) fn review_allowance(&mut self, number: u64) {
        let now = self.now;
        let Some(container) = self.pool.get_mut(number) else { return };
        container.allowance.kept_until.take_if(|until| *until <= now);
        let container = &self.pool[number];
        let allowance = &container.allowance;
        if container.is_stalled() {
            // Its claim may have become needless.
            self.env.memory_moved = true;
        } else if container.lacks_headroom() && allowance.asked_mb.is_none() {
            if !self.claims.has_growth() && self.memory().has_room_to_grow(number) {
                self.grow(number);
            } else if allowance.is_used_up() {
                self.claims.queue(Claim::for_growth(number, container, now), now, &mut self.actions);
                self.note(Event::ContainerStalled { container: number, action: container.action.clone() });
                self.pool.change(number, |container| container.allowance.stalled_since = Some(now));
                self.env.memory_moved = true;
            }
        } else if allowance.kept_until.is_none() {
            self.lower_allowance(number);
        }
    }

    /// Raises the allowance. The caller has checked that there is room for that.
    pub(in crate::node) fn grow(&mut self, number: u64) {
        let container = &self.pool[number];
        // A node that stays half empty spares the container further stalls.
        let is_ample = container.gap_mb() + self.cfg().memory_mb / 2 <= self.memory().vacant_mb(None);
        let step_mb = if is_ample { container.gap_mb() } else { self.memory().need_to_grow(number).charge_mb };
        let allowance_mb = container.charge_mb + step_mb;
        let stalled_us = container.allowance.stalled_since.map_or(0, |since| self.now.since(since));
        let action = container.action.clone();
        let kept_until = self.now + self.cfg().pause_grace_us;
        self.charge(number, allowance_mb);
        let Some(container) = self.pool.get_mut(number) else { return };
        container.allowance.mb = allowance_mb;
        container.allowance.asked_mb = Some(allowance_mb);
        let kept_before = container.allowance.kept_until.replace(kept_until);
        self.timers.disarm(kept_before, Timer::Allowance(number));
        self.timers.arm(kept_until, Timer::Allowance(number));
        self.env.memory_moved = true;
        self.note(Event::ContainerGrew { container: number, action, allowance_mb, stalled_us });
        self.emit(Output::Allow { container: number, allowance_mb });
    }

    /// A claim waits, so no container keeps more than its headroom. Returns whether any gives memory back.
    pub(in crate::node) fn lower_allowances(&mut self) -> bool {
        let kept = self.pool.active().filter(|(_, container)| container.allowance.kept_until.is_some());
        let mut lowers_any = false;
        for number in Vec::from_iter(kept.map(|(number, _)| number)) {
            lowers_any |= self.lower_allowance(number);
        }
        lowers_any
    }

    /// A container has been stalled for `max_memory_wait`. It takes no further run, so that its action gets a container
    /// elsewhere. Its runs wait on until their timeouts, unless all wait for each other: then one service has to go.
    pub(in crate::node) fn give_up_growth(&mut self, number: u64) {
        if let Some(victim) = self.memory().deadlocked_service() {
            self.note_end_cause(victim, EndCause::Evicted);
            return self.fail_container(victim);
        }
        if self.pool.get(number).is_some_and(|c| c.state() == Lifecycle::Warm && c.intent.is_none()) {
            self.open_urgent(number, IntentKind::Pause, Cause::Demand);
        }
    }

    /// The charge falls only when the engine has confirmed, since the container may have grown after its last report.
    fn lower_allowance(&mut self, number: u64) -> bool {
        let container = &self.pool[number];
        let starting = self.actions.get(&container.action).filter(|_| container.is_starting());
        let least_mb = starting.map_or(0, |action| self.memory().first_allowance_mb(action));
        let allowance_mb = container.allowance.wanted_mb(container.memory_mb).max(least_mb);
        let allowance = &container.allowance;
        if allowance.asked_mb.is_some() || container.is_ending() || !allowance.is_well_above(allowance_mb) {
            return false;
        }
        let Some(container) = self.pool.get_mut(number) else { return false };
        container.allowance.asked_mb = Some(allowance_mb);
        self.record(|_| Fact::Lowers { container: number });
        self.emit(Output::Allow { container: number, allowance_mb });
        true
    }
}
