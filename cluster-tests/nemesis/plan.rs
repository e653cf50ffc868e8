//! Narrows the faults of `embermesh chaos run` to those with a measurable effect, and adds reordering.

use embermesh_chaos::fault::{Fault, How, Kind, Way};
use embermesh_chaos::generate::{FaultTiming, random_fault, schedule};
use embermesh_chaos::scenario::{Scenario, Span};
use embermesh_host::rng::Rng;
use embermesh_node::config::EngineKind;

use crate::NODES;
use crate::packets::{HELD_MS, Impairment};

/// A run of the default length has time for each variant, and for some postponements.
const TIMING: FaultTiming = FaultTiming { warm_up_ms: 4_000, gap_ms: [1_700, 2_400], postpones: true };
/// A killed node serves again within this time.
const RECOVERY_MS: u64 = 3_000;
/// A smaller drift or loss may not show in a few seconds.
const MIN_DRIFT_PPM: i64 = 3_000;
const MIN_LOSS: f64 = 0.2;

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Planned {
    /// The nearest fault that a scenario can express. Reordering appears as a delay.
    pub(crate) fault: Fault,
    /// Set if the fault sends packets through the queues.
    pub(crate) impairment: Option<Impairment>,
}

/// Each round of the plan has one fault of each variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Variant {
    Plain(Kind),
    OneWayPartition,
    Reorder,
    Engine(How),
}

/// Returns the faults in the order of their beginnings.
pub(crate) fn plan(scenario: &Scenario) -> Vec<Planned> {
    let plain = [Kind::Partition, Kind::Delay, Kind::Loss, Kind::Stop, Kind::Kill, Kind::Clock, Kind::Disk];
    let mut variants = vec![Variant::OneWayPartition, Variant::Reorder];
    variants.extend(plain.map(Variant::Plain).into_iter().chain([How::Kill, How::Pause].map(Variant::Engine)));
    // Only Docker has a socket to stall.
    variants.extend((scenario.mesh.engine == EngineKind::Docker).then_some(Variant::Engine(How::Stall)));
    let (variants, faults) = schedule(scenario, &variants, &TIMING, |rng, variant, at, earlier| {
        Some(fault(rng, variant, at, scenario)).filter(|new| fits(earlier, new))
    });
    let mut rng = Rng::new(scenario.seed);
    let planned = variants.into_iter().zip(faults).map(|(variant, fault)| {
        let impairment = match variant {
            Variant::Reorder => Some(Impairment::Reorder(rng.between(25, 50) as f64 / 100.0)),
            _ => fault.loss.map(Impairment::Lose).or(fault.delay.map(|delay| Impairment::Delay(delay.0))),
        };
        Planned { fault, impairment }
    });
    planned.collect()
}

/// The sender and receiver of each affected link, as node numbers.
pub(crate) fn links(fault: &Fault) -> Vec<(usize, usize)> {
    let pairs = (1..=NODES).flat_map(|sender| (1..=NODES).map(move |receiver| (sender, receiver)));
    pairs.filter(|(sender, receiver)| fault.affects_link(&format!("n{sender}"), &format!("n{receiver}"))).collect()
}

fn fault(rng: &mut Rng, variant: Variant, at: u64, scenario: &Scenario) -> Fault {
    let one_way = rng.pick(&[Way::Send, Way::Receive]).copied();
    let node = vec![scenario.node_ids().remove(rng.below(NODES))];
    let mut random = |kind| random_fault(rng, kind, at, scenario);
    let fault = match variant {
        Variant::Plain(Kind::Partition) => Fault { way: Some(Way::Both), ..random(Kind::Partition) },
        Variant::Plain(kind) => random(kind),
        Variant::OneWayPartition => Fault { way: one_way, ..random(Kind::Partition) },
        Variant::Reorder => Fault { delay: Some(Span::ms(HELD_MS[1])), ..random(Kind::Delay) },
        Variant::Engine(How::Stall) => Fault { how: Some(How::Stall), nodes: node, ..random(Kind::Engine) },
        // A single node may have no container at that moment.
        Variant::Engine(how) => Fault { how: Some(how), nodes: scenario.node_ids(), ..random(Kind::Engine) },
    };
    let ppm = fault.ppm.map(|ppm| ppm.signum() * ppm.abs().max(MIN_DRIFT_PPM));
    Fault { ppm, loss: fault.loss.map(|loss| loss.max(MIN_LOSS)), duplicate: None, ..fault }
}

/// Whether the effect of every fault stays observable when `new` is added.
fn fits(earlier: &[Fault], new: &Fault) -> bool {
    let over_ms = |fault: &Fault| fault.ends().as_ms() + if fault.makes_unavailable() { RECOVERY_MS } else { 0 };
    let overlaps = |old: &Fault| old.at.as_ms() < over_ms(new) && new.at.as_ms() < over_ms(old);
    !earlier.iter().any(|old| overlaps(old) && (hides(old, new) || hides(new, old)))
}

/// Whether `one` would hide the effect of `other` while both are active.
fn hides(one: &Fault, other: &Fault) -> bool {
    match (one.kind.is_link_fault(), other.kind.is_link_fault()) {
        // Packets that a partition drops never reach the other fault.
        (true, true) => one.kind == Kind::Partition && links(other).iter().all(|link| links(one).contains(link)),
        (true, false) => false,
        // A stopped or killed node sends no packets.
        (false, true) => one.makes_unavailable() && (other.nodes.contains(&one.nodes[0]) || other.from == one.nodes),
        (false, false) => !one.is_container_fault() && one.nodes == other.nodes,
    }
}

#[test]
fn every_seed_makes_each_sort_of_fault_and_the_same_seed_the_same_ones() {
    use crate::run::{SECONDS, calm_scenario};
    for (seed, engine) in (0..200).flat_map(|seed| [(seed, EngineKind::Process), (seed, EngineKind::Docker)]) {
        let plan = |seed| plan(&calm_scenario(seed, SECONDS, engine));
        let faults = plan(seed);
        assert_eq!(faults, plan(seed));
        assert_ne!(faults, plan(seed + 1));
        let sorts = if engine == EngineKind::Docker { 12 } else { 11 };
        let sort_of = |Planned { fault, impairment }: &Planned| {
            let one_way_cut = fault.kind == Kind::Partition && fault.way != Some(Way::Both);
            (
                fault.kind,
                fault.how.map(|how| how as u8),
                one_way_cut,
                matches!(impairment, Some(Impairment::Reorder(_))),
            )
        };
        assert_eq!(crate::support::distinct(faults.iter().map(sort_of)), sorts, "seed {seed}: {faults:#?}");
        assert!(faults.iter().all(|planned| planned.fault.ends().as_ms() <= SECONDS * 1_000), "seed {seed}");
    }
}
