//! What a container has written: into its folder, or an image's writable layer and anonymous volumes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bollard::query_parameters::InspectContainerOptions;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Container;
use crate::docker::engine::Shared;
use crate::files::{self, Footprint};

/// Docker reads all of the layer for its size.
const PATIENCE: Duration = Duration::from_secs(120);

impl Container {
    pub(in crate::docker) async fn footprint(self: Arc<Self>, engine: &Shared) -> Option<Footprint> {
        let programs = self.programs().ok()?;
        let (disk, folders, layer_bytes) = if self.custom_image {
            let docker = engine.api.docker();
            let (mut volumes, mut layer_bytes) = (Vec::new(), 0);
            for (_, id) in programs {
                let inspected = docker.inspect_container(id, Some(InspectContainerOptions { size: true }));
                let inspected = timeout(PATIENCE, inspected).await.ok()?.ok()?;
                // Only Docker's own volumes have a name.
                let sources = inspected.mounts.into_iter().flatten().filter_map(|mount| mount.name.and(mount.source));
                volumes.extend(sources.map(PathBuf::from));
                layer_bytes += inspected.size_rw.unwrap_or(0);
            }
            (engine.layers_disk.clone(), volumes, layer_bytes)
        } else {
            (self.folder.path().to_owned(), vec![self.folder.path().to_owned()], 0)
        };
        let measure = move || {
            let bytes = files::bytes_of(&folders, &self.processes()) + u64::try_from(layer_bytes).unwrap_or(0);
            Some(Footprint { device: files::device_of(&disk)?, bytes })
        };
        spawn_blocking(measure).await.ok()?
    }
}
