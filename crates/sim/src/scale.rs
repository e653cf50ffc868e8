//! Many nodes: production cores under a load in the shape of Azure's, with a model of how gossip spreads between them.
//!
//! Production code makes every decision of every node. The gossip values and the layout and compression of chitchat's
//! messages are real too. The order of chitchat's rounds, the network (lossless, 0.25 ms one way) and the engine (a
//! third of a second per start) are modelled. Only [`busy`] has processor time, and other modules cover faults.
//!
//! One seed decides everything. `cargo run --release -p embermesh-sim --example scale` prints figures for
//! docs/internals/testing.md.
//!
//! | file | contents |
//! | --- | --- |
//! | `gossip` | which node knows which values, and the bytes sent |
//! | `wire_size` | the sizes of chitchat's messages |
//! | `workload` | actions, their copies and their arrivals |
//! | `world` | nodes, time, the network and the engine |
//! | `stats` | statistics |
//! | [`baseline`] | the same load on a mesh, on one perfect pool, and on nodes that share nothing |
//! | [`agents`] | the same three with real agents |
//! | [`pressure`] | a mesh beside its perfect pool when memory is short |
//! | [`yardstick`], `script` | the waiting for slow starts, beside what users would run instead; its loads |
//! | [`settling`] | whether the pool comes to rest after an upset |
//! | [`busy`], `servers` | one busy app beside a load balancer; its workers, processors and database |
//! | `keep_alive` | the cold starts of keep-alive policies, from a replay of a load's calls |

pub mod agents;
pub mod baseline;
pub mod busy;
pub mod gossip;
mod keep_alive;
pub mod pressure;
mod script;
mod servers;
pub mod settling;
mod stats;
mod wire_size;
mod workload;
mod world;
pub mod yardstick;

use std::num::NonZero;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

pub use stats::{GossipStats, Report};

/// What is simulated.
#[derive(Debug, Clone)]
pub struct Setting {
    pub nodes: usize,
    /// Warm containers at the start, over all nodes.
    pub containers: usize,
    /// Adverts of one node at a time.
    pub adverts: usize,
    /// Each node's memory. The default has room for all of the load's containers.
    pub memory_mb: Option<u64>,
    /// Whether gossip's datagrams are packed, to count their bytes and limit their size. That takes most of the time.
    pub packs_gossip: bool,
    pub load: Load,
    pub sharing: Sharing,
    pub charges_use: bool,
    pub has_cells: bool,
    pub vetoes: bool,
    /// The warm-up before the measurement, which then lasts `seconds`.
    pub warm_up_s: u64,
    pub seconds: u64,
    pub seed: u64,
}

/// The workload. Clients know nothing of the mesh, so a call may arrive at any node.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Load {
    /// Azure's shape. `calls_per_s` is the total over all nodes.
    Azure { actions: usize, calls_per_s: u64 },
    /// Actions of 256 MB with short runs, called at random times. The n-th gets 1/n of the calls of the first.
    Zipf { actions: usize, calls_per_s: u64 },
    /// One namespace sends `calls_per_s` slow calls. Another sends a twentieth as many short ones, to `actions` actions.
    /// Only the short calls are measured.
    Flood { actions: usize, calls_per_s: u64 },
    /// One client calls one action. After each response it waits `pause_us` and moves to the next node.
    Turns { pause_us: u64 },
    /// One action by two clients at two nodes, each calling again as soon as it has its answer.
    Contention,
    /// One action is called at random times. `busy` is the utilisation that a single slot would have.
    Steady { busy: f64 },
    /// The first calls of one action, `calls` at each node, one a millisecond. A container has `slots` slots and takes
    /// `start_us` on average to start.
    Herd { calls: usize, slots: u32, start_us: u64 },
    /// Steady calls of slow functions that hold so much of the memory, and an upset: see [`settling`].
    Upset { percent: u64 },
    /// An hour of Azure's trace, with slow starts, schedules, a rush and a rolling restart.
    Hour,
    /// Eight calls a second of one action, which run for a second each.
    Rush { start_us: u64 },
    /// Forty slow functions on unequal nodes: each has twice the memory of the one before, and the last joins late.
    LateNode,
    /// One app whose servers have a capacity: see [`busy`].
    Busy(busy::App),
}

/// How nodes share containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// Nodes learn of each other's containers through gossip and messages.
    Mesh,
    /// One scheduler sees every container and every queue at once: a single node with the memory and engines of all.
    PerfectPool,
    /// Each node by itself.
    Nothing,
    /// Each node by itself, behind a consistent hash of the action.
    Hash,
}

impl Setting {
    /// One call per second for every ten containers, and one action for every four. The warm-up is long enough for idle
    /// containers to be paused.
    pub fn new(nodes: usize, containers: usize, seed: u64) -> Self {
        let load = Load::Azure { actions: (containers / 4).max(1), calls_per_s: (containers / 10) as u64 };
        let (adverts, sharing) = (32, Sharing::Mesh);
        let (memory_mb, packs_gossip) = (None, true);
        Self {
            nodes,
            containers,
            adverts,
            memory_mb,
            packs_gossip,
            load,
            sharing,
            charges_use: false,
            has_cells: false,
            vetoes: true,
            warm_up_s: 20,
            seconds: 30,
            seed,
        }
    }
}

/// Runs the simulation to its end.
pub fn run(setting: &Setting) -> Report {
    world::World::new(setting).run()
}

/// Runs the settings with a thread for each core. The reports keep their order.
fn run_all(settings: &[Setting]) -> Vec<Report> {
    let (reports, next) = (vec![OnceLock::new(); settings.len()], AtomicUsize::new(0));
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            scope.spawn(|| {
                let turns = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                for nth in turns.take_while(|nth| *nth < settings.len()) {
                    reports[nth].get_or_init(|| run(&settings[nth]));
                }
            });
        }
    });
    reports.into_iter().filter_map(OnceLock::into_inner).collect()
}
