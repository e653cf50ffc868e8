//! Own containers coming up, pausing and ending, as the engine reports it.

use crate::config::IdleServices;
use crate::container::{Container, Lifecycle, OpenIntent, SESSION_US, STUCK_CALL_US};
use crate::history::Fact;
use crate::ids::{ActionId, IntentId};
use crate::input::StartFailure;
use crate::node::action::Actions;
use crate::node::deployments::trials::Trial;
use crate::node::leases::owner::ALL_SLOTS;
use crate::node::membership::drain::Drain;
use crate::node::pool::stale_starts::ends_while_loading;
use crate::node::services::healing::is_not_worth_pausing;
use crate::node::services::revivals::Revival;
use crate::node::{Node, Timer};
use crate::output::{Denial, EndCause, Event, IntentEnd, IntentKind, Output, Refusal, Removal, Served};
use crate::price::Sample;
use crate::time::{Micros, SECOND};

/// Starts of one action that may fail in a row before its queue is refused.
const MOST_FAILED_STARTS: u32 = 3;
/// Removals that wait for vetoes at once: as many as gossip has room for.
const MOST_OPEN_REMOVALS: usize = 8;
/// How long no start is tried on a host that lacks what the action needs. It may be installed meanwhile.
const UNFIT_FOR_US: Micros = 10 * SECOND;
/// The backoff after a service's failed start, and after repeated failed starts while a warm container serves an action.
const STARTS_REST_US: Micros = 2 * SECOND;

impl Node {
    pub(in crate::node) fn handle_created(&mut self, number: u64) {
        self.moved(number, Lifecycle::Initializing);
        let action = self.pool.get(number).and_then(|container| self.actions.get(&container.action));
        if action.is_some_and(|action| (action.trial.is_some() && action.deleted) || action.switch.is_some()) {
            return self.fail_container(number);
        }
        if self.is_outdated(number) {
            self.retire(number);
        }
        if self.memory().is_overfilled() {
            self.review_protection();
        }
    }

    pub(in crate::node) fn handle_ready(&mut self, number: u64) {
        if !self.moved(number, Lifecycle::Warm) {
            return;
        }
        let now = self.now;
        let Some(container) = self.pool.get_mut(number) else { return };
        container.fresh = Some(Served::Cold);
        container.allowance.kept_until = None;
        container.vitals.0.passed_at = now;
        let held_mb = container.allowance.held_mb;
        let name = container.action.clone();
        // A cell has to be replaced, so the ladder keeps the price of a whole start.
        let price_us = now.since(container.start.began_at);
        let cold_us = price_us.saturating_sub(container.start.head_start_us.0);
        let Some(action) = self.actions.get_mut(&name) else { return };
        action.starts_failed = 0;
        action.starts_away = 0;
        self.env.failed_starts.forget(action.hash);
        if action.trial.is_some() {
            action.trial = Some(Trial::Passed);
        }
        let sample = Sample::Start { took_us: price_us, revision: action.priced_revision() };
        self.measure(number, Some(sample));
        self.measure(number, held_mb.map(Sample::Held));
        self.review_allowance(number);
        self.review_limits(&name);
        self.claims.note_start(cold_us, now);
        self.swap.missed_us.0 += self.pool[number].missed_us(cold_us, self.costs());
        self.pool.note_use(number);
        self.pass_trial(&name);
        self.note(Event::ContainerWarm { container: number, action: name.clone(), cold_us });
        if self.is_outdated(number) || self.drains(&name) {
            return self.retire_or_keep(number);
        }
        self.arm_idle(number);
        self.retire_duplicates(&name);
        self.touch(&name);
    }

    pub(in crate::node) fn handle_failed(&mut self, number: u64, failure: StartFailure) {
        let Some(container) = self.pool.get(number).filter(|container| !container.has_given_way()) else { return };
        let name = container.action.clone();
        let is_stale = self.is_outdated(number);
        self.fail_container(number);
        self.fail_trial(&name, number, failure);
        let has_other_host =
            self.actions.get(&name).is_some_and(|action| self.hosts().starters(action).next().is_some());
        let Some(action) = self.actions.get_mut(&name) else { return };
        if is_stale || action.switch.is_some() || failure == StartFailure::Busy {
            // The next start has its turn like any other.
            return self.touch(&name);
        }
        if failure != StartFailure::Away {
            action.warmth.note_crash(self.now);
            action.warmth.start_failed(self.now, &self.env.cfg);
        }
        // An engine that fails again and again may lack an image that a peer has.
        let keeps_failing = failure == StartFailure::Engine && action.starts_failed + 1 >= MOST_FAILED_STARTS;
        let warm = self.pool.of(&action.containers).map(|(_, c)| c).any(|c| c.state() == Lifecycle::Warm);
        if failure == StartFailure::Unfit || (keeps_failing && has_other_host && !warm) {
            // Peers are asked instead, or the queue is refused where it is looked at next.
            action.unfit_until = Some(self.now + UNFIT_FOR_US);
            self.drop_claims_of(&name);
            if !self.starts().worth_waiting(&name) {
                self.deny_all_waiting(&name, Denial::NoCapacity);
            }
            return self.touch(&name);
        }
        let away = failure == StartFailure::Away;
        let failed = if away { &mut action.starts_away } else { &mut action.starts_failed };
        let too_often = *failed + 1 >= MOST_FAILED_STARTS;
        *failed = if too_often { 0 } else { *failed + 1 };
        if too_often && (warm || away) {
            action.starts_rest_until = Some(self.now + STARTS_REST_US);
            self.drop_claims_of(&name);
        }
        let Some(action) = self.actions.get_mut(&name) else { return };
        if failure == StartFailure::Init && !warm {
            if action.spec.is_service() {
                action.starts_rest_until = Some(self.now + STARTS_REST_US);
                self.drop_claims_of(&name);
                self.deny_all_waiting(&name, Denial::StartFailed);
            }
            // The code itself is at fault: the next start would end the same.
            self.refuse_all(&name, Refusal::InitFailed, true);
        } else if too_often && !warm {
            self.refuse_all(&name, Refusal::StartFailed, !away);
        }
        self.touch(&name);
    }

    /// Refuses own activations and peers that wait for a container that failed to start. Journaled activations keep
    /// waiting unless `promised_too`.
    fn refuse_all(&mut self, name: &ActionId, refusal: Refusal, promised_too: bool) {
        self.queueing().note_failed_start(name);
        self.queueing().refuse_queue(name, refusal, promised_too);
        self.deny_all_waiting(name, Denial::NoCapacity);
        if let Some(action) = self.actions.get_mut(name) {
            action.starts_failed = 0;
        }
    }

    pub(in crate::node) fn handle_pause_ended(&mut self, number: u64, charge_mb: Option<u64>) {
        let Some(container) = self.pool.get(number) else { return };
        // One system call can take a container beyond its allowance.
        let most_mb = container.charge_mb + self.memory().vacant_mb(None);
        let Some(charge_mb) = charge_mb.map(|mb| mb.min(container.memory_mb)).filter(|mb| *mb <= most_mb) else {
            return self.fail_container(number);
        };
        let paused = self.moved(number, Lifecycle::Paused);
        self.resume_commits();
        if paused && let Some(container) = self.pool.get_mut(number) {
            container.paused_mb = charge_mb;
            if container.work.0.dormant_since <= container.idle_since {
                container.work.0.dormant_since = self.now;
            }
            container.pace.0.begin_anew();
            container.rest(number, self.now, &mut self.env.effects);
            self.charge(number, charge_mb);
            self.pool[number].note_if_asleep(number, &mut self.env.effects);
            self.measure(number, Some(Sample::Held(charge_mb)));
            self.reassess(number);
            let name = self.pool[number].action.clone();
            self.note(Event::ContainerPaused { container: number, action: name.clone() });
            self.arm_idle(number);
            if self.drains(&name) || self.is_outdated(number) {
                return self.retire_or_keep(number);
            }
            if self.pool[number].work.0.wake.is_some() {
                self.review_pauses(vec![number]);
            }
            self.touch(&name);
        }
    }

    pub(in crate::node) fn handle_resume_ended(&mut self, number: u64, ok: bool) {
        if !ok {
            return self.fail_container(number);
        }
        let Some(container) = self.pool.get_mut(number) else { return };
        let (asked_at, idle_since) = (container.since, container.idle_since);
        if self.moved(number, Lifecycle::Warm) {
            let took = self.now.since(asked_at);
            let Some(container) = self.pool.get_mut(number) else { return };
            container.fresh = Some(Served::Resumed);
            let name = container.action.clone();
            let reads_swap = container.swap_mb > 0;
            // Cap the sample: an engine outage says nothing about the usual resume time.
            let start_us = self.actions.get(&name).map_or(took, |a| self.costs().start_us(a));
            self.measure(number, (!reads_swap).then_some(Sample::Resume(took.min(start_us))));
            self.review_limits(&name);
            self.pool.change(number, |container| container.continue_work(idle_since, self.now));
            self.pool[number].grant_busy(number, self.now, &mut self.env.effects);
            self.note(Event::ContainerResumed { container: number, action: name.clone() });
            if self.drains(&name) || self.is_outdated(number) {
                return self.retire_or_keep(number);
            }
            self.arm_idle(number);
            self.touch(&name);
        }
    }

    pub(in crate::node) fn handle_remove_ended(&mut self, number: u64) {
        let Some(mut container) = self.pool.remove(number, &mut self.actions) else { return };
        self.env.memory_moved = true;
        self.env.usage.actions.entry(container.action.published()).or_default().add(*container.meter(self.now));
        self.recount(&container.action);
        let is_evicted = end_cause(&container, &self.actions, &self.drain) == EndCause::Evicted;
        self.env.apps.note_end(&container.action, container.idle_since, is_evicted.then_some(self.now));
        if let Some(revival) = Revival::after(&container, &self.drain, self.memory()) {
            self.env.revivals.add(revival);
            // A node that drains may be gone before its next period.
            if self.drain.is_active() {
                self.review_revivals();
            }
        }
        if self.actions.get(&container.action).is_some_and(|action| self.costs().is_slow(action)) {
            let until = self.now + self.cfg().news_within_us();
            self.actions.change(&container.action, |action| action.gone_news_until = Some(until));
        }
        self.note(Event::ContainerRemoved { container: number, action: container.action.clone() });
        self.touch(&container.action);
        self.review_switch(&container.action);
        self.resume_commits();
    }

    pub(in crate::node) fn handle_died(&mut self, number: u64) {
        let Some(container) = self.pool.get(number) else {
            let steps = self.cells.on_death(number, self.now, &self.env.cfg);
            return self.take_cell_steps(steps);
        };
        if matches!(container.state(), Lifecycle::Removing | Lifecycle::Failed) {
            return;
        }
        let starting = matches!(container.state(), Lifecycle::Starting | Lifecycle::Initializing);
        let name = container.action.clone();
        self.note(Event::ContainerDied { container: number, action: name });
        if !starting {
            // A failed start is reported separately, with its cause.
            self.fail_container(number);
        }
    }

    /// Resumes a paused container, which cancels an intent to remove it. The caller has checked that there is room.
    pub(in crate::node) fn resume(&mut self, number: u64) {
        let Some(charge_mb) = self.pool.get(number).map(Container::resumed_mb) else { return };
        // A wake is no use that would put its eviction off.
        if !self.pool[number].work.0.wants_resume || self.pool[number].intent.is_some() {
            self.note_use(number);
        }
        let is_wake = self.pool[number].is_asleep();
        if is_wake {
            self.note(Event::ContainerWaking { container: number, action: self.pool[number].action.clone() });
        }
        self.charge(number, charge_mb);
        if self.moved(number, Lifecycle::Resuming) {
            self.emit(Output::ResumeContainer { container: number, is_wake });
            self.review_allowance(number);
        }
    }

    /// A run or a lease has ended: the container may be due for a pause, or for its end.
    pub(in crate::node) fn slot_freed(&mut self, number: u64) {
        let Some(container) = self.pool.get(number) else { return };
        let name = container.action.clone();
        let gives_way = container.gives_way();
        let is_idle = container.runs().is_empty();
        self.close_leased_slots(number);
        if gives_way {
            self.free_slots(number, ALL_SLOTS);
            self.close_window(number);
        }
        if is_idle && self.claims.all().next().is_some() {
            self.env.memory_moved = true;
        } else if is_idle && let Some((_, rest_us)) = self.watermark() {
            self.arm_claims(self.now + rest_us);
        }
        self.arm_idle(number);
        self.touch(&name);
        self.end_if_retired(number);
    }

    /// Retires a warm or paused container without a round. Nothing more is granted or started on it, and it is removed
    /// when its last lease and run have ended. One that still loads may give way at once.
    pub(in crate::node) fn retire(&mut self, number: u64) {
        if self.pool.get(number).is_some_and(|container| ends_while_loading(container, &self.actions))
            && let Some(container) = self.pool.get_mut(number)
        {
            container.ending.is_revoked = true;
            return self.fail_container(number);
        }
        // The others are looked at again when their engine call ends.
        let is_at_rest = |it: &&Container| matches!(it.state(), Lifecycle::Warm | Lifecycle::Paused);
        let Some(name) = self.pool.get(number).filter(is_at_rest).map(|it| it.action.clone()) else { return };
        self.overtake_intent(number);
        self.moved(number, Lifecycle::Retiring);
        self.note(Event::ContainerRetiring { container: number, action: name.clone() });
        self.recall_all(number);
        self.review_streams_in(number);
        self.review_exit(number);
        self.touch(&name);
        self.end_if_retired(number);
    }

    /// Like [`Node::retire`], for a container that can't take runs any more. It is not handed over to the next epoch.
    pub(in crate::node) fn retire_for_good(&mut self, number: u64) {
        self.note_end_cause(number, EndCause::Broken);
        if let Some(container) = self.pool.get_mut(number) {
            container.ending.is_handover = false;
        }
        self.retire(number);
    }

    /// A container that the engine or its runs have lost: leases on it are void at once.
    pub(in crate::node) fn fail_container(&mut self, number: u64) {
        if !self.moved(number, Lifecycle::Failed) {
            return;
        }
        let id = self.container_id(number);
        let name = self.pool[number].action.clone();
        let intent = self.pool.end_round(number);
        for (fence, lease) in self.pool.void(number, self.now) {
            self.note(Event::LeaseExpired { holder: lease.holder, container: number, fence });
        }
        if let Some(OpenIntent { round, kind, .. }) = intent {
            let intent = IntentId { container: id, round };
            self.note(Event::IntentClosed { intent, kind, end: IntentEnd::Overtaken });
        }
        self.note(Event::ContainerFailed { container: number, action: name.clone() });
        self.begin_removal(number);
        self.touch(&name);
    }

    /// Removes a retiring container once no lease or run holds it, unless it is to be handed over.
    pub(in crate::node) fn end_if_retired(&mut self, number: u64) {
        let retired = self
            .pool
            .get(number)
            .is_some_and(|c| c.state() == Lifecycle::Retiring && c.may_end() && !c.is_finishing_work(self.now));
        // Hand over neither a container with a timed-out run, which can't serve again, nor an outdated one.
        let stays = self.drain.hands_over()
            && self.pool.get(number).is_some_and(|c| c.ending.is_handover && c.unused())
            && !self.is_outdated(number);
        if retired && !stays {
            if self.pool[number].work.0.jobs > 0 {
                self.pool[number].note_if_overruled(number, self.now, &self.env.cfg, &mut self.env.effects);
            }
            self.begin_removal(number);
        }
    }

    pub(in crate::node) fn begin_removal(&mut self, number: u64) {
        if self.moved(number, Lifecycle::Removing) {
            let container = &self.pool[number];
            let action = self.actions.get(&container.action);
            // Data that a program has yet to write is worth a moment above the node's memory.
            let has_volume = action.is_some_and(|it| it.spec.constraints.volume_label.is_some());
            let may_thaw =
                has_volume || container.stop_timeout_us.is_some() || container.charge_mb >= container.memory_mb;
            let removal = Removal {
                kills_runs: self.drain.kills_runs(self.now),
                may_thaw,
                cause: end_cause(container, &self.actions, &self.drain),
            };
            // One hung engine must not keep a permit from all other nodes.
            if action.is_some_and(|action| self.quotas.is_limited(&action.spec)) {
                self.timers.arm(self.now + STUCK_CALL_US, Timer::Recount(container.action.clone()));
            }
            self.emit(Output::RemoveContainer { container: number, removal });
        }
    }

    /// The first cause counts.
    pub(in crate::node) fn note_end_cause(&mut self, number: u64, cause: EndCause) {
        if let Some(container) = self.pool.get_mut(number).filter(|container| !container.is_ending()) {
            container.ending.cause.0.get_or_insert(cause);
        }
    }

    /// Arms the container's idle timer.
    pub(in crate::node) fn arm_idle(&mut self, number: u64) {
        let Some(at) = self.idle_due(number) else { return };
        let Some(container) = self.pool.get_mut(number) else { return };
        // A timer that fires early rearms itself, so runs on a warm container need not move the timer.
        if container.idle_timer.is_none_or(|armed| armed > at) {
            container.idle_timer = Some(at);
            self.timers.arm(at, Timer::Idle(number));
        }
    }

    pub(in crate::node) fn idle_end(&mut self, number: u64) {
        let now = self.now;
        let Some(container) = self.pool.get_mut(number) else { return };
        container.idle_timer.take_if(|at| *at <= now);
        if container.idle_timer.is_some() {
            // The other armed timer will do the check.
            return;
        }
        let Some(at) = self.idle_due(number) else { return };
        // An outdated instance runs until its turn to be replaced.
        if self.memory().is_kept_warm(number) || self.pool[number].workload.stays_on() {
            return;
        }
        if now < at {
            return self.arm_idle(number);
        }
        let container = &self.pool[number];
        let is_for_removal = container.state() == Lifecycle::Paused || container.stays_awake(self.cfg());
        if is_for_removal && self.memory().outlasts_idleness(number) {
            return;
        }
        let kind = if is_for_removal { IntentKind::Remove } else { IntentKind::Pause };
        if kind == IntentKind::Pause && is_not_worth_pausing(number, self.copies()) {
            return self.give_up_container(number);
        }
        if self.vetoes_idleness(number) {
            return;
        }
        // The gossip ring has limited places. Further removals wait for a window to close.
        if kind == IntentKind::Remove && self.pool.open_removals() >= MOST_OPEN_REMOVALS {
            let later = now + self.cfg().window_us;
            if let Some(container) = self.pool.get_mut(number) {
                container.idle_timer = Some(later);
            }
            return self.timers.arm(later, Timer::Idle(number));
        }
        self.open_intent(number, kind, crate::container::Cause::Idle);
    }

    /// When an intent for the container's idleness is due; none while it is used or one is open. Open connections and local data put off a removal.
    pub(in crate::node) fn idle_due(&self, number: u64) -> Option<crate::time::Time> {
        let container = self.pool.get(number)?;
        if container.intent.is_some() || !container.unused() || self.drain.hands_over() || self.successions.has(number)
        {
            return None;
        }
        let cfg = self.cfg();
        let due = match container.state() {
            Lifecycle::Warm if !container.stays_awake(cfg) => {
                container.idle_since + cfg.pause_after_us(container.slots)
            }
            Lifecycle::Warm | Lifecycle::Paused if container.connections > 0 || container.has_local_data => {
                return None;
            }
            // Only a spare copy goes then.
            Lifecycle::Warm | Lifecycle::Paused
                if container.is_service() && cfg.idle_services < IdleServices::Remove =>
            {
                container.idle_since
                    + if container.has_sessions(container.idle_since) { SESSION_US } else { cfg.idle_timeout_us }
            }
            Lifecycle::Warm => {
                container.idle_since + self.memory().idle_timeout_us(container, &self.memory().keep_view(number)?)
            }
            Lifecycle::Paused => {
                let view = self.memory().keep_view(number)?;
                let since = if container.is_service() { container.work.0.dormant_since } else { container.since };
                since + self.env.keep.keep_paused(&view, self.memory().idle_timeout_us(container, &view))
            }
            _ => return None,
        };
        Some(due.max(container.rounds.hold_until).max(container.work.0.held_until))
    }

    pub(in crate::node) fn is_outdated(&self, number: u64) -> bool {
        self.pool.get(number).is_none_or(|container| self.actions.is_outdated(container))
    }

    pub(in crate::node) fn recall_all(&mut self, number: u64) {
        let Some(container) = self.pool.get_mut(number) else { return };
        let mut leases: Vec<_> = container.leases().iter().map(|(f, l)| (*f, l.holder.clone())).collect();
        leases.retain(|(fence, _)| container.recall(*fence));
        for (fence, holder) in leases {
            self.send_recall(holder, fence);
        }
    }

    /// A paused or stalled service can act on its SIGTERM only if it is thawed, and then it may grow to its limit.
    pub(super) fn charge_for_exit(&mut self, number: u64, to: Lifecycle) {
        let exits = |c: &Container| {
            c.state() == Lifecycle::Paused || c.is_adopted_soon() || (to == Lifecycle::Removing && c.may_grow())
        };
        let spare_mb = self.memory().free_mb().saturating_sub(self.cells.charged_mb());
        let Some(service) = self.pool.get_mut(number).filter(|c| c.is_service() && exits(c)) else {
            return;
        };
        let memory_mb = service.memory_mb;
        let exit_mb = service.memory_mb.saturating_sub(service.charge_mb);
        // A running service gets its SIGTERM anyway, so it goes before the claims.
        if exit_mb <= spare_mb && (self.claims.queued().is_empty() || !service.is_frozen) {
            service.ending.exit_mb = if service.is_frozen { exit_mb } else { 0 };
            self.charge(number, memory_mb);
        }
    }

    pub(in crate::node) fn moved(&mut self, number: u64, to: Lifecycle) -> bool {
        if matches!(to, Lifecycle::Retiring | Lifecycle::Removing) {
            self.charge_for_exit(number, to);
        }
        let was_kept_warm = self.memory().is_kept_warm(number);
        let Some(from) = self.pool.transition(number, to, self.now, self.env.cfg.turn_us) else { return false };
        let name = self.pool[number].action.clone();
        self.env.memory_moved = true;
        self.record(|_| Fact::Moved { container: number, to });
        self.reassess(number);
        if was_kept_warm && !self.memory().is_kept_warm(number) {
            self.actions.change(&name, |it| it.warmth.note_loss(it.trial.is_some(), self.now, &self.env.cfg));
        }
        if from.is_copy() != to.is_copy() {
            self.copies_changed(&name);
        }
        true
    }
}

pub(in crate::node) fn end_cause(container: &Container, actions: &Actions, drain: &Drain) -> EndCause {
    let action = actions.get(&container.action).filter(|action| !action.deleted);
    match (container.ending.cause.0, action) {
        (Some(cause), _) => cause,
        (None, None) => EndCause::Deleted,
        (None, Some(action)) if action.spec.revision != container.revision => EndCause::Outdated,
        _ if drain.is_active() => EndCause::Drained,
        _ if container.ending.is_revoked => EndCause::Revoked,
        _ => EndCause::Broken,
    }
}
