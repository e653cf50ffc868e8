//! Simulations and model checks of the protocol. All of them run production code, never a copy, and check the same
//! invariants, those of [`embermesh_core::history`].
//!
//! | module | contents |
//! | --- | --- |
//! | [`mesh`] | nodes over a network that loses, repeats, delays and reorders: seeded cases |
//! | [`model`] | a few nodes, in every reachable state: a checked model |
//! | [`takeover_model`] | an accepted activation whose nodes fail: a checked model |
//! | [`schedule_model`] | the same for a schedule, with any clocks |
//! | [`volume_model`] | the same for the copies, moves and recovery of a volume |
//! | [`failover_model`] | tenures, seals and takeovers under seeded faults |
//! | [`quota`] | permits within limits: a model of faults, and minutes of calls |
//! | [`rules`] | fair shares and keepers, each by itself |
//! | [`scale`] | hundreds of nodes under load, with a model of their gossip |
//! | [`simulator`] | whole nodes on simulated hosts, from one seed |
//! | `azure` | the shape of the load that the last two run |
//! | `effect` | from a core's outputs to the inputs that they cause, for `mesh`, `model` and `scale` |
//! | `host`, `event_queue`, `rng` | other shared parts: a machine with one core, scheduled events, random numbers |

mod azure;
mod effect;
mod event_queue;
pub mod failover_model;
mod host;
pub mod mesh;
pub mod model;
pub mod quota;
mod rng;
pub mod rules;
pub mod scale;
pub mod schedule_model;
pub mod simulator;
pub mod takeover_model;
pub mod volume_model;
