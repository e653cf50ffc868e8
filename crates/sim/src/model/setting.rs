//! The model's configurations. Each is small enough to explore completely and lists its coverage goals. A run that
//! misses a goal proves nothing.

use std::sync::Arc;

use embermesh_core::placement::{Constraints, WorkloadKind};
use embermesh_core::{ActionId, ActionSpec, Config, NodeId, Revision};

use crate::effect::{LARGE_MB, PAUSED_MB};

/// The memory of an owner that makes offers: for a running container, a paused one, and the slack of another.
const OFFERING_MB: u64 = 256 + 2 * PAUSED_MB;

/// One configuration. The first node owns the containers; the others have no room for any, except for offers.
#[derive(Debug, Clone)]
pub struct Setting {
    pub name: &'static str,
    pub nodes: usize,
    /// Actions, each with one container of its own.
    pub containers: usize,
    /// The owner's memory holds one running container beside paused ones, and not all of them running.
    pub full: bool,
    /// A paused container is large, so that it has to sleep for another to run.
    pub sleeps: bool,
    /// Containers are charged their use, and all fit while they are small. Any run may take its container to the limit.
    pub grows: bool,
    /// Starts are slow, the owner has too little memory to resume a container beside the paused ones, and its peer has room.
    pub offers: bool,
    pub slots: u32,
    /// How many activations each node accepts, at moments of its choice.
    pub invokes: [u8; 3],
    /// Bodies follow on the lease instead of travelling with the Reserve.
    pub large: bool,
    pub idempotent: bool,
    /// The actions are services, and any run may become a stream.
    pub streams: bool,
    /// Clock rates in parts per million off the true one.
    pub rates: [i64; 3],
    /// Peers veto every intent that they receive.
    pub always_vetoes: bool,
    /// How many deadlines may pass before a message arrives, a call of the engine ends, and a run ends.
    pub delays: Delays,
    /// Gossip may deliver updates at any moment. Otherwise it delivers them whenever time advances.
    pub slow_gossip: bool,
    pub faults: Faults,
    /// Disables the state-space reductions.
    pub unreduced: bool,
    pub expects: &'static [Goal],
}

#[derive(Debug, Clone, Copy)]
pub struct Delays {
    pub message: u8,
    pub engine: u8,
    pub run: u8,
}

/// How many faults of each kind may happen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Faults {
    /// A message is lost. If it is a request or a response, the caller sees the call fail.
    pub lose: u8,
    /// A message arrives twice.
    pub repeat: u8,
    /// Any node goes down, and comes back in a new epoch.
    pub crash: u8,
    /// A node is not woken by a deadline, until something else reaches it.
    pub stall: u8,
    /// A run's connection breaks, or its body never reaches the container. The core treats a timeout like a broken
    /// connection.
    pub run: u8,
    /// An operator opens an intent, used or not.
    pub operator: u8,
    /// Gossip shows a node in its previous epoch.
    pub stale: u8,
    /// The first action gets a new revision, or any node drains.
    pub retire: u8,
}

/// A coverage goal: an event that a configuration may be required to reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Goal {
    Grant,
    Denied,
    HeldRun,
    Renewed,
    /// A lease was renewed after it expired at its holder, but before it expired at its owner.
    RenewedLate,
    Expired,
    TwoHolders,
    RunOutlivesLease,
    Committed,
    Vetoed,
    GrantInWindow,
    LateRound,
    LastWord,
    GrantRepeated,
    RunJoined,
    FenceRefused,
    OldEpochRefused,
    RestartWithLease,
    Indeterminate,
    NotBegun,
    Removed,
    TakenBack,
    /// A pause made room, and a paused container took its limit back.
    Reclaimed,
    GaveWay,
    Stalled,
    /// A stream was cut at the end of its grace.
    CutByOwner,
    CutByOrigin,
    /// An owner cut a stream for which no origin waited any more.
    AbandonedCut,
    Slept,
    Woken,
    OfferTaken,
    /// An offer's round has found the successor warm.
    Replaced,
}

impl Goal {
    pub(super) fn bit(self) -> u32 {
        1 << self as u8
    }
}

const CALM: Faults = Faults { lose: 0, repeat: 0, crash: 0, stall: 0, run: 0, operator: 0, stale: 0, retire: 0 };

const BASE: Setting = Setting {
    name: "",
    nodes: 3,
    containers: 1,
    full: false,
    sleeps: false,
    grows: false,
    offers: false,
    slots: 1,
    invokes: [0, 1, 1],
    large: false,
    idempotent: false,
    streams: false,
    rates: [0; 3],
    always_vetoes: false,
    delays: Delays { message: 1, engine: 1, run: 1 },
    slow_gossip: false,
    faults: CALM,
    unreduced: false,
    expects: &[],
};

impl Setting {
    /// The expected goals that were not reached. `reached` has a bit for each [`Goal`].
    pub(super) fn missing(&self, reached: u32) -> Vec<Goal> {
        self.expects.iter().copied().filter(|goal| reached & goal.bit() == 0).collect()
    }

    /// Those that expose planted bugs quickly come first. Every change must pass all but the last two, which are the largest.
    pub fn small() -> Vec<Setting> {
        use Goal::*;
        let one = Setting { nodes: 2, invokes: [0, 1, 0], ..BASE };
        vec![
            Setting {
                name: "one peer, one activation",
                expects: &[Grant, Expired, Committed, GrantInWindow, Removed],
                ..one.clone()
            },
            Setting {
                name: "one peer, clocks at different rates, concurrency two, a run in flight at expiry",
                slots: 2,
                rates: [10_000, -10_000, 0],
                delays: Delays { message: 1, engine: 0, run: 5 },
                expects: &[RunOutlivesLease, Expired, Removed],
                ..one.clone()
            },
            Setting {
                name: "one peer, a message lost",
                faults: Faults { lose: 1, ..CALM },
                expects: &[GrantRepeated, RunJoined, Expired, Committed, Removed],
                ..one.clone()
            },
            Setting {
                name: "one peer, its idempotent activation, an owner that goes down",
                idempotent: true,
                delays: Delays { message: 1, engine: 0, run: 1 },
                faults: Faults { crash: 1, stale: 1, ..CALM },
                expects: &[RestartWithLease, OldEpochRefused, Removed],
                ..one.clone()
            },
            Setting {
                name: "one peer, two messages lost",
                faults: Faults { lose: 2, ..CALM },
                expects: &[GrantRepeated, RunJoined, Indeterminate],
                ..one.clone()
            },
            Setting {
                name: "one peer, two slots, a message twice",
                slots: 2,
                faults: Faults { repeat: 1, ..CALM },
                expects: &[GrantRepeated, RunJoined, Committed, Removed],
                ..one.clone()
            },
            Setting {
                name: "one peer, a node goes down",
                faults: Faults { crash: 1, ..CALM },
                expects: &[RestartWithLease, OldEpochRefused, Indeterminate, Removed],
                ..one.clone()
            },
            Setting {
                name: "one peer, a node that sleeps through a deadline",
                faults: Faults { stall: 1, ..CALM },
                expects: &[LateRound, Committed, Expired, Removed],
                ..one.clone()
            },
            Setting {
                name: "one peer, an operator's intent",
                faults: Faults { operator: 1, ..CALM },
                expects: &[Grant, GrantInWindow, Committed, Removed],
                ..one.clone()
            },
            Setting {
                name: "one peer that vetoes everything",
                always_vetoes: true,
                delays: Delays { message: 2, ..BASE.delays },
                expects: &[Vetoed, LastWord, Committed, Removed],
                ..one.clone()
            },
            Setting {
                name: "one peer, a run that fails",
                faults: Faults { run: 1, ..CALM },
                expects: &[NotBegun, Grant, Removed],
                ..one.clone()
            },
            Setting {
                name: "one peer, two activations",
                invokes: [0, 2, 0],
                delays: Delays { message: 1, engine: 0, run: 1 },
                expects: &[Grant, HeldRun, Renewed, RenewedLate, Expired, Committed, GrantInWindow, Removed],
                ..one.clone()
            },
            Setting {
                name: "one peer, body on the lease, a message twice, slow messages",
                large: true,
                delays: Delays { message: 2, ..BASE.delays },
                faults: Faults { repeat: 1, ..CALM },
                expects: &[HeldRun, Renewed, Expired, GrantRepeated, RunJoined, FenceRefused],
                ..one
            },
            Setting {
                name: "two peers at once, two slots",
                slots: 2,
                delays: Delays { message: 1, engine: 0, run: 0 },
                expects: &[Grant, TwoHolders, Expired, Committed, Removed],
                ..BASE
            },
        ]
    }

    /// Two peers with one or two slots and one fault of each kind, or
    /// two containers. No deadline passes during a message, engine call or run unless a fault causes it.
    pub fn prompt() -> Vec<Setting> {
        use Goal::*;
        let prompt = Delays { message: 0, engine: 0, run: 0 };
        let two = |name, slots, faults, expects| Setting { name, slots, faults, expects, delays: prompt, ..BASE };
        let lose = Faults { lose: 1, ..CALM };
        let repeat = Faults { repeat: 1, ..CALM };
        let crash = Faults { crash: 1, ..CALM };
        let stall = Faults { stall: 1, ..CALM };
        let operator = Faults { operator: 1, ..CALM };
        let run = Faults { run: 1, ..CALM };
        // Only a node that crashed has a previous incarnation.
        let stale = Faults { crash: 1, stale: 1, ..CALM };
        let always_vetoes = |setting| Setting { always_vetoes: true, ..setting };
        let rates = |setting| Setting { rates: [10_000, -10_000, 0], ..setting };
        let large = |setting| Setting { large: true, ..setting };
        vec![
            two(
                "two prompt peers, one slot",
                1,
                CALM,
                &[Grant, Denied, TakenBack, HeldRun, Renewed, Expired, Committed, Removed],
            ),
            two("two prompt peers, two slots", 2, CALM, &[TwoHolders, HeldRun, Renewed, Expired, Committed, Removed]),
            two(
                "two prompt peers, one slot, a message lost",
                1,
                lose,
                &[Denied, TakenBack, GrantRepeated, RunJoined, Vetoed, LastWord, Committed],
            ),
            two(
                "two prompt peers, two slots, a message lost",
                2,
                lose,
                &[TwoHolders, GrantRepeated, RunJoined, Vetoed, LastWord, Committed],
            ),
            two("two prompt peers, one slot, a message twice", 1, repeat, &[Denied, GrantRepeated, RunJoined]),
            two("two prompt peers, two slots, a message twice", 2, repeat, &[TwoHolders, GrantRepeated, RunJoined]),
            two(
                "two prompt peers, one slot, a node goes down",
                1,
                crash,
                &[Denied, RestartWithLease, OldEpochRefused, Indeterminate],
            ),
            two(
                "two prompt peers, two slots, a node goes down",
                2,
                crash,
                &[TwoHolders, RestartWithLease, OldEpochRefused, Indeterminate],
            ),
            two("two prompt peers, one slot, a stall", 1, stall, &[Denied, TakenBack, LateRound]),
            two("two prompt peers, two slots, a stall", 2, stall, &[TwoHolders, LateRound, RunOutlivesLease]),
            two("two prompt peers, one slot, an operator's intent", 1, operator, &[Denied, GrantInWindow, Vetoed]),
            two("two prompt peers, two slots, an operator's intent", 2, operator, &[TwoHolders, GrantInWindow, Vetoed]),
            two("two prompt peers, one slot, a run that fails", 1, run, &[Denied, NotBegun]),
            two("two prompt peers, two slots, a run that fails", 2, run, &[TwoHolders, NotBegun, RunOutlivesLease]),
            two(
                "two prompt peers, one slot, stale gossip of an old epoch",
                1,
                stale,
                &[Denied, RestartWithLease, OldEpochRefused],
            ),
            two(
                "two prompt peers, two slots, stale gossip of an old epoch",
                2,
                stale,
                &[TwoHolders, RestartWithLease, OldEpochRefused],
            ),
            rates(two("two prompt peers, one slot, clocks at different rates", 1, CALM, &[Denied, Expired, Removed])),
            rates(two("two prompt peers, two slots, clocks at different rates", 2, CALM, &[TwoHolders, Expired])),
            always_vetoes(two(
                "two prompt peers that veto everything, one slot",
                1,
                CALM,
                &[Vetoed, LastWord, Removed],
            )),
            always_vetoes(two(
                "two prompt peers that veto everything, two slots",
                2,
                CALM,
                &[TwoHolders, Vetoed, LastWord, Removed],
            )),
            large(two(
                "two prompt peers, two slots, bodies on the lease, a message twice",
                2,
                repeat,
                &[TwoHolders, HeldRun, GrantRepeated, RunJoined],
            )),
            Setting {
                name: "two prompt peers, two containers",
                containers: 2,
                delays: prompt,
                expects: &[Grant, TwoHolders, Expired, Removed],
                ..BASE
            },
            Setting {
                name: "a prompt peer and the owner, two containers, memory for one to run",
                nodes: 2,
                containers: 2,
                full: true,
                invokes: [1, 1, 0],
                delays: prompt,
                expects: &[Grant, TakenBack, Reclaimed, GaveWay, Removed],
                ..BASE
            },
            Setting {
                name: "a prompt peer and the owner, two containers, one has to sleep",
                nodes: 2,
                containers: 2,
                full: true,
                sleeps: true,
                invokes: [1, 1, 0],
                delays: prompt,
                expects: &[Grant, Slept, Removed],
                ..BASE
            },
            Setting {
                name: "a prompt owner, two containers, one sleeps and wakes",
                nodes: 2,
                containers: 2,
                full: true,
                sleeps: true,
                invokes: [3, 0, 0],
                delays: prompt,
                expects: &[Slept, Woken, Removed],
                ..BASE
            },
        ]
    }

    /// A stalled run has no timeout here, so containers that wait for each other would never come to rest.
    pub fn with_growth() -> Vec<Setting> {
        let two = Setting {
            nodes: 2,
            containers: 2,
            grows: true,
            delays: Delays { message: 0, engine: 0, run: 1 },
            expects: &[Goal::Stalled, Goal::Removed],
            ..BASE
        };
        vec![
            Setting { name: "the owner, two containers that grow", invokes: [2, 0, 0], ..two.clone() },
            Setting { name: "a prompt peer and the owner, two containers that grow", invokes: [1, 1, 0], ..two },
        ]
    }

    /// A stream may outlast any number of deadlines, and its owner need never notice that its origin has gone.
    pub fn with_streams() -> Vec<Setting> {
        use Goal::*;
        let one = Setting {
            nodes: 2,
            invokes: [0, 1, 0],
            streams: true,
            delays: Delays { message: 0, engine: 0, run: 0 },
            ..BASE
        };
        vec![
            Setting {
                name: "a peer's stream, an update or a drain",
                faults: Faults { retire: 1, ..CALM },

                expects: &[CutByOwner, CutByOrigin, RunOutlivesLease, Removed],
                ..one.clone()
            },
            Setting {
                name: "a peer's stream, a message lost and a node that goes down",
                faults: Faults { lose: 1, crash: 1, ..CALM },
                expects: &[AbandonedCut, Indeterminate, RestartWithLease, Removed],
                ..one.clone()
            },
            Setting {
                name: "a peer's stream, an operator's intent",
                faults: Faults { operator: 1, ..CALM },
                expects: &[RunOutlivesLease, GrantInWindow, Removed],
                ..one.clone()
            },
            Setting {
                name: "streams of a peer and the owner, one slot",
                invokes: [1, 1, 0],
                expects: &[Denied, TakenBack, RunOutlivesLease, Removed],
                ..one
            },
        ]
    }

    pub fn with_offers() -> Vec<Setting> {
        use Goal::*;
        let offer = |name, faults| Setting {
            name,
            nodes: 2,
            containers: 2,
            full: true,
            offers: true,
            invokes: [0; 3],
            delays: Delays { message: 0, engine: 0, run: 0 },
            faults,
            expects: &[OfferTaken, Vetoed, Replaced, Removed],
            ..BASE
        };
        vec![
            offer("an offer, a message lost", Faults { lose: 1, ..CALM }),
            offer("an offer, a message twice", Faults { repeat: 1, ..CALM }),
            offer("an offer, a node goes down", Faults { crash: 1, ..CALM }),
            offer("an offer, an update or a drain", Faults { retire: 1, ..CALM }),
            Setting { invokes: [1, 0, 0], ..offer("an offer, and a call that resumes or evicts", CALM) },
        ]
    }

    /// Configurations that are run manually. Some take more than a quarter of an hour on one core.
    pub fn large() -> Vec<Setting> {
        use Goal::*;
        let quick = Delays { message: 1, engine: 0, run: 1 };
        // No deadline passes during a run. Otherwise a fault among two peers takes too long to explore.
        let brief = Delays { run: 0, ..quick };
        let two = |name, slots, faults, expects| Setting { name, slots, faults, expects, delays: brief, ..BASE };
        vec![
            Setting {
                name: "two peers, one slot",
                expects: &[Grant, Denied, Expired, Committed, GrantInWindow, Removed],
                ..BASE
            },
            Setting {
                name: "two peers, two slots",
                slots: 2,
                expects: &[Grant, TwoHolders, Expired, Committed, GrantInWindow, Removed],
                ..BASE
            },
            Setting {
                name: "one peer, two activations, slow messages, a message lost",
                nodes: 2,
                invokes: [0, 2, 0],
                delays: Delays { message: 2, engine: 0, run: 0 },
                faults: Faults { lose: 1, ..CALM },
                expects: &[HeldRun, Renewed, FenceRefused, RunJoined, Removed],
                ..BASE
            },
            Setting {
                name: "one peer, two activations, slow gossip, clocks at different rates",
                nodes: 2,
                invokes: [0, 2, 0],
                rates: [-10_000, 10_000, 0],
                slow_gossip: true,
                delays: quick,
                expects: &[HeldRun, Renewed, Expired, Removed],
                ..BASE
            },
            Setting {
                name: "the owner's own activation and a peer's",
                nodes: 2,
                invokes: [1, 1, 0],
                faults: Faults { repeat: 1, ..CALM },
                delays: quick,
                expects: &[Grant, Denied, Expired, Removed],
                ..BASE
            },
            two(
                "two peers, one slot, a message lost",
                1,
                Faults { lose: 1, ..CALM },
                &[Denied, GrantRepeated, RunJoined, FenceRefused],
            ),
            two("two peers, two slots, a message lost", 2, Faults { lose: 1, ..CALM }, &[TwoHolders, GrantRepeated]),
            two("two peers, one slot, a message twice", 1, Faults { repeat: 1, ..CALM }, &[Denied, GrantRepeated]),
            two("two peers, two slots, a message twice", 2, Faults { repeat: 1, ..CALM }, &[TwoHolders, GrantRepeated]),
            two("two peers, one slot, a node goes down", 1, Faults { crash: 1, ..CALM }, &[RestartWithLease]),
            two("two peers, two slots, a node goes down", 2, Faults { crash: 1, ..CALM }, &[RestartWithLease]),
            two("two peers, one slot, a stall", 1, Faults { stall: 1, ..CALM }, &[LateRound]),
            two("two peers, two slots, a stall", 2, Faults { stall: 1, ..CALM }, &[LateRound]),
            two("two peers, one slot, an operator's intent", 1, Faults { operator: 1, ..CALM }, &[GrantInWindow]),
            two("two peers, one slot, a run that fails", 1, Faults { run: 1, ..CALM }, &[NotBegun]),
            two("two peers, two slots, a run that fails", 2, Faults { run: 1, ..CALM }, &[NotBegun]),
        ]
    }

    pub(super) fn spec(&self, n: usize) -> Arc<ActionSpec> {
        Arc::new(ActionSpec {
            action: ActionId::new("red", ["a", "b"][n % 2]),
            revision: Revision { counter: 1, node: NodeId::new("n0") },
            concurrency: self.slots,
            // The second container starts beside the first, which can't be resumed beside it.
            memory_mb: if self.offers && n == 0 { OFFERING_MB } else { 256 },
            timeout_us: 20_000,
            idempotent: self.idempotent,
            start_timeout_us: 1_000_000,
            constraints: Constraints {
                workload: if self.streams { WorkloadKind::OnDemand } else { WorkloadKind::Function },
                ..Constraints::default()
            },
        })
    }

    /// A scaled-down configuration with the tightest allowed margins.
    pub(super) fn config(&self, host: usize) -> Config {
        // An offer takes three windows.
        let idle_timeout_us = if self.offers { 24_000 } else { 6_000 };
        Config {
            ttl_us: 10_000,
            margin_us: 100,
            grace_us: 110,
            max_lease_age_us: 15_000,
            window_us: 3_000,
            urgent_window_us: 500,
            max_hold_us: 4_000,
            idle_services: embermesh_core::config::IdleServices::Remove,
            pause_grace_us: 4_000,
            concurrent_grace_us: 4_000,
            idle_timeout_us,
            longest_idle_us: idle_timeout_us,
            gossip_interval_us: 1_000,
            max_wait_us: 2_000,
            max_memory_wait_us: 5_000,
            turn_us: 0,
            max_queue_wait_us: 15_000,
            memory_mb: match host {
                0 if self.grows => 256 + 64,
                0 if self.offers => OFFERING_MB,
                0 if self.full => 256 + PAUSED_MB * (self.containers as u64 - 1),
                0 => 256 * self.containers as u64,
                _ if self.offers => 600,
                _ => 0,
            },
            swap_mb: if self.sleeps { 2 * LARGE_MB } else { 0 },
            charges_use: self.grows,
            swap_writes_mb: u64::MAX,
            slow_start_us: if self.offers { 1_000 } else { Config::default().slow_start_us },
            small_body_bytes: 1_000,
            answers_per_holder: 8,
            advert_interval_us: 0,
            decide_interval_us: if self.offers { 3_000 } else { 16_000 },
            stream_max_age_us: 14_000,
            // Too short for the core to scatter the cuts, which it does at random.
            stream_grace_us: 1_500,
            ..Config::default()
        }
    }
}
