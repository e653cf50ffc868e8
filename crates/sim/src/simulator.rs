//! The deterministic simulator: nodes of production code on simulated hosts, and one seed that decides everything.
//! docs/internals/testing.md tells what is simulated and what is not.
//!
//! | file | contents |
//! | --- | --- |
//! | `plan` | the plan drawn from a seed: nodes, clocks, calls, faults |
//! | `features` | the plan's limits, schedule and stem cells |
//! | `ticks` | makes and judges that schedule |
//! | `service`, `single` | the plan's service, and the check that its one instance never runs twice |
//! | `stack` | the plan's TCP service and worker |
//! | `streams` | the calls of any service |
//! | `runner` | executes a plan and runs the final checks |
//! | `scenario` | plays a chaos scenario instead, and leaves a report's evidence |
//! | `nemesis` | injects the faults of both |
//! | `world` | the hosts, time, and the network |
//! | `host`, `enrol`, `net`, `engine`, `store` | a node's simulated parts |
//! | `observer` | the trace and the invariant checks |
//! | `campaign` | many seeds, each in a process of its own; a failing one is shrunk |
//! | `libc_overrides` | randomness and time, in the place of libc's |

mod adverts;
mod campaign;
mod engine;
mod enrol;
mod features;
mod host;
mod libc_overrides;
mod nemesis;
mod net;
mod observer;
mod paging;
mod plan;
mod runner;
mod scenario;
mod service;
mod single;
mod stack;
mod store;
mod streams;
mod ticks;
mod world;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use campaign::{Campaign, Failure, Summary};
pub use engine::{Answered, EngineMode, Fate, Parameters, SimulatedEngine};
pub use features::Features;
pub use host::{Loses, name_of};
pub use libc_overrides::on_a_thread_of_the_seed;
pub use net::SimulatedNet;
pub use observer::Observer;
pub use plan::{ActionSetting, Event, Mode, NodeSetting, Op, Options, Plan, Setting, Waiting};
pub use runner::{NAMESPACE, run_plan};
pub use scenario::play;
pub use world::{Missed, Pending, World};

/// The result of one plan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    pub violation: Option<String>,
    pub simulated_ms: u64,
    pub real_ms: u64,
    pub calls: u64,
    /// How many history records the nodes emitted.
    pub records: u64,
    /// How often each thing happened.
    pub counts: BTreeMap<String, u64>,
    pub trace_hash: String,
    /// The trace, if it was requested.
    #[serde(skip)]
    pub trace: Option<Vec<String>>,
}
