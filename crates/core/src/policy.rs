//! Decisions that users of the library may want to replace: small traits with a default.
//! Policies are stateless; what they may know is what their argument shows.

mod entitlement;
mod keep_alive;
mod veto;

use std::sync::Arc;

pub use entitlement::{Configured, Entitled, Entitlement, TenantView};
pub use keep_alive::{GreedyDual, KeepAlive, KeepView};
pub use veto::{DemandVeto, NoVeto, Veto, VetoPolicy, VetoReason, VetoView};
pub(crate) use veto::{MOST_SILENT_GAPS, STARTS_HELD, holding_pays};

/// All policies of a node.
#[derive(Debug, Clone)]
pub struct Policies {
    pub veto: Arc<dyn VetoPolicy>,
    pub keep_alive: Arc<dyn KeepAlive>,
    pub entitlement: Arc<dyn Entitlement>,
}

impl Default for Policies {
    fn default() -> Self {
        Self { veto: Arc::new(DemandVeto), keep_alive: Arc::new(GreedyDual), entitlement: Arc::new(Configured) }
    }
}
