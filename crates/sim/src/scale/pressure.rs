//! Compares a mesh with its perfect pool when memory is short. Both have the same memory in all, get the same calls, and
//! begin without containers.
//!
//! The *working set* is what the functions called in a run hold when paused, one container each. It is set through the
//! number of functions.

use std::collections::BTreeSet;

use embermesh_core::time::{MS, SECOND};

use super::keep_alive::{Policy, Trace};
use super::workload::{FLOOD_RUNS_US, Workload};
use super::world::START_US;
use super::{Load, Report, Setting, Sharing, run_all};

const POOL_HEAD: &str = "| load | nodes | working set / memory | calls | cold starts: mesh, pool | / pool \
    | p99 (ms): mesh, pool | / pool | refused: mesh, pool | of them beside idle containers |\n\
    | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |";
const POLICY_HEAD: &str = "| load | nodes | working set / memory | functions called | cold starts: default policy \
    | ten minutes | LRU | offline |\n\
    | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |";
const FLOOD_HEAD: &str = "| load | nodes | seconds | light calls | refused: mesh, pool | p99 (ms): mesh, pool \
    | longest run + longest start (ms) | runs of both namespaces: mesh, pool |\n\
    | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |";

/// Limits the search for a working set that a short run can't reach, as a multiple of the functions that it holds.
const MOST_UNCALLED: f64 = 32.0;
/// Limits a flood's seconds times its nodes. In a full mesh all nodes keep asking their peers, which is slow to simulate.
const FLOOD_NODE_SECONDS: u64 = 6_000;

/// What is compared: each kind of load on each number of nodes, with each working set.
#[derive(Debug, Clone)]
pub struct Pressure {
    pub nodes: Vec<usize>,
    pub kinds: Vec<Kind>,
    /// As multiples of the memory of all nodes. A flood has none.
    pub working_sets: Vec<f64>,
    /// Of each node.
    pub memory_mb: u64,
    pub calls_per_node_s: u64,
    pub seconds: u64,
    pub seed: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Azure,
    Zipf,
    Flood,
}

impl Default for Pressure {
    fn default() -> Self {
        Self {
            nodes: Vec::new(),
            kinds: vec![Kind::Azure, Kind::Zipf, Kind::Flood],
            working_sets: vec![0.5, 1.0, 2.0, 4.0],
            memory_mb: 1_024,
            calls_per_node_s: 2,
            seconds: 1_800,
            seed: 1,
        }
    }
}

impl Pressure {
    /// Simulates on all cores. Returns tables in Markdown.
    pub fn tables(&self) -> String {
        let meshes = self.settings();
        let both = |mesh: &Setting| [mesh.clone(), Setting { sharing: Sharing::PerfectPool, ..mesh.clone() }];
        let reports = run_all(&meshes.iter().flat_map(both).collect::<Vec<_>>());
        let [mut pools, mut policies, mut floods] = <[Vec<String>; 3]>::default();
        for (setting, reports) in meshes.iter().zip(reports.chunks(2)) {
            let (title, mesh, pool) = (format!("| {} | {}", setting.load, setting.nodes), &reports[0], &reports[1]);
            if let Load::Flood { .. } = setting.load {
                floods.push(format!("{title} {}", flood_cells(mesh, pool)));
                continue;
            }
            let (functions, working_set) = self.called(setting);
            pools.push(format!("{title} | {working_set:.2} {}", pool_cells(mesh, pool)));
            policies.push(format!("{title} | {working_set:.2} | {functions} {}", self.policy_cells(setting)));
        }
        let tables = [(POOL_HEAD, pools), (FLOOD_HEAD, floods), (POLICY_HEAD, policies)];
        let tables = tables.iter().filter(|(_, rows)| !rows.is_empty());
        tables.map(|(head, rows)| format!("{head}\n{}\n", rows.join("\n"))).collect::<Vec<_>>().join("\n")
    }

    /// The mesh of each row.
    fn settings(&self) -> Vec<Setting> {
        let mut settings = Vec::new();
        for &kind in &self.kinds {
            for &nodes in &self.nodes {
                match kind {
                    Kind::Flood => {
                        let seconds = self.seconds.min(FLOOD_NODE_SECONDS / nodes as u64);
                        settings.push(Setting { seconds, ..self.setting(kind, nodes, 2 * nodes) });
                    }
                    _ => settings.extend(self.working_sets.iter().map(|times| self.sized(kind, nodes, *times))),
                }
            }
        }
        settings
    }

    fn setting(&self, kind: Kind, nodes: usize, actions: usize) -> Setting {
        let calls_per_s = self.calls_per_node_s * nodes as u64;
        let load = match kind {
            Kind::Azure => Load::Azure { actions, calls_per_s },
            Kind::Zipf => Load::Zipf { actions, calls_per_s },
            Kind::Flood => Load::Flood { actions, calls_per_s },
        };
        let (memory_mb, seconds) = (Some(self.memory_mb), self.seconds);
        Setting { load, memory_mb, packs_gossip: false, warm_up_s: 0, seconds, ..Setting::new(nodes, 0, self.seed) }
    }

    /// Bisects for the number of functions whose working set comes closest, since not every function is called.
    fn sized(&self, kind: Kind, nodes: usize, working_set: f64) -> Setting {
        let held = working_set * (self.memory_mb * nodes as u64) as f64 / 12.0;
        let (mut least, mut most) = (held / 2.0, held * MOST_UNCALLED);
        let mut closest = (f64::MAX, 0);
        while most / least > 1.01 {
            let actions = (least * most).sqrt();
            let (_, reached) = self.called(&self.setting(kind, nodes, actions as usize));
            if (reached - working_set).abs() < closest.0 {
                closest = ((reached - working_set).abs(), actions as usize);
            }
            (least, most) = if reached < working_set { (actions, most) } else { (least, actions) };
        }
        self.setting(kind, nodes, closest.1)
    }

    /// The number of functions that are called, and their working set as a multiple of the memory.
    fn called(&self, setting: &Setting) -> (usize, f64) {
        let mut workload = Workload::new(setting);
        let calls = workload.calls_until(self.seconds * SECOND);
        let called: BTreeSet<usize> = calls.iter().map(|(_, call)| call.action).collect();
        let held_mb: u64 = called.iter().map(|action| workload.actions[*action].paused_mb).sum();
        (called.len(), held_mb as f64 / (self.memory_mb * setting.nodes as u64) as f64)
    }

    fn policy_cells(&self, setting: &Setting) -> String {
        let mut workload = Workload::new(setting);
        let calls = workload.calls_until(self.seconds * SECOND);
        let trace = Trace::new(&workload.actions, &calls);
        let started = |policy| trace.cold_starts(policy, self.memory_mb * setting.nodes as u64);
        let default = started(Policy::Default);
        let others = [Policy::TenMinutes, Policy::Lru, Policy::Offline].map(started);
        let others = others.map(|other| format!("{other} ({})", ratio(other as f64, default as f64)));
        format!("| {default} | {} |", others.join(" | "))
    }
}

fn pool_cells(mesh: &Report, pool: &Report) -> String {
    format!(
        "| {} | {}, {} | {} | {:.0}, {:.0} | {} | {}, {} | {}, {} |",
        mesh.arrived,
        mesh.started,
        pool.started,
        ratio(mesh.started as f64, pool.started as f64),
        mesh.waited_ms(990),
        pool.waited_ms(990),
        ratio(mesh.waited_ms(990), pool.waited_ms(990)),
        refused(mesh),
        refused(pool),
        mesh.refused_beside_idle,
        pool.refused_beside_idle,
    )
}

fn flood_cells(mesh: &Report, pool: &Report) -> String {
    let runs = |report: &Report| report.served.values().sum::<u64>();
    format!(
        "| {} | {} | {}, {} | {:.0}, {:.0} | {} | {}, {} |",
        mesh.seconds,
        mesh.arrived,
        refused(mesh),
        refused(pool),
        mesh.waited_ms(990),
        pool.waited_ms(990),
        (FLOOD_RUNS_US + START_US * 3 / 2) / MS,
        runs(mesh),
        runs(pool),
    )
}

/// Includes calls that got no answer at all. None of these has a wait, so the p99 leaves them out.
fn refused(report: &Report) -> u64 {
    report.arrived - report.answered
}

fn ratio(of: f64, to: f64) -> String {
    if to > 0.0 { format!("{:.2}", of / to) } else { String::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_functions_that_are_called_hold_the_working_set() {
        let pressure = Pressure { nodes: vec![3], kinds: vec![Kind::Azure, Kind::Zipf], ..Pressure::default() };
        for (setting, wanted) in pressure.settings().iter().zip(pressure.working_sets.iter().cycle()) {
            let (_, reached) = pressure.called(setting);
            assert!((reached / wanted - 1.0).abs() < 0.05, "{reached} for {wanted}: {setting:?}");
        }
    }

    #[test]
    fn each_load_has_its_rows() {
        let tables = Pressure { nodes: vec![2], working_sets: vec![0.5], seconds: 20, ..Pressure::default() }.tables();
        let rows = |load| tables.lines().filter(|row| row.starts_with(load)).count();
        assert_eq!(["| Azure", "| Zipf", "| beside a flood"].map(rows), [2, 2, 1], "{tables}");
    }
}
