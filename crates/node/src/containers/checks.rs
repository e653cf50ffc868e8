//! Checks this host's processor and interpreters for the core. No action's code takes part, so none can fail a check.

use std::sync::Arc;

use embermesh_core::Input;
use embermesh_engine::{Engine, Runtime};
use embermesh_types::action::Kind;

use crate::context::Context;

/// Reports the outcome of each check to the core.
pub(super) struct HostChecks {
    /// Held while the processor is measured.
    measuring: tokio::sync::Mutex<()>,
    engine: Arc<dyn Engine>,
    context: Arc<Context>,
}

impl HostChecks {
    pub(super) fn new(engine: Arc<dyn Engine>, context: Arc<Context>) -> Self {
        Self { measuring: tokio::sync::Mutex::default(), engine, context }
    }

    /// After a failed start: the error of an interpreter that such a container may have used, and that no longer starts.
    pub(super) async fn broken_interpreter(&self, runtime: Runtime) -> Option<String> {
        let kinds: &[Kind] = match runtime {
            Runtime::Python => &[Kind::Python],
            Runtime::NodeJs => &[Kind::NodeJs],
            Runtime::ActionLoop | Runtime::Service => &[Kind::Python, Kind::NodeJs],
            _ => &[],
        };
        let had = |kind: &&Kind| {
            kind.runtime_label().is_some_and(|label| self.context.driver().look(|core| core.profile().has(label)))
        };
        for kind in kinds.iter().filter(had) {
            if let Some(error) = self.check_runtime(*kind).await {
                return Some(error);
            }
        }
        None
    }

    pub(super) async fn check_runtime(&self, kind: Kind) -> Option<String> {
        let (engine, runtime, label) = (self.engine.clone(), Runtime::of(kind)?, kind.runtime_label()?);
        let error = self.context.lifecycle().blocking().run(move || engine.check(runtime)).await.ok()??.err();
        self.context.step(Input::RuntimeChecked { label, works: error.is_none() });
        error.map(|error| error.to_string())
    }

    /// On a starved host a measurement may outlast its period.
    pub(super) async fn measure_processor(&self) {
        let (engine, Ok(_alone)) = (self.engine.clone(), self.measuring.try_lock()) else { return };
        if let Ok(Some(percent)) = self.context.lifecycle().blocking().run(move || engine.processor_percent()).await {
            self.context.step(Input::ProcessorMeasured { percent });
        }
    }
}
