//! *Seeds* a volume that is added to a running service: it begins with the files of the service's container.
//!
//! ```text
//! first copy, while it is frozen ─► it serves on ─┬─► the deployment stops it ─► last copy ─► it is removed
//!                                                 └─► the deployment is refused: the volume is emptied
//! ```
//!
//! The first copy shows that the files fit before anything is stopped, and stays if the last one fails. The container keeps
//! the volume's turn from the first to the last, so no other container starts on it meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::ContainerId;
use embermesh_core::input::StartFailure;
use embermesh_engine::service::VolumeSpec;
use embermesh_engine::{Engine, local_data};
use embermesh_proto::v1::SeedVolumeCommand;
use embermesh_store::volumes::StoredVolume;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::Instant;

use super::mounter::{EXIT_PATIENCE, Mounter};
use crate::containers::LocalContainer;
use crate::containers::start::Failure;
use crate::containers::table::ContainerTable;
use crate::context::Context;

/// A deployment that has not stopped the container by then has lost its node.
const ABANDONED_AFTER: Duration = Duration::from_mins(15);

/// One container's seeding, if it has one. It is locked during each copy.
type Slot = Arc<AsyncMutex<Option<Seeding>>>;

struct Seeding {
    volume: VolumeSpec,
    deployment: String,
    began: Instant,
    _turn: OwnedMutexGuard<()>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Seeded {
    /// The container's. Its program may have named its files after it.
    pub(crate) host_name: String,
}

/// The seedings that are under way at this node.
pub(crate) struct Seeder {
    /// By the ids of the containers.
    slots: Mutex<BTreeMap<Arc<str>, Slot>>,
    /// By the id of a volume: what it lacks, until a start has told of that.
    failed: Mutex<BTreeMap<String, String>>,
    mounter: Arc<Mounter>,
    engine: Arc<dyn Engine>,
    table: Arc<ContainerTable>,
    context: Arc<Context>,
}

impl Seeder {
    pub(crate) fn new(
        mounter: Arc<Mounter>,
        engine: Arc<dyn Engine>,
        table: Arc<ContainerTable>,
        context: Arc<Context>,
    ) -> Self {
        Self { slots: Mutex::default(), failed: Mutex::default(), mounter, engine, table, context }
    }

    /// Makes the first copy. `None` if the volume has files already, or other paths.
    pub(crate) async fn begin_seeding(&self, command: SeedVolumeCommand) -> io::Result<Option<Seeded>> {
        let ended = || io::Error::other(format!("container {} has ended", command.container));
        let local = self.staying(&command.container).ok_or_else(ended)?;
        let stored = self.mounter.open_volume(&command.namespace, &command.volume).await?;
        let is_its = local.entry.namespace == command.namespace && local.entry.name == stored.marker.service;
        if !is_its || BTreeSet::from_iter(&stored.marker.paths) != BTreeSet::from_iter(&command.paths) {
            return Ok(None);
        }
        // The container's removal waits for this lock.
        let mut seeding = self.slot_of(&local).lock_owned().await;
        // A removal that has begun may be past its last copy.
        self.staying(&command.container).ok_or_else(ended)?;
        if let Some(abandoned) = seeding.take_if(|earlier| earlier.began.elapsed() >= ABANDONED_AFTER) {
            self.empty_volume(&abandoned.volume).await?;
        }
        if seeding.is_some() {
            return Err(io::Error::other("another deployment is adding the volume: try again after its end"));
        }
        let turn = self.mounter.turn_at(&stored.id, EXIT_PATIENCE).await?;
        let folders = Vec::from_iter(stored.folders());
        let checked = folders.clone();
        let is_empty = |folder: &PathBuf| std::fs::read_dir(folder).is_ok_and(|mut files| files.next().is_none());
        if !self.mounter.in_volumes(move |_| Ok(checked.iter().all(is_empty))).await? {
            return Ok(None);
        }
        let paths = stored.marker.paths.clone();
        let volume = VolumeSpec { id: stored.id.clone(), lock: stored.marker_file(), folders, paths };
        match self.make_first_copy(&local, &volume, stored).await {
            Ok(host_name) => {
                *seeding = Some(Seeding { volume, deployment: command.deployment, began: Instant::now(), _turn: turn });
                Ok(Some(Seeded { host_name }))
            }
            Err(error) => self.empty_volume(&volume).await.and(Err(error)),
        }
    }

    /// Empties the volume again, unless the container is ending. Returns whether it goes on serving.
    pub(crate) async fn cancel_seeding(&self, command: SeedVolumeCommand) -> io::Result<bool> {
        let Some(local) = self.staying(&command.container) else { return Ok(false) };
        let mut seeding = self.slot_of(&local).lock_owned().await;
        if self.staying(&command.container).is_none() {
            return Ok(false);
        }
        if let Some(cancelled) = seeding.take_if(|seeding| seeding.deployment == command.deployment) {
            self.empty_volume(&cancelled.volume).await?;
        }
        Ok(true)
    }

    /// `None` unless the container seeds a volume. The result makes the last copy, once the container has stopped.
    pub(super) async fn take_last_copy(&self, container: u64) -> Option<BoxFuture<'_, ()>> {
        let local = self.table.get(container)?;
        let slot = self.slots.lock().get(&local.id).cloned()?;
        let seeding = slot.lock().await.take()?;
        Some(Box::pin(self.make_last_copy(local, seeding)))
    }

    /// Drops the slots of the containers that have left the table.
    pub(super) fn forget_removed(&self) {
        let is_present = |id: &str| id.parse::<ContainerId>().is_ok_and(|id| self.table.get(id.number).is_some());
        self.slots.lock().retain(|id, _| is_present(id));
    }

    /// Fails the first start on a volume whose last copy has failed, so that its deployment tells of that.
    pub(super) fn check_seeded(&self, volume: &VolumeSpec) -> Result<(), Failure> {
        self.failed.lock().remove(&volume.id).map_or(Ok(()), |lack| Err((StartFailure::Init, lack)))
    }

    fn slot_of(&self, local: &LocalContainer) -> Slot {
        self.slots.lock().entry(local.id.clone()).or_default().clone()
    }

    fn staying(&self, container: &str) -> Option<Arc<LocalContainer>> {
        let number = container.parse::<ContainerId>().ok()?.number;
        self.context.driver().look(|core| core.local_data(number))?;
        self.table.get(number).filter(|local| *local.id == *container)
    }

    async fn make_first_copy(
        &self,
        local: &LocalContainer,
        volume: &VolumeSpec,
        stored: StoredVolume,
    ) -> io::Result<String> {
        let host_name = self.copy_to_volume(local, volume).await?;
        let check_room = move |root: &std::path::Path| match stored.used_mb() {
            used_mb if local_data::has_room(root, used_mb << 20) => Ok(host_name),
            used_mb => {
                Err(io::Error::other(format!("the disk lacks room for the last copy of its {used_mb} MiB: free some")))
            }
        };
        self.mounter.in_volumes(check_room).await
    }

    async fn make_last_copy(&self, local: Arc<LocalContainer>, seeding: Seeding) {
        if let Err(error) = self.copy_to_volume(&local, &seeding.volume).await {
            let lack = format!(
                "its new volume lacks what container {} has written since the deployment began: {error}",
                local.id
            );
            tracing::warn!(volume = seeding.volume.id, lack, "the last copy into a new volume has failed");
            self.table.log_line(&local, &lack);
            self.failed.lock().insert(seeding.volume.id, lack);
        }
    }

    /// Returns the container's host name.
    async fn copy_to_volume(&self, local: &LocalContainer, volume: &VolumeSpec) -> io::Result<String> {
        let files =
            self.engine.files().ok_or_else(|| io::Error::other("this engine can't copy a container's files"))?;
        let copied = files.copy_to_volume(&local.id, volume).await;
        self.mounter.note_volume_changed(&volume.id);
        copied.map_err(io::Error::other)
    }

    async fn empty_volume(&self, volume: &VolumeSpec) -> io::Result<()> {
        let folders = volume.folders.clone();
        let emptied =
            self.mounter.in_volumes(move |_| folders.iter().try_for_each(|folder| local_data::empty(folder))).await;
        self.mounter.note_volume_changed(&volume.id);
        emptied
    }
}
