//! What own containers are charged, and how much of it could be had back.
//!
//! A container is charged its action's limit, except while it is paused: then the engine keeps it within what it holds.
//! A node may have thousands of paused containers, so no step walks through them. `active` lists all others.

use super::Node;
use super::trials::Trial;
use crate::container::{Cause, Container, Lifecycle};
use crate::history::Fact;
use crate::ids::ActionId;
use crate::output::{IntentKind, Output, Room};
use crate::policy::KeepView;
use crate::time::SECOND;

/// What a container does with its charge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Usage {
    /// It runs calls, has calls waiting, is coming up, or is stuck in the engine.
    Busy,
    /// It is warm, and nothing runs in it or waits for it.
    Idle,
    /// A pause or removal is under way, which frees this much.
    Leaving(u64),
    Paused,
}

/// The node's memory by how soon it can be had. Each figure includes the one before.
#[derive(Debug, Clone, Copy)]
pub(super) struct Survey {
    pub(super) free_mb: u64,
    /// When the pauses and removals under way have ended.
    pub(super) coming_mb: u64,
    /// When all idle containers are paused too.
    pub(super) ready_mb: u64,
    /// When all containers but the busy ones are removed.
    pub(super) unused_mb: u64,
}

impl Node {
    /// What peers are told of this node's memory.
    pub fn room(&self) -> Room {
        let (survey, claimed_mb) = (self.survey(), self.claimed_mb());
        let next_victim = self.by_value.0.first().and_then(|(_, number)| self.containers.get(number));
        let idle_s = next_victim.map_or(0, |victim| self.now.since(victim.idle_since) / SECOND);
        Room {
            ready_mb: survey.ready_mb.saturating_sub(claimed_mb + self.slack_mb()),
            unused_mb: survey.unused_mb.saturating_sub(claimed_mb),
            total_mb: self.cfg().memory_mb,
            // Rounded down to a power of two, so that it seldom changes.
            idle_s: idle_s.checked_ilog2().map_or(0, |bits| 1 << bits),
        }
    }

    /// Includes what stem cells hold.
    pub(super) fn free_mb(&self) -> u64 {
        self.cfg().memory_mb.saturating_sub(self.memory_used_mb + self.cells.stuck_mb(self.now))
    }

    pub(super) fn survey(&self) -> Survey {
        let (mut busy_mb, mut idle_mb, mut leaving_mb) = (self.cells.stuck_mb(self.now), 0, 0);
        for (_, container) in self.active() {
            match self.usage(container) {
                Usage::Busy => busy_mb += container.charge_mb,
                Usage::Idle => idle_mb += container.frees_mb(IntentKind::Pause),
                Usage::Leaving(frees_mb) => leaving_mb += frees_mb,
                Usage::Paused => {}
            }
        }
        let (free_mb, unused_mb) = (self.free_mb(), self.cfg().memory_mb.saturating_sub(busy_mb));
        Survey { free_mb, coming_mb: free_mb + leaving_mb, ready_mb: free_mb + leaving_mb + idle_mb, unused_mb }
    }

    pub(super) fn usage(&self, container: &Container) -> Usage {
        let intent = container.intent.as_ref();
        let going = intent.filter(|intent| container.unused() && (intent.urgent() || intent.awaits_permit));
        match (container.state(), going) {
            (Lifecycle::Removing, _) if !self.is_stuck(container) => Usage::Leaving(container.charge_mb),
            (Lifecycle::Pausing, _) if self.is_under_way(container) => {
                Usage::Leaving(container.frees_mb(IntentKind::Pause))
            }
            (Lifecycle::Warm | Lifecycle::Paused, Some(intent)) => Usage::Leaving(container.frees_mb(intent.kind)),
            // An operator's round runs its course.
            _ if intent.is_some_and(|intent| intent.cause != Cause::Idle) => Usage::Busy,
            (Lifecycle::Paused, _) => Usage::Paused,
            (Lifecycle::Warm, _) if container.busy_since().is_none() && self.backlog(&container.action) == 0 => {
                Usage::Idle
            }
            _ => Usage::Busy,
        }
    }

    /// Own activations and peers that wait for the action, or the user who waits for its trial.
    pub(super) fn backlog(&self, name: &ActionId) -> usize {
        self.actions.get(name).map_or(0, |action| {
            action.queue.len()
                + action.waiting.len()
                + usize::from(action.trial == Some(Trial::Open) && !action.deleted && action.containers.is_empty())
        })
    }

    /// All containers except the paused ones without an open intent.
    pub(super) fn active(&self) -> impl Iterator<Item = (u64, &Container)> {
        self.active.iter().filter_map(|number| Some((*number, self.containers.get(number)?)))
    }

    /// The mean charge of a paused container; 0 if there is none.
    pub(super) fn mean_paused_mb(&self) -> u64 {
        let awake = self.active().filter(|(_, container)| container.state() != Lifecycle::Paused);
        let paused_mb = self.memory_used_mb - awake.map(|(_, container)| container.charge_mb).sum::<u64>();
        paused_mb.checked_div(self.by_value.0.len() as u64).unwrap_or(0)
    }

    /// The memory that is kept clear of paused containers beside the busy ones: enough for the next to be paused. A node
    /// that holds only a few can't spare that.
    pub(super) fn slack_mb(&self) -> u64 {
        let (mean_mb, total_mb) = (self.mean_paused_mb(), self.cfg().memory_mb);
        if (1..=total_mb / 16).contains(&mean_mb) { mean_mb.max(total_mb / 100) } else { 0 }
    }

    pub(super) fn add_container(&mut self, number: u64, mut container: Container) {
        // A guess that is too high would evict in vain.
        container.paused_mb = self.mean_paused_mb().min(container.memory_mb / 16).max(1);
        self.record(|_| Fact::Made {
            container: number,
            action: container.action.published(),
            revision: container.revision.clone(),
            slots: container.slots,
            memory_mb: container.memory_mb,
            paused_mb: Some(container.charge_mb).filter(|charge_mb| *charge_mb < container.memory_mb),
        });
        self.memory_used_mb += container.charge_mb;
        if let Some(action) = self.actions.get_mut(&container.action) {
            action.containers.insert(number);
        }
        self.containers.insert(number, container);
        self.index(number);
    }

    /// Changes a container's charge. The caller has checked that a rise fits.
    pub(super) fn charge(&mut self, number: u64, charge_mb: u64) {
        let Some(container) = self.containers.get_mut(&number).filter(|c| c.charge_mb != charge_mb) else { return };
        self.memory_used_mb = self.memory_used_mb - container.charge_mb + charge_mb;
        container.meter(self.now);
        container.charge_mb = charge_mb;
        self.record(|_| Fact::Charged { container: number, charge_mb });
    }

    /// Brings `active`, `by_value` and the quotas up to date with a container's state, intent and value.
    pub(super) fn index(&mut self, number: u64) {
        let paused = self.containers.get(&number).is_some_and(|c| c.state() == Lifecycle::Paused);
        let value = paused.then(|| self.keep_view(number)).flatten().map(|view| self.env.keep.value(&view));
        let Some(container) = self.containers.get_mut(&number) else { return };
        if let Some(before) = std::mem::replace(&mut container.value, value) {
            self.by_value.0.remove(&(before, number));
        }
        self.by_value.0.extend(value.map(|value| (value, number)));
        if paused && container.intent.is_none() {
            self.active.remove(&number);
        } else {
            self.active.insert(number);
        }
        let name = container.action.clone();
        self.recount(&name);
    }

    pub(super) fn report_usage(&mut self) {
        let mut usage = std::mem::take(&mut self.env.usage);
        for container in self.containers.values_mut() {
            usage
                .actions
                .entry(container.action.published())
                .or_default()
                .add(std::mem::take(container.meter(self.now)));
        }
        self.emit(Output::Usage(Box::new(usage)));
    }

    /// A copy of the action came or went, here or at a peer. Own paused containers may be spare now, or the last.
    pub(super) fn copies_changed(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        let paused = self.current(action).filter(|(_, container)| container.state() == Lifecycle::Paused);
        for number in paused.map(|(number, _)| number).collect::<Vec<_>>() {
            self.index(number);
            self.arm_idle(number);
        }
    }

    pub(super) fn keep_view(&self, number: u64) -> Option<KeepView> {
        let container = self.containers.get(&number)?;
        Some(KeepView {
            runs: container.runs_started,
            start_us: self.actions.get(&container.action).map_or(0, |action| self.start_us(action)),
            memory_mb: container.charge_mb,
            last_copy: self.is_last_copy(number),
            clock: container.eviction_clock,
        })
    }

    pub(super) fn check_memory(&self) -> Result<(), String> {
        let (mut charged_mb, mut active, mut paused) = (0, 0, 0);
        for (number, container) in &self.containers {
            charged_mb += container.charge_mb;
            let is_paused = container.state() == Lifecycle::Paused;
            let is_active = !is_paused || container.intent.is_some();
            (active, paused) = (active + usize::from(is_active), paused + usize::from(is_paused));
            if is_active != self.active.contains(number) || is_paused != container.value.is_some() {
                return Err(format!("container {number} is indexed wrongly"));
            }
        }
        if (active, paused) != (self.active.len(), self.by_value.0.len()) {
            return Err("the indexes of containers list some that are gone".to_owned());
        }
        if charged_mb != self.memory_used_mb {
            return Err(format!("memory is {charged_mb} MB, counted {} MB", self.memory_used_mb));
        }
        charged_mb += self.cells.charged_mb();
        if charged_mb > self.cfg().memory_mb {
            return Err(format!("M1_memory_within_limit: {charged_mb} MB of {} MB", self.cfg().memory_mb));
        }
        Ok(())
    }
}
