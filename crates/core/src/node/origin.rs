//! Own activations: they wait in their action's queue until a slot is theirs, and are bound to it in one step.

use std::collections::BTreeSet;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use super::{Action, Node, Timer};
use crate::aside::Aside;
use crate::cause::{ColdCause, QueueLimit};
use crate::history::{End, Fact};
use crate::ids::{ActionId, ActionSpec, ActivationId, NodeId, RunId};
use crate::input::{Calls, RunEnd};
use crate::mutations::{Mutation, on};
use crate::output::{Attempt, Output, Refusal, Served};
use crate::time::{MS, Micros, SECOND, Time};
use crate::usage::Used;

/// Times a body may fail to reach its container before the activation is given up.
const MOST_NEVER_STARTED: u32 = 3;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Activation {
    pub(super) action: ActionId,
    /// Bytes counted against `queue_bytes`. Zero for a journaled body, which is counted in `kept`.
    body_bytes: u64,
    /// The body is small enough to send with a Reserve that may be denied.
    pub(super) has_small_body: bool,
    /// Its place in the queue, which it gets back when an owner refuses it.
    pub(super) seq: u64,
    /// Since when it waits: its arrival, or when it was to be run again.
    pub(super) waits_since: Time,
    /// Reserves for it that brought no slot, and the time that they took.
    pub(super) denials: u32,
    pub(super) lost_us: Micros,
    /// What the last of these Reserves showed.
    pub(super) setback: Aside<Option<ColdCause>>,
    /// Peers that had room and did not start a container while it waited.
    pub(super) failed_starters: BTreeSet<NodeId>,
    /// When a peer was asked for the start that this activation still awaits.
    pub(super) peer_starts_since: Option<Time>,
    pub(super) attempt: u32,
    pub(super) never_started: u32,
    /// An earlier attempt may have run, so the outcome is never reported as 'has not run'.
    pub(super) maybe_ran: bool,
    /// While queued: when the activation is refused or, if journaled, asks peers again.
    gives_up_at: Option<Time>,
    /// The caller has left, or a user has cancelled the call.
    cancelled: Option<Refusal>,
}

/// Bookkeeping for a journaled body.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Kept {
    bytes: u64,
    /// The last request that carried the body, once that request is answered.
    pub(super) handed: Option<(NodeId, u64)>,
    /// Set while the activation is journaled but not in progress. The driver will submit it later.
    awaited: Option<ActionId>,
    /// A user has cancelled it, so it is refused when it is submitted again.
    is_aborted: bool,
}

impl Kept {
    /// The activation's action, while the driver has yet to submit the activation.
    pub(super) fn awaited(&self) -> Option<&ActionId> {
        self.awaited.as_ref()
    }
}

impl Activation {
    /// Lets it ask peers as if it had just arrived.
    pub(super) fn forget_denials(&mut self) {
        (self.denials, self.lost_us, self.peer_starts_since) = (0, 0, None);
        self.failed_starters.clear();
    }

    pub(super) fn is_queued(&self) -> bool {
        self.gives_up_at.is_some()
    }

    pub(super) fn queued_at(&self, seq: u64, action: &ActionId) -> bool {
        self.is_queued() && self.seq == seq && self.action == *action
    }
}

impl Node {
    pub(super) fn handle_invoke(
        &mut self,
        id: ActivationId,
        spec: Arc<ActionSpec>,
        body_bytes: u64,
        attempt: u32,
        journaled: bool,
    ) {
        if journaled && self.kept.get(&id).is_some_and(|kept| kept.is_aborted) {
            return self.turn_away(id, Refusal::Aborted, attempt);
        }
        if self.drain.is_some() && !self.finishes(id) {
            let refusal = self.drain_refusal(id);
            return self.turn_away(id, refusal, attempt);
        }
        let name = spec.action.clone();
        self.learn_spec(spec);
        self.env.estimates.arrived(&name, self.now);
        let Some(action) = self.actions.get(&name) else { return };
        if action.deleted {
            // The activation was accepted before its action was deleted, and is being resubmitted.
            return self.turn_away(id, Refusal::Deleted, attempt);
        }
        let queued = action.queue.len();
        let more_bytes = if self.kept.contains_key(&id) { 0 } else { body_bytes };
        if let Some(limit) = self.passed_limit(action, more_bytes, journaled) {
            let retry_after_us = self.env.estimates.service(&name).unwrap_or(SECOND).max(100 * MS);
            if queued == 0 {
                self.touch(&name);
            }
            return self.turn_away(id, Refusal::QueueFull { retry_after_us, limit }, attempt);
        }
        if journaled {
            // A blocking call is refused from its queue, which spares warm calls this look.
            if let Some(refusal) = self.hopeless(action).filter(|_| !self.kept.contains_key(&id)) {
                self.touch(&name);
                return self.turn_away(id, refusal, attempt);
            }
            self.keep_body(id, body_bytes);
        }
        self.counters.arrival += 1;
        let activation = Activation {
            action: name.clone(),
            body_bytes: if self.kept.contains_key(&id) { 0 } else { body_bytes },
            has_small_body: body_bytes <= self.cfg().small_body_bytes,
            seq: self.counters.arrival,
            waits_since: self.now,
            maybe_ran: attempt > 0,
            denials: 0,
            lost_us: 0,
            setback: Aside::default(),
            failed_starters: BTreeSet::new(),
            peer_starts_since: None,
            attempt,
            never_started: 0,
            gives_up_at: None,
            cancelled: None,
        };
        self.activations.insert(id, Box::new(activation));
        self.await_kept(id, None);
        // A warm call needs neither a place in the queue nor a timer.
        if let Some(number) = self.idle_container(&name, |_| queued == 0) {
            self.bind_local(id, number);
        } else if let Some(lease) = self.usable_lease(&name).filter(|_| queued == 0) {
            self.bind_leased(id, lease);
        } else {
            self.enqueue(id);
            self.serve_queue(&name);
        }
        self.touch(&name);
    }

    /// The limit that another call of the action would pass.
    fn passed_limit(&self, action: &Action, more_bytes: u64, journaled: bool) -> Option<QueueLimit> {
        if action.queue.len() >= self.cfg().queue_per_action {
            return Some(QueueLimit::Calls);
        }
        // The last eighth is for actions that have little queued, so that no backlog shuts the others out.
        let passes = |used: u64, limit: u64| {
            let total = used.saturating_add(more_bytes);
            total > limit || (total > limit - limit / 8 && self.has_queued_more_than(action, limit / 64))
        };
        // Journaled activations may wait long, so they get only half of `queue_bytes`.
        let too_many = passes(self.queued_bytes.saturating_add(self.kept_bytes), self.cfg().queue_bytes)
            || (journaled && passes(self.kept_bytes, self.cfg().queue_bytes / 2));
        (more_bytes > 0 && too_many).then_some(QueueLimit::Bytes)
    }

    fn has_queued_more_than(&self, action: &Action, bytes: u64) -> bool {
        let mut queued_bytes = 0;
        action.queue.values().any(|id| {
            queued_bytes += self.activations.get(id).map_or(0, |activation| activation.body_bytes);
            queued_bytes += self.kept.get(id).map_or(0, |kept| kept.bytes);
            queued_bytes > bytes
        })
    }

    /// Refuses an activation without queueing it.
    fn turn_away(&mut self, id: ActivationId, refusal: Refusal, attempt: u32) {
        let maybe_ran = attempt > 0;
        match refusal {
            // These refusals are permanent, so a retry can't help.
            Refusal::Deleted | Refusal::GivenUp | Refusal::Aborted if maybe_ran => {
                self.emit(Output::Indeterminate { activation: id })
            }
            refusal => self.emit_refusal(id, refusal, maybe_ran, Vec::new()),
        }
    }

    fn emit_refusal(&mut self, id: ActivationId, refusal: Refusal, maybe_ran: bool, failed_starters: Vec<NodeId>) {
        if refusal == Refusal::GivenUp {
            self.count_given_up();
        }
        self.emit(Output::Refuse { activation: id, refusal, maybe_ran, failed_starters });
    }

    pub(super) fn handle_body_kept(&mut self, id: ActivationId, action: ActionId, bytes: u64) {
        self.keep_body(id, bytes);
        let under_way = self.activations.contains_key(&id);
        self.await_kept(id, (!under_way).then_some(action));
        let Some(activation) = self.activations.get_mut(&id) else { return };
        let counted = std::mem::take(&mut activation.body_bytes);
        if activation.is_queued() {
            self.queued_bytes -= counted;
            self.arm_give_up(id);
        }
    }

    fn keep_body(&mut self, id: ActivationId, bytes: u64) {
        let kept = self.kept.entry(id).or_default();
        let before = std::mem::replace(&mut kept.bytes, bytes);
        self.kept_bytes = (self.kept_bytes - before).saturating_add(bytes);
    }

    /// Marks a journaled activation as awaiting submission (`Some`) or not (`None`).
    fn await_kept(&mut self, id: ActivationId, action: Option<ActionId>) {
        let Some(kept) = self.kept.get_mut(&id) else { return };
        let before = std::mem::replace(&mut kept.awaited, action.clone());
        if let Some(action) = action {
            *self.awaited.entry(action).or_default() += 1;
        }
        if let Some(before) = before
            && let Entry::Occupied(mut count) = self.awaited.entry(before.clone())
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
                // A drain may have waited for it.
                self.touch(&before);
            }
        }
    }

    pub(super) fn drop_body(&mut self, id: ActivationId) {
        self.await_kept(id, None);
        let Some(kept) = self.kept.remove(&id) else { return };
        self.kept_bytes -= kept.bytes;
        if let Some((to, number)) = kept.handed {
            self.owner_may_forget(&to, number);
        }
    }

    pub(super) fn handle_cancel(&mut self, id: ActivationId) {
        let Some(activation) = self.activations.get_mut(&id) else { return };
        activation.cancelled = Some(Refusal::Cancelled);
        if activation.is_queued() && activation.maybe_ran {
            self.refuse(id, Refusal::Cancelled);
        } else if activation.is_queued() {
            self.dequeue(id);
            self.activations.remove(&id);
            self.record(|_| Fact::Ended { activation: id, end: End::Dropped });
        }
    }

    /// Refuses the chosen activations that wait. One that is on its way is refused if it comes back.
    pub(super) fn handle_abort(&mut self, namespace: &str, calls: &Calls) {
        let is_chosen = |id: ActivationId, action: &ActionId| {
            action.namespace() == namespace
                && match calls {
                    Calls::One(one) => id == *one,
                    Calls::Backlog(name) => action.name() == name,
                }
        };
        let (mut waiting, mut awaited) = (Vec::new(), Vec::new());
        for (id, kept) in &mut self.kept {
            let action = kept.awaited.as_ref().or(self.activations.get(id).map(|activation| &activation.action));
            if action.is_some_and(|action| is_chosen(*id, action)) {
                kept.is_aborted = true;
                awaited.extend(kept.awaited.clone());
            }
        }
        for (id, activation) in self.activations.iter_mut().filter(|(id, a)| is_chosen(**id, &a.action)) {
            activation.cancelled = Some(Refusal::Aborted);
            waiting.extend(activation.is_queued().then_some(*id));
        }
        waiting.iter().for_each(|id| self.refuse(*id, Refusal::Aborted));
        let runs = match calls {
            Calls::One(id) => self.runs_of(namespace, *id).collect(),
            Calls::Backlog(_) => Vec::new(),
        };
        self.emit(Output::Aborted { waiting: waiting.len() as u64, awaited, runs });
    }

    /// Ends an own activation that got a response, successful or not. Returns `None` for a peer's activation.
    pub(super) fn answered(&mut self, id: ActivationId) -> Option<ActionId> {
        let ended = self.activations.remove(&id)?;
        self.record(|_| Fact::Ended { activation: id, end: End::Answered });
        Some(ended.action)
    }

    /// Ends an activation that was withdrawn before dispatch.
    pub(super) fn withdrawn(&mut self, id: ActivationId) {
        if let Some(activation) = self.activations.remove(&id) {
            self.record(|_| Fact::Ended { activation: id, end: End::Withdrawn });
            self.touch(&activation.action);
            self.await_kept(id, Some(activation.action));
        }
    }

    /// Binds queued activations to free slots: own containers first, then leases already held.
    pub(super) fn serve_queue(&mut self, name: &ActionId) {
        while let Some(id) = self.actions.get(name).and_then(|a| a.queue.values().next().copied()) {
            if let Some(number) = self.idle_container(name, |_| true) {
                self.bind_local(id, number);
            } else if let Some(lease) = self.usable_lease(name) {
                self.bind_leased(id, lease);
            } else {
                break;
            }
        }
    }

    fn bind_local(&mut self, id: ActivationId, number: u64) {
        self.dequeue(id);
        let run = self.pool.next_run();
        let now = self.now;
        self.note_use(number);
        self.free_slots(number, 1);
        let Some(container) = self.pool.get_mut(number) else { return };
        // The first run after a start or a resume is the one that paid for it.
        let fresh = container.fresh.take();
        let served = fresh.unwrap_or(Served::Local);
        let cold = if served == Served::Cold { container.cold_cause.clone() } else { None };
        container.start_own(run, id, fresh, now);
        let attempt = self.activations.get(&id).map_or(0, |a| a.attempt);
        let (action, revision) = (container.action.clone(), container.revision.clone());
        self.record(|_| {
            let attempt = Attempt { activation: id, attempt };
            Fact::RunBegan { run, container: number, attempt, action, revision, lease: None }
        });
        self.emit(Output::RunLocal { activation: id, run, container: number, attempt, served, cold });
    }

    pub(super) fn handle_run_finished(&mut self, number: u64, run: RunId, end: RunEnd) {
        // Timers of this step may have changed the outlook of claims, on which it depends whether to give way.
        if self.env.memory_moved {
            self.serve_claims();
        }
        let now = self.now;
        let Some(container) = self.pool.get_mut(number).filter(|c| c.runs().contains_key(&run)) else {
            return self.voided_run_finished(run, end);
        };
        let name = container.action.clone();
        if let Some(ran) = container.runs().get(&run)
            && let Some(holder) = ran.holder.0.clone()
        {
            let used = Used::of_run(container.memory_mb, container.slots, now.since(ran.started_at));
            self.env.usage.lent.entry(holder).or_default().add(used);
        }
        match end {
            RunEnd::Answered | RunEnd::Spoiled => {
                let Some(ended) = container.end_run(run, now) else { return };
                self.env.estimates.served(&name, now.since(ended.started_at));
                self.answered(ended.activation);
                match end {
                    RunEnd::Spoiled => self.retire_for_good(number),
                    _ => self.offer_turn(number),
                }
            }
            RunEnd::Withdrawn => {
                let Some(withdrawn) = container.withdraw_run(run, now) else { return };
                self.withdrawn(withdrawn.activation);
            }
            RunEnd::NeverStarted => {
                let Some(ended) = container.end_run(run, now) else { return };
                self.requeue_never_started(ended.activation);
                // The container takes no new runs, but those in flight may still finish.
                self.retire_for_good(number);
            }
            // The run may still be executing in the container, so its slot is never freed.
            RunEnd::TimedOut | RunEnd::Lost => {
                let Some(ended) = container.overdue(run) else { return };
                let (activation, took) = (ended.activation, now.since(ended.started_at));
                self.env.estimates.served(&name, took);
                self.answered(activation);
                if !on(Mutation::BusyLeaked) {
                    self.retire(number);
                }
            }
        }
        self.slot_freed(number);
    }

    /// Handles the end of a run whose container had already failed or been removed. Only the activation is affected.
    fn voided_run_finished(&mut self, run: RunId, end: RunEnd) {
        let Some(id) = self.pool.end_voided(run) else { return };
        match end {
            RunEnd::NeverStarted => self.requeue_never_started(id),
            RunEnd::Withdrawn => self.withdrawn(id),
            RunEnd::Answered | RunEnd::Spoiled | RunEnd::TimedOut | RunEnd::Lost => {
                if let Some(action) = self.answered(id) {
                    self.touch(&action);
                }
            }
        }
    }

    /// The body provably never left: the activation returns to its old place.
    pub(super) fn requeue_never_started(&mut self, id: ActivationId) {
        let Some(activation) = self.activations.get_mut(&id) else { return };
        activation.never_started += 1;
        // The owner of that container may start another.
        activation.forget_denials();
        if activation.never_started >= MOST_NEVER_STARTED {
            self.refuse(id, Refusal::StartFailed);
        } else {
            self.came_back(id);
        }
    }

    /// Requeues an activation that certainly did not run at its target. Notifies the driver, because the journal may
    /// have noted the dispatch.
    pub(super) fn came_back(&mut self, id: ActivationId) {
        if self.activations.contains_key(&id) {
            self.emit(Output::CameBack { activation: id });
            self.requeue(id);
        }
    }

    /// Returns an activation to its old queue position, or refuses it if it may wait no longer.
    pub(super) fn requeue(&mut self, id: ActivationId) {
        let Some(activation) = self.activations.get(&id) else { return };
        if let Some(refusal) = activation.cancelled {
            self.refuse(id, refusal);
        } else if self.now.since(activation.waits_since) >= self.patience_us(id) {
            self.refuse_for_lack(id);
        } else if self.drain.is_some() && !self.finishes(id) {
            let refusal = self.drain_refusal(id);
            self.refuse(id, refusal);
        } else if self.actions.get(&activation.action).is_some_and(|a| a.deleted) {
            self.refuse(id, Refusal::Deleted);
        } else {
            self.enqueue(id);
        }
    }

    /// How long an activation may wait for a slot. A journaled one has its own limit, because no caller is blocked.
    fn patience_us(&self, id: ActivationId) -> Micros {
        if self.kept.contains_key(&id) { self.cfg().max_promise_wait_us } else { self.cfg().max_queue_wait_us }
    }

    /// Ends an activation that has not run or whose outcome is unknown. Its task is always notified, because the task
    /// waits even after the caller has left.
    pub(super) fn refuse(&mut self, id: ActivationId, refusal: Refusal) {
        self.dequeue(id);
        let Some(activation) = self.activations.remove(&id) else { return };
        if activation.maybe_ran {
            self.emit(Output::Indeterminate { activation: id });
        } else {
            self.emit_refusal(id, refusal, false, activation.failed_starters.into_iter().collect());
        }
        self.touch(&activation.action);
    }

    /// Refuses an activation that has waited in vain.
    pub(super) fn refuse_for_lack(&mut self, id: ActivationId) {
        if let Some(activation) = self.activations.get(&id) {
            self.refuse(id, self.no_capacity(&activation.action));
        }
    }

    /// Refuses the action's queued activations. Journaled ones are included only if `promised_too`.
    pub(super) fn refuse_queue(&mut self, name: &ActionId, refusal: Refusal, promised_too: bool) {
        let Some(action) = self.actions.get(name) else { return };
        for id in action.queue.values().copied().collect::<Vec<_>>() {
            if promised_too || !self.kept.contains_key(&id) {
                self.refuse(id, refusal);
            }
        }
    }

    /// Refuses the activations that have waited since `since` or longer, except journaled ones.
    pub(super) fn refuse_waiting_since(&mut self, name: &ActionId, since: Time) {
        let Some(action) = self.actions.get(name) else { return };
        for id in action.queue.values().copied().collect::<Vec<_>>() {
            let late = self.activations.get(&id).is_some_and(|a| a.waits_since <= since);
            if late && !self.kept.contains_key(&id) {
                self.refuse_for_lack(id);
            }
        }
    }

    pub(super) fn give_up(&mut self, id: ActivationId) {
        let patience_us = self.patience_us(id);
        let Some(activation) = self.activations.get_mut(&id).filter(|a| a.is_queued()) else { return };
        if self.now.since(activation.waits_since) >= patience_us {
            return self.refuse_for_lack(id);
        }
        // Peers that refused it may have what it needs by now.
        activation.forget_denials();
        let name = activation.action.clone();
        self.arm_give_up(id);
        self.touch(&name);
    }

    pub(super) fn for_each_queued(&mut self, name: &ActionId, change: impl Fn(&mut Activation)) {
        for id in self.actions.get(name).into_iter().flat_map(|action| action.queue.values()) {
            if let Some(activation) = self.activations.get_mut(id) {
                change(activation);
            }
        }
    }

    pub(super) fn dequeue(&mut self, id: ActivationId) {
        let Some(activation) = self.activations.get_mut(&id) else { return };
        if let Some(gives_up_at) = activation.gives_up_at.take() {
            self.queued_bytes -= activation.body_bytes;
            self.timers.remove(&(gives_up_at, Timer::GiveUp(id)));
            if let Some(action) = self.actions.get_mut(&activation.action) {
                action.queue.remove(&activation.seq);
            }
        }
    }

    fn enqueue(&mut self, id: ActivationId) {
        let Some(activation) = self.activations.get_mut(&id) else { return };
        let Some(action) = self.actions.get_mut(&activation.action) else { return };
        self.queued_bytes += activation.body_bytes;
        action.queue.insert(activation.seq, id);
        let name = activation.action.clone();
        self.arm_give_up(id);
        self.touch(&name);
    }

    fn arm_give_up(&mut self, id: ActivationId) {
        let (patience_us, next) = (self.patience_us(id), self.now + self.cfg().max_queue_wait_us);
        let Some(activation) = self.activations.get_mut(&id) else { return };
        let at = next.min(activation.waits_since + patience_us);
        if let Some(before) = activation.gives_up_at.replace(at) {
            self.timers.remove(&(before, Timer::GiveUp(id)));
        }
        self.arm(at, Timer::GiveUp(id));
    }
}
