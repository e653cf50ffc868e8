//! The holder's side: leases held at peers, and the outcomes of this node's requests.
//!
//! A holder counts from its *first* send of a request, whichever answer arrives, and stops using the lease at
//! ttl − margin. It never touches a container: every run goes through the owner.

use std::collections::btree_map::Range;
use std::iter::successors;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use super::requests::{MOST_TRIES, OutRequest, OutReserve, OutRun, RETRY_AT_LEAST, left};
use super::{LeaseKey, Node, Timer};
use crate::aside::Aside;
use crate::cause::ColdCause;
use crate::history::Fact;
use crate::ids::{ActionId, ActivationId, ContainerId, Epoch, Fence, NodeId, RequestId, Revision};
use crate::input::RemoteEnd;
use crate::message::{Granted, Recall, Release, Run};
use crate::mutations::{Mutation, on};
use crate::output::{Attempt, Denial, Event, Output, RunRefusal, SendReserve, SendRun, Served};
use crate::time::Time;
use crate::usage::Used;

/// Recalls kept for a grant that may still be on its way.
const MOST_EARLY_RECALLS: usize = 16;
const LAST_FENCE: Fence = Fence { epoch: Epoch(u64::MAX), counter: u64::MAX };

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct HeldLease {
    pub(super) container: ContainerId,
    pub(super) action: ActionId,
    pub(super) revision: Revision,
    pub(super) slots: u32,
    pub(super) running: u32,
    /// Most runs at once since the last send.
    peak: u32,
    /// Nothing is sent on it from this moment on.
    pub(super) expires_at: Time,
    pub(super) recalled: bool,
    /// The owner no longer knows the lease, so no response to a run renews it.
    lost: bool,
    /// No run was sent on it yet but the one it was made for.
    fresh: bool,
    /// Until its first run: why the owner was asked to start the container.
    cold: Aside<Option<Arc<ColdCause>>>,
}

impl HeldLease {
    fn is_valid(&self, now: Time, action: &super::Action) -> bool {
        !self.recalled && now < self.expires_at && self.revision == action.spec.revision
    }
}

impl Node {
    /// A held lease that has a free slot now.
    pub(super) fn usable_lease(&self, name: &ActionId) -> Option<LeaseKey> {
        let action = self.actions.get(name)?;
        // The first usable lease at each owner is enough, because the choice is between owners.
        let first_from = |start| action.held_with_room.range((start, Unbounded)).find(|key| self.serves(key, action));
        let usable = successors(first_from(Unbounded), |key| first_from(Excluded((key.0.clone(), LAST_FENCE))));
        usable.min_by_key(|key| self.env.estimates.rtt(&key.0)).cloned()
    }

    /// Updates `held_with_room` after a change of the lease's slots or runs.
    fn index_room(&mut self, key: &LeaseKey) {
        let Some(lease) = self.held.get(key) else { return };
        let Some(action) = self.actions.get_mut(&lease.action) else { return };
        if lease.running < lease.slots {
            action.held_with_room.insert(key.clone());
        } else {
            action.held_with_room.remove(key);
        }
    }

    /// Tells the history of a change of the lease's slots or end.
    fn record_belief(&mut self, key: &LeaseKey) {
        if self.env.step.is_some()
            && let Some(lease) = self.held.get(key)
        {
            let (container, slots) = (lease.container.clone(), if lease.lost { 0 } else { lease.slots });
            let belief = Fact::Believes { container, fence: key.1, slots, until: lease.expires_at };
            self.record(|_| belief);
        }
    }

    /// Whether runs may still be sent on a lease: of the newest revision, not recalled, not expired, and its owner
    /// not silent. Gossip's verdict ends no lease; it only makes another slot the better choice.
    pub(super) fn serves(&self, key: &LeaseKey, action: &super::Action) -> bool {
        self.held.get(key).is_some_and(|lease| lease.is_valid(self.now, action)) && self.is_live(&key.0)
    }

    /// The slots of the leases that serve. A busy holder counts hundreds of leases for each call that has to wait. Most
    /// are neighbours at one owner, so they need no search.
    pub(super) fn leased_slots(&self, action: &super::Action) -> u32 {
        let (mut slots, mut neighbours, mut is_live) = (0, Range::default(), false);
        for key in &action.held {
            let mut found = neighbours.next().filter(|(next, _)| *next == key);
            if found.is_none() {
                neighbours = self.held.range(key..=&(key.0.clone(), LAST_FENCE));
                (found, is_live) = (neighbours.next(), self.is_live(&key.0));
            }
            slots += found.filter(|(_, lease)| is_live && lease.is_valid(self.now, action)).map_or(0, |(_, l)| l.slots);
        }
        slots
    }

    pub(super) fn is_live(&self, peer: &NodeId) -> bool {
        self.peers.get(peer).is_some_and(|peer| peer.live)
    }

    pub(super) fn bind_leased(&mut self, id: ActivationId, key: LeaseKey) {
        self.dequeue(id);
        let Some(activation) = self.backlog.get(id) else { return };
        let attempt = activation.attempt;
        let name = activation.action.clone();
        let Some(action) = self.actions.get(&name) else { return };
        let (timeout_us, waiting) = (action.spec.timeout_us, action.queue.len() as u32);
        let request = self.next_request(&key.0);
        let open_from = self.open_from(&key.0);
        let Some(lease) = self.held.get_mut(&key) else { return };
        lease.running += 1;
        let needed = lease.running.saturating_add(waiting);
        // Keep the peak use since the last send or the slots needed now, whichever is more.
        lease.slots = lease.peak.max(needed).min(lease.slots);
        lease.peak = lease.running;
        let served = if std::mem::take(&mut lease.fresh) { Served::NewLease } else { Served::HeldLease };
        let cold = lease.cold.0.take();
        let message = Run {
            request,
            owner_epoch: key.1.epoch,
            open_from,
            container: lease.container.clone(),
            fence: key.1,
            action: name,
            revision: lease.revision.clone(),
            keep: lease.slots,
            attempt: Attempt { activation: id, attempt },
        };
        self.index_room(&key);
        let send = SendRun { to: key.0.clone(), message, timeout_us, served, cold };
        self.record(|_| Fact::Asked { to: send.to.clone(), owner_epoch: send.owner_epoch });
        self.emit(Output::SendRun(send.clone()));
        let run = Box::new(OutRun { lease: key, sent_at: self.now, tries: 1, unsure: false, send });
        let number = run.send.request.number;
        if let Some(action) = self.actions.get_mut(&run.send.action) {
            action.out.insert(number);
        }
        self.requests.insert(number, OutRequest::Run(run));
    }

    pub(super) fn on_granted(&mut self, request: &RequestId, granted: Granted) {
        let Granted { container, fence, slots, ttl_us, reused } = granted;
        if request.epoch != self.epoch {
            return;
        }
        let Some(OutRequest::Reserve(reserve)) = self.requests.get_mut(&request.number) else { return };
        if reserve.granted {
            return;
        }
        if fence.epoch != reserve.send.owner_epoch || container.owner != reserve.send.to {
            // The grant does not match the request, so the outcome at the owner is unknown.
            reserve.tries = MOST_TRIES;
            return self.on_reserve_failed(request, false);
        }
        let key = (reserve.send.to.clone(), fence);
        reserve.granted = true;
        reserve.lease = Some(key.clone());
        let (name, revision) = (reserve.send.action.clone(), reserve.send.revision.clone());
        let reserve = reserve.clone();
        let (slots, with_run, sent_at) = (slots.min(reserve.send.slots), reserve.run.is_some(), reserve.sent_at);
        let recalled = reserve.early_recalls.contains(&fence);
        let expires_at = (sent_at + ttl_us.min(self.cfg().ttl_us)) - self.cfg().margin_us;
        let current = self.peers.get(&key.0).is_some_and(|p| p.epoch == fence.epoch);
        self.learn_from_grant(&reserve.send, slots);
        self.measure_round_trip(&reserve);
        if !with_run {
            self.close_request(request.number);
        }
        if let Some(action) = self.actions.get_mut(&name) {
            action.reserving.remove(&request.number);
            if with_run {
                action.out.insert(request.number);
            }
        }
        if slots == 0 || !current || (self.now >= expires_at && !with_run) {
            self.back_off(&reserve, None);
            return self.touch(&name);
        }
        let Some(action) = self.actions.get_mut(&name) else { return };
        action.held.insert(key.clone());
        let cold = action.start_asked.0.take_if(|(peer, _)| *peer == key.0).map(|(_, cause)| cause).filter(|_| !reused);
        if let Some(cause) = cold.clone() {
            self.note(Event::ColdStart { action: name.clone(), at: key.0.clone(), cause });
        }
        let running = u32::from(with_run);
        self.note(Event::LeaseHeld { owner: key.0.clone(), container: container.clone(), fence, slots });
        self.arm(expires_at, Timer::HeldEnd(key.0.clone(), fence));
        let lease = HeldLease {
            container,
            action: name.clone(),
            revision,
            slots,
            running,
            peak: running,
            expires_at,
            recalled: false,
            lost: false,
            fresh: !with_run,
            cold: Aside(cold),
        };
        self.held.insert(key.clone(), lease);
        self.record_belief(&key);
        self.index_room(&key);
        self.serve_queue(&name);
        if recalled {
            self.release_held(&key.0, fence);
        }
        // What the queue no longer needs goes back at once.
        self.give_back(&key);
        self.touch(&name);
    }

    /// Measures the round trip, if the answer to this Reserve waited for nothing else.
    fn measure_round_trip(&mut self, reserve: &OutReserve) {
        if reserve.send.wait_us == 0 && reserve.tries == 1 && self.left_at_once(reserve) {
            self.env.estimates.round_trip(&reserve.send.to, self.now.since(reserve.sent_at));
        }
    }

    pub(super) fn on_denied(&mut self, request: &RequestId, denial: Denial) {
        if request.epoch != self.epoch {
            return;
        }
        let Some(OutRequest::Reserve(reserve)) = self.requests.get(&request.number) else { return };
        if reserve.granted {
            // Another epoch denied a retry, so the outcome of the granted run is unknown.
            return self.on_run_answered(request, RemoteEnd::Unknown);
        }
        let reserve = reserve.clone();
        self.close_request(request.number);
        let name = reserve.send.action.clone();
        self.measure_round_trip(&reserve);
        self.forget_reserving(&name, request.number);
        // Handle the attached activation first, so that no later path loses it.
        if let Some(id) = reserve.run {
            // Another epoch, or an owner that has closed the number, can't know whether an earlier copy ran.
            if reserve.unsure && matches!(denial, Denial::WrongEpoch | Denial::StaleRequest) {
                self.indeterminate(id);
            } else {
                self.came_back(id);
            }
        }
        self.back_off(&reserve, Some(denial));
        self.touch(&name);
    }

    pub(super) fn on_reserve_failed(&mut self, request: &RequestId, never_sent: bool) {
        if request.epoch != self.epoch {
            return;
        }
        let Some(OutRequest::Reserve(reserve)) = self.requests.get_mut(&request.number) else { return };
        if reserve.granted {
            // The grant came and the run's answer did not.
            return self.on_run_answered(request, RemoteEnd::Unknown);
        }
        let unsure = reserve.unsure || !never_sent;
        reserve.unsure = unsure;
        if unsure && reserve.run.is_some() && reserve.tries < MOST_TRIES {
            reserve.tries += 1;
            if on(Mutation::CountsFromLastSend) {
                reserve.sent_at = self.now;
            }
            let message = SendReserve { timeout_us: left(self.now, reserve), ..reserve.send.clone() };
            return self.emit(Output::SendReserve(message));
        }
        let reserve = reserve.clone();
        self.close_request(request.number);
        let name = reserve.send.action.clone();
        self.back_off(&reserve, None);
        self.forget_reserving(&name, request.number);
        match reserve.run {
            Some(id) if unsure => self.indeterminate(id),
            Some(id) => self.came_back(id),
            None => {}
        }
        self.touch(&name);
    }

    /// The origin takes the activation back, and has not sent the request: nothing is wrong with the peer.
    pub(super) fn on_reserve_withdrawn(&mut self, request: &RequestId) {
        if request.epoch != self.epoch {
            return;
        }
        let Some(OutRequest::Reserve(reserve)) = self.requests.get(&request.number) else { return };
        let reserve = reserve.clone();
        let name = reserve.send.action.clone();
        self.drop_request(request.number);
        self.forget_reserving(&name, request.number);
        if let Some(id) = reserve.run {
            self.withdrawn(id);
        }
        self.touch(&name);
    }

    pub(super) fn on_run_answered(&mut self, request: &RequestId, end: RemoteEnd) {
        if request.epoch != self.epoch {
            return;
        }
        match self.requests.get_mut(&request.number) {
            Some(OutRequest::Reserve(reserve)) if reserve.granted => {
                let (Some(key), Some(id)) = (reserve.lease.clone(), reserve.run) else { return };
                let (sent_at, action, unsure) = (reserve.sent_at, reserve.send.action.clone(), reserve.unsure);
                if end == RemoteEnd::Unknown && reserve.tries < MOST_TRIES {
                    reserve.tries += 1;
                    reserve.unsure = true;
                    let message = SendReserve { timeout_us: left(self.now, reserve), ..reserve.send.clone() };
                    return self.emit(Output::SendReserve(message));
                }
                self.close_request(request.number);
                self.run_ended(id, &key, &action, sent_at, end, unsure);
            }
            Some(OutRequest::Run(run)) => {
                let retry = end == RemoteEnd::Unknown && run.tries < MOST_TRIES;
                if retry {
                    run.tries += 1;
                    run.unsure = true;
                    let spent = self.now.since(run.sent_at);
                    let timeout_us = run.send.timeout_us.saturating_sub(spent).max(RETRY_AT_LEAST);
                    let message = SendRun { timeout_us, ..run.send.clone() };
                    return self.emit(Output::SendRun(message));
                }
                let OutRun { sent_at, unsure, send: SendRun { served, .. }, .. } = **run;
                let (id, key, action) = (run.send.attempt.activation, run.lease.clone(), run.send.action.clone());
                if end == RemoteEnd::Withdrawn {
                    self.drop_request(request.number);
                    if let Some(lease) = self.held.get_mut(&key) {
                        lease.fresh = served == Served::NewLease;
                    }
                } else {
                    self.close_request(request.number);
                }
                self.run_ended(id, &key, &action, sent_at, end, unsure);
            }
            // A run's result arrived without a grant. Treat the outcome as unknown.
            Some(OutRequest::Reserve(_)) => self.on_reserve_failed(request, false),
            None => {}
        }
    }

    fn run_ended(
        &mut self,
        id: ActivationId,
        key: &LeaseKey,
        name: &ActionId,
        sent_at: Time,
        end: RemoteEnd,
        unsure: bool,
    ) {
        let margin = self.cfg().margin_us;
        let ttl = self.cfg().ttl_us;
        let now = self.now;
        if let Some(lease) = self.held.get_mut(key) {
            lease.peak = lease.peak.max(lease.running);
            lease.running -= 1;
            if let RemoteEnd::Answered { renewed_us } = end
                && renewed_us > 0
                && !lease.recalled
                && !lease.lost
            {
                // Renewal counts from the send: the owner counts from the acceptance, which came later.
                let over = lease.expires_at <= now;
                lease.expires_at = lease.expires_at.max((sent_at + renewed_us.min(ttl)) - margin);
                if over {
                    // The expiry timer fired while the run was in flight.
                    let at = lease.expires_at;
                    self.arm(at, Timer::HeldEnd(key.0.clone(), key.1));
                }
                self.record_belief(key);
            }
        }
        self.index_room(key);
        match end {
            RemoteEnd::Answered { .. } => {
                self.env.estimates.served(name, now.since(sent_at));
                if let Some(spec) = self.actions.get(name).map(|action| &action.spec) {
                    let used = Used::of_run(spec.memory_mb, spec.concurrency, now.since(sent_at));
                    self.env.usage.borrowed.entry(key.0.clone()).or_default().add(used);
                }
                self.answered(id);
            }
            RemoteEnd::Refused(refusal) => {
                // Whatever the reason, the lease is not what this node believes it to be.
                self.lose_lease(key);
                if unsure && matches!(refusal, RunRefusal::WrongEpoch | RunRefusal::StaleRequest) {
                    self.indeterminate(id);
                } else if refusal == RunRefusal::NotStarted {
                    self.requeue_never_started(id);
                } else {
                    self.came_back(id);
                }
            }
            RemoteEnd::NeverSent if !unsure => {
                self.lose_lease(key);
                self.came_back(id);
            }
            RemoteEnd::Withdrawn if !unsure => self.withdrawn(id),
            RemoteEnd::NeverSent | RemoteEnd::Withdrawn | RemoteEnd::Unknown => {
                self.lose_lease(key);
                self.indeterminate(id);
            }
        }
        let done = self.held.get(key).is_some_and(|l| l.running == 0 && now >= l.expires_at);
        if done {
            self.drop_held(key);
        } else if self.held.get(key).is_some_and(|l| l.recalled) {
            self.give_back(key);
        }
        self.touch(name);
    }

    /// Handles an unknown outcome: reports it as indeterminate, or retries an idempotent action.
    fn indeterminate(&mut self, id: ActivationId) {
        let Some(activation) = self.backlog.get(id) else { return };
        let idempotent = self.actions.get(&activation.action).is_some_and(|a| a.spec.idempotent);
        if self.backlog.note_unknown(id, idempotent, self.now) {
            self.requeue(id);
        } else {
            self.refuse_for_lack(id);
        }
    }

    pub(super) fn on_recall(&mut self, Recall { owner, owner_epoch, fence }: Recall) {
        if fence.epoch != owner_epoch {
            return;
        }
        let key = (owner, fence);
        if self.held.contains_key(&key) {
            return self.release_held(&key.0, fence);
        }
        // It may be faster than the grant that it is for.
        for request in self.requests.values_mut() {
            if let OutRequest::Reserve(reserve) = request
                && !reserve.granted
                && reserve.send.to == key.0
            {
                reserve.early_recalls.insert(fence);
                if reserve.early_recalls.len() > MOST_EARLY_RECALLS {
                    reserve.early_recalls.pop_first();
                }
            }
        }
    }

    /// Sends no more runs on a held lease, and gives its slots back as their runs end.
    pub(super) fn release_held(&mut self, owner: &NodeId, fence: Fence) {
        let key = (owner.clone(), fence);
        if let Some(lease) = self.held.get_mut(&key) {
            lease.recalled = true;
            let name = lease.action.clone();
            self.give_back(&key);
            self.touch(&name);
        }
    }

    /// Gives the slots back that no run uses; with none in use the lease is over.
    pub(super) fn give_back(&mut self, key: &LeaseKey) {
        let Some(lease) = self.held.get_mut(key) else { return };
        if lease.slots > lease.running {
            lease.slots = lease.running;
            let (container, keep) = (lease.container.clone(), lease.running);
            let release = Release { holder: self.id.clone(), holder_epoch: self.epoch, container, fence: key.1, keep };
            self.record_belief(key);
            self.emit(Output::SendRelease { to: key.0.clone(), release });
            self.index_room(key);
        }
        if self.held.get(key).is_some_and(|l| l.running == 0) {
            self.drop_held(key);
        }
    }

    pub(super) fn held_end(&mut self, owner: NodeId, fence: Fence) {
        let key = (owner, fence);
        let Some(lease) = self.held.get(&key) else { return };
        if self.now < lease.expires_at {
            // Renewed since: runs move no timer.
            let at = lease.expires_at;
            return self.arm(at, Timer::HeldEnd(key.0, key.1));
        }
        let name = lease.action.clone();
        if lease.running == 0 {
            self.drop_held(&key);
        }
        self.touch(&name);
    }

    /// The owner does not know the lease any more: nothing more is sent on it.
    fn lose_lease(&mut self, key: &LeaseKey) {
        let now = self.now;
        let Some(lease) = self.held.get_mut(key) else { return };
        (lease.expires_at, lease.lost) = (now, true);
        self.record_belief(key);
        self.note(Event::LeaseLost { owner: key.0.clone(), fence: key.1 });
    }

    fn drop_held(&mut self, key: &LeaseKey) {
        if let Some(lease) = self.held.remove(key)
            && let Some(action) = self.actions.get_mut(&lease.action)
        {
            action.held.remove(key);
            action.held_with_room.remove(key);
            if lease.slots > 0 && !lease.lost {
                let (container, until) = (lease.container, lease.expires_at);
                self.record(|_| Fact::Believes { container, fence: key.1, slots: 0, until });
            }
            let name = lease.action;
            self.touch(&name);
        }
    }

    /// A peer came back under a newer epoch: what it granted before is void.
    pub(super) fn void_held_of(&mut self, peer: &NodeId, before: Epoch) {
        let void: Vec<LeaseKey> = self.held.keys().filter(|k| k.0 == *peer && k.1.epoch < before).cloned().collect();
        for key in void {
            self.lose_lease(&key);
            if self.held.get(&key).is_some_and(|l| l.running == 0) {
                self.drop_held(&key);
            }
        }
    }
}
