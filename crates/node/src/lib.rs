//! An Embermesh node: everything with I/O, driving the protocol core.
//!
//! | room | purpose |
//! | --- | --- |
//! | [`node`], `duplicate_id` | a node's parts, startup and shutdown; the check that its id is unique |
//! | `driver` | executes the core's outputs and feeds the results back |
//! | `invoke` | the path of an activation at its origin |
//! | `target`, `parameters`, `sequence` | which action a name means; its parameters; actions that run other actions |
//! | `runtime_request`, `guest` | the bodies of `/init` and `/run`; the one user of an open mesh |
//! | [`api_keys`] | the keys of users, the host and actions |
//! | `record`, `records`, `activation_id` | activation records and mesh-wide queries for them |
//! | `local_containers`, `adoption`, [`containers`] | own containers; those from before a restart; the engines that run them |
//! | `rpc`, `peers`, [`net`] | gRPC and multiplexed runs between peers, over a TCP seam |
//! | `security`, [`trust`] | a secured mesh: identities, mutual TLS, sealed gossip |
//! | `container_filter` | drops mesh traffic from the node's own containers |
//! | `membership`, [`gossip`], `gossip_state`, `known_peers` | members and their status, over a datagram seam; finding the mesh again |
//! | `catalog`, [`registry`], `actions` | actions and their code, known to every node |
//! | [`store`], [`data_dir`], `logbook` | persistent state; buffered log lines |
//! | `async_invoke`, `recovery`, `replication` | activations accepted with a 202: in the journal, after a restart, at a second node |
//! | [`json`] | users' JSON, passed through unchanged |
//! | [`history`] | the core's history file, and checking it |
//! | [`blocking`] | blocking disk I/O |
//! | [`api`] | the HTTP API |
//! | [`config`], [`quantity`], [`text`] | configuration, units and text encodings |
//! | `operate`, `status`, [`mesh_api`], `telemetry`, `metrics` | operator commands, status views, events and metrics |
//! | [`faults`] | opt-in fault injection |
//!
//! Gossip, containers and rpc don't know each other: they meet in the driver.

mod actions;
mod activation_id;
mod adoption;
pub mod api;
pub mod api_keys;
mod async_invoke;
mod catalog;
pub mod config;
mod container_filter;
mod driver;
mod duplicate_id;
pub mod faults;
mod gossip_state;
mod guest;
pub mod history;
pub mod invocation;
mod invoke;
mod known_peers;
pub mod links;
mod local_containers;
mod logbook;
mod membership;
mod metrics;
pub mod net;
pub mod node;
mod operate;
mod outcome;
mod parameters;
mod peers;
mod record;
mod records;
mod recovery;
pub mod registry;
mod replication;
mod rpc;
mod runtime_request;
mod security;
mod sequence;
mod status;
mod target;
mod telemetry;
pub mod trust;

pub use actions::ActionError;
pub use duplicate_id::Taken;
pub use node::{Dependencies, Leaving, Node, StartError};
pub use operate::OperatorError;
