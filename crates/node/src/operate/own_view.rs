//! The host as the agent sees it, for `doctor`. A service has other variables, flags and `PATH` than its operator's shell.

use embermesh_engine::Runtime;
use serde::{Deserialize, Serialize};

use super::Operations;

/// `GET /mesh/v1/host`.
#[derive(Debug, Serialize, Deserialize)]
pub struct OwnView {
    /// The settings in effect, which may have keys that the reader's version does not know.
    pub settings: serde_json::Value,
    /// Why the engine can't run Python or Node.js.
    pub missing_runtimes: Vec<String>,
}

impl Operations {
    pub(crate) async fn own_view(&self) -> OwnView {
        let containers = self.containers.clone();
        let checks = self.context.lifecycle().blocking().run(move || {
            let refusal = |runtime| Some(containers.engine().supports(runtime, 1).err()?.to_string());
            // An engine that runs no code at all lacks no interpreter.
            let runs_code = refusal(Runtime::Native).is_none();
            [Runtime::Python, Runtime::NodeJs].into_iter().filter(|_| runs_code).filter_map(refusal).collect::<Vec<_>>()
        });
        let missing_runtimes = checks.await.unwrap_or_default();
        OwnView { settings: serde_json::to_value(self.context.config()).unwrap_or_default(), missing_runtimes }
    }
}
