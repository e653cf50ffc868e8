//! Notices damage while the store is in use, and has the file rebuilt (`salvage`).

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use embermesh_host::pace;
use embermesh_host::supervision::contain;

use super::{META, RedbStore, failed, figure, salvage};
use crate::{Rebuilt, StoreError};

/// Writes wait during a rebuild, so a disk that keeps failing must not cause one after the other.
const REBUILD_PAUSE: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Mending {
    /// When the last rebuild ended. Locked during a rebuild.
    last: Mutex<Option<Instant>>,
    /// Why the last rebuild failed, and when.
    failure: Mutex<Option<(String, Instant)>>,
    rebuilt: Mutex<Option<Rebuilt>>,
}

impl Mending {
    pub(super) fn failure(&self) -> Option<String> {
        // Damage that is still in the way causes another attempt. Other damage may have been pruned.
        lock(&self.failure).clone().filter(|(_, at)| at.elapsed() < 3 * REBUILD_PAUSE).map(|(why, _)| why)
    }

    pub(super) fn rebuilt(&self) -> Option<Rebuilt> {
        let mut rebuilt = lock(&self.rebuilt);
        rebuilt.take_if(|rebuilt| !rebuilt.damaged_file.exists());
        rebuilt.clone()
    }
}

impl RedbStore {
    /// Runs an operation. If that meets damage, the file is rebuilt and the operation repeated.
    pub(super) fn mending<T>(&self, mut operation: impl FnMut() -> Result<T, StoreError>) -> Result<T, StoreError> {
        match contained(&mut operation) {
            Err(StoreError::Damaged { reason }) => {
                pace::suspended(|| self.rebuild_if_due(&reason));
                contained(operation)
            }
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
            *lock(&self.mending.rebuilt) = Some(Rebuilt { lost_records, damaged_file });
        }
        Ok(())
    }

    fn rebuild_if_due(&self, reason: &str) {
        let mut last = lock(&self.mending.last);
        if last.is_none_or(|last| last.elapsed() >= REBUILD_PAUSE) {
            let rebuilt = self.opened.while_closed(|path| salvage::rebuild(path, reason));
            let failure = rebuilt.and_then(|()| contained(|| self.recall_rebuild())).err();
            if let Some(error) = &failure {
                tracing::error!(%error, "the store can't be rebuilt");
            }
            *lock(&self.mending.failure) = failure.map(|error| (error.to_string(), Instant::now()));
            *last = Some(Instant::now());
        }
    }
}

/// redb checks no checksum when it reads, and panics at a page that makes no sense.
pub(super) fn contained<T>(work: impl FnOnce() -> Result<T, StoreError>) -> Result<T, StoreError> {
    contain(work).unwrap_or_else(|panic| Err(StoreError::Damaged { reason: format!("a page is invalid: {panic}") }))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
