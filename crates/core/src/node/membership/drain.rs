//! Ending work on this node: nothing new is accepted, what was promised is finished, all containers retire (see
//! `successors` for those that wait), and at the deadline what is left is reported, or killed if that was asked for.
//! When the node only makes place for its next life, what was promised and has not begun is left to that one, as are
//! containers that are idle or paused if it can adopt them.
//!
//! A service's callers are browsers, which try no other node. So their requests are still accepted, and go to peers, or to the
//! containers that are handed over.

use crate::container::{Container, Lifecycle};
use crate::ids::{ActionId, ActivationId};
use crate::node::Action;
use crate::node::action::Actions;
use crate::node::membership::successions::Successions;
use crate::node::views::Copies;
use crate::output::{Denial, DrainEnd, Event, Output, Refusal};
use crate::parts::backlog::Backlog;
use crate::parts::cells::Cells;
use crate::parts::effects::Effects;
use crate::parts::pool::ContainerPool;
use crate::parts::requests::Requests;
use crate::time::{Micros, SECOND, Time};

/// How long the engine and the disk may take after a kill before the drain reports what is left.
const KILL_TIMEOUT_US: Micros = 5 * SECOND;
/// A run that has lasted so long may well last longer than a restart.
const SLOW_RUN_US: Micros = SECOND;

/// This node's drain, stop or handover. The default stands for a node that serves.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct Drain {
    way: Option<Way>,
    deadline: Time,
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
pub(in crate::node) enum Way {
    /// An operator takes the node out: promises are kept here.
    Drain { force: bool },
    /// The process ends, and its containers with it; its next life keeps the promises.
    Stop,
    /// The process ends; its next life keeps the promises and adopts the containers.
    HandOver { with_services: bool },
}

/// What the node does at the drain's deadline.
pub(super) enum AtDeadline {
    /// It kills what is left, and reports once that has gone, or at this time.
    Kill {
        report_by: Time,
    },
    KillAndReport,
    Report,
}

/// The parts that hold the work for which a drain waits.
#[derive(Clone, Copy)]
pub(super) struct OpenWork<'n> {
    pub(super) pool: &'n ContainerPool,
    pub(super) cells: &'n Cells,
    pub(super) backlog: &'n Backlog,
    pub(super) requests: &'n Requests,
}

impl Drain {
    pub(super) fn new(way: Way, deadline: Time, last_arrival: u64) -> Self {
        let serves_on = way == Way::HandOver { with_services: true };
        Self { way: Some(way), deadline, last_arrival, serves_on, ..Self::default() }
    }

    pub(in crate::node) fn is_active(&self) -> bool {
        self.way.is_some()
    }

    pub(in crate::node) fn ends_process(&self) -> bool {
        matches!(self.way, Some(Way::Stop | Way::HandOver { .. }))
    }

    /// Whether idle containers stay for the next life of this node.
    pub(in crate::node) fn hands_over(&self) -> bool {
        matches!(self.way, Some(Way::HandOver { .. }))
    }

    pub(in crate::node) fn hands_over_services(&self) -> bool {
        self.way == Some(Way::HandOver { with_services: true })
    }

    /// `None` once the end is reported.
    pub(in crate::node) fn deadline(&self) -> Option<Time> {
        (self.is_active() && !self.ended).then_some(self.deadline)
    }

    pub(in crate::node) fn holds_restart_up(&self) -> bool {
        self.serves_on
    }

    /// Whether the action is a service that still takes new requests, since the restart is held up.
    pub(in crate::node) fn serves_on(&self, name: &ActionId, actions: &Actions) -> bool {
        self.serves_on && actions.get(name).is_some_and(|action| action.spec.is_service())
    }

    /// Whether peers still get slots of the action.
    pub(in crate::node) fn serves_peers(&self, name: &ActionId, actions: &Actions, successions: &Successions) -> bool {
        successions.has_any_of(name, actions) || self.serves_on(name, actions)
    }

    /// Whether nothing of the action is started here any more.
    pub(in crate::node) fn drains(&self, name: &ActionId, backlog: &Backlog, copies: Copies<'_>) -> bool {
        if !self.is_active() || self.serves_on(name, copies.costs.actions) {
            return false;
        }
        let action = copies.costs.actions.get(name);
        let waits = action.is_some_and(|action| action.queue.count_all() > 0);
        match action.filter(|action| action.spec.is_service()) {
            Some(service) => !(waits && self.finishes_requests(copies.now)) || self.forwards(service, copies),
            None => !(self.keeps_promises() && (waits || backlog.awaits(name))),
        }
    }

    /// Whether a draining node takes new requests to this service, because a peer can run them.
    pub(in crate::node) fn forwards(&self, action: &Action, copies: Copies<'_>) -> bool {
        let has_time = self.is_active() && (!self.ends_process() || self.finishes_requests(copies.now));
        has_time
            && action.spec.is_service()
            && !self.hands_over_services()
            && copies.hosts.starters(action).next().is_some()
    }

    /// Whether a draining node still runs this activation: the journal keeps it, or it is a request to a service.
    pub(in crate::node) fn finishes(&self, id: ActivationId, backlog: &Backlog, copies: Copies<'_>) -> bool {
        let action = backlog.get(id).and_then(|activation| copies.costs.actions.get(&activation.action));
        match action.filter(|action| action.spec.is_service()) {
            Some(service) => self.finishes_requests(copies.now) || self.forwards(service, copies),
            None => backlog.is_kept(id) && self.keeps_promises(),
        }
    }

    /// Why a draining node does not run this activation.
    pub(in crate::node) fn refusal(&self, id: ActivationId, backlog: &Backlog) -> Refusal {
        if self.forced.is_some() && backlog.is_kept(id) { Refusal::GivenUp } else { Refusal::Draining }
    }

    pub(in crate::node) fn denial(&self) -> Denial {
        if self.hands_over_services() { Denial::Restarting } else { Denial::Draining }
    }

    /// Whether a stop or a forced drain has passed its deadline, and so ends the runs in the containers that it removes.
    pub(in crate::node) fn kills_runs(&self, now: Time) -> bool {
        self.forced.is_some() || (self.way == Some(Way::Stop) && (self.ended || self.deadline <= now))
    }

    /// Whether the next epoch can adopt the container.
    pub(in crate::node) fn is_adoptable(&self, container: &Container) -> bool {
        if container.is_service() { self.hands_over_services() } else { self.hands_over() }
    }

    /// Whether the container stays for the next life of this node: nothing runs in it.
    pub(in crate::node) fn is_handed_over(&self, container: &Container) -> bool {
        let is_at_rest = match container.state() {
            Lifecycle::Paused => true,
            Lifecycle::Adopting => container.is_adopted_soon(),
            Lifecycle::Warm | Lifecycle::Retiring => container.ending.is_handover && container.unused(),
            _ => false,
        };
        is_at_rest && self.is_adoptable(container)
    }

    /// Closes the services to new requests unless slow work holds the restart up, since only the next agent serves them
    /// from then on. Returns when to look again if they stay open.
    pub(super) fn close_services(&mut self, awaits_successors: bool, pool: &ContainerPool, now: Time) -> Option<Time> {
        let is_slow = |c: &Container| {
            let has_slow_run = c.runs().values().any(|run| now.since(run.started_at) >= SLOW_RUN_US);
            has_slow_run || c.is_exiting(now) || (c.is_starting() && !c.is_service())
        };
        let is_held_up = awaits_successors || pool.active().any(|(_, container)| is_slow(container));
        self.serves_on = is_held_up && now + SLOW_RUN_US < self.deadline;
        self.serves_on.then(|| now + SLOW_RUN_US / 10)
    }

    /// `None` before the deadline. A forced drain counts the runs that it is about to kill.
    pub(super) fn on_timer(&mut self, pool: &ContainerPool, now: Time) -> Option<AtDeadline> {
        if now < self.deadline()? {
            return None;
        }
        Some(match self.way? {
            Way::Drain { force: true } if self.forced.is_none() => {
                let runs = pool.containers().flat_map(|container| container.runs().values());
                self.forced = Some(Forced { killed: runs.filter(|run| !run.overdue).count() as u32, given_up: 0 });
                self.deadline = now + KILL_TIMEOUT_US;
                AtDeadline::Kill { report_by: self.deadline }
            }
            Way::Stop => AtDeadline::KillAndReport,
            Way::Drain { .. } | Way::HandOver { .. } => AtDeadline::Report,
        })
    }

    pub(in crate::node) fn count_given_up(&mut self) {
        if let Some(forced) = &mut self.forced {
            forced.given_up += 1;
        }
    }

    /// The report, once nothing is left to wait for. A forced drain does not wait for runs at peers.
    pub(super) fn outcome(&self, work: OpenWork<'_>) -> Option<DrainEnd> {
        let OpenWork { backlog, requests, .. } = work;
        let has_containers =
            work.pool.containers().any(|it| !self.is_handed_over(it)) || work.cells.numbers().next().is_some();
        if self.serves_on || has_containers {
            return None;
        }
        if self.forced.is_some() {
            let kept_at_peers = requests.bodies().filter(|(id, _)| backlog.is_kept(*id)).count();
            return (backlog.kept() == kept_at_peers).then(|| self.left(work));
        }
        let owes_nothing = backlog.kept() == 0 || !self.keeps_promises();
        // Forwarded requests may never cease, and they lose nothing while the process lives.
        let only_forwards = !self.ends_process() && backlog.first_arrival() > Some(self.last_arrival);
        (owes_nothing && (only_forwards || requests.is_empty() && backlog.is_idle())).then(DrainEnd::default)
    }

    /// What the drain still waits for.
    pub(super) fn left(&self, work: OpenWork<'_>) -> DrainEnd {
        let own = work.pool.iter().filter(|(_, container)| !self.is_handed_over(container)).map(|(number, _)| number);
        let containers = own.chain(work.cells.numbers()).collect();
        let at_peers = work.requests.bodies().count() as u32;
        DrainEnd { containers, at_peers, owed: work.backlog.kept() as u32, ..DrainEnd::default() }
    }

    /// Ends the drain, and reports that, together with what was ended by force.
    pub(super) fn end(&mut self, report: DrainEnd, effects: &mut Effects) {
        self.ended = true;
        let Forced { killed, given_up } = self.forced.unwrap_or_default();
        let report = DrainEnd { killed, given_up, ..report };
        if report.is_empty() {
            effects.note(Event::Drained);
        }
        effects.emit(Output::Drained(report));
    }

    /// Whether the requests that wait for a service are still served, here if need be.
    fn finishes_requests(&self, now: Time) -> bool {
        !self.ended && self.forced.is_none() && now < self.deadline
    }

    /// Whether what was promised is still begun.
    fn keeps_promises(&self) -> bool {
        matches!(self.way, Some(Way::Drain { .. })) && self.forced.is_none()
    }
}
