//! Starts a container's interpreter ahead of its code, and binds a stem cell to its action.

use std::sync::atomic::Ordering;

use super::Container;
use crate::docker::engine::Shared;
use crate::docker::spec::contract_env;
use crate::{ContainerSpec, EngineError, call};

impl Container {
    pub(in crate::docker) async fn prepare(&self, engine: &Shared, spec: &ContainerSpec) -> Result<(), EngineError> {
        let client = self.client.get().ok_or_else(|| EngineError::Unknown(self.id.to_string()))?;
        if !spec.is_cell() && self.is_cell.swap(false, Ordering::Relaxed) {
            self.bind(engine, spec).await?;
            self.enforce_allowance(engine, spec);
        }
        call::prepare(client, &self.ended, spec, &contract_env(&engine.config, spec)).await?;
        self.sample_memory();
        Ok(())
    }

    async fn bind(&self, engine: &Shared, spec: &ContainerSpec) -> Result<(), EngineError> {
        let image = engine.images.choose(spec).await?.name();
        if engine.images.id_of(&image).await.as_ref() != self.image.get() {
            return Err(EngineError::Refused(format!("image `{image}` is no longer the one that the cell runs")));
        }
        // A removal waits for this, and so leaves no file behind.
        let _starting = self.starting.lock().await;
        self.ready_id()?;
        self.store_binding(spec).await?;
        self.serve_callbacks(spec).await
    }
}
