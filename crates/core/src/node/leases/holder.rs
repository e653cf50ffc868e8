//! The holder's side: leases held at peers, and the outcomes of this node's requests.
//!
//! A holder counts from its *first* send of a request, whichever answer arrives, and stops using the lease at
//! ttl − margin. It never touches a container: every run goes through the owner.

use crate::history::Fact;
use crate::ids::{ActionId, ActivationId, NodeId, RequestId, StreamId};
use crate::input::RemoteEnd;
use crate::message::{Granted, Run};
use crate::node::placement::ahead::COPY_US;
use crate::node::{Node, Timer};
use crate::output::{Attempt, Denial, Event, Output, RunRefusal, SendRun};
use crate::parts::held_leases::{HeldLease, LeaseKey};
use crate::parts::requests::{OutRequest, OutRun};
use crate::time::{Micros, SECOND, Time};
use crate::usage::Used;

/// No profile makes a run's origin wait longer than this beyond the timeout.
const MOST_CALL_EXTENSION_US: Micros = 3_600 * SECOND;

/// What is left of the request that carried a run.
struct Sent {
    at: Time,
    unsure: bool,
    is_stream: bool,
}

impl Node {
    /// How long a run with that timeout may take at an owner, which may be this node.
    pub fn longest_run_us(&self, owner: &NodeId, timeout_us: Micros) -> Micros {
        let profile = self.peers.get(owner).and_then(|peer| peer.profile.as_deref()).unwrap_or(self.profile());
        timeout_us.saturating_add(profile.call_extension_us.min(MOST_CALL_EXTENSION_US))
    }

    pub(in crate::node) fn bind_leased(&mut self, id: ActivationId, key: LeaseKey) {
        self.queueing().dequeue(id);
        let Some(activation) = self.backlog.get(id) else { return };
        let attempt = activation.attempt;
        let name = activation.action.clone();
        let Some(action) = self.actions.get(&name) else { return };
        let timeout_us = self.longest_run_us(&key.owner, action.spec.timeout_us);
        let visitors = activation.container.as_ref().and_then(|wanted| action.queue.visitors().get(wanted));
        let waiting = (action.queue.len() + visitors.map_or(0, |visitors| visitors.len())) as u32;
        let is_service = action.spec.is_service();
        let (request, open_from) = self.next_request(&key.owner);
        let number = request.number;
        let Some((lease, served, cold)) = self.held.begin_run(&key, waiting, self.now, &mut self.actions) else {
            return;
        };
        let message = Run {
            request,
            owner_epoch: key.fence.epoch,
            open_from,
            container: lease.container.clone(),
            fence: key.fence,
            action: name,
            revision: lease.revision.clone(),
            keep: lease.slots,
            attempt: Attempt { activation: id, attempt },
        };
        let send = SendRun { to: key.owner.clone(), message, timeout_us, served, cold };
        self.record(|_| Fact::Asked { to: send.to.clone(), owner_epoch: send.owner_epoch });
        self.emit(Output::SendRun(send.clone()));
        self.requests.add_run(send, key, self.now, &mut self.actions);
        if is_service {
            self.requests.forbid_retry(number);
        }
    }

    pub(in crate::node) fn on_granted(&mut self, request: &RequestId, granted: Granted) {
        let Granted { container, fence, slots, ttl_us, reused } = granted;

        let Some(OutRequest::Reserve(reserve)) = self.requests.get(request.number) else { return };
        if reserve.granted {
            return;
        }
        if fence.epoch != reserve.send.owner_epoch || container.owner != reserve.send.to {
            // The grant does not match the request, so the outcome at the owner is unknown.
            self.requests.forbid_retry(request.number);
            return self.on_reserve_failed(request, false);
        }
        let key = LeaseKey { owner: reserve.send.to.clone(), fence };
        let name = reserve.send.action.clone();
        let reserve = reserve.clone();
        let slots = slots.min(reserve.send.slots);
        let with_run = reserve.run.is_some();
        let sent_at = reserve.sent_at;
        let recalled = reserve.early_recalls.contains(&fence);
        let expires_at = (sent_at + ttl_us.min(self.cfg().ttl_us)) - self.cfg().margin_us;
        let current = self.peers.get(&key.owner).is_some_and(|p| p.epoch == fence.epoch);
        self.actions.change(&name, |action| action.learn_from_grant(&reserve.send, slots, &self.peers));
        reserve.measure_round_trip(&mut self.env.estimates, &self.backlog, self.now);
        if with_run {
            self.requests.note_grant(request.number, key.clone(), &mut self.actions);
        } else {
            self.close_request(request.number);
        }
        if slots == 0 || !current || (self.now >= expires_at && !with_run) {
            self.back_off(&reserve, None);
            return self.touch(&name);
        }
        let Some(action) = self.actions.get_mut(&name) else { return };
        let asked = action.start_asked.0.take_if(|asked| asked.peer == key.owner);
        let cold = if reused { None } else { asked.map(|asked| asked.cause) };
        let lease = HeldLease::new(&reserve.send, container.clone(), slots, self.now, expires_at, cold.clone());
        self.held.add(key.clone(), lease, &mut action.held);
        if let Some(cause) = cold {
            self.note(Event::ColdStart { action: name.clone(), at: key.owner.clone(), cause });
        }
        self.note(Event::LeaseHeld { owner: key.owner.clone(), container: container.clone(), fence, slots });
        self.timers.arm(expires_at, Timer::HeldEnd(key.owner.clone(), fence));
        self.holder().record_belief(&key);
        if reserve.send.container.is_some() {
            self.serve_visitors(&name, u64::MAX);
        }
        self.serve_queue(&name);
        if recalled {
            self.holder().release(&key.owner, fence);
        }
        // What the queue no longer needs goes back at once.
        self.holder().give_back(&key);
        self.touch(&name);
    }

    pub(in crate::node) fn on_denied(&mut self, request: &RequestId, denial: Denial) {
        let Some(OutRequest::Reserve(reserve)) = self.requests.get(request.number) else { return };
        if reserve.granted {
            // Another epoch denied a retry, so the outcome of the granted run is unknown.
            return self.on_run_answered(request, RemoteEnd::Unknown);
        }
        let reserve = reserve.clone();
        self.close_request(request.number);
        let name = reserve.send.action.clone();
        reserve.measure_round_trip(&mut self.env.estimates, &self.backlog, self.now);
        // Handle the attached activation first, so that no later path loses it.
        if let Some(id) = reserve.run {
            // Another epoch, or an owner that has closed the number, can't know whether an earlier copy ran.
            if reserve.unsure && matches!(denial, Denial::WrongEpoch | Denial::StaleRequest) {
                self.indeterminate(id);
            } else {
                self.came_back(id);
            }
        }
        self.env.absences.note_refusal(&reserve, Some(denial), &self.peers, &self.actions, self.now, &self.env.cfg);
        self.back_off(&reserve, Some(denial));
        self.touch(&name);
    }

    pub(in crate::node) fn on_reserve_failed(&mut self, request: &RequestId, never_sent: bool) {
        let Some(OutRequest::Reserve(reserve)) = self.requests.get(request.number) else { return };
        if reserve.granted {
            // The grant came and the run's answer did not.
            return self.on_run_answered(request, RemoteEnd::Unknown);
        }
        self.fitness.suspect(&reserve.send.to);
        let unsure = reserve.unsure || !never_sent;
        let reserve = reserve.clone();
        if unsure && let Some(again) = self.requests.retry(request.number, self.now) {
            return self.emit(again);
        }
        self.close_request(request.number);
        let name = reserve.send.action.clone();
        self.env.absences.note_refusal(&reserve, None, &self.peers, &self.actions, self.now, &self.env.cfg);
        self.back_off(&reserve, None);
        match reserve.run {
            Some(id) if unsure => self.indeterminate(id),
            Some(id) => self.came_back(id),
            None => {}
        }
        self.touch(&name);
    }

    /// The origin takes the activation back, and has not sent the request: nothing is wrong with the peer.
    pub(in crate::node) fn on_reserve_withdrawn(&mut self, request: &RequestId) {
        let Some(OutRequest::Reserve(reserve)) = self.requests.get(request.number) else { return };
        let reserve = reserve.clone();
        let name = reserve.send.action.clone();
        self.requests.remove_unsent(request.number, &mut self.actions);
        if let Some(id) = reserve.run {
            self.queueing().withdrawn(id);
        }
        self.touch(&name);
    }

    pub(in crate::node) fn on_run_answered(&mut self, request: &RequestId, end: RemoteEnd) {
        if end == RemoteEnd::Unknown
            && let Some(again) = self.requests.retry(request.number, self.now)
        {
            return self.emit(again);
        }
        match self.requests.get(request.number) {
            Some(OutRequest::Reserve(reserve)) if reserve.granted => {
                let Some(key) = reserve.lease.clone() else { return };
                let Some(id) = reserve.run else { return };
                let sent_at = reserve.sent_at;
                let action = reserve.send.action.clone();
                let unsure = reserve.unsure;
                self.close_request(request.number);
                self.run_ended(id, &key, &action, Sent { at: sent_at, unsure, is_stream: false }, end);
            }
            Some(OutRequest::Run(run)) => {
                let OutRun { sent_at, unsure, is_stream, send: SendRun { served, .. }, .. } = **run;
                let id = run.send.attempt.activation;
                let key = run.lease.clone();
                let action = run.send.action.clone();
                if end == RemoteEnd::Withdrawn {
                    self.requests.remove_unsent(request.number, &mut self.actions);
                    self.held.note_unsent(&key, served);
                } else {
                    self.close_request(request.number);
                }
                if is_stream {
                    self.held.end_stream(&key);
                    self.forget_stream(StreamId::Leased { request: request.number });
                }
                self.run_ended(id, &key, &action, Sent { at: sent_at, unsure, is_stream }, end);
            }
            // A run's result arrived without a grant. Treat the outcome as unknown.
            Some(OutRequest::Reserve(_)) => self.on_reserve_failed(request, false),
            None => {}
        }
    }

    fn run_ended(&mut self, id: ActivationId, key: &LeaseKey, name: &ActionId, sent: Sent, end: RemoteEnd) {
        let Sent { at: sent_at, unsure, is_stream } = sent;
        let ttl = self.cfg().ttl_us;
        let now = self.now;
        self.held.end_run(key, &mut self.actions);
        // Renewal counts from the send: the owner counts from the acceptance, which came later.
        if let RemoteEnd::Answered { renewed_us: renewed_us @ 1.., .. } = end
            && let Some((before, at)) = self.held.renew(key, (sent_at + renewed_us.min(ttl)) - self.env.cfg.margin_us)
        {
            if before <= now {
                // The expiry timer fired while the run was in flight.
                self.timers.arm(at, Timer::HeldEnd(key.owner.clone(), key.fence));
            }
            self.holder().record_belief(key);
        }
        // A service's caller who hangs up leaves the end unknown.
        if let Some(spec) = self.actions.get(name).map(|action| &action.spec)
            && (matches!(end, RemoteEnd::Answered { .. }) || end == RemoteEnd::Unknown && spec.is_service())
        {
            let used = Used::of_run(spec.memory_mb, spec.concurrency, now.since(sent_at));
            self.env.usage.borrowed.entry(key.owner.clone()).or_default().add(used);
        }
        match end {
            RemoteEnd::Answered { transit_us, .. } => {
                if !is_stream {
                    let lost_us = self.env.estimates.served_by_peer(name, now.since(sent_at), transit_us, now);
                    // A copy here spares later calls the time that runs have lost on their links.
                    if lost_us > COPY_US
                        && self.actions.get(name).is_some_and(|it| lost_us > self.starts().own_copy_us(it))
                    {
                        self.env.estimates.forget_losses(name);
                        self.want_containers(name, 1);
                    }
                }
                self.queueing().answered(id);
            }
            RemoteEnd::Refused(refusal) => {
                // Whatever the reason, the lease is not what this node believes it to be.
                self.holder().lose(key);
                if unsure && matches!(refusal, RunRefusal::WrongEpoch | RunRefusal::StaleRequest) {
                    self.indeterminate(id);
                } else if refusal == RunRefusal::NotStarted {
                    self.requeue_never_started(id);
                } else {
                    self.came_back(id);
                }
            }
            RemoteEnd::NeverSent if !unsure => {
                self.holder().lose(key);
                self.came_back(id);
            }
            RemoteEnd::Withdrawn if !unsure => self.queueing().withdrawn(id),
            RemoteEnd::NeverSent | RemoteEnd::Withdrawn | RemoteEnd::Unknown => {
                self.fitness.suspect(&key.owner);
                self.holder().lose(key);
                self.indeterminate(id);
            }
        }
        let done = self.held.get(key).is_some_and(|l| l.running == 0 && now >= l.expires_at);
        if done {
            self.holder().remove(key);
        } else if self.held.get(key).is_some_and(|l| l.recalled) {
            self.holder().give_back(key);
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
}
