//! Building blocks that local meshes, chaos runs and the cluster tests share.

mod agent;
mod interrupt;
pub mod processes;
mod relay;
mod wait;

pub use agent::{AgentProcess, AgentSettings};
pub(crate) use interrupt::{Interrupted, interruption};
pub use relay::Relay;
pub use wait::{POLL_INTERVAL, eventually, poll};
