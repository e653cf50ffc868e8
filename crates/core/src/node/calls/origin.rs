//! Own activations: they wait in their action's queue until a slot is theirs, and are bound to it in one step.

use std::sync::Arc;

use crate::cause::QueueLimit;
use crate::history::Fact;
use crate::ids::{ActionId, ActionSpec, ActivationId, ContainerId, RunId, StreamId};
use crate::input::{Calls, RunEnd};
use crate::mutations::{Mutation, on};
use crate::node::Node;
use crate::node::calls::causes::{hopeless, no_capacity};
use crate::node::services::overflow::overflow;
use crate::node::views::{Copies, LONGEST_FETCH_US};
use crate::output::{Attempt, Event, Output, Refusal, Served};
use crate::parts::backlog::{Activation, Search};
use crate::time::{MS, Micros, SECOND};
use crate::usage::Used;

/// A caller who finds the queue full is told to wait for at least this long.
const LEAST_RETRY_AFTER_US: Micros = 100 * MS;

impl Node {
    pub(in crate::node) fn handle_invoke(
        &mut self,
        id: ActivationId,
        spec: Arc<ActionSpec>,
        body_bytes: u64,
        attempt: u32,
        journaled: bool,
        container: Option<ContainerId>,
    ) {
        if journaled && self.backlog.is_aborted(id) {
            return self.queueing().turn_away(id, Refusal::Aborted, attempt);
        }
        let is_unowed = self.drain.is_active() && !self.drain.finishes(id, &self.backlog, self.copies());
        if is_unowed && !spec.is_service() {
            let refusal = self.drain.refusal(id, &self.backlog);
            return self.queueing().turn_away(id, refusal, attempt);
        }
        let name = spec.action.clone();
        self.learn_spec(spec);
        self.env.estimates.arrived(&name, self.now);
        let Some(action) = self.actions.get(&name) else { return };
        if action.deleted {
            // The activation was accepted before its action was deleted, and is being resubmitted.
            return self.queueing().turn_away(id, Refusal::Deleted, attempt);
        }
        if is_unowed && !self.drain.forwards(action, self.copies()) && !self.drain.serves_on(&name, &self.actions) {
            self.touch(&name);
            return self.queueing().turn_away(id, Refusal::Draining, attempt);
        }
        let queued = action.queue.len();
        let more_bytes = if self.backlog.is_kept(id) { 0 } else { body_bytes };
        if let Some(limit) =
            self.backlog.passed_limit(name.namespace(), &action.queue, more_bytes, journaled, self.cfg())
        {
            let retry_after_us = self.env.estimates.service(&name).unwrap_or(SECOND).max(LEAST_RETRY_AFTER_US);
            if queued == 0 {
                self.touch(&name);
            }
            return self.queueing().turn_away(id, Refusal::QueueFull { retry_after_us, limit }, attempt);
        }
        // A blocking call is refused from its queue, which spares warm calls this look.
        if journaled
            && let Some(refusal) = hopeless(action, self.copies())
            && !self.backlog.is_kept(id)
        {
            self.touch(&name);
            return self.queueing().turn_away(id, refusal, attempt);
        }
        let is_service = action.spec.is_service();
        let mut activation =
            Activation::new(name.clone(), self.next_arrival(), body_bytes, attempt, self.now, self.cfg());
        activation.has_small_body &= !is_service;
        activation.container.clone_from(&container);
        if let Some(complete) = self.backlog.add(id, Box::new(activation), journaled) {
            self.touch(&complete);
        }
        if is_service {
            self.check_overdue(&name);
        }
        // A warm call needs neither a place in the queue nor a timer.
        if let Some(wanted) = &container {
            if !self.bind_visitor(id, &name, wanted) {
                self.queueing().enqueue(id);
            }
        } else if queued == 0
            && let Some(slot) = self.idle_slot(&name)
        {
            self.bind(id, slot);
        } else {
            self.queueing().enqueue(id);
            self.serve_queue(&name);
        }
        self.touch(&name);
    }

    /// The driver runs an admitted sequence. Its kept body makes a drain wait for it.
    pub(in crate::node) fn handle_sequence(
        &mut self,
        id: ActivationId,
        action: ActionId,
        body_bytes: u64,
        promised: bool,
    ) {
        let answer = if self.drain.is_active() && !promised {
            Err(Refusal::Draining)
        } else {
            let full = Refusal::QueueFull { retry_after_us: SECOND, limit: QueueLimit::Calls };
            self.sequences.admit(&action, body_bytes, &self.env.cfg).ok_or(full)
        };
        if answer.is_ok() {
            self.queueing().keep_body(id, action, body_bytes);
        }
        self.emit(Output::SequenceAnswer(answer));
    }

    pub(in crate::node) fn drop_body(&mut self, id: ActivationId) {
        let (complete, handed) = self.backlog.drop_body(id);
        if let Some(complete) = complete {
            // A drain may have waited for it.
            self.touch(&complete);
        }
        if let Some((to, number)) = handed {
            self.requests.owner_may_forget(&to, number);
        }
    }

    /// Refuses the chosen activations that wait. One that is on its way is refused if it comes back.
    pub(in crate::node) fn handle_abort(&mut self, namespace: &str, calls: &Calls) {
        let (waiting, awaited) = self.backlog.abort(namespace, calls);
        waiting.iter().for_each(|id| self.queueing().refuse(*id, Refusal::Aborted));
        let runs = match calls {
            Calls::One(id) => self.inventory().runs_of(namespace, *id).collect(),
            Calls::Backlog(_) => Vec::new(),
        };
        self.emit(Output::Aborted { waiting: waiting.len() as u64, awaited, runs });
    }

    /// Binds queued activations to idle slots, and then to closed ones.
    pub(in crate::node) fn serve_queue(&mut self, name: &ActionId) {
        while let Some(id) = self.actions.get(name).and_then(|a| a.queue.values().next().copied()) {
            let Some(first) = self.backlog.get(id) else { break };
            if let Some(slot) = self.idle_slot(name) {
                self.bind(id, slot);
            } else if let Some(opening) = overflow(name, self.now.since(first.waits_since), self.copies()) {
                self.bind_local(id, opening.container);
            } else {
                break;
            }
        }
    }

    pub(in crate::node) fn bind_local(&mut self, id: ActivationId, number: u64) {
        self.queueing().dequeue(id);
        let run = self.pool.next_run();
        self.note_use(number);
        self.free_open_slots(number, 1);
        let Some(container) = self.pool.get_mut(number) else { return };
        // The first run after a start or a resume is the one that paid for it.
        let fresh = container.fresh.take();
        let served = fresh.unwrap_or(Served::Local);
        let cold = if served == Served::Cold { container.start.cause.clone() } else { None };
        container.start_own(run, id, fresh, self.now);
        let attempt = self.backlog.get(id).map_or(0, |a| a.attempt);
        let action = container.action.clone();
        let revision = container.revision.clone();
        self.record(|_| {
            let attempt = Attempt { activation: id, attempt };
            Fact::RunBegan { run, container: number, attempt, action, revision, lease: None }
        });
        self.emit(Output::RunLocal { activation: id, run, container: number, attempt, served, cold });
    }

    pub(in crate::node) fn handle_run_finished(&mut self, number: u64, run: RunId, end: RunEnd) {
        self.forget_stream(StreamId::Local { container: number, run });
        // Timers of this step may have changed the outlook of claims, on which it depends whether to give way.
        if self.env.memory_moved {
            self.serve_claims();
        }
        let now = self.now;
        let Some(container) = self.pool.get_mut(number).filter(|c| c.runs().contains_key(&run)) else {
            // The container has failed or is removed, so only the activation is affected.
            let own = self.pool.end_voided(run);
            if let Some(action) = self.end_own(own, end) {
                self.touch(&action);
            }
            return;
        };
        let name = container.action.clone();
        if let Some(ran) = container.runs().get(&run)
            && let Some(holder) = ran.holder.clone()
        {
            let used = Used::of_run(container.memory_mb, container.slots, now.since(ran.started_at));
            self.env.usage.lent.entry(holder).or_default().add(used);
        }
        match end {
            RunEnd::Answered | RunEnd::Spoiled => {
                let Some(ended) = container.end_run(run, now) else { return };
                let is_first = container.runs_ended == 1;
                let vetoes = std::mem::take(&mut container.vetoed_by.0);
                if !ended.is_stream {
                    if !ended.has_failed() {
                        self.note_served(number);
                    }
                    self.learn_from_run(number, run, &ended);
                    self.env.estimates.served(&name, now.since(ended.started_at));
                }
                if is_first {
                    self.measure(number, None);
                }
                for (peer, reason) in vetoes {
                    self.note(Event::VetoFollowed { container: number, peer, reason });
                }
                self.end_own(ended.own_activation(), end);
                match end {
                    RunEnd::Spoiled => self.retire_for_good(number),
                    _ => self.offer_turn(number),
                }
            }
            RunEnd::Withdrawn => {
                let Some(withdrawn) = container.withdraw_run(run, now) else { return };
                self.end_own(withdrawn.own_activation(), end);
            }
            RunEnd::NeverStarted => {
                let Some(ended) = container.end_run(run, now) else { return };
                self.end_own(ended.own_activation(), end);
                // The container takes no new runs, but those in flight may still finish.
                self.retire_for_good(number);
            }
            // The run may still be executing in the container, so its slot is never freed.
            RunEnd::TimedOut | RunEnd::Lost => {
                let Some(ended) = container.overdue(run) else { return };
                let own = ended.own_activation();
                let took = now.since(ended.started_at);
                self.env.estimates.served(&name, took);
                self.end_own(own, end);
                if !on(Mutation::BusyLeaked) {
                    self.retire(number);
                }
            }
        }
        self.slot_freed(number);
    }

    /// Applies the end of a run to its activation, if that is this node's. Returns the action of one that is answered.
    fn end_own(&mut self, own: Option<ActivationId>, end: RunEnd) -> Option<ActionId> {
        let id = own?;
        match end {
            RunEnd::NeverStarted => self.requeue_never_started(id),
            RunEnd::Withdrawn => self.queueing().withdrawn(id),
            RunEnd::Answered | RunEnd::Spoiled | RunEnd::TimedOut | RunEnd::Lost => {
                return self.queueing().answered(id);
            }
        }
        None
    }

    /// The body provably never left: the activation returns to its old place.
    pub(in crate::node) fn requeue_never_started(&mut self, id: ActivationId) {
        if self.backlog.note_never_started(id) {
            self.came_back(id);
        } else {
            self.queueing().refuse(id, Refusal::StartFailed);
        }
    }

    /// Requeues an activation that certainly did not run at its target. Notifies the driver, because the journal may
    /// have noted the dispatch.
    pub(in crate::node) fn came_back(&mut self, id: ActivationId) {
        if self.backlog.get(id).is_some() {
            self.emit(Output::CameBack { activation: id });
            self.requeue(id);
        }
    }

    /// Returns an activation to its old queue position, or refuses it if it may wait no longer.
    pub(in crate::node) fn requeue(&mut self, id: ActivationId) {
        let Some(activation) = self.backlog.get(id) else { return };
        if let Some(refusal) = activation.cancelled {
            self.queueing().refuse(id, refusal);
        } else if self.now.since(activation.waits_since) >= self.backlog.patience_us(id, self.cfg()) {
            self.refuse_for_lack(id);
        } else if self.drain.is_active() && !self.drain.finishes(id, &self.backlog, self.copies()) {
            let refusal = self.drain.refusal(id, &self.backlog);
            self.queueing().refuse(id, refusal);
        } else if self.actions.get(&activation.action).is_some_and(|a| a.deleted) {
            self.queueing().refuse(id, Refusal::Deleted);
        } else {
            self.queueing().enqueue(id);
        }
    }

    /// Refuses an activation that has waited in vain.
    pub(in crate::node) fn refuse_for_lack(&mut self, id: ActivationId) {
        if let Some(activation) = self.backlog.get(id) {
            let refusal = no_capacity(&activation.action, self.starts());
            self.queueing().refuse(id, refusal);
        }
    }

    pub(in crate::node) fn give_up(&mut self, id: ActivationId) {
        let patience_us = self.backlog.patience_us(id, self.cfg());
        let Some(activation) = self.backlog.get(id).filter(|a| a.is_queued()) else { return };
        let name = activation.action.clone();
        if self.now.since(activation.waits_since) >= patience_us {
            match start_extension_us(&name, self.copies()) {
                Some((for_us, most_us)) if self.backlog.extend_patience(id, for_us, most_us) => {
                    self.record(|_| Fact::AwaitsStart { activation: id, for_us })
                }
                _ => return self.refuse_for_lack(id),
            }
        }
        // Peers that refused it may have what it needs by now.
        self.backlog.search_mut(id).into_iter().for_each(Search::forget_denials);
        self.queueing().arm_give_up(id);
        self.touch(&name);
    }
}

/// While the action's code is loading, here or at a peer, a call may wait for one more start timeout. Returns that, and the
/// limit up to which a bundle gets further ones.
fn start_extension_us(name: &ActionId, copies: Copies<'_>) -> Option<(Micros, Micros)> {
    let action = copies.actions.get(name)?;
    let is_large = !action.spec.constraints.bundles.is_empty();
    let is_starting_here = action.staying(copies.pool).any(|(_, container)| container.is_starting());
    let loads = action.switch.is_some() || is_starting_here || copies.is_starting_at_peer(action);
    let is_worth_it = is_large || action.spec.constraints.is_single() || copies.costs.is_slow(action);
    (loads && is_worth_it).then_some((action.spec.start_timeout_us, if is_large { LONGEST_FETCH_US } else { 0 }))
}
