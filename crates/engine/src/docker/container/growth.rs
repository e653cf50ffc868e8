//! Gives a container its allowance. Docker has no call for this, so the agent writes to the container's cgroup.

use std::io;
use std::sync::Arc;

use super::Container;
use crate::cgroup::Version;
use crate::docker::api::Failure;
use crate::docker::engine::Shared;
use crate::{ContainerSpec, EngineError};

impl Container {
    /// If this fails, the container is charged its limit, and the engine's check of the host says why.
    pub(in crate::docker) fn enforce_allowance(&self, engine: &Shared, spec: &ContainerSpec) {
        let brake = || {
            self.sample_memory();
            self.meter.get().ok_or_else(|| io::Error::other("the agent can't see the cgroups of containers"))?.brake()
        };
        if let Err(error) = self.allowance.enforce(spec, self.wants_pause(), engine.table.watchers(), brake) {
            self.allowance_lack.get_or_init(|| error.to_string());
        }
    }

    /// Why it has no allowance, unless its early end is the reason.
    pub(in crate::docker) fn allowance_lack(&self) -> Option<String> {
        self.ready_id().ok().and(self.allowance_lack.get().cloned())
    }

    pub(in crate::docker) async fn allow(self: Arc<Self>, allowance_mb: u64) -> Result<u64, EngineError> {
        let set = tokio::task::spawn_blocking(move || self.allowance.set(allowance_mb)).await;
        set.map_err(|error| EngineError::Indeterminate(error.to_string()))
    }

    pub(in crate::docker) fn lift_allowance(&self) {
        self.warn_of(self.allowance.lift());
    }

    /// Awaits Docker's pause or resume. With cgroup v2, and for a stack, that uses the same freezer as a stall, so they take turns.
    pub(super) async fn beside_stalls(
        &self,
        pause: bool,
        change: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let takes_turns =
            self.stack.is_some() || self.meter.get().is_some_and(|meter| meter.memory.version == Version::V2);
        let watch_again = || self.warn_of(self.allowance.resume(|| Ok(())));
        match (takes_turns, pause) {
            (true, true) => self.warn_of(self.allowance.pause_thawed()),
            (false, false) => watch_again(),
            _ => {}
        }
        let outcome = change.await;
        let is_paused = if outcome.is_ok() { pause } else { !pause };
        match (takes_turns, is_paused) {
            (true, false) => watch_again(),
            (false, true) => self.allowance.pause(),
            _ => {}
        }
        outcome
    }

    fn warn_of(&self, outcome: io::Result<()>) {
        match outcome {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(container = %self.id, %error, "cannot stall a container, or let it go on");
            }
            _ => {}
        }
    }
}
