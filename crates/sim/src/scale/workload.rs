//! Actions and the moments at which they are called.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use embermesh_core::placement::{Constraints, WorkloadKind};
use embermesh_core::{ActionId, ActionSpec, NodeId, Revision};

use super::busy::{App, BEGINS_US, Clients};
use super::script::{Script, Step};
use super::settling::Case;
use super::{Load, Setting};
use crate::azure::{Shape, harmonic};
use crate::rng::Rng;

/// How long runs take, except in Azure's shape and in a flood.
const RUNS_US: u64 = 50_000;
/// By this time gossip has converged.
const FIRST_CALL_US: u64 = 2_000_000;
/// The default limit of an action.
const MEMORY_MB: u64 = 256;
/// A flood goes to this many actions, which come first. Its runs take from half of `FLOOD_RUNS_US` to all of it.
const FLOODED: usize = 3;
pub(super) const FLOOD_RUNS_US: u64 = 5_000_000;

pub(super) struct Action {
    pub(super) spec: Arc<ActionSpec>,
    /// What a paused container holds: 12 MB on average, as for a small Python function.
    pub(super) paused_mb: u64,
    /// Set if a script gives the action its own start time.
    pub(super) start_us: Option<u64>,
    per_s: f64,
    shape: Shape,
}

/// Calls to come, in order.
pub(super) struct Workload {
    pub(super) actions: Vec<Action>,
    /// The steps of a scripted load, which has no other calls.
    pub(super) script: Vec<(u64, Step)>,
    load: Load,
    arrivals: BinaryHeap<Reverse<(u64, usize)>>,
    random: Rng,
    nodes: usize,
    /// Calls made so far.
    calls: usize,
    /// Picks the node for each call.
    balancer: Rng,
}

pub(super) struct Call {
    pub(super) action: usize,
    pub(super) node: usize,
    pub(super) runs_us: u64,
    /// Whether the call belongs in the report.
    pub(super) measured: bool,
}

impl Action {
    /// Slots that are busy on average.
    fn busy(&self) -> f64 {
        self.per_s * self.shape.mean_s()
    }

    fn gap_us(&self, random: &mut Rng) -> u64 {
        (self.shape.gap(random) / self.per_s * 1e6) as u64 + 1
    }
}

impl Workload {
    pub(super) fn new(setting: &Setting) -> Self {
        let script = match setting.load {
            Load::Upset { percent } => Case::draw(setting.seed, percent).script,
            Load::Hour => Script::hour(setting.nodes, setting.seed),
            Load::Rush { start_us } => Script::rush(start_us, setting.seed),
            Load::LateNode => Script::late_node(setting.nodes, setting.seed),
            _ => Script::default(),
        };
        let (count, calls_per_s) = match setting.load {
            Load::Hour | Load::LateNode | Load::Rush { .. } | Load::Upset { .. } => (script.functions.len(), 0.0),
            Load::Azure { actions, calls_per_s } | Load::Zipf { actions, calls_per_s } => (actions, calls_per_s as f64),
            Load::Flood { actions, calls_per_s } => (FLOODED + actions, calls_per_s as f64),
            Load::Turns { .. } | Load::Contention | Load::Herd { .. } | Load::Busy(_) => (1, 0.0),
            Load::Steady { busy } => (1, busy * 1e6 / RUNS_US as f64),
        };
        let slots = if let Load::Herd { slots, .. } = setting.load { slots } else { 1 };
        let mut random = Rng::for_scale(setting.seed, 3);
        let (mut sizes, zipf_sum) = (Rng::new(setting.seed, "paused"), harmonic(count));
        let action = |rank: usize| {
            let shape = Shape::draw(rank, count, &mut random);
            if let Load::Busy(app) = setting.load {
                let mut spec = spec("guest", rank, app.concurrency, MEMORY_MB);
                if app.concurrency > 1 {
                    Arc::make_mut(&mut spec).constraints.workload = WorkloadKind::OnDemand;
                }
                return Action { spec, paused_mb: 50, start_us: Some(app.start_us), per_s: 0.0, shape };
            }
            if let Some(function) = script.functions.get(rank) {
                let namespace = if script.second_team.is_some_and(|first| rank >= first) { "team" } else { "guest" };
                let (spec, start_us) = (spec(namespace, rank, 1, function.limit_mb()), Some(function.start_us));
                return Action { spec, paused_mb: function.held_mb, start_us, per_s: 0.0, shape };
            }
            let colour = ["red", "green", "blue"][rank % 3];
            let (namespace, share, memory_mb) = match setting.load {
                Load::Zipf { .. } => (colour, 1.0 / (rank + 1) as f64 / zipf_sum, MEMORY_MB),
                Load::Flood { .. } if rank < FLOODED => ("flood", 1.0 / FLOODED as f64, MEMORY_MB),
                Load::Flood { actions, .. } => ("light", 0.05 / actions as f64, MEMORY_MB),
                _ => (colour, if count == 1 { 1.0 } else { shape.share }, shape.memory_mb.clamp(64.0, 512.0) as u64),
            };
            let paused_mb = (sizes.log_normal(11.0, 0.3).ceil() as u64).min(memory_mb);
            Action {
                spec: spec(namespace, rank, slots, memory_mb),
                paused_mb,
                start_us: None,
                per_s: calls_per_s * share,
                shape,
            }
        };
        let actions: Vec<Action> = (0..count).map(action).collect();
        let mut arrivals = BinaryHeap::new();
        for (nth, action) in actions.iter().enumerate() {
            // Start at a random point in the first gap, as in a steady state.
            let first = match setting.load {
                Load::Azure { .. } => (action.gap_us(&mut random) as f64 * random.unit()) as u64,
                Load::Zipf { .. } | Load::Flood { .. } => (random.exponential() / action.per_s * 1e6) as u64,
                Load::Turns { .. } | Load::Steady { .. } | Load::Contention | Load::Herd { .. } => 0,
                Load::Busy(_) => BEGINS_US - FIRST_CALL_US,
                Load::Hour | Load::LateNode | Load::Rush { .. } | Load::Upset { .. } => continue,
            };
            arrivals.push(Reverse((FIRST_CALL_US + first, nth)));
        }
        if setting.load == Load::Contention {
            arrivals.push(Reverse((FIRST_CALL_US, 0)));
        }
        Self {
            actions,
            script: script.steps,
            load: setting.load,
            nodes: setting.nodes,
            calls: 0,
            arrivals,
            random,
            balancer: Rng::for_scale(setting.seed, 5),
        }
    }

    /// The initial number of containers of each action: 1.5 times the mean number busy. The rest are assigned
    /// round-robin.
    pub(super) fn copies(&self, containers: usize) -> Vec<usize> {
        let mut copies: Vec<usize> = self.actions.iter().map(|a| (a.busy() * 1.5).ceil() as usize).collect();
        let mut left = containers.saturating_sub(copies.iter().sum());
        while left > 0 {
            for count in copies.iter_mut().take(left) {
                *count += 1;
                left -= 1;
            }
        }
        copies
    }

    /// The action's spec, which is the same at every node.
    pub(super) fn spec(&self, action: &ActionId) -> Option<Arc<ActionSpec>> {
        self.action(action).map(|action| action.spec.clone())
    }

    pub(super) fn action(&self, action: &ActionId) -> Option<&Action> {
        self.actions.get(action.name()[1..].parse::<usize>().ok()?)
    }

    /// The calls up to `until`, each with its time. For loads whose clients don't wait for answers.
    pub(super) fn calls_until(&mut self, until: u64) -> Vec<(u64, Call)> {
        std::iter::from_fn(|| Some(self.next_at()).filter(|at| *at <= until).zip(self.next())).collect()
    }

    pub(super) fn next_at(&self) -> u64 {
        self.arrivals.peek().map_or(u64::MAX, |Reverse((at, _))| *at)
    }

    pub(super) fn next(&mut self) -> Option<Call> {
        let Reverse((at, nth)) = self.arrivals.pop()?;
        let action = &self.actions[nth];
        let (in_turn, any) = (self.calls % self.nodes, self.balancer.index(self.nodes));
        self.calls += 1;
        let floods = matches!(self.load, Load::Flood { .. }) && nth < FLOODED;
        let (node, gap_us, runs_us) = match self.load {
            Load::Azure { .. } => {
                let gap_us = action.gap_us(&mut self.random);
                (any, Some(gap_us), (action.shape.run_s(&mut self.random) * 1e6) as u64 + 1)
            }
            Load::Hour | Load::LateNode | Load::Rush { .. } | Load::Upset { .. } => return None,
            Load::Busy(app) => {
                let gap_us = match app.clients {
                    Clients::PerSecond(rate) => Some((self.random.exponential() * 1e6 / rate) as u64 + 1),
                    Clients::Callers(callers) => (self.calls < callers).then_some(100),
                };
                (any % app.entrances, gap_us, app.work.draw(&mut self.random))
            }
            Load::Turns { .. } => (in_turn, None, RUNS_US),
            Load::Contention => (self.calls % 2, None, RUNS_US),
            Load::Steady { .. } | Load::Zipf { .. } | Load::Flood { .. } => {
                let mut around = |mean_us: f64| (self.random.exponential() * mean_us) as u64 + 1;
                let (gap_us, runs_us) = (around(1e6 / action.per_s), around(RUNS_US as f64));
                (any, Some(gap_us), if floods { self.random.within(FLOOD_RUNS_US / 2, FLOOD_RUNS_US) } else { runs_us })
            }
            Load::Herd { calls, .. } => (in_turn, (self.calls < calls * self.nodes).then_some(1_000), RUNS_US),
        };
        self.arrivals.extend(gap_us.map(|gap_us| Reverse((at + gap_us, nth))));
        Some(Call { action: nth, node, runs_us, measured: !floods })
    }

    /// Each node's memory: a little more than the initial containers need. If there are none, four per action are
    /// assumed. A start beyond that has to evict.
    pub(super) fn memory_mb(&self, containers: usize) -> u64 {
        let copies = self.copies(if containers > 0 { containers } else { 4 * self.actions.len() });
        let used: u64 = self.actions.iter().zip(copies).map(|(a, n)| a.spec.memory_mb * n as u64).sum();
        used * 115 / 100 / self.nodes as u64 + 1_024
    }

    /// Handles a response: a client that waited for it schedules its next call.
    pub(super) fn answered(&mut self, now: u64) {
        match self.load {
            Load::Turns { pause_us } => self.arrivals.push(Reverse((now + pause_us, 0))),
            Load::Contention | Load::Busy(App { clients: Clients::Callers(_), .. }) => {
                self.arrivals.push(Reverse((now, 0)))
            }
            _ => {}
        }
    }
}

fn spec(namespace: &str, rank: usize, concurrency: u32, memory_mb: u64) -> Arc<ActionSpec> {
    Arc::new(ActionSpec {
        action: ActionId::new(namespace, &format!("a{rank}")),
        revision: Revision { counter: 1, node: NodeId::new("n1") },
        concurrency,
        memory_mb,
        timeout_us: 60_000_000,
        idempotent: false,
        start_timeout_us: 120_000_000,
        constraints: Constraints { runtime: Some(crate::effect::RUNTIME), ..Constraints::default() },
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn the_load_has_the_shape_it_is_named_after() {
        let setting = Setting::new(10, 4_000, 1);
        let mut workload = Workload::new(&setting);
        let mut calls = BTreeMap::new();
        let mut total = 0u32;
        while workload.next_at() < 120_000_000 {
            let Call { action, .. } = workload.next().expect("calls never end");
            *calls.entry(action).or_insert(0u32) += 1;
            total += 1;
        }
        let few: u32 = calls.range(..10).map(|(_, n)| n).sum();
        let share = f64::from(few) / f64::from(total);
        assert!((0.75..0.95).contains(&share), "1 % of the actions got {share:.2} of the calls");
        let rare = (0..1_000).filter(|a| calls.get(a).is_none_or(|n| *n < 2)).count();
        assert!(rare > 600, "{rare} of 1000 actions are called less than once a minute");
        assert_eq!(workload.copies(4_000).iter().sum::<usize>(), 4_000);
    }
}
