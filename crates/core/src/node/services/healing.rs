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
use crate::ids::ActionId;
use crate::input::Readiness;
use crate::mutations::{Mutation, on};
use crate::node::views::Copies;
use crate::node::{Action, Node};
use crate::output::{Event, Output};
use crate::parts::effects::Effects;
use crate::parts::pool::ContainerPool;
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
        let now = self.now;
        let period_us = self.cfg().probe_period_us();
        let is_in_use = |c: &Container| !c.runs().is_empty() || now.since(c.idle_since) < period_us;
        // Most services are idle and well.
        let is_notable = |c: &Container| c.is_failing() || c.is_suspect(now) || is_in_use(c);
        let notable = self.pool.containers().filter(|container| container.is_service() && is_notable(container));
        for name in BTreeSet::from_iter(notable.map(|container| container.action.clone())) {
            let works = |action: &&Action| self.pool.of(&action.containers).any(|(_, c)| c.takes_work());
            let Some(action) = self.actions.get(&name).filter(works) else { continue };
            let has_unready = action.staying(&self.pool).any(|(_, c)| c.takes_work() && c.is_unready());
            let is_due = |c: &Container| {
                has_unready
                    || c.is_suspect(self.now)
                    || (action.spec.constraints.has_ready_path && c.runs_started > 0 && is_in_use(c))
            };
            let due = action.current(&self.pool).filter(|(_, c)| c.takes_work() && is_due(c));
            let due = Vec::from_iter(due.map(|(number, _)| number));
            let is_calm = action.current(&self.pool).all(|(_, container)| !container.is_failing());
            due.iter().for_each(|number| action.begin_check(*number, &mut self.pool, self.now, &mut self.env.effects));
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
            self.actions[name].begin_check(number, &mut self.pool, self.now, &mut self.env.effects);
            self.review_limits(name);
        }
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
                match remedy(&self.pool[number], self.copies()) {
                    Some(Remedy::Retire) => self.give_up_container(number),
                    Some(Remedy::Successor { containers })
                        if let Some(action) = self.actions.get_mut(&name)
                            && action.replacements.0.take_turn(self.now) =>
                    {
                        self.pool.change(number, |container| container.note_successor_asked(self.now));
                        self.want_containers(&name, containers);
                    }
                    _ => {}
                }
            }
        }
        self.limits_due(&name);
    }

    pub(in crate::node) fn follow_vitals(&mut self, number: u64) {
        let Some(container) = self.pool.get(number) else { return };
        if container.is_failing() || container.vitals.0.standing != Standing::Well {
            self.review_limits(&container.action.clone());
        }
    }

    pub(in crate::node) fn give_up_container(&mut self, number: u64) {
        if on(Mutation::UnreadyStays) {
            return;
        }
        self.note(Event::ContainerReplaced { container: number, action: self.pool[number].action.clone() });
        self.retire_for_good(number);
    }
}

impl Action {
    fn begin_check(&self, number: u64, pool: &mut ContainerPool, now: Time, effects: &mut Effects) {
        let passed_at = self.last_pass(pool);
        if let Some(container) = pool.get_mut(number).filter(|c| !c.is_stalled() && !c.vitals.0.is_being_checked) {
            container.begin_check(now, passed_at);
            effects.emit(Output::Check(Check::Readiness(number)));
        }
    }

    /// When the last check began that one of the service's ready containers here has passed.
    fn last_pass(&self, pool: &ContainerPool) -> Time {
        let ready = self.staying(pool).filter(|(_, container)| !container.is_unready());
        ready.map(|(_, container)| container.vitals.0.passed_at).max().unwrap_or_default()
    }
}

enum Remedy {
    Retire,
    Successor { containers: u32 },
}

/// An unready container retires if that can help, or else gets the successor that will show whether it can.
fn remedy(container: &Container, copies: Copies<'_>) -> Option<Remedy> {
    let Copies { now, pool, .. } = copies;
    // A successor would serve without the local data.
    let checks = container.vitals.0.failed_checks.filter(|_| !container.has_local_data)?;
    let action = copies.actions.get(&container.action)?;
    let others = || action.staying(pool).map(|(_, other)| other).filter(|other| !other.is_unready());
    // A silent check has failed until its end, and any other perhaps only at its beginning.
    let passed_at = if checks.is_mute { action.last_pass(pool) } else { container.vitals.0.others_passed_at };
    let is_unlike_others = passed_at >= checks.since && others().next().is_some();
    // Until then it may be working on a request.
    let quiet_us = container.unheard_us(now).min(now.since(container.vitals.0.streamed_at));
    let may_go = !checks.is_mute || quiet_us >= action.spec.timeout_us;
    if may_go && (is_unlike_others || blocks_its_successor(action, checks, copies)) {
        return Some(Remedy::Retire);
    }
    let lacks_witness = !is_unlike_others && !others().any(|other| other.is_starting() || other.takes_work());
    let containers = action.staying(pool).count() as u32 + 1;
    (lacks_witness || others().count() < action.warmth.share as usize).then_some(Remedy::Successor { containers })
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
