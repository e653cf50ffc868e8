//! Whether more containers would add throughput. While calls wait, an owner compares its run times before and after the mesh's
//! containers have grown in number. If runs have slowed in step, something that they share is the limit, and it advertises a cap.

use std::collections::BTreeSet;

use crate::container::Container;
use crate::ids::ActionId;
use crate::node::Action;
use crate::node::views::{Copies, Costs};
use crate::time::{Micros, SECOND, Time};

/// The runs that are judged together.
const BATCH: usize = 8;
/// A cap allows so many percent of the containers that are known to be of use.
const STEP_PERCENT: u64 = 150;
/// Runs are as quick as before within so many percent.
const SAME_PERCENT: u64 = 120;
/// If throughput has fallen below this many percent, the runs are different ones.
const UNLIKE_PERCENT: u64 = 25;
/// All is forgotten when no call has waited for so long.
const FORGETS_US: Micros = 10 * SECOND;
/// After so long a cap rises by a step, in case the runs have just become heavier. Each further try waits longer.
const FIRST_RETRY_US: Micros = 15 * SECOND;
const RETRY_FACTOR: u64 = 8;
/// No start is held back once no run has ended for so long beyond its usual time. The runs may be long, or wait
/// for the queued calls.
const STUCK_US: Micros = 3 * SECOND;

/// Why no more containers of an action start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bottleneck {
    /// Those of this node's host.
    Processors,
    /// Something that all containers share.
    Shared,
}

#[derive(Debug, Clone, Default)]
pub(in crate::node) struct Throughput {
    waited_at: Option<Time>,
    times_us: Vec<Micros>,
    /// The number of containers, and since when it has been about that.
    level: u64,
    level_since: Time,
    /// The most containers that are known to be of use.
    useful: Option<Batch>,
    /// Set while there is a cap.
    retry: Option<Retry>,
}

#[derive(Debug, Clone, Copy)]
struct Batch {
    containers: u64,
    median_us: Micros,
    slowest_us: Micros,
}

#[derive(Debug, Clone, Copy)]
struct Retry {
    at: Time,
    after_us: Micros,
}

impl Bottleneck {
    pub fn name(self) -> &'static str {
        match self {
            Self::Processors => "processors",
            Self::Shared => "shared",
        }
    }
}

impl Throughput {
    pub(in crate::node) fn note_waiting(&mut self, now: Time) {
        if !self.is_current(now) {
            *self = Self::default();
        }
        self.waited_at = Some(now);
    }

    pub(in crate::node) fn is_current(&self, now: Time) -> bool {
        self.waited_at.is_some_and(|at| now.since(at) < FORGETS_US)
    }

    pub(in crate::node) fn add(&mut self, work_us: Micros, containers: u64, now: Time) {
        if 100 * containers.max(self.level) > SAME_PERCENT * containers.min(self.level) + 100 {
            self.level = containers;
            self.level_since = now;
        }
        self.times_us.push(work_us);
        if self.times_us.len() == BATCH {
            self.times_us.sort_unstable();
            self.judge(
                Batch { containers, median_us: self.times_us[(BATCH - 1) / 2], slowest_us: self.times_us[BATCH - 1] },
                now,
            );
            self.times_us.clear();
        }
    }

    fn judge(&mut self, batch: Batch, now: Time) {
        let useful = self.useful.get_or_insert(batch);
        let slowdown_percent = (100 * batch.median_us / useful.median_us).max(1);
        let throughput_percent = 100 * (100 * batch.containers / useful.containers) / slowdown_percent;
        let has_grown = batch.containers >= useful.next_step();
        // Less may be chance, since runs vary by themselves.
        let has_slowed = slowdown_percent > SAME_PERCENT && batch.median_us > useful.slowest_us;
        if has_grown && has_slowed {
            self.retry.get_or_insert(Retry::after(FIRST_RETRY_US, now));
        }
        // Runs that began among fewer containers flatter the present ones.
        if now.since(self.level_since) < 2 * batch.median_us {
            return;
        }
        let due = self.retry.filter(|retry| now >= retry.at);
        if throughput_percent < UNLIKE_PERCENT || (!has_slowed && (has_grown || due.is_some())) {
            self.retry = None;
            *useful = batch;
        } else if let Some(retry) = due {
            self.retry = Some(Retry::after(RETRY_FACTOR * retry.after_us, now));
            *useful = batch;
        } else if throughput_percent >= STEP_PERCENT {
            *useful = batch;
        }
    }
}

impl Batch {
    fn next_step(self) -> u64 {
        (self.containers * STEP_PERCENT).div_ceil(100)
    }
}

impl Retry {
    fn after(after_us: Micros, now: Time) -> Self {
        Self { at: now + after_us, after_us }
    }
}

impl Action {
    pub(in crate::node) fn makes_progress(&self, costs: Costs<'_>) -> bool {
        let within_us = STUCK_US + costs.run_us(self);
        self.current(costs.pool).any(|(_, c)| c.runs_ended > 0 && costs.now.since(c.pace.0.ended_at) < within_us)
    }

    /// See [`Advert::cap`](crate::output::Advert::cap).
    pub(in crate::node) fn cap(&self, costs: Costs<'_>) -> u32 {
        let throughput @ Throughput { useful: Some(useful), retry: Some(_), .. } = &self.throughput.0 else {
            return 0;
        };
        if throughput.is_current(costs.now) && self.makes_progress(costs) { useful.next_step() as u32 } else { 0 }
    }
}

impl Copies<'_> {
    /// Of the actions that have running containers here.
    pub fn bottlenecks(&self) -> Vec<(ActionId, Bottleneck)> {
        let names = BTreeSet::from_iter(self.pool.active().map(|(_, container)| &container.action));
        names.into_iter().filter_map(|name| Some((name.clone(), self.bottleneck(self.actions.get(name)?)?))).collect()
    }

    fn bottleneck(&self, action: &Action) -> Option<Bottleneck> {
        if self.lacks_processors(action) {
            return Some(Bottleneck::Processors);
        }
        self.lowest_cap(action).map(|_| Bottleneck::Shared)
    }

    /// The containers in the mesh that work on the action's runs, including the one whose run has just ended.
    pub(in crate::node) fn working(&self, action: &Action) -> u64 {
        let is_working = |c: &Container| c.takes_work() && (!c.unused() || c.pace.0.ended_at == self.now);
        let own = action.current(self.pool).filter(|(_, container)| is_working(container)).count() as u32;
        self.owners(action)
            .map(|(_, advert)| advert.warm)
            .fold(own, u32::saturating_add)
            .clamp(1, u16::MAX.into())
            .into()
    }
}
