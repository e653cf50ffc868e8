//! Simulated containers that outlive their agent.

use async_trait::async_trait;
use embermesh_engine::{Adoption, ContainerSpec, EngineError, Found};

use super::SimulatedEngine;
use super::container::Container;

#[async_trait]
impl Adoption for SimulatedEngine {
    fn outlasts_stop(&self) -> bool {
        true
    }

    fn adopts_services(&self) -> bool {
        true
    }

    async fn hand_over(&self, _idle: &[String], _with_services: bool) {
        self.agent_died();
    }

    /// Drops the containers that never became ready, which can't be adopted, and lists the rest.
    async fn found(&self) -> Result<Vec<Found>, EngineError> {
        let mut table = self.table();
        if table.containers.keys().any(|id| table.is_cell(id)) {
            self.observer.note("stem cell outlived its agent");
        }
        table.containers.retain(|_, container| container.ready);
        let found = table.containers.iter().map(|(id, container)| Found {
            id: id.clone(),
            namespace: container.namespace.clone(),
            action: container.action.clone(),
            revision: container.revision.clone(),
            paused: container.paused,
            was_running: container.paused_by_absence == Some(true),
            epochs: Vec::new(),
            charge_mb: Some(container.paused_mb),
            swap_mb: container.pages.swap_mb,
            lacks_guards: false,
        });
        Ok(found.collect())
    }

    async fn adopt(&self, found: &Found, spec: ContainerSpec) -> Result<u32, EngineError> {
        let mut table = self.table();
        let mut container = table.containers.remove(&found.id).ok_or_else(|| EngineError::Unknown(found.id.clone()))?;
        container.leased_until = self.start_keeper(&spec);
        container.pages.shown = spec.memory_use;
        let runs = container.runs.len();
        if container.paused_by_absence.is_some() {
            self.observer.note("service adopted");
        }
        table.containers.insert(
            spec.id.to_string(),
            Container { allowance_mb: spec.allowance_mb, has_outlived_agent: false, ..container },
        );
        self.observer.note(if runs > 0 { "adopted with runs in it" } else { "adopted" });
        Ok(u32::try_from(runs).unwrap_or(u32::MAX))
    }

    async fn runs_left(&self, id: &str) -> Result<u32, EngineError> {
        let table = self.table();
        let container = table.containers.get(id).ok_or_else(|| EngineError::Unknown(id.to_owned()))?;
        Ok(u32::try_from(container.runs.len()).unwrap_or(u32::MAX))
    }

    async fn discard(&self, found: &Found) -> Result<(), EngineError> {
        self.table().end(&found.id);
        Ok(())
    }
}
