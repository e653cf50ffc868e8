//! An Embermesh node: everything with I/O, driving the protocol core.
//!
//! A module imports only those above it in this table.
//!
//! | module | job |
//! | --- | --- |
//! | [`config`] | the settings, from file, environment and flags |
//! | [`verifier`] | the provider of TLS, and the check of a server against trusted certificates |
//! | [`telemetry`] | metrics, events and the history for checkers |
//! | `driver` | steps the core, and hands its outputs on |
//! | `context` | what every part has: identity, tasks, driver and telemetry |
//! | [`peers`] | the members of the mesh, and connections to them |
//! | [`security`] | trust between nodes, and the API keys of users |
//! | [`tenants`] | the namespaces that have limits |
//! | `tenure` | this node's right to run single services, and its votes on that of its peers |
//! | `code` | the code of actions: its files, downloads and copies |
//! | [`actions`] | actions and the other entities, known to every node |
//! | `certificates` | those of services, from files or by ACME |
//! | `containers` | this node's containers and their log lines |
//! | `leases` | leases, intents and vetoes between nodes |
//! | `activations` | records, and journal entries at a second node |
//! | [`invoke`] | the path of a call, from request to record |
//! | `services` | the path of a request to a service, here or over a lease |
//! | `volumes` | volumes: their use by containers, snapshots, copies, moves and commands |
//! | `events` | triggers, rules and schedules |
//! | [`operate`] | operators' commands, status and injected faults |
//! | [`api`] | the HTTP API |
//! | `ingress` | the listener for services |
//! | `node` | builds, connects and stops all these |

pub mod actions;
mod activations;
pub mod api;
mod certificates;
mod code;
pub mod config;
mod containers;
mod context;
mod driver;
mod events;
mod ingress;
pub mod invoke;
mod leases;
mod node;
pub mod operate;
pub mod peers;
pub mod security;
mod services;
pub mod telemetry;
pub mod tenants;
mod tenure;
pub mod verifier;
mod volumes;

pub use actions::ActionError;
pub use code::bundles::BundleError;
pub use context::Leaving;
pub use events::EventError;
pub use events::readings::zoneless_warning;
pub use node::{Dependencies, Node, StartError};
pub use operate::OperatorError;
pub use peers::duplicate_id::Taken;
