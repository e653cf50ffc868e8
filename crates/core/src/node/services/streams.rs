//! Streams: runs of a service that last as long as their caller likes, such as WebSockets.
//!
//! A stream keeps its slot like any run, but no queue counts on that slot, and its duration is no sample of the run time.
//! Origin and owner each cut it when it is idle or old, or after a grace when they need it to end. A transfer that makes
//! progress gets one grace after another, as long as nobody waits for its end.

use crate::config::Config;
use crate::container::{Container, Lifecycle};
use crate::history::Fact;
use crate::ids::{ActivationId, StreamId};
use crate::mutations::{Mutation, on};
use crate::node::membership::drain::Drain;
use crate::node::views::{Costs, Memory, Starts};
use crate::node::{Node, Timer};
use crate::output::{Cut, Output};
use crate::parts::random::Random;
use crate::parts::streams::{StreamKind, Streams};
use crate::time::Time;

/// A grace is shortened at random by up to half, in this many steps.
const SCATTER_STEPS: u64 = 1_000;
/// A transfer makes progress if it has moved within so many graces. Buffers hide a slow reader's progress for long.
const GRACES_OF_PROGRESS: u64 = 3;

impl Node {
    pub(in crate::node) fn handle_streamed(&mut self, id: StreamId, kind: StreamKind) {
        if let StreamId::Local { container, .. } = id {
            self.pool.change(container, |container| container.vitals.0.streamed_at = self.now);
        }
        if self.streams.note_move(id, kind, self.now) {
            return;
        }
        let Some(own) = self.mark_stream(id) else { return };
        if let Some(activation) = own.filter(|own| self.backlog.get(*own).is_some()) {
            self.record(|_| Fact::Streams { activation });
        }
        if let (StreamId::Local { container, .. }, StreamKind::Endless) = (id, kind) {
            self.note_served(container);
        }
        self.streams.add(id, kind, self.now);
        self.review_stream(id);
    }

    /// If the run has become a stream, returns its activation, or none for a peer's run.
    fn mark_stream(&mut self, id: StreamId) -> Option<Option<ActivationId>> {
        match id {
            StreamId::Local { container, run } => {
                // The run of a container that has failed still needs its limits.
                let Some(begun) = self.pool.get_mut(container).and_then(|c| c.begin_stream(run)) else {
                    return self.pool.voided(run);
                };
                let own = begun.own_activation();
                self.record(|_| Fact::RunStreams { container, run });
                self.env.memory_moved = true;
                self.touch_container(container);
                Some(own)
            }
            StreamId::Leased { request } => {
                let run = self.requests.begin_stream(request)?;
                self.held.begin_stream(&run.lease);
                let name = run.send.action.clone();
                let activation = run.send.attempt.activation;
                self.touch(&name);
                Some(Some(activation))
            }
        }
    }

    pub(in crate::node) fn forget_stream(&mut self, id: StreamId) {
        let timer = self.streams.remove(id);
        self.timers.disarm(timer, Timer::Stream(id));
    }

    /// The container has begun to retire or to give way, or gives way no more.
    pub(in crate::node) fn review_streams_in(&mut self, container: u64) {
        let Some(runs) = self.pool.get(container).filter(|c| c.streams() > 0).map(Container::runs) else { return };
        for run in Vec::from_iter(runs.iter().filter(|(_, run)| run.is_stream).map(|(id, _)| *id)) {
            self.review_stream(StreamId::Local { container, run });
        }
    }

    /// A drain has begun or ended.
    pub(in crate::node) fn review_streams(&mut self) {
        Vec::from_iter(self.streams.ids()).into_iter().for_each(|id| self.review_stream(id));
    }

    fn review_stream(&mut self, id: StreamId) {
        let has_to_end = match id {
            _ if self.drain.hands_over_services() => true,
            StreamId::Local { container, .. } => self.pool.get(container).is_none_or(sheds_streams),
            StreamId::Leased { .. } => self.drain.is_active(),
        };
        let grace_ends = has_to_end.then(|| {
            if blocks_service(id, &self.streams, &self.drain, self.costs()) {
                self.now
            } else {
                end_of_grace(&self.drain, &mut self.env.random, self.now, &self.env.cfg)
            }
        });
        self.streams.set_grace(id, grace_ends);
        self.stream_due(id);
    }

    pub(in crate::node) fn stream_due(&mut self, id: StreamId) {
        let Some((at, why)) = self.streams.end(id, self.cfg()) else { return };
        if at <= self.now && why == Cut::Grace && may_finish(id, &self.streams, self.starts()) {
            if let StreamId::Local { container, run } = id {
                self.record(|_| Fact::RunStreams { container, run });
            }
            self.streams.set_grace(id, None);
            return self.review_stream(id);
        }
        if at <= self.now {
            self.forget_stream(id);
            return self.emit(Output::CutStream { stream: id, why });
        }
        let before = self.streams.set_timer(id, at);
        self.timers.disarm(before, Timer::Stream(id));
        self.timers.arm(at, Timer::Stream(id));
    }
}

fn sheds_streams(container: &Container) -> bool {
    (container.state() != Lifecycle::Warm || container.gives_way()) && !on(Mutation::StreamOutlastsGrace)
}

/// Whether somebody waits for the memory or the instance of a container that has to go.
pub(in crate::node) fn is_in_the_way(container: &Container, starts: Starts<'_>) -> bool {
    container.state() != Lifecycle::Retiring
        || starts.claims.queued().iter().any(|claim| starts.memory.needed_mb(claim) > starts.memory.survey().unused_mb)
        || starts.actions.get(&container.action).is_none_or(|action| {
            action.deleted
                || action.switch.is_some()
                || action.spec.constraints.instances.is_some()
                || starts.is_held_back(&container.action)
        })
}

/// Whether so much memory comes free at the end of a grace, for streams, a busy program or after a SIGTERM. Claims outwait that.
pub(in crate::node) fn awaits_grace(needed_mb: u64, memory: Memory<'_>) -> bool {
    let has_grace = |c: &Container| {
        (c.streams() > 0 && sheds_streams(c)) || c.is_exiting(memory.now) || c.is_finishing_work(memory.now)
    };
    let freed_mb: u64 = memory.pool.active().filter(|(_, c)| has_grace(c)).map(|(_, c)| c.charge_mb).sum();
    freed_mb > 0 && needed_mb <= memory.survey().unused_mb + freed_mb
}

/// Whether the stream is in the one container of its service, which retires, or holds a restart up. A grace would be an outage.
fn blocks_service(id: StreamId, streams: &Streams, drain: &Drain, costs: Costs<'_>) -> bool {
    if drain.hands_over_services() {
        // A client opens other streams again, but a download would be lost.
        return !streams.is_transfer_that_moved(id, costs.now - costs.cfg.stream_grace_us);
    }
    let StreamId::Local { container, .. } = id else { return false };
    let retiring = costs.pool.get(container).filter(|container| container.state() == Lifecycle::Retiring);
    let action = retiring.and_then(|container| costs.actions.get(&container.action));
    action.is_some_and(|action| action.switch.is_some() || action.spec.constraints.is_single())
}

/// Whether a stream whose grace is over gets another.
fn may_finish(id: StreamId, streams: &Streams, starts: Starts<'_>) -> bool {
    let Starts { now, drain, .. } = starts;
    let grace_us = starts.cfg.stream_grace_us;
    let has_time = !drain.is_active() || drain.deadline().is_some_and(|at| at.since(now) > 2 * grace_us);
    let holds_up_others = match id {
        StreamId::Local { container, .. } => starts.pool.get(container).is_none_or(|it| is_in_the_way(it, starts)),
        StreamId::Leased { .. } => false,
    };
    let moves = streams.is_transfer_that_moved(id, now - GRACES_OF_PROGRESS * grace_us);
    grace_us > 0 && moves && has_time && !holds_up_others && !blocks_service(id, streams, drain, starts.costs)
}

/// When a grace that begins now ends. The ends are scattered, so that the callers do not all come back at once.
/// A drain keeps a third of its time for the removals.
fn end_of_grace(drain: &Drain, random: &mut Random, now: Time, cfg: &Config) -> Time {
    let left_us = drain.deadline().filter(|at| *at > now).map(|at| at.since(now) / 3 * 2);
    let grace_us = cfg.stream_grace_us.min(left_us.unwrap_or(u64::MAX));
    let step_us = grace_us / (2 * SCATTER_STEPS);
    now + (grace_us - step_us * random.below(SCATTER_STEPS as usize) as u64)
}
