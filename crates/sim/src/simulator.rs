//! The deterministic simulator: nodes of production code on simulated hosts, and one seed that decides everything.
//! docs/testing.md tells what is simulated and what is not.
//!
//! | file | contents |
//! | --- | --- |
//! | `plan` | the plan drawn from a seed: nodes, clocks, calls, faults |
//! | `play` | executes a plan and runs the final checks |
//! | `world` | the hosts, time, and the network |
//! | `host`, `enrol`, `net`, `engine`, `store` | a node's simulated parts |
//! | `witness` | the trace and the invariant checks |
//! | `campaign` | many seeds, each in a process of its own; a failing one is shrunk |
//! | `host_calls` | randomness and time, in the place of libc's |

mod adverts;
mod campaign;
mod engine;
mod enrol;
mod host;
mod host_calls;
mod net;
mod plan;
mod play;
mod store;
mod witness;
mod world;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use campaign::{Campaign, Failure, Summary};
pub use engine::{Answered, Fate, Mood, Parameters, SimulatedEngine};
pub use host::{Loses, name_of};
pub use host_calls::on_a_thread_of_the_seed;
pub use net::{SimulatedNet, Weather};
pub use plan::{ActionSetting, Cuts, Event, Mode, NodeSetting, Op, Options, Plan, Setting, Waiting};
pub use play::{NAMESPACE, play};
pub use witness::Witness;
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
