//! Checks this host's processor and interpreters for the core. No action's code takes part, so none can fail a check.

use std::sync::Arc;

use embermesh_core::Input;
use embermesh_core::fitness::Check;
use embermesh_engine::Runtime;
use embermesh_types::action::Kind;

use super::Containers;

impl Containers {
    pub(crate) fn spawn_check(self: &Arc<Self>, check: Check) {
        let containers = self.clone();
        self.context.lifecycle().until_stopped(async move {
            match check {
                Check::Processor => containers.measure_processor().await,
                Check::Readiness(container) => containers.check_readiness(container).await,
                Check::Runtime(label) => {
                    if let Some(kind) = Kind::ALL.into_iter().find(|kind| kind.runtime_label() == Some(label)) {
                        containers.check_runtime(kind).await;
                    }
                }
            }
        });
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

    async fn check_runtime(&self, kind: Kind) -> Option<String> {
        let (engine, runtime, label) = (self.engine.clone(), Runtime::of(kind)?, kind.runtime_label()?);
        let error = self.context.lifecycle().blocking().run(move || engine.check(runtime)).await.ok()??.err();
        self.context.step(Input::RuntimeChecked { label, works: error.is_none() });
        error.map(|error| error.to_string())
    }

    /// On a starved host a measurement may outlast its period.
    async fn measure_processor(&self) {
        let (engine, Ok(_alone)) = (self.engine.clone(), self.measuring.try_lock()) else { return };
        if let Ok(Some(percent)) = self.context.lifecycle().blocking().run(move || engine.processor_percent()).await {
            self.context.step(Input::ProcessorMeasured { percent });
        }
    }
}
