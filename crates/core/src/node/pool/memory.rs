//! Keeps the charges and values of own containers up to date. `views::memory` says how much can be freed.
//!
//! A container is charged its allowance (see `growth`), except while it is paused: then the engine keeps it within what it holds.

use crate::container::{Container, Lifecycle, VISIT_US};
use crate::history::Fact;
use crate::ids::ActionId;
use crate::node::{Node, Timer};
use crate::policy::KeepView;
use crate::time::{Micros, SECOND, Time};

/// A popular server stays in use through a lull, or it would make way for each that has had one visit since.
const IN_USE_PER_REQUEST_US: Micros = 10 * SECOND;

impl Node {
    pub(in crate::node) fn add_container(&mut self, number: u64, mut container: Container) {
        let name = container.action.clone();
        if let Some(constraints) = self.actions.get(&name).map(|action| &action.spec.constraints) {
            container.workload = constraints.workload;
            container.never_pauses = constraints.never_pauses;
            container.stop_timeout_us = constraints.stop_timeout_us;
        }
        self.record(|_| Fact::Made {
            container: number,
            action: container.action.published(),
            revision: container.revision.clone(),
            slots: container.slots,
            memory_mb: container.memory_mb,
            charge_mb: (container.charge_mb < container.memory_mb).then_some(container.charge_mb),
            is_service: container.is_service(),
        });
        self.pool.add(number, container, &mut self.actions);
        self.actions.change(&name, |action| action.note_wanted(&self.pool, self.now));
        self.recount(&name);
    }

    /// Changes a container's charge. The caller has checked that a rise fits.
    pub(in crate::node) fn charge(&mut self, number: u64, charge_mb: u64) {
        if self.pool.charge(number, charge_mb, self.now) {
            self.record(|_| Fact::Charged { container: number, charge_mb });
        }
    }

    /// Brings a changed container's value and the quotas up to date.
    pub(in crate::node) fn reassess(&mut self, number: u64) {
        let Some(container) = self.pool.get(number) else { return };
        let name = container.action.clone();
        if container.state() == Lifecycle::Paused
            && let Some(view) = self.memory().keep_view(number)
        {
            // No other copy has its sessions.
            let view = KeepView { last_copy: view.last_copy || container.has_sessions(self.now), ..view };
            let visited_until = container.sessions.0.visited_at.map_or(container.idle_since, |at| at + VISIT_US);
            let earned_until = container.earned_until();
            let mut in_use_until = visited_until.max(container.idle_since + self.env.keep.in_use_us(&view));
            if container.is_service() && view.last_copy {
                in_use_until = in_use_until.max(earned_until);
            }
            // Its clients would find their connections broken, or their data gone.
            if container.connections > 0 || container.has_local_data {
                in_use_until = Time::FAR;
            }
            let loss_us = self.memory().loss_us(container, if view.last_copy { view.start_us } else { 0 });
            self.pool.change(number, Container::count_requests);
            self.pool.rank(number, self.env.keep.value(&view), loss_us, in_use_until);
        }
        self.recount(&name);
    }

    /// A copy of the action came or went, here or at a peer. Own containers may be spare now, or the last.
    pub(in crate::node) fn copies_changed(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        let is_expected = action.forecast.next().is_some();
        let may_go = |c: &Container| c.state() == Lifecycle::Paused || c.stays_awake(self.cfg());
        for number in
            action.current(&self.pool).filter(|(_, c)| may_go(c)).map(|(number, _)| number).collect::<Vec<_>>()
        {
            self.reassess(number);
            self.arm_idle(number);
        }
        if is_expected {
            self.timers.arm(self.now + 1, Timer::Forecast(name.clone()));
        }
    }
}

impl Container {
    /// Counts its requests since the last time, so that they don't count for a later lull.
    pub(in crate::node) fn count_requests(&mut self) {
        self.worth.earned.0 = (self.earned_until(), self.runs_ended);
    }

    fn earned_until(&self) -> Time {
        let (earned_until, counted) = self.worth.earned.0;
        let earned_us = (self.runs_ended - counted).saturating_mul(IN_USE_PER_REQUEST_US);
        (earned_until.max(self.idle_since) + earned_us).min(self.idle_since + VISIT_US)
    }
}
