//! Changes allowances for the core, tells it what containers hold, and tells the operator why limits are charged.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::Input;
use embermesh_engine::{Engine, EngineError, Growth, MemoryUse};
use tokio::time::timeout;

use super::Containers;
use crate::config::{ChargePolicy, NodeConfig};

/// An engine only writes to a cgroup.
const ALLOW: Duration = Duration::from_secs(30);

/// Whether running containers are charged their allowances, and not their limits.
pub(crate) fn charges_use(config: &NodeConfig, engine: &dyn Engine) -> bool {
    config.engine.charge == ChargePolicy::Use && growth_of(engine).and_then(Growth::check_host).is_ok()
}

impl Containers {
    pub(super) fn new_memory_use(&self) -> Arc<MemoryUse> {
        Arc::new(MemoryUse::new(self.call_extension))
    }

    pub(crate) fn spawn_allow(self: &Arc<Self>, container: u64, allowance_mb: u64) {
        let containers = self.clone();
        tokio::spawn(async move {
            let id = containers.id_of(container);
            let allowed = async { growth_of(containers.engine())?.allow(&id, allowance_mb).await };
            let allowed = timeout(ALLOW, allowed).await.unwrap_or(Err(EngineError::Timeout(ALLOW)));
            match &allowed {
                Ok(_) | Err(EngineError::Unknown(_) | EngineError::Died(_)) => {}
                Err(error) => tracing::warn!(container = %id, %error, "an allowance could not be changed"),
            }
            let in_force_mb = allowed.ok();
            containers.context.step(Input::AllowEnded { container, allowance_mb: in_force_mb });
            // The core has forgotten the report on which it asked, and perhaps a newer one.
            if in_force_mb > Some(allowance_mb) {
                containers.report_held(container);
            }
        });
    }

    /// Why running containers are charged their limits, although the configuration asks for their use.
    pub(crate) fn why_limits_are_charged(&self) -> Option<String> {
        if self.context.config().engine.charge == ChargePolicy::Limit {
            return None;
        }
        self.engine.growth()?.check_host().err().map(|lack| lack.to_string())
    }

    /// A container that the engine can't stall is said to hold its limit, so that the core charges that.
    pub(super) fn report_held(&self, container: u64) {
        if !self.charges_use {
            return;
        }
        let Some((local, growth)) = self.get(container).zip(self.engine.growth()) else { return };
        let held_mb = growth.held_mb(&local.id).unwrap_or(local.entry.limits.memory);
        self.context.step(Input::MemoryHeld { container, held_mb });
    }
}

/// What a timeout's message adds about the stalls during that call.
pub(crate) fn stall_note(stalled: Duration) -> String {
    match stalled.as_millis() {
        0 => String::new(),
        ms => format!(" (it had waited {ms} ms for the node's memory)"),
    }
}

fn growth_of(engine: &dyn Engine) -> Result<&dyn Growth, EngineError> {
    engine.growth().ok_or_else(|| EngineError::lacks("allowances"))
}
