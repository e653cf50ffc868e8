//! Derives the faults of a run from a seed. The plan is denser than that of `embermesh chaos run`, adds reordering,
//! and never lets one fault hide the effect of another.

use std::collections::BTreeSet;
use std::time::Duration;

use embermesh::chaos::scenario::{Fault, How, Kind, Span, Way};
use embermesh_node::faults::Rng;

use crate::NODES;
use crate::packets::{HELD_MS, Impairment};

/// The time before the first fault, in which containers start and leases are granted.
const WARM_UP_MS: u64 = 4_000;
/// The time after the last fault.
const COOL_DOWN_MS: u64 = 1_000;
const LASTS_MS: [u64; 2] = [1_500, 4_500];
/// A stopped node has to outlast its leases, of 1 s.
const STOPPED_MS: [u64; 2] = [2_000, 4_500];
/// From the beginning of one fault to that of the next.
const GAP_MS: [u64; 2] = [900, 2_500];
/// A killed node serves again within this time.
const RECOVERY_MS: u64 = 3_000;
/// The drift is large enough to measure and small enough for the mesh to tolerate.
const DRIFT_PPM: [u64; 2] = [3_000, 10_000];
/// After this many conflicting candidates a fault is postponed.
const TRIES: usize = 50;

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Planned {
    /// The nearest fault that a scenario can express. Reordering appears as a delay.
    pub(crate) fault: Fault,
    /// Set if the fault sends packets through the queues.
    pub(crate) impairment: Option<Impairment>,
}

/// Each round of the plan has one fault of each sort.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sort {
    CutBothWays,
    CutOneWay,
    Delay,
    Lose,
    Reorder,
    Stop,
    Kill,
    Drift,
    Fill,
    KillContainer,
    PauseContainer,
    StallEngine,
}

impl Sort {
    const ALL: [Self; 12] = [
        Self::CutBothWays,
        Self::CutOneWay,
        Self::Delay,
        Self::Lose,
        Self::Reorder,
        Self::Stop,
        Self::Kill,
        Self::Drift,
        Self::Fill,
        Self::KillContainer,
        Self::PauseContainer,
        Self::StallEngine,
    ];
}

/// Returns the faults in the order of their beginnings. Only Docker has a socket to stall.
pub(crate) fn plan(seed: u64, length: Duration, docker: bool) -> Vec<Planned> {
    let mut rng = Rng::new(seed);
    let last_end = u64::try_from(length.as_millis()).unwrap().saturating_sub(COOL_DOWN_MS);
    let sorts: Vec<Sort> = Sort::ALL.into_iter().filter(|sort| docker || *sort != Sort::StallEngine).collect();
    // Leave time for one fault of each sort and for two postponements.
    let room = last_end.saturating_sub(WARM_UP_MS + LASTS_MS[1]);
    let gap = (room / (sorts.len() as u64 + 2)).clamp(GAP_MS[0], GAP_MS[1]);
    let (mut faults, mut deck, mut at) = (Vec::new(), Vec::new(), WARM_UP_MS);
    while at + LASTS_MS[1] <= last_end {
        if deck.is_empty() {
            deck.clone_from(&sorts);
            rng.shuffle(&mut deck);
        }
        let Some(sort) = deck.pop() else { break };
        match (0..TRIES).map(|_| fault(&mut rng, sort, at)).find(|new| fits(&faults, &new.fault)) {
            Some(found) => faults.push(found),
            // Try this sort again later in the round.
            None if !deck.is_empty() => deck.insert(deck.len() - 1, sort),
            None => deck.push(sort),
        }
        at += gap - rng.between(0, gap / 4);
    }
    faults
}

/// The sender and receiver of each affected link, as node numbers.
pub(crate) fn links(fault: &Fault) -> Vec<(usize, usize)> {
    let pairs = (1..=NODES).flat_map(|sender| (1..=NODES).map(move |receiver| (sender, receiver)));
    pairs.filter(|(sender, receiver)| fault.affects_link(&node_id(*sender), &node_id(*receiver))).collect()
}

fn node_id(n: usize) -> String {
    format!("n{n}")
}

fn fault(rng: &mut Rng, sort: Sort, at_ms: u64) -> Planned {
    let mut all: Vec<String> = (1..=NODES).map(node_id).collect();
    rng.shuffle(&mut all);
    let several = if sort == Sort::CutBothWays { rng.between(1, 2) as usize } else { 1 };
    let (nodes, others) = all.split_at(several);
    let peers = if rng.fraction() < 0.3 { &others[..1] } else { others };
    let one_way = if rng.fraction() < 0.5 { Way::Send } else { Way::Receive };
    let any_way = if rng.fraction() < 0.5 { Way::Both } else { one_way };
    let on_node = |kind| Fault::new(kind, Span::ms(at_ms), Span::ms(0), nodes.to_vec());
    let on_links = |kind, way| Fault { from: peers.to_vec(), way: Some(way), ..on_node(kind) };
    // A single node may have no container at that moment.
    let on_container =
        |how| Fault { how: Some(how), nodes: (1..=NODES).map(node_id).collect(), ..on_node(Kind::Engine) };
    let mut impairment = None;
    let mut fault = match sort {
        Sort::CutBothWays => on_links(Kind::Partition, Way::Both),
        Sort::CutOneWay => on_links(Kind::Partition, one_way),
        Sort::Delay => {
            let delay = Span::ms(rng.between(20, 400));
            impairment = Some(Impairment::Delay(delay.0));
            Fault { delay: Some(delay), ..on_links(Kind::Delay, any_way) }
        }
        Sort::Lose => {
            let share = rng.between(20, 60) as f64 / 100.0;
            impairment = Some(Impairment::Lose(share));
            Fault { loss: Some(share), ..on_links(Kind::Loss, any_way) }
        }
        Sort::Reorder => {
            impairment = Some(Impairment::Reorder(rng.between(25, 50) as f64 / 100.0));
            Fault { delay: Some(Span::ms(HELD_MS[1])), ..on_links(Kind::Delay, any_way) }
        }
        Sort::Stop => on_node(Kind::Stop),
        Sort::Kill => on_node(Kind::Kill),
        Sort::Drift => {
            let ppm = rng.between(DRIFT_PPM[0], DRIFT_PPM[1]) as i64;
            Fault { ppm: Some(if rng.fraction() < 0.5 { ppm } else { -ppm }), ..on_node(Kind::Clock) }
        }
        Sort::Fill => on_node(Kind::Disk),
        Sort::KillContainer => on_container(How::Kill),
        Sort::PauseContainer => on_container(How::Pause),
        Sort::StallEngine => Fault { how: Some(How::Stall), ..on_node(Kind::Engine) },
    };
    let [shortest, longest] = if sort == Sort::Stop { STOPPED_MS } else { LASTS_MS };
    fault.lasts = Span::ms(rng.between(shortest, longest));
    Planned { fault, impairment }
}

/// Whether the effect of every fault stays observable when `new` is added.
fn fits(planned: &[Planned], new: &Fault) -> bool {
    let over_ms = |fault: &Fault| fault.ends().as_ms() + if fault.makes_unavailable() { RECOVERY_MS } else { 0 };
    let overlaps = |old: &Fault| old.at.as_ms() < over_ms(new) && new.at.as_ms() < over_ms(old);
    !planned.iter().any(|Planned { fault: old, .. }| overlaps(old) && (hides(old, new) || hides(new, old)))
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
    let lasts = Duration::from_secs(crate::run::SECONDS);
    for (seed, docker) in (0..200).flat_map(|seed| [(seed, false), (seed, true)]) {
        let faults = plan(seed, lasts, docker);
        assert_eq!(faults, plan(seed, lasts, docker));
        assert_ne!(faults, plan(seed + 1, lasts, docker));
        let sorts = Sort::ALL.len() - usize::from(!docker);
        let sort_of = |Planned { fault, impairment }: &Planned| {
            let one_way_cut = fault.kind == Kind::Partition && fault.way != Some(Way::Both);
            (
                fault.kind,
                fault.how.map(|how| how as u8),
                one_way_cut,
                matches!(impairment, Some(Impairment::Reorder(_))),
            )
        };
        let sorts_made = faults.iter().map(sort_of).collect::<BTreeSet<_>>().len();
        assert_eq!(sorts_made, sorts, "seed {seed}: {faults:#?}");
        assert!(faults.iter().all(|planned| planned.fault.ends().0 <= lasts), "seed {seed}");
    }
}
