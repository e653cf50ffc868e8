//! Decisions that users of the library may want to replace: small traits with one method and a default.
//! Policies are stateless; what they may know is what their argument shows.

mod keep_alive;
mod veto;

pub use keep_alive::{GreedyDual, KeepAlive, KeepView};
pub use veto::{DemandVeto, VetoPolicy, VetoView};
