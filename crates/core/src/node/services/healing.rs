//! Checks the containers of services, and replaces those that stay unready. Decision 0034 gives the reasons.
//!
//! ```text
//!        a request fails or is overdue,      three checks fail,         a container here passes a check,
//!        or it has a path to ask             or one meets silence       and this one then fails another
//! well ───────────────────────────► checked ──────────────────► unready ───────────────────────────────► retiring
//!   ▲                                  │                           │ a successor starts
//!   └──────────────────────────────────┴───────────────────────────┘
//!                              it passes a check
//! ```

use std::collections::BTreeSet;

use crate::container::{Container, FailedChecks, Lifecycle, Standing};
use crate::fitness::Check;
use crate::ids::{ActionId, RunId};
use crate::input::{Readiness, RunFailure};
use crate::mutations::{Mutation, on};
use crate::node::views::{Copies, Costs};
use crate::node::{Action, Node};
use crate::output::{Event, Output};
use crate::time::{Micros, SECOND, Time};

/// The pause between two successors doubles within these bounds, so that a database which is down causes few starts.
const MIN_BACKOFF_US: Micros = 5 * SECOND;
const MAX_BACKOFF_US: Micros = 300 * SECOND;
/// A container that answers, and beside which no successor can start, gets so long to recover.
const RECOVERY_US: Micros = 30 * SECOND;
/// The same if others are unready too, which hints at a cause that they share.
const SHARED_RECOVERY_US: Micros = 120 * SECOND;
/// The same from each request that it serves. Its successor might fail the same check, and then nobody would be served.
const SERVING_RECOVERY_US: Micros = 600 * SECOND;

/// The starts of an action at this node, as far as they concern its unready containers.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::node) struct Replacements {
    pub(in crate::node) started_at: Time,
    backoff_us: Micros,
    backoff_until: Time,
}

impl Replacements {
    /// Returns whether a successor may start now. If so, the next has to wait for longer.
    fn take_turn(&mut self, now: Time) -> bool {
        if now < self.backoff_until {
            return false;
        }
        let is_repeated = now.since(self.backoff_until) < MAX_BACKOFF_US;
        self.backoff_us = if is_repeated { 2 * self.backoff_us } else { 0 }.clamp(MIN_BACKOFF_US, MAX_BACKOFF_US);
        self.backoff_until = now + self.backoff_us;
        true
    }
}

impl Node {
    /// Called in each probe period. A check is no use of a container, so it keeps none awake.
    pub(in crate::node) fn check_services(&mut self) {
        let services = self.pool.active().filter(|(_, container)| container.is_service() && container.takes_work());
        for name in BTreeSet::from_iter(services.map(|(_, container)| container.action.clone())) {
            let Some(action) = self.actions.get(&name) else { continue };
            let has_unready = action.staying(&self.pool).any(|(_, c)| c.takes_work() && c.is_unready());
            let is_in_use =
                |c: &Container| !c.runs().is_empty() || self.now.since(c.idle_since) < self.probe_period_us();
            let is_due = |c: &Container| {
                has_unready
                    || c.is_suspect(self.now)
                    || (action.spec.constraints.has_ready_path && c.runs_started > 0 && is_in_use(c))
            };
            let due = action.current(&self.pool).filter(|(_, c)| c.takes_work() && is_due(c));
            let due = Vec::from_iter(due.map(|(number, _)| number));
            let is_calm = action.current(&self.pool).all(|(_, container)| !container.is_failing());
            due.iter().for_each(|number| self.begin_check(*number));
            if !due.is_empty() || !is_calm {
                self.limits_due(&name);
            }
        }
    }

    /// A request has come. It should avoid the containers whose answers are overdue, until they have answered a check.
    pub(in crate::node) fn check_overdue(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name).filter(|action| action.spec.is_service()) else { return };
        let is_newly_overdue = |c: &Container| {
            c.is_overdue(self.now)
                && c.takes_work()
                && c.pace.0.latest.is_telling()
                && c.vitals.0.standing == Standing::Well
        };
        let overdue = action.current(&self.pool).filter(|(_, container)| is_newly_overdue(container));
        for number in Vec::from_iter(overdue.map(|(number, _)| number)) {
            self.begin_check(number);
            self.review_limits(name);
        }
    }

    pub(in crate::node) fn handle_run_failed(&mut self, number: u64, run: RunId, failure: RunFailure) {
        let Some(container) = self.pool.get_mut(number) else { return };
        container.note_failed(run, failure, self.now);
        self.follow_vitals(number);
    }

    pub(in crate::node) fn note_served(&mut self, number: u64) {
        if let Some(container) = self.pool.get_mut(number).filter(|container| container.is_service()) {
            container.note_served(self.now);
            self.follow_vitals(number);
        }
    }

    pub(in crate::node) fn handle_readiness(&mut self, number: u64, outcome: Readiness) {
        let Some(container) = self.pool.get_mut(number) else { return };
        container.vitals.0.is_being_checked = false;
        let name = container.action.clone();
        // A frozen program could not answer.
        let was_awake = container.state() == Lifecycle::Warm && container.since <= container.vitals.0.checked_at;
        if was_awake && outcome != Readiness::Unknown {
            let was_unready = container.is_unready();
            container.note_check(outcome, self.now);
            if container.is_unready() {
                if !was_unready {
                    self.note(Event::ContainerUnready { container: number, action: name.clone() });
                }
                self.replace(number);
            }
        }
        self.limits_due(&name);
    }

    fn follow_vitals(&mut self, number: u64) {
        let container = &self.pool[number];
        if container.is_failing() || container.vitals.0.standing != Standing::Well {
            self.review_limits(&container.action.clone());
        }
    }

    fn begin_check(&mut self, number: u64) {
        let Some(passed_at) = self.pool.get(number).map(|container| last_pass(&container.action, self.costs())) else {
            return;
        };
        let Some(container) = self.pool.get_mut(number) else { return };
        if !container.is_stalled() && !container.vitals.0.is_being_checked {
            container.begin_check(self.now, passed_at);
            self.emit(Output::Check(Check::Readiness(number)));
        }
    }

    /// Retires an unready container if that can help, or else starts the successor that will show whether it can.
    fn replace(&mut self, number: u64) {
        let container = &self.pool[number];
        if container.has_local_data {
            // A successor would serve without the data.
            return;
        }
        let name = container.action.clone();
        let Some((action, checks)) = self.actions.get(&name).zip(container.vitals.0.failed_checks) else { return };
        let others = || action.staying(&self.pool).map(|(_, other)| other).filter(|other| !other.is_unready());
        // A silent check has failed until its end, and any other perhaps only at its beginning.
        let passed_at =
            if checks.is_mute { last_pass(&name, self.costs()) } else { container.vitals.0.others_passed_at };
        let is_unlike_others = passed_at >= checks.since && others().next().is_some();
        // Until then it may be working on a request.
        let quiet_us = container.unheard_us(self.now).min(self.now.since(container.vitals.0.streamed_at));
        let may_go = !checks.is_mute || quiet_us >= action.spec.timeout_us;
        if may_go && (is_unlike_others || blocks_its_successor(action, checks, self.copies())) {
            return self.give_up_container(number);
        }
        let lacks_witness = !is_unlike_others && !others().any(|other| other.is_starting() || other.takes_work());
        if lacks_witness || others().count() < action.warmth.share as usize {
            self.ask_for_successor(number, &name);
        }
    }

    pub(in crate::node) fn give_up_container(&mut self, number: u64) {
        if on(Mutation::UnreadyStays) {
            return;
        }
        self.note(Event::ContainerReplaced { container: number, action: self.pool[number].action.clone() });
        self.retire_for_good(number);
    }

    fn ask_for_successor(&mut self, number: u64, name: &ActionId) {
        let now = self.now;
        let Some(action) = self.actions.get_mut(name) else { return };
        if !action.replacements.0.take_turn(now) {
            return;
        }
        let containers = action.staying(&self.pool).count() as u32 + 1;
        if let Some(checks) = self.pool.get_mut(number).and_then(|container| container.vitals.0.failed_checks.as_mut())
        {
            checks.successor_asked_at.get_or_insert(now);
        }
        self.want_containers(name, containers);
    }
}

/// Nobody is ejected while all containers fail, so that callers get the program's own errors.
pub(in crate::node) fn standing(action: &Action, container: &Container, copies: Copies<'_>) -> Standing {
    let deserved = container.deserved_standing(copies.now);
    if deserved == Standing::Well {
        return deserved;
    }
    // A mere doubt must not wake or start another container.
    let needs_free_slot = deserved == Standing::Doubted;
    let stands_in = |c: &Container| {
        let is_there = if needs_free_slot { c.open_idle() > 0 } else { !c.is_starting() };
        is_there && c.deserved_standing(copies.now) == Standing::Well
    };
    let has_stand_in = action.staying(copies.pool).any(|(_, other)| stands_in(other))
        || copies.owners(action).any(|(_, advert)| {
            advert.warm.saturating_add(advert.paused) > advert.failing && (!needs_free_slot || advert.free_bucket > 0)
        });
    if has_stand_in { deserved } else { Standing::Well }
}

/// Whether a silent container should retire instead of its pause, which would keep its timeout from passing.
pub(in crate::node) fn is_not_worth_pausing(number: u64, copies: Copies<'_>) -> bool {
    let container = &copies.pool[number];
    let checks = container.vitals.0.failed_checks.filter(|checks| checks.is_mute && !container.has_local_data);
    checks.zip(copies.actions.get(&container.action)).is_some_and(|(checks, action)| {
        action.staying(copies.pool).any(|(_, other)| other.vitals.0.passed_at >= checks.since)
    })
}

/// Whether no successor can start beside an unready container, and it has had its time to recover.
fn blocks_its_successor(action: &Action, checks: FailedChecks, copies: Copies<'_>) -> bool {
    let is_in_vain = |asked_at| {
        action.replacements.0.started_at < asked_at && copies.now.since(asked_at) >= copies.cfg.max_memory_wait_us
    };
    let is_the_only_one = action.staying(copies.pool).filter(|(_, container)| container.is_unready()).count() == 1
        && copies.owners(action).all(|(_, advert)| advert.unready == 0);
    let recovery_us = if is_the_only_one { RECOVERY_US } else { SHARED_RECOVERY_US };
    let still_serves = checks.served_at.is_some_and(|at| copies.now.since(at) < SERVING_RECOVERY_US);
    (copies.has_all_instances(action) || checks.successor_asked_at.is_some_and(is_in_vain))
        && (checks.is_mute || (copies.now.since(checks.since) >= recovery_us && !still_serves))
}

/// When the last check began that one of the service's ready containers here has passed.
fn last_pass(name: &ActionId, costs: Costs<'_>) -> Time {
    let own = costs.actions.get(name).into_iter().flat_map(|action| action.staying(costs.pool));
    own.filter(|(_, c)| !c.is_unready()).map(|(_, c)| c.vitals.0.passed_at).max().unwrap_or_default()
}
