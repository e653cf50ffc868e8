//! The owner's side: what peers ask of own containers. Each grant and each run is decided in one step on this
//! node's own table; gossip and messages are hints.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::container::{Container, Lease, TakenBack};
use crate::history::{Fact, OnLease};
use crate::ids::{ActionSpec, Fence, NodeId, RequestId};
use crate::message::{Granted, Recall, Release, Reserve, Run};
use crate::mutations::{Mutation, on};
use crate::node::services::overflow::overflow;
use crate::node::{Node, Timer};
use crate::output::{Denial, Event, Output, ReserveAnswer, RunAnswer, RunRefusal, Served};
use crate::parts::request_dedup::{Admission, Answer};

/// Makes [`Node::free_slots`] take every idle slot back.
pub(in crate::node) const ALL_SLOTS: u32 = u32::MAX;

impl Node {
    pub(in crate::node) fn on_reserve(&mut self, reserve: Reserve, spec: Option<Arc<ActionSpec>>) {
        let is_own_epoch = reserve.owner_epoch == self.epoch || on(Mutation::OldEpochServed);
        let answer = match is_own_epoch.then(|| self.admit(&reserve.request, reserve.open_from)) {
            None => ReserveAnswer::Denied(Denial::WrongEpoch),
            Some(Admission::New) => return self.decide_reserve(reserve, spec),
            Some(Admission::Again(_)) if on(Mutation::DuplicateTakesTwoSlots) => {
                return self.decide_reserve(reserve, spec);
            }
            Some(Admission::Again(Answer::Reserve(ReserveAnswer::Granted { granted, run, .. }))) => {
                if let Some((run, attempt)) = run.zip(reserve.run) {
                    self.record(|_| Fact::RunJoined { run, attempt });
                }
                ReserveAnswer::Granted { granted, run, first: false }
            }
            Some(Admission::Again(Answer::Reserve(denied))) => denied,
            // The pending response to the first copy also answers this one.
            Some(Admission::Again(Answer::Waiting)) => return,
            // The request is stale, or the holder wrongly reused its number for another kind of request.
            Some(Admission::Again(_) | Admission::Stale) => ReserveAnswer::Denied(Denial::StaleRequest),
            Some(Admission::NotTaken) => ReserveAnswer::Denied(Denial::NotTaken),
            Some(Admission::Full) => ReserveAnswer::Denied(Denial::Full),
        };
        self.emit(Output::AnswerReserve { request: reserve.request, answer });
    }

    /// Grants, denies or queues a Reserve that comes for the first time.
    fn decide_reserve(&mut self, reserve: Reserve, spec: Option<Arc<ActionSpec>>) {
        let known = match spec {
            Some(spec) if spec.revision == reserve.revision => spec,
            Some(spec) if spec.revision > reserve.revision => return self.deny(&reserve, Denial::StaleRevision),
            _ => return self.deny(&reserve, Denial::UnknownAction),
        };
        if self.drain.is_active() && !self.drain.serves_peers(&reserve.action, &self.actions, &self.successions) {
            return self.deny(&reserve, self.drain.denial());
        }
        self.learn_spec(known);
        let name = reserve.action.clone();
        self.touch(&name);
        self.actions.change(&name, |action| action.askers.note(&reserve.request.holder, self.now));
        self.check_overdue(&name);
        if let Some(number) = reserve.container {
            return self.on_visit(reserve, number);
        }
        let own_waits = self.actions.get(&name).is_some_and(|a| !a.queue.is_empty());
        let others_wait = self.actions.get(&name).is_some_and(|a| !a.waiting.is_empty());
        if !own_waits
            && !others_wait
            && let Some(number) = self.actions.get(&name).and_then(|action| action.grantable(&self.pool))
        {
            return self.grant(number, &reserve);
        }
        if let Some(opening) = overflow(&name, reserve.waited_us, self.copies()) {
            return self.grant(opening.container, &opening.limit(reserve));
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
        let most_holders = self.cfg().holders;
        if self.answers.is_full_for(&request.holder, most_holders) {
            let holding: BTreeSet<_> =
                self.pool.containers().flat_map(|c| c.leases().values()).map(|lease| &lease.holder).collect();
            let runs = self.pool.runs().collect();
            let lives = |name: &NodeId, epoch| self.peers.get(name).is_some_and(|p| p.is_heard && p.epoch <= epoch);
            let in_use = |name: &NodeId, epoch| holding.contains(name) || lives(name, epoch);
            self.answers.make_room(&request.holder, most_holders, &runs, in_use);
        }
        self.answers.admit(request, open_from, (self.env.cfg.answers_per_holder, most_holders))
    }

    pub(in crate::node) fn on_run(&mut self, run: Run) {
        let is_own_epoch = run.owner_epoch == self.epoch && run.fence.epoch == self.epoch;
        let answer = match is_own_epoch.then(|| self.admit(&run.request, run.open_from)) {
            None => RunAnswer::Refused(RunRefusal::WrongEpoch),
            Some(Admission::New) => self.decide_run(&run),
            Some(Admission::Again(_)) if on(Mutation::RunTwice) => self.decide_run(&run),
            Some(Admission::Again(Answer::Run { run: joined })) => {
                self.record(|_| Fact::RunJoined { run: joined, attempt: run.attempt });
                RunAnswer::Joined { run: joined }
            }
            Some(Admission::Again(Answer::RunRefused(refusal))) => RunAnswer::Refused(refusal),
            Some(Admission::Again(_) | Admission::Stale) => RunAnswer::Refused(RunRefusal::StaleRequest),
            Some(Admission::NotTaken) => RunAnswer::Refused(RunRefusal::NotStarted),
            Some(Admission::Full) => RunAnswer::Refused(RunRefusal::Full),
        };
        self.emit(Output::AnswerRun { request: run.request, answer });
    }

    /// Accepts or refuses a run that comes for the first time, and keeps the answer for its retries.
    fn decide_run(&mut self, run: &Run) -> RunAnswer {
        let answer = self.accept_run(run).unwrap_or_else(RunAnswer::Refused);
        if let RunAnswer::Accepted { run: id, .. } = answer {
            self.answers.keep(&run.request, Answer::Run { run: id });
        } else if let RunAnswer::Refused(refusal) = answer {
            self.answers.keep(&run.request, Answer::RunRefused(refusal));
            let holder = run.request.holder.clone();
            let container = run.container.number;
            self.record(|_| Fact::RunRefused { holder: holder.clone(), container, fence: run.fence, refusal });
            self.note(Event::RunRefused { holder, refusal });
        }
        self.touch(&run.action);
        answer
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
        let holder = (&run.request.holder, run.request.epoch);
        let container = self.pool.get_mut(number).ok_or(RunRefusal::UnknownContainer)?;
        container.start_leased(id, run.attempt.activation, holder, run.fence, run.keep, self.now)?;
        container.fresh = None;
        // A container that gives way still takes the run for which a slot was granted.
        if !container.gives_way() {
            self.note_use(number);
        }
        let own_waits = self.actions.get(&run.action).is_some_and(|a| !a.queue.is_empty());
        let lasts = self.cfg().accepts_us();
        let max_age = self.cfg().max_lease_age_us;
        let ttl_us = self.cfg().ttl_us;
        let Some(container) = self.pool.get_mut(number) else { return Err(RunRefusal::UnknownContainer) };
        let renewed_us = if container.renew(run.fence, self.now, lasts, max_age, own_waits) { ttl_us } else { 0 };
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
        let number = container.number;
        let Some(container) = self.pool.get_mut(number) else { return };
        if container.release(fence, (&holder, holder_epoch), keep, self.now) {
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
        let Some(container) = self.pool.get_mut(number) else { return };
        let Some(lease) = container.leases().get(&fence) else { return };
        if self.now < lease.expires_at {
            let at = lease.expires_at;
            return self.timers.arm(at, Timer::LeaseEnd(number, fence));
        }
        if let Some(lease) = container.expire(fence, self.now) {
            self.note(Event::LeaseExpired { holder: lease.holder, container: number, fence });
        }
        self.slot_freed(number);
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

    pub(in crate::node) fn send_recall(&mut self, to: NodeId, fence: Fence) {
        let recall = Recall { owner: self.id.clone(), owner_epoch: self.epoch, fence };
        self.emit(Output::SendRecall { to, recall });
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
        let expires_at = now + self.cfg().accepts_us();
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
        self.record(|_| Fact::Granted {
            request: request.clone(),
            container: number,
            fence,
            slots,
            action: action.clone(),
            revision: revision.clone(),
        });
        if let Some((attempt, run)) = run.zip(started) {
            self.record(|_| {
                let lease = Some(OnLease { request: request.clone(), fence, keep: slots, renewed: false });
                Fact::RunBegan { run, container: number, attempt, action, revision, lease }
            });
        }
        self.timers.arm(expires_at, Timer::LeaseEnd(number, fence));
        self.note(Event::LeaseGranted { holder: request.holder.clone(), container: number, fence, slots });
        let granted = Granted { container: id, fence, slots, ttl_us, reused };
        let answer = ReserveAnswer::Granted { granted, run: started, first: true };
        self.answers.keep(request, Answer::Reserve(answer.clone()));
        self.emit(Output::AnswerReserve { request: request.clone(), answer });
    }

    pub(in crate::node) fn deny(&mut self, reserve: &Reserve, denial: Denial) {
        let Reserve { request, action, .. } = reserve;
        let answer = ReserveAnswer::Denied(denial);
        self.answers.keep(request, Answer::Reserve(answer.clone()));
        self.note(Event::LeaseDenied { holder: request.holder.clone(), action: action.clone(), denial });
        self.emit(Output::AnswerReserve { request: request.clone(), answer });
    }
}
