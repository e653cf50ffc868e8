//! The Embermesh protocol: leases on slots of warm containers, intents to pause or remove them, and where
//! an activation runs. One state machine without I/O, clock or randomness.
//!
//! One entrance, one exit: [`Node::handle`] takes what happened and pushes what is to be done, and
//! [`Node::next_deadline`] tells when to come back at the latest. Whoever drives it (the agent, a simulation,
//! a model checker) carries the outputs out and reports each result as a further input, so that nothing is
//! ever decided on what was true before a wait.
//!
//! | room | what lives there |
//! | --- | --- |
//! | [`ids`], [`time`] | names, fences, request identity; microseconds |
//! | [`input`], [`output`] | the two halves of the interface |
//! | [`message`] | what peers say to each other about leases |
//! | [`container`] | life cycle, slots, leases and intent of one own container |
//! | [`node`] | the state of one node and its steps |
//! | [`fitness`] | which links, processors and runtimes work |
//! | [`gossiped`] | adverts and intents as gossip carries them |
//! | [`estimates`], [`price`], [`policy`] | measured figures, and the decisions that users may replace |
//! | [`history`] | what happened, as nodes tell it, and the invariants that judge it |
//! | [`service`] | the bound on streams, and when a server is probed again |
//! | [`cause`] | why a call was cold or refused |
//! | [`quota`], [`placement`], [`usage`] | limits in the whole mesh; labels of nodes; who used what |
//! | [`api_keys`] | API keys and their rights |
//! | [`trust`] | members, tokens and replay windows of a secured mesh |
//! | [`revisions`] | which of two changes of an entity wins |
//! | [`copies`] | which nodes keep what the mesh must not lose |
//! | [`replication`] | which of two nodes goes on with an accepted activation |
//! | [`schedule`], [`retry`] | which ticks fire, and at which node; when a failed run is repeated |
//!
//! Payloads never enter: the core sees ids, sizes and deadlines.

pub mod api_keys;
mod aside;
pub mod cause;
pub mod config;
pub mod container;
pub mod copies;
pub mod estimates;
pub mod fitness;
pub mod gossiped;
pub mod history;
pub mod ids;
pub mod input;
pub mod message;
pub mod mutations;
pub mod node;
pub mod output;
mod parts;
pub mod placement;
pub mod policy;
pub mod price;
pub mod quota;
pub mod replication;
pub mod retry;
pub mod revisions;
pub mod schedule;
pub mod service;
pub mod time;
pub mod trust;
pub mod usage;

pub use config::Config;
pub use ids::{
    ActionHash, ActionId, ActionSpec, ActivationId, CellKind, ContainerId, Epoch, Fence, NodeId, RequestId, Revision,
    RunId, StreamId,
};
pub use input::Input;
pub use node::Node;
pub use output::Output;
pub use time::{Micros, Time};
