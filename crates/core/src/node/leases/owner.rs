//! The owner's side: what peers ask of own containers. Each grant and each run is decided in one step on this
//! node's own table; gossip and messages are hints.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::container::{Container, Lease, TakenBack};
use crate::history::{Fact, OnLease};
use crate::ids::{ActionId, ActionSpec, Fence, NodeId, RequestId, Revision, RunId};
use crate::message::{Granted, Recall, Release, Reserve, Run};
use crate::mutations::{Mutation, on};
use crate::node::services::overflow::{Opening, overflow};
use crate::node::{Node, Timer};
use crate::output::{Attempt, Denial, Event, Output, ReserveAnswer, RunAnswer, RunRefusal, Served};
use crate::parts::request_dedup::{Admission, Answer};
use crate::time::Micros;

/// Askers remembered for one action.
const MOST_ASKERS: usize = 16;

impl Node {
    pub(in crate::node) fn on_reserve(&mut self, reserve: Reserve, spec: Option<Arc<ActionSpec>>) {
        let request = reserve.request.clone();
        if reserve.owner_epoch != self.epoch && !on(Mutation::OldEpochServed) {
            return self.answer_reserve(&request, ReserveAnswer::Denied(Denial::WrongEpoch));
        }
        match self.admit(&request, reserve.open_from) {
            Admission::New => {}
            Admission::Again(_) if on(Mutation::DuplicateTakesTwoSlots) => {}
            Admission::Again(Answer::Reserve(mut answer)) => {
                if let ReserveAnswer::Granted { first, run, .. } = &mut answer {
                    *first = false;
                    if let (Some(run), Some(attempt)) = (*run, reserve.run) {
                        self.record(|_| Fact::RunJoined { run, attempt });
                    }
                }
                return self.answer_reserve(&request, answer);
            }
            // The pending response to the first copy also answers this one.
            Admission::Again(Answer::Waiting) => return,
            // The request is stale, or the holder wrongly reused its number for another kind of request.
            Admission::Again(_) | Admission::Stale => {
                return self.answer_reserve(&request, ReserveAnswer::Denied(Denial::StaleRequest));
            }
            Admission::NotTaken => return self.answer_reserve(&request, ReserveAnswer::Denied(Denial::NotTaken)),
            Admission::Full => return self.answer_reserve(&request, ReserveAnswer::Denied(Denial::Full)),
        }
        let known = match spec {
            Some(spec) if spec.revision == reserve.revision => spec,
            Some(spec) if spec.revision > reserve.revision => {
                return self.deny(&reserve, Denial::StaleRevision);
            }
            _ => return self.deny(&reserve, Denial::UnknownAction),
        };
        if self.drain.is_active() && !self.serves_peers_in_drain(&reserve.action) {
            return self.deny(&reserve, self.drain.denial());
        }
        self.learn_spec(known);
        let name = reserve.action.clone();
        self.touch(&name);
        self.note_asker(&name, &request.holder);
        self.check_overdue(&name);
        if let Some(number) = reserve.container {
            return self.on_visit(reserve, number);
        }
        let own_waits = self.actions.get(&name).is_some_and(|a| !a.queue.is_empty());
        let others_wait = self.actions.get(&name).is_some_and(|a| !a.waiting.is_empty());
        if !own_waits
            && !others_wait
            && let Some(number) = self.grantable(&name)
        {
            return self.grant(number, &reserve);
        }
        if let Some(opening) = overflow(&name, reserve.waited_us, self.copies()) {
            return self.grant_within(opening, reserve);
        }
        // If no memory is in sight, the peer should ask another node at once.
        let starts = reserve.start && (self.starts().may_start(&name) || self.starts().restarts_soon(&name));
        let has_room = starts && self.queues().has_room_soon(&name);
        let has_container = self.starts().worth_waiting(&name);
        if reserve.wait_us > 0 && (has_room || (has_container && self.queues().serves_soon(&name, 1))) {
            return self.wait_for_slot(reserve);
        }
        let denial = if starts && !has_room {
            Denial::NoRoom
        } else if own_waits {
            Denial::Busy
        } else if has_container || reserve.start {
            Denial::NoCapacity
        } else {
            Denial::NoContainer
        };
        self.deny(&reserve, denial);
    }

    /// What to do with a request that is meant for this epoch.
    fn admit(&mut self, request: &RequestId, open_from: u64) -> Admission {
        let most_answers = self.cfg().answers_per_holder;
        let most_holders = self.cfg().holders;
        if self.answers.is_full_for(&request.holder, most_holders) {
            let holding: BTreeSet<_> =
                self.pool.containers().flat_map(|c| c.leases().values()).map(|lease| &lease.holder).collect();
            let runs = self.pool.runs().collect();
            let lives = |name: &NodeId, epoch| self.peers.get(name).is_some_and(|p| p.is_heard && p.epoch <= epoch);
            let in_use = |name: &NodeId, epoch| holding.contains(name) || lives(name, epoch);
            self.answers.make_room(&request.holder, most_holders, &runs, in_use);
        }
        self.answers.admit(request, open_from, (most_answers, most_holders))
    }

    pub(in crate::node) fn on_run(&mut self, run: Run) {
        let request = run.request.clone();
        if run.owner_epoch != self.epoch || run.fence.epoch != self.epoch {
            return self.answer_run(&request, RunAnswer::Refused(RunRefusal::WrongEpoch));
        }
        match self.admit(&request, run.open_from) {
            Admission::New => {}
            Admission::Again(_) if on(Mutation::RunTwice) => {}
            Admission::Again(Answer::Run { run: joined }) => {
                self.record(|_| Fact::RunJoined { run: joined, attempt: run.attempt });
                let run = joined;
                return self.answer_run(&request, RunAnswer::Joined { run });
            }
            Admission::Again(Answer::RunRefused(refusal)) => {
                return self.answer_run(&request, RunAnswer::Refused(refusal));
            }
            Admission::Again(_) | Admission::Stale => {
                return self.answer_run(&request, RunAnswer::Refused(RunRefusal::StaleRequest));
            }
            Admission::NotTaken => return self.answer_run(&request, RunAnswer::Refused(RunRefusal::NotStarted)),
            Admission::Full => return self.answer_run(&request, RunAnswer::Refused(RunRefusal::Full)),
        }
        match self.accept_run(&run) {
            Ok(answer) => {
                if let RunAnswer::Accepted { run: id, .. } = answer {
                    self.answers.keep(&request, Answer::Run { run: id });
                }
                self.answer_run(&request, answer);
            }
            Err(refusal) => {
                self.answers.keep(&request, Answer::RunRefused(refusal));
                let container = run.container.number;
                let fence = run.fence;
                self.record(|_| Fact::RunRefused { holder: request.holder.clone(), container, fence, refusal });
                self.note(Event::RunRefused { holder: request.holder.clone(), refusal });
                self.answer_run(&request, RunAnswer::Refused(refusal));
            }
        }
        self.touch(&run.action);
    }

    /// The owner's one step: checks revision, container, fence, time and slot, and marks the slot busy.
    fn accept_run(&mut self, run: &Run) -> Result<RunAnswer, RunRefusal> {
        if run.container.owner != self.id || run.container.epoch != self.epoch {
            return Err(RunRefusal::UnknownContainer);
        }
        let number = run.container.number;
        let container = self.pool.get(number).ok_or(RunRefusal::UnknownContainer)?;
        if container.action != run.action {
            return Err(RunRefusal::UnknownContainer);
        }
        if container.revision != run.revision {
            return Err(RunRefusal::StaleRevision);
        }
        if container.is_service() {
            self.check_overdue(&run.action);
        }
        let id = self.pool.next_run();
        let now = self.now;
        let holder = (&run.request.holder, run.request.epoch);
        let container = self.pool.get_mut(number).ok_or(RunRefusal::UnknownContainer)?;
        container.start_leased(id, run.attempt.activation, holder, run.fence, run.keep, now)?;
        container.fresh = None;
        // A container that gives way still takes the run for which a slot was granted.
        if !container.gives_way() {
            self.note_use(number);
        }
        let own_waits = self.actions.get(&run.action).is_some_and(|a| !a.queue.is_empty());
        let lasts = self.accepts_us();
        let max_age = self.cfg().max_lease_age_us;
        let ttl_us = self.cfg().ttl_us;
        let Some(container) = self.pool.get_mut(number) else { return Err(RunRefusal::UnknownContainer) };
        let renewed_us = if container.renew(run.fence, now, lasts, max_age, own_waits) { ttl_us } else { 0 };
        self.record(|_| Fact::RunBegan {
            run: id,
            container: number,
            attempt: run.attempt,
            action: run.action.clone(),
            revision: run.revision.clone(),
            lease: Some(OnLease {
                request: run.request.clone(),
                fence: run.fence,
                keep: run.keep,
                renewed: renewed_us > 0,
            }),
        });
        Ok(RunAnswer::Accepted { run: id, container: number, renewed_us })
    }

    pub(in crate::node) fn on_release(&mut self, release: Release) {
        let Release { holder, holder_epoch, container, fence, keep } = release;
        if container.owner != self.id || container.epoch != self.epoch {
            return;
        }
        let now = self.now;
        let number = container.number;
        let Some(container) = self.pool.get_mut(number) else { return };
        if container.release(fence, (&holder, holder_epoch), keep, now) {
            let slots = container.leases().get(&fence).map_or(0, |lease| lease.slots);
            let over = slots == 0;
            self.record(|_| Fact::Released { container: number, fence, holder: holder.clone(), holder_epoch, slots });
            if over {
                self.note(Event::LeaseReleased { holder: holder.clone(), container: number, fence });
            }
            self.slot_freed(number);
        }
    }

    pub(in crate::node) fn lease_end(&mut self, number: u64, fence: Fence) {
        let now = self.now;
        let Some(container) = self.pool.get_mut(number) else { return };
        let Some(lease) = container.leases().get(&fence) else { return };
        if now < lease.expires_at {
            let at = lease.expires_at;
            return self.timers.arm(at, Timer::LeaseEnd(number, fence));
        }
        if let Some(lease) = container.expire(fence, now) {
            self.note(Event::LeaseExpired { holder: lease.holder, container: number, fence });
        }
        self.slot_freed(number);
    }

    /// How long this node accepts runs after a grant or a renewing run.
    pub(in crate::node) fn accepts_us(&self) -> Micros {
        self.cfg().ttl_us + if on(Mutation::NoGrace) { 0 } else { self.cfg().grace_us }
    }

    /// An own warm container of the newest revision with an open slot on which nothing runs: the fullest, so that others may go
    /// idle, and one whose slots are all leased only if there is no other.
    pub(in crate::node) fn idle_container(&self, name: &ActionId, suits: impl Fn(&Container) -> bool) -> Option<u64> {
        let action = self.actions.get(name)?;
        let idle = self
            .pool
            .of(&action.containers)
            .filter(|(_, c)| c.open_idle() > 0 && c.revision == action.spec.revision && suits(c));
        idle.min_by_key(|(number, c)| (c.open_free() == 0, c.open_free(), *number)).map(|(number, _)| number)
    }

    /// Like `idle_container`, for a lease.
    pub(in crate::node) fn grantable(&self, name: &ActionId) -> Option<u64> {
        self.idle_container(name, Container::may_lend)
    }

    /// Takes idle slots back from leases until `wanted` slots are free, if possible. The holders get a recall. A run
    /// that was sent for such a slot before the recall arrived is refused.
    pub(in crate::node) fn free_slots(&mut self, number: u64, wanted: u32) {
        while let Some(container) = self.pool.get_mut(number)
            && container.free() < wanted
            && let Some(TakenBack { fence, holder, slots }) = container.take_back()
        {
            self.record(|_| Fact::TakenBack { container: number, fence, slots });
            self.send_recall(holder.clone(), fence);
            if slots == 0 {
                self.note(Event::LeaseTakenBack { holder, container: number, fence });
            }
        }
    }

    pub(in crate::node) fn free_open_slots(&mut self, number: u64, wanted: u32) {
        let closed = self.pool.get(number).map_or(0, Container::closed_slots);
        self.free_slots(number, wanted.saturating_add(closed));
    }

    pub(in crate::node) fn take_back_idle(&mut self, number: u64) {
        self.free_slots(number, u32::MAX);
    }

    pub(in crate::node) fn send_recall(&mut self, to: NodeId, fence: Fence) {
        let recall = Recall { owner: self.id.clone(), owner_epoch: self.epoch, fence };
        self.emit(Output::SendRecall { to, recall });
    }

    pub(in crate::node) fn grant_within(&mut self, opening: Opening, reserve: Reserve) {
        self.grant(opening.container, &Reserve { slots: opening.slots.min(reserve.slots), ..reserve });
    }

    pub(in crate::node) fn grant(&mut self, number: u64, reserve: &Reserve) {
        let request = &reserve.request;
        let slots = reserve.slots;
        let run = reserve.run;
        if reserve.container.is_some() {
            self.pool.change(number, |container| container.note_visit(self.now));
        }
        self.note_use(number);
        let now = self.now;
        let ttl_us = self.cfg().ttl_us;
        let expires_at = now + self.accepts_us();
        let fence = self.pool.next_fence(self.epoch);
        let started = run.map(|_| self.pool.next_run());
        let id = self.container_id(number);
        self.free_open_slots(number, slots);
        let Some(container) = self.pool.get_mut(number) else { return };
        let takes_closed = reserve.container.is_some() || container.open_free() == 0;
        let slots = slots.clamp(1, if takes_closed { container.free() } else { container.open_free() });
        let action = container.action.clone();
        let revision = container.revision.clone();
        let reused = container.fresh.take() != Some(Served::Cold);
        container.grant(
            fence,
            Lease {
                holder: request.holder.clone(),
                holder_epoch: request.epoch,
                slots,
                running: 0,
                awaited: slots,
                granted_at: now,
                expires_at,
                recalled: false,
            },
        );
        if let (Some(attempt), Some(run)) = (run, started) {
            let holder = (&request.holder, request.epoch);
            // It can't fail: the lease was made for it in this step.
            let accepted = container.start_leased(run, attempt.activation, holder, fence, slots, now);
            debug_assert_eq!(accepted, Ok(()));
        }
        if self.env.step.is_some() {
            self.record_grant(number, request, fence, slots, run.zip(started), (action, revision));
        }
        self.timers.arm(expires_at, Timer::LeaseEnd(number, fence));
        self.note(Event::LeaseGranted { holder: request.holder.clone(), container: number, fence, slots });
        let granted = Granted { container: id, fence, slots, ttl_us, reused };
        let answer = ReserveAnswer::Granted { granted, run: started, first: true };
        self.answers.keep(request, Answer::Reserve(answer.clone()));
        self.answer_reserve(request, answer);
    }

    fn record_grant(
        &mut self,
        container: u64,
        request: &RequestId,
        fence: Fence,
        slots: u32,
        run: Option<(Attempt, RunId)>,
        (action, revision): (ActionId, Revision),
    ) {
        self.record(|_| Fact::Granted {
            request: request.clone(),
            container,
            fence,
            slots,
            action: action.clone(),
            revision: revision.clone(),
        });
        if let Some((attempt, run)) = run {
            let lease = Some(OnLease { request: request.clone(), fence, keep: slots, renewed: false });
            self.record(|_| Fact::RunBegan { run, container, attempt, action, revision, lease });
        }
    }

    pub(in crate::node) fn deny(&mut self, reserve: &Reserve, denial: Denial) {
        let Reserve { request, action, .. } = reserve;
        let answer = ReserveAnswer::Denied(denial);
        self.answers.keep(request, Answer::Reserve(answer.clone()));
        self.note(Event::LeaseDenied { holder: request.holder.clone(), action: action.clone(), denial });
        self.answer_reserve(request, answer);
    }

    pub(in crate::node) fn answer_reserve(&mut self, request: &RequestId, answer: ReserveAnswer) {
        self.emit(Output::AnswerReserve { request: request.clone(), answer });
    }

    fn answer_run(&mut self, request: &RequestId, answer: RunAnswer) {
        self.emit(Output::AnswerRun { request: request.clone(), answer });
    }

    fn note_asker(&mut self, name: &ActionId, peer: &NodeId) {
        let now = self.now;
        let Some(action) = self.actions.get_mut(name) else { return };
        if action.askers.len() >= MOST_ASKERS && !action.askers.contains_key(peer) {
            let oldest = action.askers.iter().min_by_key(|(_, at)| **at).map(|(n, _)| n.clone());
            if let Some(oldest) = oldest {
                action.askers.remove(&oldest);
            }
        }
        action.askers.insert(peer.clone(), now);
    }
}
