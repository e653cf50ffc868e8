//! Notices damage while the store is in use, and has the file rebuilt (`salvage`).

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use embermesh_host::pace;
use embermesh_host::supervision::contain;
use parking_lot::Mutex;

use super::{META, RedbStore, failed, figure, salvage};
use crate::{Rebuilt, StoreError};

/// Writes wait during a rebuild, so a disk that keeps failing must not cause one after the other.
const REBUILD_PAUSE: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Mending {
    /// When the last rebuild or search for bad blocks ended. Locked during a rebuild.
    last: Mutex<Option<Instant>>,
    /// Why the last rebuild failed, and when.
    failure: Mutex<Option<(String, Instant)>>,
    rebuilt: Mutex<Option<Rebuilt>>,
}

impl Mending {
    pub(super) fn failure(&self) -> Option<String> {
        // Damage that is still in the way causes another attempt. Other damage may have been pruned.
        self.failure.lock().clone().filter(|(_, at)| at.elapsed() < 3 * REBUILD_PAUSE).map(|(why, _)| why)
    }

    pub(super) fn rebuilt(&self) -> Option<Rebuilt> {
        let mut rebuilt = self.rebuilt.lock();
        rebuilt.take_if(|rebuilt| !rebuilt.damaged_file.exists());
        rebuilt.clone()
    }
}

impl RedbStore {
    /// Runs an operation. If that meets damage, the file is rebuilt and the operation repeated.
    pub(super) fn mending<T>(&self, mut operation: impl FnMut() -> Result<T, StoreError>) -> Result<T, StoreError> {
        match contained(&mut operation) {
            Err(error) if pace::suspended(|| self.rebuild_after(&error)) => contained(operation),
            outcome => outcome,
        }
    }

    /// Reads what the last rebuild has lost, if its damaged file is still there.
    pub(super) fn recall_rebuild(&self) -> Result<(), StoreError> {
        const WHAT: &str = "read what it has lost";
        if let Some(damaged_file) = self.opened.path().map(salvage::damaged_file).filter(|file| file.exists()) {
            let transaction = self.begin_read(WHAT)?;
            let meta = transaction.open_table(META).map_err(failed(WHAT))?;
            let lost_records = figure(&meta, salvage::META_LOST).map_err(failed(WHAT))?;
            *self.mending.rebuilt.lock() = Some(Rebuilt { lost_records, damaged_file });
        }
        Ok(())
    }

    /// Returns whether the error comes from damage, which may be gone now.
    fn rebuild_after(&self, error: &StoreError) -> bool {
        let is_damage = matches!(error, StoreError::Damaged { .. });
        let Some(path) = self.opened.path().filter(|_| is_damage || matches!(error, StoreError::Disk { .. })) else {
            return false;
        };
        let mut last = self.mending.last.lock();
        if last.is_some_and(|last| last.elapsed() < REBUILD_PAUSE) {
            return is_damage;
        }
        let damage = damage_behind(error, path).inspect(|reason| self.rebuild(path, reason));
        *last = Some(Instant::now());
        damage.is_some()
    }

    fn rebuild(&self, path: &Path, reason: &str) {
        // A damaged file may not open again, so it is not closed for a copy that has no room.
        let rebuilt =
            salvage::check_room(path).and_then(|()| self.opened.while_closed(|path| salvage::rebuild(path, reason)));
        let failure = rebuilt.and_then(|()| contained(|| self.recall_rebuild())).err();
        if let Some(error) = &failure {
            tracing::error!(%error, "the store can't be rebuilt");
        }
        *self.mending.failure.lock() = failure.map(|error| (error.to_string(), Instant::now()));
    }
}

/// Describes the damage to the file, if that has caused the error. It may read the whole file.
pub(super) fn damage_behind(error: &StoreError, path: &Path) -> Option<String> {
    match error {
        StoreError::Damaged { reason } => Some(reason.clone()),
        // A failed write gives the same error, and a copy does not help against that.
        StoreError::Disk { .. } => first_bad_block(path).map(|at| format!("the disk can't read it after byte {at}")),
        _ => None,
    }
}

/// `None` also if even the file's beginning can't be read, as when the whole disk is away.
fn first_bad_block(path: &Path) -> Option<u64> {
    let (file, mut block) = (File::open(path).ok()?, [0; 4096]);
    let mut offsets = (0..file.metadata().ok()?.len()).step_by(block.len());
    offsets.find(|at| file.read_at(&mut block, *at).is_err()).filter(|at| *at > 0)
}

/// redb checks no checksum when it reads, and panics at a page that makes no sense.
pub(super) fn contained<T>(work: impl FnOnce() -> Result<T, StoreError>) -> Result<T, StoreError> {
    contain(work).unwrap_or_else(|panic| Err(StoreError::Damaged { reason: format!("a page is invalid: {panic}") }))
}
