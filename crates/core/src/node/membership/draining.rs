//! Carries out what the [`Drain`] decides: refuses work, retires containers, and reports the end.

use crate::container::Lifecycle;
use crate::history::Fact;
use crate::ids::ActionId;
use crate::node::membership::drain::{AtDeadline, Drain, OpenWork, Way};
use crate::node::membership::successions::MOST_SUCCESSIONS;
use crate::node::{Node, Timer};
use crate::output::{DrainEnd, Event, Output, TrialLapse};
use crate::time::Micros;

impl Node {
    /// Containers that have begun to retire still end. A drain that has not ended reports what is left.
    pub(in crate::node) fn handle_undrain(&mut self) {
        if !self.drain.is_active() || self.drain.ends_process() {
            return;
        }
        if self.drain.deadline().is_some() {
            self.drain.end(self.drain.left(self.open_work()), &mut self.env.effects);
        }
        self.drain = Drain::default();
        self.review_streams();
        self.end_successions();
        self.note(Event::Undrained);
        self.emit(Output::DrainChanged);
    }

    pub(in crate::node) fn drain_to(&mut self, deadline_us: Micros, way: Way, force: bool) {
        let deadline = self.now + deadline_us;
        if !self.drain.is_active() {
            // Until now, its successions were offers.
            self.end_successions();
            self.note(Event::Draining);
            self.emit(Output::DrainChanged);
        }
        if matches!(way, Way::HandOver { .. }) {
            self.record(|_| Fact::HandsOver);
        }
        self.drain = Drain::new(way, deadline, self.arrivals);
        self.shrink_cells(0, &[]);
        if force {
            self.end_successions();
        } else {
            self.successions = self.successions.planned(deadline_us, self.starts());
            for number in self.successions.in_order_of_need(self.costs()).into_iter().skip(MOST_SUCCESSIONS) {
                self.end_succession(number);
            }
            self.successors_due();
        }
        self.timers.arm(deadline, Timer::Drain);
        self.review_streams();
        self.turn_work_away();
        self.close_services_if_due();
    }

    fn turn_work_away(&mut self) {
        for name in self.actions.keys().cloned().collect::<Vec<_>>() {
            self.refuse_unpromised(&name);
            if !self.drain.serves_peers(&name, &self.actions, &self.successions) {
                self.deny_all_waiting(&name, self.drain.denial());
            }
            // Ends the action before the step does, unless something promised waits for it.
            self.touch(&name);
        }
    }

    pub(in crate::node) fn refuse_unpromised(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        for id in action.queued() {
            if !self.drain.finishes(id, &self.backlog, self.copies()) {
                let refusal = self.drain.refusal(id, &self.backlog);
                self.queueing().refuse(id, refusal);
            }
        }
    }

    /// Ends an action on a node that drains, once nothing that was promised waits for it, or will: its containers
    /// retire, and leases go back.
    pub(in crate::node) fn drain_action(&mut self, name: &ActionId) {
        if !self.drains(name) {
            return;
        }
        if !self.successions.has_any_of(name, &self.actions) {
            self.drop_claims_of(name);
        }
        let Some(action) = self.actions.get(name) else { return };
        let more_may_come = !self.drain.ends_process();
        let needs_leases =
            self.drain.forwards(action, self.copies()) && (more_may_come || action.queue.count_all() > 0);
        let held =
            action.held.iter().filter(|key| !needs_leases && self.held.get(key).is_some_and(|lease| !lease.recalled));
        let held: Vec<_> = held.cloned().collect();
        let containers: Vec<_> = action.containers.iter().copied().filter(|n| !self.successions.has(*n)).collect();
        for number in containers {
            self.retire_or_keep(number);
        }
        for key in held {
            self.holder().release(&key.owner, key.fence);
        }
    }

    /// Whether nothing of the action is started here any more.
    pub(in crate::node) fn drains(&self, name: &ActionId) -> bool {
        self.drain.is_active() && self.drain.drains(name, &self.backlog, self.copies())
    }

    pub(in crate::node) fn drain_due(&mut self) {
        self.close_services_if_due();
        match self.drain.on_timer(&self.pool, self.now) {
            None => {}
            Some(AtDeadline::Kill { report_by }) => {
                self.timers.arm(report_by, Timer::Drain);
                self.kill();
            }
            Some(AtDeadline::KillAndReport) => {
                self.kill();
                let at_peers = self.requests.bodies().count() as u32;
                self.drain.end(DrainEnd { at_peers, ..DrainEnd::default() }, &mut self.env.effects);
            }
            Some(AtDeadline::Report) => self.drain.end(self.drain.left(self.open_work()), &mut self.env.effects),
        }
    }

    /// Ends all containers with what runs in them, and refuses what waits.
    fn kill(&mut self) {
        let containers: Vec<u64> = self.pool.numbers().collect();
        for name in self.actions.keys().cloned().collect::<Vec<_>>() {
            self.lapse_trial(&name, TrialLapse::NodeGoes);
            self.refuse_unpromised(&name);
            self.touch(&name);
        }
        for number in containers {
            self.fail_container(number);
        }
    }

    /// Reports the drain's end as soon as nothing is left.
    pub(in crate::node) fn drain_progress(&mut self) {
        if self.drain.deadline().is_some()
            && self.successions.is_empty()
            && let Some(report) = self.drain.outcome(self.open_work())
        {
            self.drain.end(report, &mut self.env.effects);
        }
    }

    /// What a drain does with a container that is up, or has come up.
    pub(in crate::node) fn retire_or_keep(&mut self, number: u64) {
        if self.successions.has(number) && !self.is_outdated(number) {
            return self.touch_container(number);
        }
        if self.pool.get(number).is_some_and(|container| self.drain.is_adoptable(container))
            && !self.is_outdated(number)
        {
            match self.pool.get_mut(number) {
                Some(container) if container.state() == Lifecycle::Paused => return self.overtake_intent(number),
                // It serves the requests that wait here, which would otherwise start another.
                Some(container) if container.state() == Lifecycle::Warm && container.is_service() => {
                    container.ending.is_handover = true;
                    self.overtake_intent(number);
                    return self.recall_all(number);
                }
                Some(container) if container.state() == Lifecycle::Warm => container.ending.is_handover = true,
                _ => {}
            }
        }
        self.retire(number);
    }

    fn close_services_if_due(&mut self) {
        if self.drain.holds_restart_up() {
            match self.drain.close_services(!self.successions.is_empty(), &self.pool, self.now) {
                Some(at) => self.timers.arm(at, Timer::Drain),
                None => self.turn_work_away(),
            }
        }
    }

    fn open_work(&self) -> OpenWork<'_> {
        OpenWork { pool: &self.pool, cells: &self.cells, backlog: &self.backlog, requests: &self.requests }
    }
}
