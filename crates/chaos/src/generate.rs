//! Derives a scenario from a seed. The requested fault kinds take turns in random order.
//!
//! People keep seeds, so the order and the ranges of the random draws must not change.

use std::time::{SystemTime, UNIX_EPOCH};

use embermesh_core::quota::Limit;
use embermesh_host::rng::Rng;
use embermesh_node::config::{ByteSize, EngineKind};
use embermesh_types::fault_api::{Message, Moment};

use crate::fault::{Fault, How, Kind, Way};
use crate::scenario::{Action, Scenario, Span};
use crate::validate::RELEARNS_WITHIN;

/// The kinds of a run that names none. A longer list would change what each seed means.
pub const DEFAULT_KINDS: [Kind; 8] =
    [Kind::Kill, Kind::Stop, Kind::Partition, Kind::Delay, Kind::Loss, Kind::Engine, Kind::Clock, Kind::Disk];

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
/// How long a node stays sick after the mesh should have noticed, and the time until the next falls sick.
const JUDGED_MS: u64 = 6_000;
const RECOVERY_FROM_SICKNESS_MS: u64 = 7_000;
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

#[derive(Clone, Copy)]
enum Sort {
    Plain,
    AtMoment,
    Everywhere,
}

/// A fresh seed that is short enough to type.
pub fn random_seed() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::from(since.subsec_nanos() ^ std::process::id()) % 1_000_000
}

/// Adds faults of these kinds. With `all_sorts`, some of them come at a moment, and some kill every node.
pub fn scenario(mut calm: Scenario, kinds: &[Kind], all_sorts: bool) -> Scenario {
    let further = [
        (Kind::Kill, Sort::AtMoment),
        (Kind::Stop, Sort::AtMoment),
        (Kind::Partition, Sort::AtMoment),
        (Kind::Kill, Sort::Everywhere),
        (Kind::Message, Sort::Everywhere),
    ];
    let further = further.into_iter().filter(|(kind, _)| all_sorts && kinds.contains(kind));
    let sick = if kinds.contains(&Kind::Sick) { sicknesses(&mut calm) } else { Vec::new() };
    let others = kinds.iter().filter(|kind| **kind != Kind::Sick);
    let sorts: Vec<_> = others.map(|kind| (*kind, Sort::Plain)).chain(further).collect();
    let timing = FaultTiming { postpones: all_sorts, ..TIMING };
    let (_, mut faults) = schedule(&calm, &sorts, &timing, |rng, (kind, sort), at, earlier| {
        let plain = random_fault(rng, kind, at, &calm);
        let fault = match sort {
            Sort::Plain => plain,
            Sort::AtMoment => Fault { on: rng.pick(&Moment::USUAL).copied(), from: Vec::new(), way: None, ..plain },
            Sort::Everywhere => Fault { nodes: calm.node_ids(), ..plain },
        };
        [earlier, &sick].iter().all(|faults| fits(faults, &fault, calm.mesh.nodes as usize)).then_some(fault)
    });
    faults.extend(sick);
    faults.sort_by_key(|fault| fault.at);
    Scenario { faults, ..calm }
}

/// One sick node after the other, each for long enough to be judged. The workload gets limits, since those need a home.
fn sicknesses(scenario: &mut Scenario) -> Vec<Fault> {
    if scenario.workload.limits.is_empty() && scenario.workload.trace.is_none() {
        scenario.workload.limits.insert(Limit::ConcurrentInvocations.name().to_owned(), 500);
        let single = Action { name: "single".to_owned(), concurrency: 4, ms: [1, 10], ..Action::default() };
        scenario.workload.actions.push(Action { instances: Some(1), ..single });
    }
    let (mut rng, lasts_ms) = (Rng::new(!scenario.seed), scenario.noticed_within().as_ms() + JUDGED_MS);
    let begins = (TIMING.warm_up_ms..).step_by((lasts_ms + RECOVERY_FROM_SICKNESS_MS) as usize);
    let begins = begins.take_while(|at| at + lasts_ms + COOL_DOWN_MS <= scenario.duration.as_ms());
    let mut hows = Kind::Sick.variants().to_vec();
    rng.shuffle(&mut hows);
    let sick = |(at, how)| sickness(&mut rng, how, [at, lasts_ms], scenario.node_ids());
    begins.zip(hows.into_iter().cycle()).map(sick).collect()
}

/// A fault that makes one of the nodes sick in that way.
pub fn sickness(rng: &mut Rng, how: How, [at_ms, lasts_ms]: [u64; 2], mut nodes: Vec<String>) -> Fault {
    rng.shuffle(&mut nodes);
    let from = nodes.drain(1..).take(usize::from(how == How::Link)).collect();
    Fault { how: Some(how), from, ..Fault::new(Kind::Sick, Span::ms(at_ms), Span::ms(lasts_ms), nodes) }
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
    let is_relearning = |f: &Fault| f.kind == Kind::Wipe && new.at.0 < f.ends().0 + RELEARNS_WITHIN.0;
    if faults.iter().any(conflicts) || new.kind == Kind::Wipe && faults.iter().any(is_relearning) {
        return false;
    }
    let away = |f: &&Fault| f.makes_unavailable() && new.at.as_ms() < f.ends().as_ms() + RECOVERY_MS;
    let is_applied_by_agent = !new.is_exclusive() || new.on.is_some();
    if is_applied_by_agent && faults.iter().filter(away).any(|f| f.nodes.iter().any(|node| new.involves(node))) {
        return false;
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
        Kind::Message => return on_messages(rng, fault),
        Kind::Memory => fault.memory = Some(ByteSize::mib(128 * rng.between(4, 8))),
        Kind::Update => fault.action = rng.pick(&scenario.workload.actions).map(|action| action.name.clone()),
        Kind::Kill
        | Kind::Stop
        | Kind::Partition
        | Kind::Disk
        | Kind::Wipe
        | Kind::Intent
        | Kind::Sick
        | Kind::Server => {}
    }
    fault
}

/// Draws what a `message` fault does.
pub fn on_messages(rng: &mut Rng, fault: Fault) -> Fault {
    let (how, share) = (rng.pick(Kind::Message.variants()).copied(), Some(rng.between(20, 100) as f64 / 100.0));
    let fault =
        Fault { how, share, messages: Message::ALL.into_iter().filter(|_| rng.fraction() < 0.6).collect(), ..fault };
    match how {
        Some(How::Throttle) => Fault { bandwidth: format!("{}KiB", rng.between(1, 4)).parse().ok(), ..fault },
        _ => {
            Fault { delay: Some(Span::ms(rng.between(1, 500))), jitter: Some(Span::ms(rng.between(0, 1_000))), ..fault }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn drawn(seed: u64) -> Scenario {
        scenario(Scenario::calm(Span::ms(120_000), seed), &DEFAULT_KINDS, false)
    }

    #[test]
    fn with_all_sorts_every_seed_is_possible_has_every_kind_and_is_read_as_it_was_written() {
        for seed in 0..100 {
            let all = scenario(Scenario::calm(Span::ms(120_000), seed), &Vec::from_iter(Kind::all()), true);
            assert_eq!(all.problems(), [""; 0], "seed {seed}");
            assert!(Kind::all().all(|kind| all.faults.iter().any(|f| f.kind == kind)), "seed {seed}");
            assert!(
                all.faults.iter().any(|f| f.on.is_some())
                    && all.faults.iter().any(|f| f.kind == Kind::Kill && f.nodes.len() == 5)
            );
            assert_eq!(Scenario::parse(&all.to_toml().unwrap()).unwrap(), all);
        }
    }

    #[test]
    fn sick_nodes_come_in_every_way_and_beside_other_faults() {
        for (seed, kinds) in (0..50).flat_map(|seed| [(seed, &[Kind::Sick][..]), (seed, &[Kind::Kill, Kind::Sick])]) {
            let drawn = scenario(Scenario::calm(Span::ms(110_000), seed), kinds, false);
            assert_eq!(drawn.problems(), [""; 0], "seed {seed}");
            assert!(Kind::Sick.variants().iter().all(|how| drawn.faults.iter().any(|f| f.how == Some(*how))));
        }
    }

    #[test]
    fn the_same_seed_makes_the_same_faults_and_another_seed_other_faults() {
        assert_eq!(drawn(7), drawn(7));
        assert_ne!(drawn(7).faults, drawn(8).faults);
    }

    #[test]
    fn a_seed_makes_the_same_faults_in_every_release() {
        let faults =
            scenario(Scenario::calm(Span::ms(20_000), 7).with("mesh.nodes", "3").unwrap(), &DEFAULT_KINDS, false)
                .faults;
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
            let scenario = drawn(seed);
            assert_eq!(scenario.problems(), Vec::<String>::new(), "seed {seed}");
            for kind in &DEFAULT_KINDS {
                assert!(scenario.faults.iter().any(|f| f.kind == *kind), "seed {seed} has no {}", kind.name());
            }
            assert!(scenario.faults.len() >= 25, "seed {seed} has {}", scenario.faults.len());
        }
    }

    #[test]
    fn no_seed_plans_a_fault_that_an_agent_is_to_make_while_it_is_away() {
        for seed in 0..200 {
            let faults = drawn(seed).faults;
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
        let of = |engine| -> Vec<Scenario> {
            (0..20)
                .map(|seed| scenario(drawn(seed).with("mesh.engine", engine).unwrap(), &DEFAULT_KINDS, false))
                .collect()
        };
        let does = |scenarios: &[Scenario], how: How| {
            scenarios.iter().flat_map(|scenario| &scenario.faults).any(|fault| fault.how == Some(how))
        };
        let (docker, process) = (of("docker"), of("process"));
        for scenario in &docker {
            assert_eq!(scenario.problems(), Vec::<String>::new(), "seed {}", scenario.seed);
        }
        assert!(does(&docker, How::Stall) && does(&docker, How::Kill) && does(&docker, How::Pause));
        assert!(does(&process, How::Stall) && !does(&process, How::Kill) && !does(&process, How::Pause));
    }
}
