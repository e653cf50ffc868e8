//! Property test of the protocol. The network loses, duplicates, delays and reorders messages. Clocks drift, nodes
//! restart and owners stall. Every invariant of [`embermesh_core::history`] is checked after each step of each node.
//!
//! | file | contents |
//! | --- | --- |
//! | `plan` | what a case does, and how cases are drawn |
//! | `setup` | the configuration and the actions |
//! | `world` | time, clocks, hosts, the order of events, and the judge |
//! | `network` | calls between nodes: the half of the driver that sends and answers |
//! | `gossip` | membership, facts and adverts, late and sometimes stale |
//! | `limits` | cases whose namespaces and actions have limits |
//! | `engine` | containers and the runs in them |
//! | `growth` | runs that outgrow their allowance |
//! | `streams` | runs of services that last: their heads, cuts and hang-ups |

mod engine;
mod gossip;
mod growth;
mod limits;
mod local_data;
mod network;
pub mod plan;
mod setup;
mod streams;
mod world;

use std::collections::BTreeMap;

use embermesh_core::history::Violation;

use plan::Plan;
use world::World;

/// The result of one case.
#[derive(Debug)]
pub struct Outcome {
    pub violation: Option<Violation>,
    /// How often each thing happened.
    pub seen: BTreeMap<&'static str, u32>,
}

/// Runs a case, heals the network, waits, and checks that the mesh is quiescent.
pub fn run(plan: &Plan) -> Outcome {
    let mut world = World::new(&plan.setting);
    for op in &plan.ops {
        world.apply(op);
        if world.violation.is_some() {
            break;
        }
    }
    if world.violation.is_none() {
        world.heal();
    }
    Outcome { violation: world.violation, seen: world.seen }
}
