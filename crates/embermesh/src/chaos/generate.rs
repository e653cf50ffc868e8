//! Derives a scenario from a seed. The requested fault kinds take turns in random order.
//!
//! People keep seeds, so the order and the ranges of the random draws must not change.

use std::time::{SystemTime, UNIX_EPOCH};

use embermesh_node::config::EngineKind;
use embermesh_node::operate::faults::Rng;

use super::scenario::{Expect, Fault, How, Kind, MeshPlan, Scenario, Span, Way, Workload};

const TIMING: FaultTiming = FaultTiming { warm_up_ms: 3_000, gap_ms: [1_500, 5_000], postpones: false };
/// The time after the last fault.
const COOL_DOWN_MS: u64 = 1_000;
const LASTS_MS: [u64; 2] = [1_500, 5_000];
/// A stopped node has to outlast its leases.
const STOPPED_MS: [u64; 2] = [2_000, 5_000];
/// The largest drift that the mesh promises to tolerate.
const MAX_DRIFT_PPM: u64 = 10_000;
/// A killed or stopped node gets this long to recover before it must apply a fault.
const RECOVERY_MS: u64 = 1_000;
/// After this many conflicting candidates a fault is skipped or postponed.
const TRIES: usize = 20;

/// When the faults of a schedule begin.
#[derive(Debug)]
pub struct FaultTiming {
    /// The time before the first fault, in which containers start and leases are granted.
    pub warm_up_ms: u64,
    /// From the beginning of one fault to that of the next.
    pub gap_ms: [u64; 2],
    /// Whether a kind that does not fit gets another turn in the same round.
    pub postpones: bool,
}

pub(crate) struct Options {
    pub(crate) nodes: u32,
    pub(crate) duration: Span,
    pub(crate) kinds: Vec<Kind>,
    pub(crate) seed: u64,
    pub(crate) engine: EngineKind,
}

impl Options {
    pub(crate) fn without_faults(&self) -> Scenario {
        Scenario {
            duration: self.duration,
            seed: self.seed,
            mesh: MeshPlan { nodes: self.nodes, engine: self.engine, ..MeshPlan::default() },
            workload: Workload::default(),
            expect: Expect::default(),
            faults: Vec::new(),
        }
    }
}

/// A fresh seed that is short enough to type.
pub(super) fn random_seed() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::from(since.subsec_nanos() ^ std::process::id()) % 1_000_000
}

/// The same options give the same scenario.
pub(crate) fn scenario(options: &Options) -> Scenario {
    let calm = options.without_faults();
    let (_, faults) = schedule(&calm, &options.kinds, &TIMING, |rng, kind, at, earlier| {
        Some(random_fault(rng, kind, at, &calm)).filter(|new| fits(earlier, new, options.nodes as usize))
    });
    Scenario { faults, ..calm }
}

/// Fills the scenario's duration with rounds in which each of `kinds` has one turn. `propose` gets the kind, its time
/// and the earlier faults, and returns `None` for a conflict. Returns the kind of each fault, and the faults.
pub fn schedule<K: Copy>(
    scenario: &Scenario,
    kinds: &[K],
    timing: &FaultTiming,
    propose: impl Fn(&mut Rng, K, u64, &[Fault]) -> Option<Fault>,
) -> (Vec<K>, Vec<Fault>) {
    let mut rng = Rng::new(scenario.seed);
    let last_end = scenario.duration.as_ms().saturating_sub(COOL_DOWN_MS);
    let (mut chosen, mut faults, mut round, mut at) = (Vec::new(), Vec::new(), Vec::new(), timing.warm_up_ms);
    while at + LASTS_MS[0] <= last_end {
        if round.is_empty() {
            round = kinds.to_vec();
            rng.shuffle(&mut round);
        }
        let Some(kind) = round.pop() else { break };
        let mut candidates = (0..TRIES).filter_map(|_| propose(&mut rng, kind, at, &faults));
        if let Some(fault) = candidates.find(|fault| fault.ends().as_ms() <= last_end) {
            chosen.push(kind);
            faults.push(fault);
        } else if timing.postpones {
            round.insert(round.len().saturating_sub(1), kind);
        }
        at += rng.between(timing.gap_ms[0], timing.gap_ms[1]);
    }
    (chosen, faults)
}

/// At most half of the nodes may be unavailable at a time. No node gets two conflicting faults. An unavailable node
/// gets no fault that it must apply itself.
fn fits(faults: &[Fault], new: &Fault, nodes: usize) -> bool {
    let conflicts = |f: &Fault| f.excludes(new) && f.overlaps(new) && f.nodes.iter().any(|n| new.nodes.contains(n));
    if faults.iter().any(conflicts) {
        return false;
    }
    if !new.is_exclusive() {
        let away = |f: &&Fault| f.makes_unavailable() && new.at.as_ms() < f.ends().as_ms() + RECOVERY_MS;
        return !faults.iter().filter(away).any(|f| f.nodes.iter().any(|node| new.involves(node)));
    }
    let away = faults.iter().filter(|f| f.makes_unavailable() && f.overlaps(new)).count();
    !new.makes_unavailable() || away < nodes.div_ceil(2).max(2) - 1
}

/// A fault of this kind that begins `at` milliseconds into the scenario.
pub fn random_fault(rng: &mut Rng, kind: Kind, at: u64, scenario: &Scenario) -> Fault {
    let (ids, engine) = (scenario.node_ids(), scenario.mesh.engine);
    let range = if kind == Kind::Stop { STOPPED_MS } else { LASTS_MS };
    let mut all = ids.clone();
    rng.shuffle(&mut all);
    // A partition may cut off up to half of the nodes.
    let several = if kind == Kind::Partition { rng.between(1, (ids.len() as u64 / 2).max(1)) } else { 1 };
    let nodes: Vec<String> = all.iter().take(several as usize).cloned().collect();
    let one_link = kind.is_link_fault() && rng.fraction() < 0.3;
    let from = if one_link { all.iter().skip(several as usize).take(1).cloned().collect() } else { Vec::new() };
    let ways = [Way::Both, Way::Both, Way::Send, Way::Receive];
    let lasts = Span::ms(rng.between(range[0], range[1]));
    let way = rng.pick(&ways).copied().filter(|_| kind.is_link_fault());
    let mut fault = Fault { from, way, ..Fault::new(kind, Span::ms(at), lasts, nodes) };
    match kind {
        Kind::Delay => fault.delay = Some(Span::ms(rng.between(20, 400))),
        Kind::Loss => {
            fault.loss = Some(rng.between(5, 60) as f64 / 100.0);
            fault.duplicate = Some(rng.between(0, 30) as f64 / 100.0);
        }
        Kind::Clock => {
            let ppm = rng.between(1_000, MAX_DRIFT_PPM) as i64;
            fault.ppm = Some(if rng.fraction() < 0.5 { ppm } else { -ppm });
        }
        Kind::Engine => {
            let ways = [How::Stall, How::Kill, How::Pause];
            fault.how =
                Some(if engine == EngineKind::Docker { *rng.pick(&ways).unwrap_or(&How::Stall) } else { How::Stall });
            if fault.is_container_fault() {
                // A single node may have no container at that moment.
                fault.nodes = ids;
            }
        }
        Kind::Kill | Kind::Stop | Kind::Partition | Kind::Disk => {}
    }
    fault
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::ValueEnum as _;

    use super::*;

    fn options(seed: u64) -> Options {
        let kinds = Kind::value_variants().to_vec();
        Options { nodes: 5, duration: Span::ms(120_000), kinds, seed, engine: EngineKind::Process }
    }

    #[test]
    fn the_same_seed_makes_the_same_faults_and_another_seed_other_faults() {
        assert_eq!(scenario(&options(7)), scenario(&options(7)));
        assert_ne!(scenario(&options(7)).faults, scenario(&options(8)).faults);
    }

    #[test]
    fn a_seed_makes_the_same_faults_in_every_release() {
        let faults = scenario(&Options { nodes: 3, duration: Span::ms(20_000), ..options(7) }).faults;
        let summary = |f: &Fault| format!("{} {} at {} for {}", f.kind.name(), f.nodes.join(","), f.at, f.lasts);
        assert_eq!(
            faults.iter().map(summary).collect::<Vec<_>>(),
            [
                "disk n3 at 3s for 3503ms",
                "delay n2 at 6883ms for 4482ms",
                "kill n1 at 8979ms for 3446ms",
                "clock n3 at 12568ms for 2544ms",
                "partition n2 at 14295ms for 2367ms",
                "engine n3 at 16673ms for 2295ms"
            ]
        );
    }

    #[test]
    fn every_seed_makes_a_scenario_that_is_possible_and_has_every_kind() {
        for seed in 0..200 {
            let scenario = scenario(&options(seed));
            assert_eq!(scenario.problems(), Vec::<String>::new(), "seed {seed}");
            for kind in Kind::value_variants() {
                assert!(scenario.faults.iter().any(|f| f.kind == *kind), "seed {seed} has no {}", kind.name());
            }
            assert!(scenario.faults.len() >= 25, "seed {seed} has {}", scenario.faults.len());
        }
    }

    #[test]
    fn no_seed_plans_a_fault_that_an_agent_is_to_make_while_it_is_away() {
        for seed in 0..200 {
            let faults = scenario(&options(seed)).faults;
            let away = |node: &String, at: Span| {
                let away = faults.iter().filter(|f| f.makes_unavailable() && f.nodes.contains(node));
                away.into_iter().any(|f| f.at <= at && at < f.ends())
            };
            for fault in faults.iter().filter(|f| !f.is_exclusive()) {
                let ends = fault.nodes.iter().chain(&fault.from);
                assert!(!ends.into_iter().any(|node| away(node, fault.at)), "seed {seed}: {fault:?}");
            }
        }
    }

    #[test]
    fn with_docker_seeds_also_kill_and_pause_containers_and_with_processes_none_does() {
        let of =
            |engine| -> Vec<Scenario> { (0..20).map(|seed| scenario(&Options { engine, ..options(seed) })).collect() };
        let does = |scenarios: &[Scenario], how: How| {
            scenarios.iter().flat_map(|scenario| &scenario.faults).any(|fault| fault.how == Some(how))
        };
        let (docker, process) = (of(EngineKind::Docker), of(EngineKind::Process));
        for scenario in &docker {
            assert_eq!(scenario.problems(), Vec::<String>::new(), "seed {}", scenario.seed);
        }
        assert!(does(&docker, How::Stall) && does(&docker, How::Kill) && does(&docker, How::Pause));
        assert!(does(&process, How::Stall) && !does(&process, How::Kill) && !does(&process, How::Pause));
    }

    #[test]
    fn a_scenario_is_read_as_it_was_written() {
        let scenario = scenario(&options(3));
        assert_eq!(Scenario::parse(&scenario.to_toml().unwrap()).unwrap(), scenario);
    }
}
