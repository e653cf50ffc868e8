//! Replaces a damaged store by a copy of what can be read, because redb can neither remove nor skip a damaged page.
//!
//! Only activation records may be missing from the copy. They keep their numbers, and their indexes are made anew.
//! Damage to actions or the journal is an error, since the node would break promises without knowing which.

use std::fs::{self, File};
use std::ops::Bound;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use embermesh_host::data_dir::sync_folder_of;
use nix::sys::statvfs::statvfs;
use redb::{
    BackendError, ConcurrencyMode, Database, Error, Key, ReadTransaction, ReadableDatabase as _, ReadableTable as _,
    ReadableTableMetadata as _, StorageBackend, TableDefinition, TableHandle as _, Value, WriteTransaction,
};

use super::journal::{JOURNAL, STARTED};
use super::opened::create_empty;
use super::record_index::Keys;
use super::record_log::{Block, LogReader, LogWriter, META_BYTES};
use super::replica_tables::{RECORD_FOLDERS, REPLICATED};
use super::retention::AGES;
use super::{
    ACTIONS, CACHE_BYTES, META, META_SCHEMA, SCHEMA, VOLUME_SCHEMA, contained, failed, figure, migration, read_actions,
};
use crate::StoreError;

/// The number of records that the last rebuild did not find.
pub(super) const META_LOST: &str = "lost_records";
/// No sound row has so many zero bytes together. A large one that has lost a page does, and still reads.
const LOST_ZEROS: usize = 128;
const WHAT: &str = "rebuild its damaged file";

/// Where the damaged file stays, for the operator.
pub(super) fn damaged_file(path: &Path) -> PathBuf {
    // The store may be a link to another disk.
    path.canonicalize().as_deref().unwrap_or(path).with_extension("damaged")
}

pub(super) fn check_room(path: &Path) -> Result<(), StoreError> {
    let needed = path.metadata().map_or(0, |file| file.blocks() * 512);
    match statvfs(path).map(|disk| disk.blocks_available() * disk.fragment_size()) {
        Ok(free) if free < needed => {
            let reason = format!("a copy needs up to {needed} bytes, and its disk has {free}: make room");
            Err(StoreError::Failed { what: WHAT, reason })
        }
        _ => Ok(()),
    }
}

/// Rebuilds a file that is closed. After an error or a power cut, the path has the old file or the whole new one.
pub(super) fn rebuild(path: &Path, reason: &str) -> Result<(), StoreError> {
    tracing::warn!(path = %path.display(), reason, "the store is damaged: copying what can be read");
    let file = path.canonicalize().map_err(failed(WHAT))?;
    let (new, damaged) = (file.with_extension("new"), damaged_file(&file));
    let lost_records = contained(|| copy_store(&file, &new).map_err(failed(WHAT))).map_err(|error| {
        fs::remove_file(&new).ok();
        match error {
            StoreError::Damaged { reason } => StoreError::Corrupt { path: path.to_owned(), reason },
            error => error,
        }
    })?;
    fs::remove_file(&damaged).ok();
    fs::hard_link(&file, &damaged)
        .or_else(|_| fs::copy(&file, &damaged).map(drop))
        .and_then(|()| fs::rename(&new, &file))
        .and_then(|()| sync_folder_of(&file))
        .map_err(failed(WHAT))?;
    tracing::error!(lost_records, kept = %damaged.display(), "the damaged store was rebuilt: check the disk");
    Ok(())
}

/// Returns the number of lost records.
fn copy_store(from: &Path, to: &Path) -> Result<u64, Error> {
    let source = Database::builder()
        .set_cache_size(CACHE_BYTES)
        .set_concurrency_mode(ConcurrencyMode::SingleWriter)
        .open_read_only_with_backend(Unrepaired(File::open(from)?))
        .map_err(unreadable)?;
    let old = source.begin_read().map_err(unreadable)?;
    let schema = figure(&old.open_table(META).map_err(unreadable)?, META_SCHEMA).map_err(unreadable)?;
    if !(SCHEMA..=VOLUME_SCHEMA).contains(&schema) || migration::is_due(old.list_tables()?) {
        return Err(unreadable("a store of another version can't be rebuilt"));
    }
    read_actions(&old).map_err(|_| unreadable("its actions can't be read"))?;

    create_empty(to)?;
    let target = Database::builder().set_cache_size(CACHE_BYTES).create(to)?;
    let new = target.begin_write()?;
    copy_table(META, &old, &new)?;
    copy_table(ACTIONS, &old, &new)?;
    copy_table(JOURNAL, &old, &new)?;
    copy_table(STARTED, &old, &new)?;
    copy_table(REPLICATED, &old, &new)?;
    // Without their ages, records expire late.
    if readable(|| copy_table(AGES, &old, &new)).is_none() {
        new.delete_table(AGES)?;
    }
    let lost = copy_records(&old, &new)?;
    new.commit()?;
    target.close()?;
    Ok(lost)
}

fn copy_table<K: Key + 'static, V: Value + 'static>(
    table: TableDefinition<'_, K, V>,
    old: &ReadTransaction,
    new: &WriteTransaction,
) -> Result<(), Error> {
    let (from, mut to) = (old.open_table(table).map_err(unreadable)?, new.open_table(table)?);
    let mut rows = readable(|| Ok(from.iter()?));
    while let Some((key, value)) = rows.as_mut().and_then(|rows| readable(|| Ok(rows.next().transpose()?))?) {
        let value = value.value();
        if V::as_bytes(&value).as_ref().split(|byte| *byte != 0).any(|zeros| zeros.len() >= LOST_ZEROS) {
            break;
        }
        to.insert(key.value(), value)?;
    }
    match to.len()? == from.len()? {
        true => Ok(()),
        false => Err(unreadable(format!("its table `{}` lacks rows", table.name()))),
    }
}

/// Asks for each record by its number, since an iterator ends at the first damaged page.
fn copy_records(old: &ReadTransaction, new: &WriteTransaction) -> Result<u64, Error> {
    let numbers = LogReader::numbers(&old.open_table(META)?)?;
    let (old_log, old_folders) = (readable(|| LogReader::open(old)), readable(|| Ok(old.open_table(RECORD_FOLDERS)?)));
    let (mut log, mut folders) = (LogWriter::open(new)?, new.open_table(RECORD_FOLDERS)?);
    let (mut block, mut bytes, mut lost) = (Block::default(), 0, 0);
    for number in numbers {
        let json = old_log.as_ref().and_then(|log| readable(|| log.json(number))?);
        let Some((keys, json)) = json.and_then(|json| Some((Keys::of_json(&json)?, json))) else {
            lost += 1;
            continue;
        };
        bytes += log.restore(&mut block, number, keys, &json)?;
        if let Some(table) = &old_folders
            && let Some(row) = readable(|| Ok(table.get(number)?.map(|row| row.value()))).flatten()
        {
            folders.insert(number, row)?;
        }
    }
    bytes += log.store(&mut block)?;
    log.meta.insert(META_BYTES, bytes)?;
    log.meta.insert(META_LOST, lost)?;
    Ok(lost)
}

fn readable<T>(read: impl FnOnce() -> Result<T, Error>) -> Option<T> {
    embermesh_host::supervision::contain(read).ok()?.ok()
}

fn unreadable(why: impl ToString) -> Error {
    Error::Corrupted(why.to_string())
}

/// Lets redb read a file's last commit as it is. redb would first repair a file that was not closed, and a repair fails
/// at any damaged page. Nobody else uses the file, so all locks are granted.
#[derive(Debug)]
struct Unrepaired(File);

impl Unrepaired {
    /// The header's flag "recovery required", as redb's `docs/design.md` describes it.
    const FLAGS_AT: usize = 9;
    const RECOVERY_REQUIRED: u8 = 2;
}

impl StorageBackend for Unrepaired {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        // After an error redb would read no other page, while zeros cost only this one.
        if self.0.read_exact_at(out, offset).is_err() {
            out.fill(0);
        }
        if let Some(flags) = out.get_mut(Self::FLAGS_AT).filter(|_| offset == 0) {
            *flags &= !Self::RECOVERY_REQUIRED;
        }
        Ok(())
    }

    fn set_len(&self, _: u64) -> Result<(), BackendError> {
        Err(BackendError::Unsupported)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Err(BackendError::Unsupported)
    }

    fn write(&self, _: u64, _: &[u8]) -> Result<(), BackendError> {
        Err(BackendError::Unsupported)
    }

    fn try_lock_shared_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<bool, BackendError> {
        Ok(true)
    }

    fn lock_shared_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<(), BackendError> {
        Ok(())
    }

    fn unlock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<(), BackendError> {
        Ok(())
    }

    fn query_lock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<bool, BackendError> {
        Ok(false)
    }
}
