//! Compares the mesh with one perfect pool and with nodes that share nothing. All three get the same calls, and begin
//! without containers.

use std::fmt;
use std::ops::Range;

use super::stats::quantile;
use super::{Load, Setting, Sharing, run};

/// What a load cost, summed over its seeds.
#[derive(Debug, Default)]
pub struct Cost {
    /// Containers started.
    pub started: u64,
    pub memory_mb_us: u128,
    /// For each call, the time from its arrival to the start of its run.
    pub waited_us: Vec<u64>,
    /// Calls that got no result.
    pub failed: u64,
}

impl Cost {
    pub fn simulated(nodes: usize, load: Load, sharing: Sharing, seconds: u64, seeds: Range<u64>) -> Self {
        let mut cost = Self::default();
        for seed in seeds {
            let report = run(&Setting { load, sharing, warm_up_s: 0, seconds, ..Setting::new(nodes, 0, seed) });
            cost.started += report.started;
            cost.memory_mb_us += report.memory_mb_us;
            cost.waited_us.extend(report.waited_us);
            cost.failed += report.arrived - report.answered;
        }
        cost
    }

    pub fn waited_ms(&self, per_mille: usize) -> f64 {
        quantile(&self.waited_us, per_mille) as f64 / 1_000.0
    }
}

/// One load on all three.
#[derive(Debug)]
pub struct Comparison {
    pub nodes: usize,
    pub mesh: Cost,
    pub pool: Cost,
    pub alone: Cost,
}

impl Comparison {
    pub const HEAD: &str = "| load | nodes | started: mesh, pool, no sharing | started / pool | memory · time / pool \
        | p99 / pool | p50, p99 in the mesh (ms) | in the pool (ms) | failed: mesh, pool, no sharing |\n\
        | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |";

    pub fn simulated(nodes: usize, load: Load, seconds: u64, seeds: Range<u64>) -> Self {
        let cost = |sharing| Cost::simulated(nodes, load, sharing, seconds, seeds.clone());
        Self { nodes, mesh: cost(Sharing::Mesh), pool: cost(Sharing::PerfectPool), alone: cost(Sharing::Nothing) }
    }

    /// Containers started, as a multiple of the pool's.
    pub fn started(&self) -> f64 {
        self.mesh.started as f64 / self.pool.started.max(1) as f64
    }

    /// Memory over time, as a multiple of the pool's.
    pub fn memory(&self) -> f64 {
        self.mesh.memory_mb_us as f64 / self.pool.memory_mb_us.max(1) as f64
    }

    /// The 99th percentile of waiting, as a multiple of the pool's; none if that is 0.
    pub fn p99(&self) -> Option<f64> {
        Some(self.mesh.waited_ms(990) / self.pool.waited_ms(990)).filter(|ratio| ratio.is_finite())
    }

    pub fn row(&self, title: impl fmt::Display) -> String {
        let Self { nodes, mesh, pool, alone } = self;
        let each = |of: fn(&Cost) -> u64| format!("{}, {}, {}", of(mesh), of(pool), of(alone));
        let waited = |cost: &Cost| format!("{:.1}, {:.1}", cost.waited_ms(500), cost.waited_ms(990));
        format!(
            "| {title} | {nodes} | {} | {:.2} | {:.2} | {} | {} | {} | {} |",
            each(|cost| cost.started),
            self.started(),
            self.memory(),
            self.p99().map_or_else(String::new, |ratio| format!("{ratio:.2}")),
            waited(mesh),
            waited(pool),
            each(|cost| cost.failed),
        )
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Load::Azure { .. } => write!(f, "Azure's shape"),
            Load::Busy(_) => write!(f, "a busy app"),
            Load::LateNode => write!(f, "unequal nodes, and one that joins late"),
            Load::Upset { .. } => write!(f, "an upset"),
            Load::Hour => write!(f, "an hour of Azure's trace"),
            Load::Rush { .. } => write!(f, "a rush"),
            Load::Zipf { .. } => write!(f, "Zipf"),
            Load::Flood { .. } => write!(f, "beside a flood"),
            Load::Turns { pause_us } => write!(f, "in turn, {} s apart", pause_us as f64 / 1e6),
            Load::Contention => write!(f, "two clients without a pause"),
            Load::Steady { busy } => write!(f, "Poisson, {busy} of a slot"),
            Load::Herd { calls, slots, start_us } => {
                write!(f, "herd of {calls} a node, concurrency {slots}, starts of {} s", start_us as f64 / 1e6)
            }
        }
    }
}

/// Azure's shape with 20 actions and 8 calls a second for each node.
pub fn azure(nodes: usize) -> Load {
    Load::Azure { actions: 20 * nodes, calls_per_s: 8 * nodes as u64 }
}

/// The loads of docs/internals/testing.md. Those of a single action are for ten nodes at most.
pub fn loads(nodes: usize) -> Vec<Load> {
    // After the last pause the container has been paused.
    let turns = [0, 20_000, 100_000, 500_000, 1_500_000, 20_000_000].map(|pause_us| Load::Turns { pause_us });
    let steady = [0.1, 0.3, 0.5, 0.7, 0.9].map(|busy| Load::Steady { busy });
    let herds = [(1, 1, 300_000), (1, 1, 1_200_000), (100, 100, 300_000)];
    let herds = herds.map(|(calls, slots, start_us)| Load::Herd { calls, slots, start_us });
    let one_action = turns.into_iter().chain(steady).chain(herds).filter(|_| nodes <= 10);
    one_action.chain((nodes == 2).then_some(Load::Contention)).chain([azure(nodes)]).collect()
}
