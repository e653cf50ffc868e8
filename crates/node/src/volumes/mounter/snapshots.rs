//! Makes a snapshot between two containers. Most of it is stored *ahead*, while the old one still serves.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::volume::snapshots::{Cause, Taken, Undo};
use embermesh_store::volumes::{Room, Snapshots, StoredVolume, Writers};
use embermesh_types::annotations::START_TIMEOUT;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use super::Mounter;
use super::index::VolumeIndex;
use crate::actions::registry::entity::{Action, Collected as _};

/// What has been stored by then counts for the next snapshot.
pub(super) const AHEAD_PATIENCE: Duration = Duration::from_secs(300);
/// The visitors of a stopped service wait so long at most, unless it has a longer `--start-timeout`.
pub(super) const STOPPED_PATIENCE: Duration = Duration::from_secs(30);

/// Nobody else adds or removes a snapshot while it lives, and no deployment begins.
pub(crate) struct OpenSnapshots {
    pub(crate) snapshots: Snapshots,
    _lock: SnapshotsLock,
}

/// Blocking work takes it along, since that goes on if its caller does not.
pub(super) struct SnapshotsLock {
    id: String,
    index: Arc<VolumeIndex>,
    _guard: OwnedMutexGuard<()>,
}

impl Drop for SnapshotsLock {
    fn drop(&mut self) {
        self.index.note_change(&self.id);
    }
}

impl Mounter {
    pub(crate) async fn open_snapshots(&self, volume: &StoredVolume, room: Room) -> io::Result<OpenSnapshots> {
        let lock = self.lock_snapshots(&volume.id).await?;
        let volume = volume.clone();
        self.in_volumes(move |_| Ok(OpenSnapshots { snapshots: Snapshots::open(&volume, room)?, _lock: lock })).await
    }

    /// Stores the pieces of the present files, and again those that the disk has damaged.
    pub(crate) async fn store_ahead(&self, volume: &StoredVolume, room: Room) -> io::Result<OpenSnapshots> {
        let stored = async {
            self.await_settled(volume).await?;
            let mut open = self.open_snapshots(volume, room).await?;
            let volume = volume.clone();
            let epoch = self.context.epoch().0;
            self.in_volumes(move |_| {
                for file in open.snapshots.scrub()? {
                    tracing::warn!(file = %file.display(), "a part of the volume's snapshots was damaged: check the disk");
                }
                let scan = volume.scan(&volume.last_scan(epoch), Writers::Running)?;
                volume.keep_scan(epoch, &scan);
                open.snapshots.catch_up(&scan.listing).map(|()| open)
            })
            .await
        };
        timeout(AHEAD_PATIENCE, stored).await.map_err(|_| unfinished(AHEAD_PATIENCE))?
    }

    /// Returns its id. The caller has the volume's turn, and no process has the volume.
    pub(crate) async fn take_snapshot(&self, volume: &StoredVolume, room: Room, cause: Cause) -> io::Result<u64> {
        let published = self.actions.registry().get(&volume.marker.namespace, &volume.marker.service);
        self.take_snapshot_for(published.as_ref().and_then(Action::of).map(Arc::as_ref), volume, room, cause, None)
            .await
    }

    /// As [`Self::take_snapshot`], before that revision starts. `undo` gets the id, and is begun.
    pub(super) async fn take_snapshot_for(
        &self,
        service: Option<&Action>,
        volume: &StoredVolume,
        room: Room,
        cause: Cause,
        undo: Option<Undo>,
    ) -> io::Result<u64> {
        let given = service.filter(|it| it.annotation(START_TIMEOUT).is_some()).map(Action::start_timeout_ms);
        let patience = STOPPED_PATIENCE.max(Duration::from_millis(given.unwrap_or(0)));
        let epoch = self.context.epoch().0;
        let stored = async {
            let mut open = self.open_snapshots(volume, room).await?;
            let volume = volume.clone();
            self.in_volumes(move |_| {
                let scan = volume.scan(&volume.last_scan(epoch), Writers::Gone)?;
                open.snapshots.catch_up(&scan.listing).map(|()| (open, scan))
            })
            .await
        };
        // After the timeout a program may write, so what goes on must keep nothing.
        let (mut open, scan) = timeout(patience, stored).await.map_err(|_| {
            let why =
                format!("its service would be down for over {patience:?}, and needs a longer --start-timeout for that");
            io::Error::new(io::ErrorKind::TimedOut, why)
        })??;
        let taken = Taken { at_ms: self.context.wall_ms(), cause };
        let version = self.published_version(volume);
        let volume = volume.clone();
        self.in_volumes(move |_| {
            let open = &mut open;
            let snapshot = open.snapshots.keep(&scan.listing, taken, version)?;
            undo.map_or(Ok(()), |undo| volume.begin_undo(&Undo { snapshot, ..undo }))?;
            Ok(snapshot)
        })
        .await
    }

    pub(crate) fn published_version(&self, StoredVolume { marker, .. }: &StoredVolume) -> Option<String> {
        Some(self.actions.registry().get(&marker.namespace, &marker.service)?.version.clone())
    }

    pub(super) async fn lock_snapshots(&self, id: &str) -> io::Result<SnapshotsLock> {
        let lock = self.mounts.with(id, |it| it.snapshots.clone());
        let guard = timeout(AHEAD_PATIENCE, lock.lock_owned()).await.map_err(|_| too_slow(AHEAD_PATIENCE))?;
        Ok(SnapshotsLock { id: id.to_owned(), index: self.mounts.index.clone(), _guard: guard })
    }
}

/// The blocking work goes on after a timeout.
pub(super) fn unfinished(patience: Duration) -> io::Error {
    let why = format!("it takes longer than {patience:?}, and goes on in the background: try again later");
    io::Error::new(io::ErrorKind::TimedOut, why)
}

pub(super) fn too_slow(patience: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("it takes longer than {patience:?}"))
}
