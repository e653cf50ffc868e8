//! Guards the database with a lock, and reopens it at the first write after an I/O error.
//!
//! After an I/O error, redb refuses every operation until the file is reopened. Each transaction holds the read lock,
//! so none is active during a reopen. Write transactions run one at a time, as in redb. In addition, a write begins
//! only after the previous write's failure has been recorded. It then sees the real cause instead of redb's generic
//! error about an earlier failure.

use std::fs::File;
use std::ops::{Deref, DerefMut};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use embermesh_host::data_dir::{make_private, sync_folder_of};
use embermesh_host::pace;
use embermesh_host::supervision::contain;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use redb::{Builder, Database, DatabaseError, ReadTransaction, ReadableDatabase, WriteTransaction};

use super::{CACHE_BYTES, contained, failed, open_error};
use crate::StoreError;

/// From this file size on, each durable commit saves redb's allocator state, at the cost of a second fsync. Such a file
/// opens at once after a crash. A smaller file is scanned in full.
const QUICK_REPAIR_FROM: u64 = 64 << 20;

#[derive(Debug)]
pub(super) struct Opened {
    database: RwLock<Option<Database>>,
    writer: Mutex<()>,
    /// `None` for an in-memory database.
    path: Option<PathBuf>,
    /// An operation failed. The stored state is unknown until the file is reopened.
    broken: AtomicBool,
    /// The file was reopened since the last call of `was_reopened`.
    reopened: AtomicBool,
}

type Open<'o> = RwLockReadGuard<'o, Option<Database>>;

/// A transaction; the database stays open as long as it lives.
pub(super) struct Reading<'o> {
    transaction: ReadTransaction,
    _open: Open<'o>,
}

pub(super) struct Writing<'o> {
    transaction: WriteTransaction,
    _open: Open<'o>,
    broken: &'o AtomicBool,
    _turn: MutexGuard<'o, ()>,
}

impl Opened {
    pub(super) fn file(path: &Path, progress: impl Fn(f64) + 'static) -> Result<Self, StoreError> {
        let database = open(path, progress)?;
        Ok(Self::new(database, Some(path.to_owned())))
    }

    pub(super) fn new(database: Database, path: Option<PathBuf>) -> Self {
        Self {
            database: RwLock::new(Some(database)),
            writer: Mutex::default(),
            path,
            broken: AtomicBool::new(false),
            reopened: AtomicBool::new(false),
        }
    }

    pub(super) fn begin_read(&self, what: &'static str) -> Result<Reading<'_>, StoreError> {
        let open = self.database.read();
        let database = open.as_ref().ok_or_else(|| closed(what))?;
        let transaction = database.begin_read().map_err(failed(what))?;
        Ok(Reading { transaction, _open: open })
    }

    pub(super) fn begin_write(&self, what: &'static str) -> Result<Writing<'_>, StoreError> {
        let turn = pace::suspended(|| self.writer.lock());
        if !self.broken.load(Ordering::Relaxed)
            && let Ok((transaction, open)) = self.try_write(what)
        {
            return Ok(Writing { transaction, _open: open, broken: &self.broken, _turn: turn });
        }
        self.reopen(&turn, |_| Ok(()))?;
        let (transaction, open) = self.try_write(what)?;
        Ok(Writing { transaction, _open: open, broken: &self.broken, _turn: turn })
    }

    pub(super) fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Closes the file for `work`, and opens what is at its path then. All transactions wait meanwhile.
    pub(super) fn while_closed(&self, work: impl FnOnce(&Path) -> Result<(), StoreError>) -> Result<(), StoreError> {
        self.reopen(&self.writer.lock(), work)
    }

    /// Whether the file was reopened since the last call. Reopening loses commits that were not yet durable.
    pub(super) fn was_reopened(&self) -> bool {
        self.reopened.swap(false, Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(super) fn note_io_error(&self) {
        self.broken.store(true, Ordering::Relaxed);
    }

    fn try_write(&self, what: &'static str) -> Result<(WriteTransaction, Open<'_>), StoreError> {
        let open = self.database.read();
        let database = open.as_ref().ok_or_else(|| closed(what))?;
        let mut transaction = database.begin_write().map_err(|error| {
            self.broken.store(true, Ordering::Relaxed);
            failed(what)(error)
        })?;
        transaction.set_quick_repair(self.path.as_deref().is_some_and(|path| size_of_file(path) >= QUICK_REPAIR_FROM));
        Ok((transaction, open))
    }

    /// Reopens the file after a failure.
    ///
    /// After a failed fsync, the page cache may hold data that never reached the disk. The file's cached pages are
    /// evicted first, so that reads see the disk's contents.
    fn reopen(
        &self,
        _turn: &MutexGuard<'_, ()>,
        between: impl FnOnce(&Path) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let Some(path) = &self.path else {
            self.broken.store(false, Ordering::Relaxed);
            return Ok(());
        };
        let mut database = self.database.write();
        self.broken.store(true, Ordering::Relaxed);
        // Drop the old database first, because it holds the file lock. It may panic while it closes.
        contain(|| drop(database.take())).ok();
        if let Ok(file) = File::open(path) {
            posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).ok();
        }
        let outcome = between(path);
        match open(path, |_| ()) {
            Ok(opened) => *database = Some(opened),
            Err(error) => return outcome.and(Err(error)),
        }
        self.reopened.store(true, Ordering::Relaxed);
        self.broken.store(false, Ordering::Relaxed);
        tracing::info!(path = %path.display(), "the store was opened again after an error");
        outcome
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        // Closing writes to the file, and panics at a damaged page.
        contain(|| drop(self.database.get_mut().take())).ok();
    }
}

impl Writing<'_> {
    pub(super) fn commit(self, what: &'static str) -> Result<(), StoreError> {
        pace::give_way();
        let Self { transaction, _open, broken, _turn } = self;
        let committed = contained(|| match broken.load(Ordering::Relaxed) {
            true => Err(closed(what)),
            false => transaction.commit().map_err(failed(what)),
        });
        if committed.is_err() {
            broken.store(true, Ordering::Relaxed);
        }
        committed
    }

    pub(super) fn abort(self, what: &'static str) -> Result<(), StoreError> {
        self.transaction.abort().map_err(failed(what))
    }
}

impl Deref for Reading<'_> {
    type Target = ReadTransaction;

    fn deref(&self) -> &ReadTransaction {
        &self.transaction
    }
}

impl Deref for Writing<'_> {
    type Target = WriteTransaction;

    fn deref(&self) -> &WriteTransaction {
        &self.transaction
    }
}

impl DerefMut for Writing<'_> {
    fn deref_mut(&mut self) -> &mut WriteTransaction {
        &mut self.transaction
    }
}

/// Opens the file, creating it when missing.
fn open(path: &Path, progress: impl Fn(f64) + 'static) -> Result<Database, StoreError> {
    let (mut builder, bytes) = (Database::builder(), size_of_file(path));
    builder.set_cache_size(CACHE_BYTES).set_repair_callback(move |repair| {
        let percent = (repair.progress() * 100.0).round();
        tracing::info!(bytes, percent, "repairing the store, which was not closed");
        progress(repair.progress());
    });
    // Earlier releases have left it readable by all.
    make_private(path);
    contained(|| {
        let opened = if path.symlink_metadata().is_ok() { builder.create(path) } else { create(&builder, path) };
        opened.map_err(|error| open_error(path, error))
    })
}

/// A store has parameters, results and secrets, and its folder may be open to other users.
pub(super) fn create_empty(path: &Path) -> std::io::Result<()> {
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path).map(drop)
}

/// Creates the database under a temporary name and renames it. Otherwise an interrupted creation would look like a
/// corrupt store.
fn create(builder: &Builder, path: &Path) -> Result<Database, DatabaseError> {
    let unfinished = path.with_extension("new");
    create_empty(&unfinished)?;
    let database = builder.create(&unfinished)?;
    std::fs::rename(&unfinished, path)?;
    sync_folder_of(path)?;
    Ok(database)
}

fn closed(what: &'static str) -> StoreError {
    StoreError::Failed { what, reason: "an earlier I/O error has closed it; it is opened again by itself".to_owned() }
}

fn size_of_file(path: &Path) -> u64 {
    path.metadata().map_or(0, |file| file.len())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use redb::ReadableTable as _;

    use super::*;

    #[test]
    fn after_a_crash_a_small_file_is_walked_with_progress_and_a_large_one_opens_at_once() {
        const TABLE: redb::TableDefinition<'_, u64, &[u8]> = redb::TableDefinition::new("table");
        let dir = tempfile::tempdir().unwrap();
        let (path, crashed) = (dir.path().join("store.redb"), dir.path().join("crashed.redb"));
        let opened = Opened::file(&path, |_| panic!("a new file needs no repair")).unwrap();
        let write = |key, bytes| {
            let transaction = opened.begin_write("write").unwrap();
            transaction.open_table(TABLE).unwrap().insert(key, &vec![7; bytes][..]).unwrap();
            transaction.commit("write").unwrap();
        };
        let reports_after_crash = |last_key| {
            std::fs::copy(&path, &crashed).unwrap();
            let (report, reports) = std::sync::mpsc::channel();
            let again = Opened::file(&crashed, move |part| report.send(part).unwrap()).unwrap();
            assert!(again.begin_read("read").unwrap().open_table(TABLE).unwrap().get(last_key).unwrap().is_some());
            reports.try_iter().count()
        };
        write(1, 1);
        assert!(reports_after_crash(1) > 0);
        write(2, QUICK_REPAIR_FROM as usize / 2);
        write(3, 1);
        assert_eq!(reports_after_crash(3), 0);
    }

    #[test]
    fn a_transaction_that_was_begun_before_another_failed_is_not_committed() {
        let dir = tempfile::tempdir().unwrap();
        let opened = Opened::file(&dir.path().join("store.redb"), |_| ()).unwrap();
        let begun = opened.begin_write("write").unwrap();
        opened.note_io_error();
        let refused = begun.commit("write").unwrap_err();
        assert!(refused.to_string().contains("earlier I/O error"), "{refused}");
        opened.begin_write("write").unwrap().commit("write").unwrap();
    }

    #[test]
    fn a_write_that_waits_for_one_that_fails_opens_the_file_again() {
        let dir = tempfile::tempdir().unwrap();
        let opened = Opened::file(&dir.path().join("store.redb"), |_| ()).unwrap();
        let opened = &opened;
        let first = opened.begin_write("write").unwrap();
        std::thread::scope(|scope| {
            let (began, begins) = std::sync::mpsc::channel();
            let second = scope.spawn(move || {
                began.send(()).unwrap();
                opened.begin_write("write")?.commit("write")
            });
            begins.recv().unwrap();
            opened.note_io_error();
            first.commit("write").unwrap_err();
            second.join().unwrap().unwrap();
        });
    }
}
