//! An Embermesh node: everything with I/O, driving the protocol core.
//!
//! | room | what lives there |
//! | --- | --- |
//! | [`node`], `duplicate_id` | what a node is made of, how it starts and ends; its claim to its id |
//! | `driver` | carries the core's outputs out, brings back what came of them |
//! | `invoke` | the way of one activation at its origin |
//! | `target`, `parameters`, `sequence` | which action a name means; its parameters; actions that run other actions |
//! | `runtime_request`, `guest` | the bodies of `/init` and `/run`; the one user and its API key |
//! | `record`, `records`, `activation_id` | what is kept of an activation; finding it in the whole mesh |
//! | `local_containers`, `adoption`, [`containers`] | own containers; those of earlier lives; the engines that run them |
//! | `rpc`, `peers`, [`net`] | gRPC between peers, over a TCP seam |
//! | `container_filter` | who is not heard on either seam: the node's own containers |
//! | [`gossip`], `gossip_state`, `known_peers` | membership and slowly changing facts, over a datagram seam; finding the mesh again |
//! | [`registry`], `actions` | actions known to every node |
//! | [`store`], [`data_dir`], `logbook` | what survives a restart; log lines on their way there |
//! | `async_invoke`, `recovery`, `replication` | activations accepted with a 202: in the journal, after a restart, at a second node |
//! | [`json`] | values of users, which pass as they are written |
//! | [`history`] | what the core tells of itself, in a file |
//! | [`blocking`] | where work that waits for the disk is done |
//! | [`api`] | the HTTP front door |
//! | [`config`], [`quantity`], [`text`] | what people set, and how they write it |
//! | `operate`, `status`, [`api_types`], `metrics` | what people do by hand and see |
//! | [`faults`] | faults made on purpose, in agents that were started for it |
//!
//! Gossip, containers and rpc don't know each other: they meet in the driver.

mod actions;
mod activation_id;
mod adoption;
pub mod api;
pub mod api_types;
mod async_invoke;
pub mod blocking;
pub mod clock;
pub mod config;
mod container_filter;
pub mod containers;
pub mod data_dir;
mod detached;
mod driver;
mod duplicate_id;
pub mod faults;
pub mod gossip;
mod gossip_state;
mod guest;
pub mod history;
pub mod invocation;
mod invoke;
pub mod json;
mod known_peers;
mod local_containers;
mod logbook;
mod metrics;
pub mod net;
pub mod node;
mod operate;
mod outcome;
mod parameters;
mod peers;
pub mod quantity;
mod record;
mod records;
mod recovery;
pub mod registry;
mod replication;
mod rpc;
mod runtime_request;
mod sequence;
mod specs;
mod status;
pub mod store;
mod target;
pub mod text;

pub use actions::ActionError;
pub use duplicate_id::Taken;
pub use node::{Leaving, Node, Parts, StartError};
pub use operate::OperatorError;
