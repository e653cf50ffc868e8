//! The start stage that all actions share: permits and memory, by deficit round robin between namespaces.
//! When memory is short, urgent intents evict the containers worth least.

use super::{Node, Timer};
use crate::container::{Cause, Container, Lifecycle};
use crate::history::{Fact, LeftStage};
use crate::ids::{ActionId, ActionSpec};
use crate::output::{Event, IntentKind, Output};
use crate::policy::KeepView;
use crate::time::{MS, Micros, SECOND, Time};

/// An action gets no new start while this many of its removals, begun within `STUCK_LATELY_US`, are stuck.
const MOST_STUCK: usize = 2;
const STUCK_LATELY_US: Micros = 60 * SECOND;

/// One container to be started.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct StartRequest {
    action: ActionId,
    memory_mb: u64,
    asked_at: Time,
}

impl Node {
    /// Queues a start for the action.
    pub(super) fn request_start(&mut self, name: &ActionId) -> bool {
        if !self.may_start(name) {
            return false;
        }
        let Some(action) = self.actions.get_mut(name) else { return false };
        action.starts_queued += 1;
        let cost = action.spec.memory_mb;
        let request = StartRequest { action: name.clone(), memory_mb: cost, asked_at: self.now };
        self.starts.push(name.namespace(), cost, request);
        self.record(|_| Fact::StartQueued { action: name.clone(), memory_mb: cost });
        self.arm_stage(self.now + self.cfg().max_memory_wait_us);
        self.pump_starts();
        true
    }

    /// Whether a container of the action could ever be started here.
    pub(super) fn may_start(&self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let rests = action.starts_rest_until.is_some_and(|until| self.now < until);
        // Containers that a hung engine can't remove keep their memory, so limit the rate of new starts.
        let lately = |c: &&Container| self.is_stuck(c) && self.now.since(c.since) < STUCK_LATELY_US;
        let stuck = action.containers.iter().filter_map(|n| self.containers.get(n)).filter(lately);
        let rests = rests || stuck.count() >= MOST_STUCK;
        !rests && !self.is_too_large(name) && !self.drains(name) && !self.is_unfit(name)
    }

    /// Whether the action needs more memory than all containers here may take.
    pub(super) fn is_too_large(&self, name: &ActionId) -> bool {
        self.actions.get(name).is_some_and(|action| action.spec.memory_mb > self.cfg().memory_mb)
    }

    /// Whether this host lacks what the action needs, as its last start here has shown.
    pub(super) fn is_unfit(&self, name: &ActionId) -> bool {
        self.actions.get(name).is_some_and(|action| action.unfit_until.is_some_and(|until| self.now < until))
    }

    /// Begins as many starts as permits and memory allow, in turn.
    pub(super) fn pump_starts(&mut self) {
        while !self.starts.is_empty() && self.starting() < self.cfg().parallel_starts {
            let Some((needed_mb, request)) = self.starts.peek() else { return };
            let (name, asked_at) = (request.action.clone(), request.asked_at);
            let free_mb = self.cfg().memory_mb.saturating_sub(self.memory_used_mb);
            let fits = needed_mb <= free_mb;
            // No container is evicted for a start that a peer requested.
            let for_a_peer = self.actions.get(&name).is_none_or(|a| a.queue.is_empty());
            let given_up = !self.still_needed(&name) || (for_a_peer && !fits);
            if fits || given_up {
                if let Some(request) = self.starts.pop() {
                    self.start_left_queue(&request, LeftStage::InTurn);
                }
                if !given_up {
                    self.begin_start(&name);
                }
                continue;
            }
            let room_comes = self.make_room(needed_mb);
            // A start that fits may overtake one that waits for memory. While enough memory is being freed, that is
            // allowed only for a limited time, or the waiting start might never get it.
            if room_comes && self.now.since(asked_at) >= self.cfg().max_memory_wait_us / 2 {
                return;
            }
            let Some(request) = self.starts.take_fitting(|cost| cost <= free_mb) else { return };
            self.start_left_queue(&request, LeftStage::Passing);
            if self.still_needed(&request.action) {
                self.begin_start(&request.action);
            }
        }
    }

    /// Whether so much memory is free.
    pub(super) fn has_room(&self, needed_mb: u64) -> bool {
        self.memory_used_mb + needed_mb <= self.cfg().memory_mb
    }

    /// Containers that the engine makes now.
    pub(super) fn starting(&self) -> usize {
        self.containers.values().filter(|c| c.state() == Lifecycle::Starting).count()
    }

    /// A start waited too long for memory, or victims may have come free.
    pub(super) fn stage_due(&mut self) {
        let (now, longest) = (self.now, self.cfg().max_memory_wait_us);
        if self.stage_at.is_none_or(|at| at > now) {
            return;
        }
        self.stage_at = None;
        let late: Vec<StartRequest> =
            self.starts.iter().filter(|r| now.since(r.asked_at) >= longest).cloned().collect();
        self.starts.retain(|r| now.since(r.asked_at) < longest);
        for request in late {
            self.start_left_queue(&request, LeftStage::Dropped);
            let name = request.action;
            let Some(action) = self.actions.get(&name) else { continue };
            let hopeful = self.supply(action).reserving > 0
                || !action.held.is_empty()
                || action.containers.iter().filter_map(|n| self.containers.get(n)).any(|c| {
                    matches!(
                        c.state(),
                        Lifecycle::Starting | Lifecycle::Initializing | Lifecycle::Warm | Lifecycle::Resuming
                    )
                });
            if !hopeful {
                self.refuse_waiting_since(&name, now - longest);
            }
            self.touch(&name);
        }
        if let Some(oldest) = self.starts.iter().map(|r| r.asked_at).min() {
            self.arm_stage(oldest + longest);
        }
        self.pump_starts();
    }

    fn arm_stage(&mut self, at: Time) {
        if self.stage_at.is_none_or(|armed| armed > at) {
            self.stage_at = Some(at);
            self.arm(at, Timer::Stage);
        }
    }

    pub(super) fn drop_queued_starts(&mut self, name: &ActionId) {
        let dropped: Vec<StartRequest> = self.starts.iter().filter(|r| r.action == *name).cloned().collect();
        self.starts.retain(|r| r.action != *name);
        for request in dropped {
            self.start_left_queue(&request, LeftStage::Dropped);
        }
    }

    pub(super) fn keep_view(&self, number: u64) -> Option<KeepView> {
        let container = self.containers.get(&number)?;
        let start_us = self.actions.get(&container.action).map_or(0, |a| self.env.estimates.start(&a.spec.image));
        Some(KeepView {
            runs: container.runs_started,
            start_us,
            memory_mb: container.memory_mb,
            last_copy: self.is_last_copy(number),
            clock: container.eviction_clock,
        })
    }

    /// The reason for a queued start may have gone: another slot came first, or is on its way.
    pub(super) fn still_needed(&self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let waiting = action.queue.len() + action.waiting.len();
        let containers = action.containers.iter().filter_map(|n| self.containers.get(n));
        let coming = containers.filter(|c| c.revision == action.spec.revision && self.is_under_way(c));
        waiting > coming.map(|c| c.slots as usize).sum()
    }

    fn start_left_queue(&mut self, request: &StartRequest, how: LeftStage) {
        let StartRequest { action: name, memory_mb, .. } = request;
        self.record(|_| Fact::StartLeft { action: name.clone(), memory_mb: *memory_mb, how });
        if let Some(action) = self.actions.get_mut(name) {
            action.starts_queued = action.starts_queued.saturating_sub(1);
            self.touch(name);
        }
    }

    fn begin_start(&mut self, name: &ActionId) {
        self.counters.container += 1;
        let number = self.counters.container;
        let Some(action) = self.actions.get_mut(name) else { return };
        let spec = action.spec.clone();
        action.containers.insert(number);
        let container = Container::new(name.clone(), spec.revision.clone(), spec.concurrency, spec.memory_mb, self.now);
        self.record_made(number, &spec);
        self.memory_used_mb += spec.memory_mb;
        self.containers.insert(number, container);
        self.note(Event::ContainerStarting { container: number, action: name.clone() });
        self.emit(Output::StartContainer { container: number, action: name.clone(), revision: spec.revision.clone() });
    }

    pub(super) fn record_made(&mut self, container: u64, spec: &ActionSpec) {
        self.record(|_| Fact::Made {
            container,
            action: spec.action.clone(),
            revision: spec.revision.clone(),
            slots: spec.concurrency,
            memory_mb: spec.memory_mb,
        });
    }

    /// Opens urgent intents on the containers worth least until their memory suffices. Returns whether enough memory is
    /// being freed.
    fn make_room(&mut self, needed_mb: u64) -> bool {
        let limit = self.cfg().memory_mb;
        let leaving: u64 = self
            .containers
            .values()
            .filter(|c| self.is_leaving(c) || c.intent.as_ref().is_some_and(|i| i.urgent()))
            .map(|c| c.memory_mb)
            .sum();
        let mut short = (self.memory_used_mb + needed_mb).saturating_sub(limit + leaving);
        let mut victims: Vec<(u64, u64)> = if short > 0 { self.victims() } else { Vec::new() };
        victims.sort_unstable();
        let memory = |n: &u64| self.containers.get(n).map_or(0, |c| c.memory_mb);
        if victims.iter().map(|(_, n)| memory(n)).sum::<u64>() < short {
            // Evicting all candidates would not free enough, so evict none.
            victims.clear();
        }
        for (_, number) in victims {
            if short == 0 {
                break;
            }
            if self.open_intent(number, IntentKind::Remove, Cause::Memory).is_some() {
                let freed = self.containers.get(&number).map_or(0, |c| c.memory_mb);
                short = short.saturating_sub(freed);
                self.note(Event::Evicting { container: number, needed_mb });
            }
        }
        // Retry soon, because runs end and veto holds expire.
        self.arm_stage(self.now + 100 * MS);
        short == 0
    }

    /// Eviction candidates with their worth: unused containers past their grace, with no open intent or veto hold.
    fn victims(&self) -> Vec<(u64, u64)> {
        let eligible = self.containers.iter().filter(|(_, c)| {
            let rested = match c.state() {
                Lifecycle::Paused => true,
                Lifecycle::Warm => self.now.since(c.idle_since) >= self.cfg().pause_after_us(c.slots),
                _ => false,
            };
            // A container that never ran becomes eligible once it is as old as the pause grace.
            let used = c.runs_ended > 0 || self.now.since(c.created_at) >= self.cfg().pause_after_us(c.slots);
            rested && used && c.unused() && c.intent.is_none() && self.now >= c.rounds.hold_until
        });
        eligible.filter_map(|(n, _)| Some((self.env.keep.value(&self.keep_view(*n)?), *n))).collect()
    }
}
