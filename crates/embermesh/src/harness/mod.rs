//! Blocking building blocks that local meshes, chaos runs and the cluster tests share.

mod agent_command;
pub mod processes;
mod relay;

pub use agent_command::{AgentCommand, in_network_of};
pub use relay::Relay;
