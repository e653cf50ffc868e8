//! Changes allowances for the core, tells it what containers hold, and tells the operator why limits are charged.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::Input;
use embermesh_engine::{Engine, EngineError, Growth, MemoryUse};
use tokio::time::timeout;

use super::table::ContainerTable;
use crate::config::{ChargePolicy, NodeConfig};
use crate::context::Context;

/// An engine only writes to a cgroup.
const ALLOW: Duration = Duration::from_secs(30);

/// Whether running containers are charged their allowances, and not their limits.
pub(crate) fn charges_use(config: &NodeConfig, engine: &dyn Engine) -> bool {
    config.engine.charge == ChargePolicy::Use && growth_of(engine).and_then(Growth::check_host).is_ok()
}

/// The memory that running containers may use below their limits.
pub(crate) struct Allowances {
    charges_use: bool,
    call_extension: Duration,
    engine: Arc<dyn Engine>,
    table: Arc<ContainerTable>,
    context: Arc<Context>,
}

impl Allowances {
    pub(super) fn new(engine: Arc<dyn Engine>, table: Arc<ContainerTable>, context: Arc<Context>) -> Self {
        Self {
            charges_use: charges_use(context.config(), engine.as_ref()),
            call_extension: Duration::from_micros(context.driver().look(|core| core.profile().call_extension_us)),
            engine,
            table,
            context,
        }
    }

    /// The allowance for a container's specification. `None` if containers are charged their limits.
    pub(super) fn for_start(&self, allowance_mb: u64) -> Option<u64> {
        self.charges_use.then_some(allowance_mb)
    }

    pub(super) fn new_memory_use(&self) -> Arc<MemoryUse> {
        Arc::new(MemoryUse::new(self.call_extension))
    }

    pub(crate) fn spawn_allow(self: &Arc<Self>, container: u64, allowance_mb: u64) {
        let allowances = self.clone();
        tokio::spawn(async move {
            let id = allowances.table.id_of(container);
            let allowed = async { growth_of(allowances.engine.as_ref())?.allow(&id, allowance_mb).await };
            let allowed = timeout(ALLOW, allowed).await.unwrap_or(Err(EngineError::Timeout(ALLOW)));
            match &allowed {
                Ok(_) | Err(EngineError::Unknown(_) | EngineError::Died(_)) => {}
                Err(error) => tracing::warn!(container = %id, %error, "an allowance could not be changed"),
            }
            let in_force_mb = allowed.ok();
            allowances.context.step(Input::AllowEnded { container, allowance_mb: in_force_mb });
            // The core has forgotten the report on which it asked, and perhaps a newer one.
            if in_force_mb > Some(allowance_mb) {
                allowances.report_held(container);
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
        let Some((local, growth)) = self.table.get(container).zip(self.engine.growth()) else { return };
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
