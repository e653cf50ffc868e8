//! What one case does. A plan is plain data, so that a failure shrinks to the few operations that matter.

use proptest::prelude::*;
use proptest::sample::Index;

use super::setup::{ACTIONS, SERVICES};

/// How the world of a case is set up.
#[derive(Debug, Clone)]
pub struct Setting {
    /// Seeds the randomness of the network and the engine.
    pub seed: u64,
    pub nodes: usize,
    /// Clock rates in parts per million off the true one, at most ρ either way; repeated over the nodes.
    pub rates: [i64; 3],
    /// The longest that an owner holds a Reserve.
    pub wait_ms: u64,
    /// Every node vetoes every intent that it receives.
    pub always_vetoes: bool,
    /// Nothing is lost, late or broken.
    pub calm: bool,
    /// Namespaces and actions have limits.
    pub limited: bool,
    /// The first actions are services.
    pub has_services: bool,
    /// Containers may swap.
    pub has_swap: bool,
    /// Running containers are charged their use, which each run changes.
    pub has_growth: bool,
    /// All starts are slow, and only the first node has memory to spare.
    pub has_heir: bool,
}

impl Setting {
    pub fn calm(seed: u64) -> Self {
        Self {
            seed,
            nodes: 3,
            rates: [0; 3],
            wait_ms: 1_000,
            always_vetoes: false,
            calm: true,
            limited: false,
            has_services: false,
            has_swap: false,
            has_growth: false,
            has_heir: false,
        }
    }
}

#[derive(Debug, Clone)]
pub struct Plan {
    pub setting: Setting,
    pub ops: Vec<Op>,
}

/// What happens to an activation in a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    Answer,
    /// Longer than the action's time-out.
    TooLong,
    /// The connection breaks.
    Lost,
    /// The first container does not accept the run.
    NeverStartsOnce,
    /// It becomes a stream.
    Streams,
}

#[derive(Debug, Clone)]
pub enum Op {
    Invoke {
        node: usize,
        action: usize,
        large: bool,
        service_ms: u64,
        fate: Fate,
    },
    Cancel {
        nth: usize,
    },
    Advance {
        ms: u64,
    },
    Restart {
        node: usize,
        down_ms: u64,
    },
    Stall {
        node: usize,
        ms: u64,
    },
    Cut {
        a: usize,
        b: usize,
        ms: u64,
    },
    /// A node is cut off from all others, and gossip notices.
    Split {
        node: usize,
        ms: u64,
    },
    /// Steady calls, most of them of one action.
    Traffic {
        action: usize,
        ms: u64,
    },
    /// Gossip at `observer` declares `peer` dead.
    Suspect {
        observer: usize,
        peer: usize,
    },
    /// Gossip delivers the state of the peer's previous incarnation.
    StaleGossip {
        observer: usize,
        peer: usize,
    },
    Kill {
        node: usize,
        nth: usize,
    },
    /// A container of a service is found to have a database outside a volume.
    WriteData {
        node: usize,
        nth: usize,
    },
    Intent {
        node: usize,
        nth: usize,
        pause: bool,
        force: bool,
    },
    /// An operator vetoes an intent that the node has received.
    OperatorVeto {
        node: usize,
    },
    /// A veto that names a wrong round, epoch or container.
    StrayVeto {
        from: usize,
        node: usize,
        nth: usize,
        how: u8,
    },
    Release {
        node: usize,
        nth: usize,
    },
    /// A release of a lease that another holds.
    StrayRelease {
        from: usize,
        node: usize,
    },
    /// A peer from outside takes a lease, then runs and releases with a fence that was never granted.
    UnknownFence {
        node: usize,
        action: usize,
    },
    Update {
        node: usize,
        action: usize,
    },
    Drain {
        node: usize,
        force: bool,
    },
}

/// Uses fixed cases, so that results depend only on the code. `PROPTEST_CASES` and `PROPTEST_RNG_SEED` choose others.
pub fn config() -> ProptestConfig {
    ProptestConfig { failure_persistence: None, max_shrink_iters: 4_000, ..ProptestConfig::default() }
}

pub fn plans() -> impl Strategy<Value = Plan> {
    let rate = prop_oneof![Just(-10_000), Just(0), Just(10_000), -10_000..=10_000i64];
    let nodes = prop_oneof![4 => Just(3usize), 1 => Just(4usize)];
    let setting = (any::<u64>(), nodes, [rate.clone(), rate.clone(), rate], prop::bool::weighted(0.2)).prop_map(
        |(seed, nodes, rates, always_vetoes)| Setting {
            seed,
            nodes,
            rates,
            wait_ms: 200,
            always_vetoes,
            calm: false,
            limited: false,
            has_services: false,
            has_swap: false,
            has_growth: false,
            has_heir: false,
        },
    );
    (setting, prop::collection::vec(op(), 10..120)).prop_map(|(setting, ops)| Plan { setting, ops })
}

/// Faults under steady calls. In half of the cases nodes only restart or are split off, and nothing else goes wrong.
pub fn limited_plans() -> impl Strategy<Value = Plan> {
    let fault = prop_oneof![
        (0..4usize, 300..2_500u64).prop_map(|(node, ms)| Op::Split { node, ms }),
        (0..4usize, 0..1_500u64).prop_map(|(node, down_ms)| Op::Restart { node, down_ms }),
    ];
    let rounds = prop::collection::vec((fault, 100..4_000u64), 1..4);
    (plans(), rounds, 0..ACTIONS, any::<bool>()).prop_map(|(plan, rounds, action, calm)| {
        let mut others = plan.ops.chunks(30).filter(|_| !calm);
        let mut ops = vec![Op::Traffic { action, ms: 1_000 }];
        for (fault, ms) in rounds {
            ops.extend_from_slice(others.next().unwrap_or_default());
            ops.extend([fault, Op::Traffic { action, ms }]);
        }
        Plan { setting: Setting { calm, limited: true, ..plan.setting }, ops }
    })
}

/// Any of the other cases, on nodes with a small swap.
pub fn swap_plans() -> impl Strategy<Value = Plan> {
    prop_oneof![2 => plans(), 1 => stream_plans()]
        .prop_map(|Plan { setting, ops }| Plan { setting: Setting { has_swap: true, ..setting }, ops })
}

pub fn growth_plans() -> impl Strategy<Value = Plan> {
    prop_oneof![2 => plans(), 2 => stream_plans(), 1 => swap_plans()]
        .prop_map(|Plan { setting, ops }| Plan { setting: Setting { has_growth: true, ..setting }, ops })
}

/// Any of the other cases, with a large node that is away at first.
pub fn offer_plans() -> impl Strategy<Value = Plan> {
    prop_oneof![3 => plans(), 1 => stream_plans(), 2 => growth_plans()].prop_map(|Plan { setting, mut ops }| {
        ops.insert(0, Op::Restart { node: 0, down_ms: 2_000 });
        Plan { setting: Setting { has_heir: true, ..setting }, ops }
    })
}

/// Services write databases outside a volume, on nodes with and without swap, and beside a node that takes offers.
pub fn data_plans() -> impl Strategy<Value = Plan> {
    let writes = prop::collection::vec((any::<Index>(), 0..4usize, 0..6usize), 5..30);
    (prop_oneof![plans(), swap_plans(), offer_plans()], writes).prop_map(|(Plan { setting, mut ops }, writes)| {
        for (at, node, nth) in writes {
            ops.insert(at.index(ops.len()), Op::WriteData { node, nth });
        }
        Plan { setting: Setting { has_services: true, ..setting }, ops }
    })
}

/// Most requests to services are streams, of up to a dozen leases' length. A third of the cases have limits.
pub fn stream_plans() -> impl Strategy<Value = Plan> {
    (plans(), prop::bool::weighted(0.33)).prop_map(|(Plan { setting, mut ops }, limited)| {
        for op in &mut ops {
            if let Op::Invoke { action: 0..SERVICES, service_ms, fate, .. } = op
                && *fate != Fate::NeverStartsOnce
            {
                (*fate, *service_ms) =
                    if *service_ms < 8 { (Fate::Answer, *service_ms) } else { (Fate::Streams, *service_ms * 16) };
            }
        }
        Plan { setting: Setting { has_services: true, limited, ..setting }, ops }
    })
}

fn op() -> impl Strategy<Value = Op> {
    let node = 0..4usize;
    let nth = 0..6usize;
    let fate = prop_oneof![
        12 => Just(Fate::Answer),
        1 => Just(Fate::TooLong),
        1 => Just(Fate::Lost),
        1 => Just(Fate::NeverStartsOnce),
    ];
    let service = prop_oneof![4 => 1..20u64, 2 => 20..200u64, 1 => 200..380u64];
    prop_oneof![
        20 => (node.clone(), 0..ACTIONS, any::<bool>(), service, fate)
            .prop_map(|(node, action, large, service_ms, fate)| Op::Invoke { node, action, large, service_ms, fate }),
        16 => prop_oneof![3 => 0..30u64, 3 => 30..300u64, 1 => 300..1500u64].prop_map(|ms| Op::Advance { ms }),
        1 => nth.clone().prop_map(|nth| Op::Cancel { nth }),
        2 => (node.clone(), prop_oneof![0..4u64, 0..400u64]).prop_map(|(node, down_ms)| Op::Restart { node, down_ms }),
        2 => (node.clone(), 1..900u64).prop_map(|(node, ms)| Op::Stall { node, ms }),
        1 => (node.clone(), node.clone(), 1..800u64).prop_map(|(a, b, ms)| Op::Cut { a, b, ms }),
        1 => (node.clone(), node.clone()).prop_map(|(observer, peer)| Op::Suspect { observer, peer }),
        1 => (node.clone(), node.clone()).prop_map(|(observer, peer)| Op::StaleGossip { observer, peer }),
        1 => (node.clone(), nth.clone()).prop_map(|(node, nth)| Op::Kill { node, nth }),
        2 => (node.clone(), nth.clone(), any::<bool>(), prop::bool::weighted(0.2))
            .prop_map(|(node, nth, pause, force)| Op::Intent { node, nth, pause, force }),
        2 => node.clone().prop_map(|node| Op::OperatorVeto { node }),
        2 => (node.clone(), node.clone(), nth.clone(), 0..4u8)
            .prop_map(|(from, node, nth, how)| Op::StrayVeto { from, node, nth, how }),
        1 => (node.clone(), nth).prop_map(|(node, nth)| Op::Release { node, nth }),
        1 => (node.clone(), node.clone()).prop_map(|(from, node)| Op::StrayRelease { from, node }),
        1 => (node.clone(), 0..ACTIONS).prop_map(|(node, action)| Op::UnknownFence { node, action }),
        1 => (node.clone(), 0..ACTIONS).prop_map(|(node, action)| Op::Update { node, action }),
        1 => (node, any::<bool>()).prop_map(|(node, force)| Op::Drain { node, force }),
    ]
}
