//! The API's data, and the syntax of the values that users write. Nodes and commands share them.

pub mod action;
pub mod annotations;
pub mod backup;
pub mod bundle;
pub mod calls;
pub mod deploy_api;
pub mod down;
pub mod event_api;
pub mod fault_api;
pub mod image;
pub mod json;
pub mod labels;
pub mod mesh_api;
pub mod name;
pub mod overview;
pub mod payload;
pub mod ports;
pub mod quantity;
pub mod requests;
pub mod service;
pub mod stack;
pub mod tenant_api;
pub mod text;
pub mod trace;
pub mod variables;
pub mod volume;

/// The release's number.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");
