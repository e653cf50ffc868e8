//! Ending work on this node: nothing new is accepted, what was promised is finished, all containers retire (see
//! `successors` for those that wait), and at the deadline what is left is reported, or killed if that was asked for.
//! When the node only makes place for its next life, what was promised and has not begun is left to that one, as are
//! containers that are idle or paused if it can adopt them.
//!
//! A service's callers are browsers, which try no other node. So their requests are still accepted, and go to peers, or to the
//! containers that are handed over.

use crate::container::{Container, Lifecycle};
use crate::history::Fact;
use crate::ids::{ActionId, ActivationId};
use crate::node::{Action, Node, Timer};
use crate::output::{Denial, DrainEnd, Event, Output, Refusal, TrialLapse};
use crate::time::{Micros, SECOND, Time};

/// How long the engine and the disk may take after a kill before the drain reports what is left.
const SETTLES_IN: Micros = 5 * SECOND;
/// A run that has lasted so long may well last longer than a restart.
const SLOW_RUN_US: Micros = SECOND;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(in crate::node) struct Drain {
    deadline: Time,
    way: Way,
    forced: Option<Forced>,
    /// The number of the last arrival before the drain.
    last_arrival: u64,
    /// The services that are handed over still take new requests, since other work holds the restart up.
    serves_on: bool,
    /// The end was reported.
    ended: bool,
}

/// What was ended at the deadline.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Forced {
    killed: u32,
    given_up: u32,
}

/// What becomes of promises and containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Way {
    /// An operator takes the node out: promises are kept here.
    Drain { force: bool },
    /// The process ends, and its containers with it; its next life keeps the promises.
    Stop,
    /// The process ends; its next life keeps the promises and adopts the containers.
    HandOver { with_services: bool },
}

impl Drain {
    fn ends_process(&self) -> bool {
        matches!(self.way, Way::Stop | Way::HandOver { .. })
    }

    /// Whether the requests that wait for a service are still served, here if need be.
    fn finishes_requests(&self, now: Time) -> bool {
        !self.ended && self.forced.is_none() && now < self.deadline
    }

    /// Whether what was promised is still begun.
    fn finishes(&self) -> bool {
        match self.way {
            Way::Drain { .. } => self.forced.is_none(),
            Way::Stop | Way::HandOver { .. } => false,
        }
    }
}

impl Node {
    pub(in crate::node) fn handle_drain(&mut self, deadline_us: Micros, force: bool) {
        if !self.drain.as_ref().is_some_and(Drain::ends_process) {
            self.drain_to(deadline_us, Way::Drain { force }, force);
        }
    }

    /// Containers that have begun to retire still end. A drain that has not ended reports what is left.
    pub(in crate::node) fn handle_undrain(&mut self) {
        let Some(drain) = self.drain.as_ref().filter(|drain| !drain.ends_process()) else { return };
        if !drain.ended {
            self.end_drain(self.left());
        }
        self.drain = None;
        self.review_streams();
        self.end_successions();
        self.note(Event::Undrained);
        self.emit(Output::DrainChanged);
    }

    pub(in crate::node) fn handle_stop(&mut self, deadline_us: Micros, force: bool) {
        self.drain_to(deadline_us, Way::Stop, force);
    }

    pub(in crate::node) fn handle_hand_over(&mut self, deadline_us: Micros, with_services: bool) {
        self.drain_to(deadline_us, Way::HandOver { with_services }, false);
    }

    fn drain_to(&mut self, deadline_us: Micros, way: Way, force: bool) {
        let deadline = self.now + deadline_us;
        if self.drain.is_none() {
            // These are offers.
            self.end_successions();
            self.note(Event::Draining);
            self.emit(Output::DrainChanged);
        }
        if matches!(way, Way::HandOver { .. }) {
            self.record(|_| Fact::HandsOver);
        }
        let serves_on = way == Way::HandOver { with_services: true };
        self.drain = Some(Drain { deadline, way, forced: None, last_arrival: self.arrivals, serves_on, ended: false });
        self.shrink_cells(0, &[]);
        if force {
            self.end_successions();
        } else {
            self.plan_successors(deadline_us);
        }
        self.timers.arm(deadline, Timer::Drain);
        self.review_streams();
        self.turn_work_away();
        self.close_services_if_due();
    }

    fn turn_work_away(&mut self) {
        for name in self.actions.keys().cloned().collect::<Vec<_>>() {
            self.refuse_unpromised(&name);
            if !self.serves_peers_in_drain(&name) {
                self.deny_all_waiting(&name, self.drain_denial());
            }
            // Ends the action before the step does, unless something promised waits for it.
            self.touch(&name);
        }
    }

    pub(in crate::node) fn serves_peers_in_drain(&self, name: &ActionId) -> bool {
        self.awaits_successors(name) || self.serves_on(name)
    }

    pub(in crate::node) fn serves_on(&self, name: &ActionId) -> bool {
        self.drain.as_ref().is_some_and(|drain| drain.serves_on)
            && self.actions.get(name).is_some_and(|action| action.spec.is_service())
    }

    /// Whether slow work holds a restart up, so that services still take new requests.
    pub fn holds_restart_up(&self) -> bool {
        self.drain.as_ref().is_some_and(|drain| drain.serves_on)
    }

    /// New requests are served only by the next agent from now on, so that begins only when the rest is quick.
    fn close_services_if_due(&mut self) {
        let Some(drain) = self.drain.as_ref().filter(|drain| drain.serves_on) else { return };
        let is_slow = |c: &Container| {
            let has_slow_run = c.runs().values().any(|run| self.now.since(run.started_at) >= SLOW_RUN_US);
            has_slow_run || c.is_exiting(self.now) || (c.is_starting() && !c.is_service())
        };
        let is_held_up = !self.successions.is_empty() || self.pool.active().any(|(_, container)| is_slow(container));
        if is_held_up && self.now + SLOW_RUN_US < drain.deadline {
            return self.timers.arm((self.now + SLOW_RUN_US / 10).min(drain.deadline), Timer::Drain);
        }
        self.drain.iter_mut().for_each(|drain| drain.serves_on = false);
        self.turn_work_away();
    }

    pub(in crate::node) fn refuse_unpromised(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        for id in action.queued() {
            if !self.finishes(id) {
                let refusal = self.drain_refusal(id);
                self.refuse(id, refusal);
            }
        }
    }

    /// Ends an action on a node that drains, once nothing that was promised waits for it, or will: its containers
    /// retire, and leases go back.
    pub(in crate::node) fn drain_action(&mut self, name: &ActionId) {
        if !self.drains(name) {
            return;
        }
        if !self.awaits_successors(name) {
            self.drop_claims_of(name);
        }
        let Some(action) = self.actions.get(name) else { return };
        let more_may_come = !self.drain.as_ref().is_some_and(Drain::ends_process);
        let needs_leases = self.forwards(action) && (more_may_come || action.queue.count_all() > 0);
        let held =
            action.held.iter().filter(|key| !needs_leases && self.held.get(key).is_some_and(|lease| !lease.recalled));
        let held: Vec<_> = held.cloned().collect();
        let containers: Vec<_> =
            action.containers.iter().copied().filter(|n| !self.successions.contains_key(n)).collect();
        for number in containers {
            self.retire_or_keep(number);
        }
        for key in held {
            self.release_held(&key.owner, key.fence);
        }
    }

    /// Whether nothing of the action is started here any more.
    pub(in crate::node) fn drains(&self, name: &ActionId) -> bool {
        let Some(drain) = self.drain.as_ref().filter(|_| !self.serves_on(name)) else { return false };
        let action = self.actions.get(name);
        let waits = action.is_some_and(|action| action.queue.count_all() > 0);
        match action.filter(|action| action.spec.is_service()) {
            Some(service) => !(waits && drain.finishes_requests(self.now)) || self.forwards(service),
            None => !(drain.finishes() && (waits || self.backlog.awaits(name))),
        }
    }

    /// Whether a draining node takes new requests to this service, because a peer can run them.
    pub(in crate::node) fn forwards(&self, action: &Action) -> bool {
        let has_time = |drain: &Drain| !drain.ends_process() || drain.finishes_requests(self.now);
        action.spec.is_service()
            && !self.hands_over_services()
            && self.drain.as_ref().is_some_and(has_time)
            && self.hosts().starters(action).next().is_some()
    }

    /// Whether a draining node still runs this activation: the journal keeps it, or it is a request to a service.
    pub(in crate::node) fn finishes(&self, id: ActivationId) -> bool {
        let Some(drain) = &self.drain else { return false };
        let action = self.backlog.get(id).and_then(|activation| self.actions.get(&activation.action));
        match action.filter(|action| action.spec.is_service()) {
            Some(service) => drain.finishes_requests(self.now) || self.forwards(service),
            None => self.backlog.is_kept(id) && drain.finishes(),
        }
    }

    pub(in crate::node) fn drain_deadline(&self) -> Option<Time> {
        self.drain.as_ref().filter(|drain| !drain.ended).map(|drain| drain.deadline)
    }

    /// Why a draining node does not run this activation.
    pub(in crate::node) fn drain_refusal(&self, id: ActivationId) -> Refusal {
        let by_force = self.drain.as_ref().is_some_and(|drain| drain.forced.is_some());
        if by_force && self.backlog.is_kept(id) { Refusal::GivenUp } else { Refusal::Draining }
    }

    pub(in crate::node) fn count_given_up(&mut self) {
        if let Some(forced) = self.drain.as_mut().and_then(|drain| drain.forced.as_mut()) {
            forced.given_up += 1;
        }
    }

    pub(in crate::node) fn drain_due(&mut self) {
        self.close_services_if_due();
        let now = self.now;
        let Some(drain) = self.drain.as_ref().filter(|drain| !drain.ended && drain.deadline <= now) else { return };
        match drain.way {
            Way::Drain { force: true } if drain.forced.is_none() => {
                // The drain's end is reported when the engine and the disk are done with the kill.
                let deadline = now + SETTLES_IN;
                self.drain = Some(Drain { deadline, forced: Some(Forced::default()), ..drain.clone() });
                self.timers.arm(deadline, Timer::Drain);
                self.kill();
            }
            Way::Stop => {
                self.kill();
                self.end_drain(DrainEnd { at_peers: self.at_peers(), ..DrainEnd::default() });
            }
            Way::Drain { .. } | Way::HandOver { .. } => self.end_drain(self.left()),
        }
    }

    /// Whether a stop or a forced drain has passed its deadline, and so ends the runs in the containers that it removes.
    pub(in crate::node) fn kills_runs(&self) -> bool {
        let Some(drain) = &self.drain else { return false };
        let is_over = drain.ended || drain.deadline <= self.now;
        drain.forced.is_some() || (drain.way == Way::Stop && is_over)
    }

    /// Ends all containers with what runs in them, and refuses what waits.
    fn kill(&mut self) {
        let containers: Vec<u64> = self.pool.numbers().collect();
        let runs = self.pool.containers().flat_map(|container| container.runs().values());
        let killed = runs.filter(|run| !run.overdue).count() as u32;
        if let Some(forced) = self.drain.as_mut().and_then(|drain| drain.forced.as_mut()) {
            forced.killed = killed;
        }
        for name in self.actions.keys().cloned().collect::<Vec<_>>() {
            self.lapse_trial(&name, TrialLapse::NodeGoes);
            self.refuse_unpromised(&name);
            self.touch(&name);
        }
        for number in containers {
            self.fail_container(number);
        }
    }

    /// Reports the drain's end as soon as nothing is left. A forced drain does not wait for runs at peers.
    pub(in crate::node) fn drain_progress(&mut self) {
        let Some(drain) = self.drain.as_ref().filter(|drain| !drain.ended) else { return };
        if drain.serves_on || !self.successions.is_empty() || !self.not_done().is_empty() {
            return;
        }
        if drain.forced.is_some() {
            if self.backlog.kept() == self.kept_at_peers() {
                self.end_drain(self.left());
            }
            return;
        }
        let kept = self.backlog.kept() == 0 || !drain.finishes();
        // Forwarded requests may never cease, and they lose nothing while the process lives.
        let only_forwards = !drain.ends_process() && self.backlog.first_arrival() > Some(drain.last_arrival);
        if kept && (only_forwards || self.requests.is_empty() && self.backlog.is_idle()) {
            self.end_drain(DrainEnd::default());
        }
    }

    fn left(&self) -> DrainEnd {
        let at_peers = self.at_peers();
        let owed = self.backlog.kept() as u32;
        DrainEnd { containers: self.not_done(), at_peers, owed, ..DrainEnd::default() }
    }

    fn at_peers(&self) -> u32 {
        self.requests.bodies().count() as u32
    }

    fn kept_at_peers(&self) -> usize {
        self.requests.bodies().filter(|(id, _)| self.backlog.is_kept(*id)).count()
    }

    /// What a drain does with a container that is up, or has come up.
    pub(in crate::node) fn retire_or_keep(&mut self, number: u64) {
        if self.successions.contains_key(&number) && !self.is_outdated(number) {
            return self.touch_container(number);
        }
        if self.pool.get(number).is_some_and(|container| self.is_adoptable(container)) && !self.is_outdated(number) {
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

    /// Whether idle containers stay for the next life of this node.
    pub(in crate::node) fn hands_over(&self) -> bool {
        self.drain.as_ref().is_some_and(|drain| matches!(drain.way, Way::HandOver { .. }))
    }

    pub(in crate::node) fn hands_over_services(&self) -> bool {
        self.drain.as_ref().is_some_and(|drain| drain.way == Way::HandOver { with_services: true })
    }

    pub(in crate::node) fn drain_denial(&self) -> Denial {
        if self.hands_over_services() { Denial::Restarting } else { Denial::Draining }
    }

    /// Whether the next epoch can adopt the container.
    pub(in crate::node) fn is_adoptable(&self, container: &Container) -> bool {
        if container.is_service() { self.hands_over_services() } else { self.hands_over() }
    }

    /// Containers that stay for the next life of this node: nothing runs in them.
    pub fn handed_over(&self) -> Vec<u64> {
        let stays = |c: &Container| match c.state() {
            Lifecycle::Paused => true,
            Lifecycle::Adopting => c.is_adopted_soon(),
            Lifecycle::Warm | Lifecycle::Retiring => c.ending.is_handover && c.unused(),
            _ => false,
        };
        self.pool.iter().filter(|(_, c)| self.is_adoptable(c) && stays(c)).map(|(n, _)| n).collect()
    }

    /// Containers that the drain waits for.
    fn not_done(&self) -> Vec<u64> {
        let stay = self.handed_over();
        self.pool.numbers().filter(|n| !stay.contains(n)).chain(self.cells.numbers()).collect()
    }

    fn end_drain(&mut self, mut end: DrainEnd) {
        if let Some(drain) = &mut self.drain {
            drain.ended = true;
            let Forced { killed, given_up } = drain.forced.unwrap_or_default();
            end.killed = killed;
            end.given_up = given_up;
        }
        if end.is_empty() {
            self.note(Event::Drained);
        }
        self.emit(Output::Drained(end));
    }
}
