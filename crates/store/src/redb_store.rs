//! The [`Store`] on redb.
//!
//! ```text
//! meta        schema, first_record, next_record, record_bytes, ran_ms, lost_records
//! actions     (namespace, name)               -> StoredEntry, JSON
//! blocks      first record number             -> activation records (`record_log`)
//! block_ids, block_starts, periods            -> their indexes (`record_index`)
//! journal     activation id                   -> what is needed to run it (`journal::AcceptedCall`)
//! started     activation id                   -> where it was dispatched (`journal::Started`)
//! ages        total agent uptime              -> the next record's number then (`retention`)
//! replicated  (pair, activation id, kind)     -> entries with two copies, and votes (`replication::rows`)
//! record_folders  number                      -> the data folders that have a copy of the record
//! ```

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use parking_lot::Mutex;
use redb::backends::InMemoryBackend;
use redb::{
    Database, DatabaseError, Durability, ReadTransaction, ReadableTable, StorageBackend, StorageError, TableDefinition,
    WriteTransaction,
};

use crate::StoredEntry;
use crate::activation::{ActivationRecord, ActivationStatus, ActivationSummary};
use crate::journal::{Entry, Step};
use crate::{ActivationFilter, CopyStore, EncodedRecord, Pruned, Rebuilt, Retention, Store, StoreError, decode};

mod damage;
mod journal;
mod migration;
mod opened;
mod record_index;
mod record_log;
mod replica_tables;
mod retention;
mod salvage;
mod shares;

use damage::{Mending, contained};
use opened::{Opened, Reading, Writing};
use record_log::{LogReader, LogWriter};

/// Schema 2 has no record log, and `migration` converts it.
const SCHEMA: u64 = 3;
/// The same, once a service has had a volume. A release without volumes refuses this schema, and so can't run that
/// service without its folder.
const VOLUME_SCHEMA: u64 = 4;
/// redb's own default is a gigabyte.
const CACHE_BYTES: usize = 8 << 20;

const META: TableDefinition<'_, &str, u64> = TableDefinition::new("meta");
const ACTIONS: TableDefinition<'_, (&str, &str), &[u8]> = TableDefinition::new("actions");

const META_SCHEMA: &str = "schema";

/// The database in one file, or in memory.
#[derive(Debug)]
pub struct RedbStore {
    opened: Opened,
    mending: Mending,
    shares: Mutex<shares::Shares>,
}

impl RedbStore {
    /// Opens the file, creating it when missing. A file with damage outside its records is an error and stays as it is.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, StoreError> {
        Self::open_with_progress(path.as_ref(), |_| ())
    }

    /// Like `open`. A repair after a crash and a migration each report their progress, from 0 to 1.
    pub fn open_with_progress(path: &Path, progress: impl Fn(f64) + 'static) -> Result<Self, StoreError> {
        let progress = Rc::new(progress);
        let open = || {
            let of_repair = progress.clone();
            let store = Self {
                opened: Opened::file(path, move |part| of_repair(part))?,
                mending: Mending::default(),
                shares: Mutex::default(),
            };
            contained(|| store.prepare(path, &*progress).and_then(|()| store.recall_rebuild()))?;
            Ok(store)
        };
        open().or_else(|error| {
            salvage::rebuild(path, &damage::damage_behind(&error, path).ok_or(error)?)?;
            open()
        })
    }

    /// The same database without a file, for simulations.
    pub fn in_memory() -> Result<Self, StoreError> {
        Self::on(InMemoryBackend::new())
    }

    pub(super) fn on(backend: impl StorageBackend) -> Result<Self, StoreError> {
        let path = PathBuf::from("(in memory)");
        let database = Database::builder()
            .set_cache_size(CACHE_BYTES)
            .create_with_backend(backend)
            .map_err(|error| open_error(&path, error))?;
        let store = Self { opened: Opened::new(database, None), mending: Mending::default(), shares: Mutex::default() };
        store.prepare(&path, &|_| ())?;
        Ok(store)
    }

    #[cfg(test)]
    pub(super) fn note_io_error(&self) {
        self.opened.note_io_error();
    }

    /// Checks the schema, and makes all tables so that readers find them. Writes nothing to a store that is up to date,
    /// since its disk may be full.
    fn prepare(&self, path: &Path, progress: &dyn Fn(f64)) -> Result<(), StoreError> {
        let transaction = self.begin_write("prepare its tables")?;
        let tables = || transaction.list_tables().map(Iterator::count).map_err(failed("open its tables"));
        let tables_before = tables()?;
        let found = {
            let mut meta = transaction.open_table(META).map_err(failed("open its tables"))?;
            let found = meta.get(META_SCHEMA).map_err(failed("read its schema"))?.map(|schema| schema.value());
            if found < Some(SCHEMA) {
                meta.insert(META_SCHEMA, SCHEMA).map_err(failed("write its schema"))?;
            }
            found
        };
        if let Some(found) = found.filter(|found| *found > VOLUME_SCHEMA) {
            return Err(StoreError::NewerSchema { path: path.to_owned(), found, known: VOLUME_SCHEMA });
        }
        walk(&transaction.open_table(ACTIONS).map_err(failed("open its tables"))?)?;
        transaction.open_table(replica_tables::RECORD_FOLDERS).map_err(failed("open its tables"))?;
        LogWriter::open(&transaction).map_err(failed("open its tables"))?;
        journal::Tables::open(&transaction)?.walk()?;
        let must_migrate = migration::is_due(transaction.list_tables().map_err(failed("open its tables"))?);
        if found >= Some(SCHEMA) && tables()? == tables_before {
            transaction.abort("prepare its tables")?;
        } else {
            transaction.commit("prepare its tables")?;
        }
        if must_migrate { migration::run(self, progress) } else { Ok(()) }
    }

    fn begin_write(&self, what: &'static str) -> Result<Writing<'_>, StoreError> {
        self.opened.begin_write(what)
    }

    fn begin_read(&self, what: &'static str) -> Result<Reading<'_>, StoreError> {
        self.opened.begin_read(what)
    }

    fn read_log<T>(
        &self,
        what: &'static str,
        read: impl Fn(LogReader<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        self.mending(|| read(LogReader::open(&*self.begin_read(what)?).map_err(failed(what))?))
    }

    fn write(
        &self,
        what: &'static str,
        write: impl Fn(&mut WriteTransaction) -> Result<(), redb::Error>,
    ) -> Result<(), StoreError> {
        self.mending(|| {
            let mut transaction = self.begin_write(what)?;
            write(&mut transaction).map_err(failed(what))?;
            transaction.commit(what)
        })
    }
}

impl Store for RedbStore {
    fn copies(&self) -> &dyn CopyStore {
        self
    }

    fn damage(&self) -> Option<String> {
        self.mending.failure()
    }

    fn rebuilt(&self) -> Option<Rebuilt> {
        self.mending.rebuilt()
    }

    fn load_actions(&self) -> Result<Vec<StoredEntry>, StoreError> {
        self.mending(|| read_actions(&*self.begin_read("load actions")?))
    }

    fn put_actions(&self, entries: &[Arc<StoredEntry>]) -> Result<(), StoreError> {
        self.write("write actions", |transaction| {
            let mut table = transaction.open_table(ACTIONS)?;
            for entry in entries {
                let content = serde_json::to_vec(&**entry).map_err(std::io::Error::other)?;
                table.insert((entry.namespace.as_str(), entry.name.as_str()), content.as_slice())?;
            }
            let mut services = entries.iter().filter_map(|entry| entry.further.get("service"));
            if services.any(|service| service.get("volume").is_some()) {
                transaction.open_table(META)?.insert(META_SCHEMA, VOLUME_SCHEMA)?;
            }
            Ok(())
        })
    }

    fn forget_actions(&self, names: &[(String, String)]) -> Result<(), StoreError> {
        self.write("remove deleted actions", |transaction| {
            let mut table = transaction.open_table(ACTIONS)?;
            for (namespace, name) in names {
                table.remove((namespace.as_str(), name.as_str()))?;
            }
            Ok(())
        })
    }

    fn append_activations(&self, records: &[EncodedRecord]) -> Result<(), StoreError> {
        self.write("write activation records", |transaction| {
            transaction.set_durability(Durability::None)?;
            LogWriter::open(transaction)?.append(records).map(drop)
        })
    }

    fn sync(&self) -> Result<(), StoreError> {
        // An empty transaction makes those before it durable.
        self.write("sync", |_| Ok(()))?;
        if self.opened.was_reopened() {
            let reason = "the file was opened again, and unsynced writes were lost".to_owned();
            return Err(StoreError::Failed { what: "sync", reason });
        }
        Ok(())
    }

    fn activation(&self, namespace: &str, id: &str) -> Result<Option<ActivationRecord>, StoreError> {
        const WHAT: &str = "read an activation record";
        let record = self.read_log(WHAT, |log| {
            let number = log.find(namespace, id).map_err(failed(WHAT))?;
            number.map(|number| log.record::<ActivationRecord>(number)).transpose()
        })?;
        Ok(record.filter(|record| record.namespace == namespace && record.activation_id == id))
    }

    fn list_summaries(&self, namespace: &str, filter: &ActivationFilter) -> Result<Vec<ActivationSummary>, StoreError> {
        const WHAT: &str = "list activations";
        self.read_log(WHAT, |log| {
            let mut numbers = Vec::new();
            let each = |number| {
                numbers.push(number);
                Ok(numbers.len() < filter.limit)
            };
            log.for_each_match(namespace, filter, each).map_err(failed(WHAT))?;
            numbers.into_iter().take(filter.limit).map(|number| log.record(number).map(Stored::into_summary)).collect()
        })
    }

    fn count_activations(&self, namespace: &str, filter: &ActivationFilter) -> Result<u64, StoreError> {
        self.count(namespace, filter, &|_| true)
    }

    fn prune(&self, mut passed_ms: u64, retention: Retention) -> Result<Pruned, StoreError> {
        // A second attempt must not count the time again.
        self.mending(|| retention::prune(self, std::mem::take(&mut passed_ms), retention))
    }

    fn ran_ms(&self) -> Result<u64, StoreError> {
        self.mending(|| retention::ran_ms(self))
    }

    fn load_journal(&self) -> Result<Vec<Entry>, StoreError> {
        self.mending(|| journal::load(self))
    }

    fn commit_journal(&self, steps: &[Step]) -> Result<(), StoreError> {
        self.mending(|| journal::commit(self, steps))
    }
}

fn read_actions(transaction: &ReadTransaction) -> Result<Vec<StoredEntry>, StoreError> {
    const WHAT: &str = "load actions";
    let table = transaction.open_table(ACTIONS).map_err(failed(WHAT))?;
    let entries = table.iter().map_err(failed(WHAT))?;
    entries
        .map(|entry| {
            let (key, content) = entry.map_err(failed(WHAT))?;
            decode(content.value(), || format!("action {}/{}", key.value().0, key.value().1))
        })
        .collect()
}

/// The fields of a stored record that a summary needs. Logs and result are skipped.
#[derive(serde::Deserialize)]
#[serde(rename_all = "camelCase")]
struct Stored {
    activation_id: String,
    namespace: String,
    name: String,
    cause: Option<String>,
    version: String,
    subject: String,
    start: u64,
    end: u64,
    duration: u64,
    publish: bool,
    annotations: Vec<embermesh_types::action::KeyValue>,
    response: StoredResponse,
}

#[derive(serde::Deserialize)]
struct StoredResponse {
    status: ActivationStatus,
}

impl Stored {
    fn into_summary(self) -> ActivationSummary {
        ActivationSummary {
            activation_id: self.activation_id,
            namespace: self.namespace,
            name: self.name,
            cause: self.cause,
            version: self.version,
            subject: self.subject,
            start_ms: self.start,
            end_ms: Some(self.end),
            duration_ms: Some(self.duration),
            publish: self.publish,
            annotations: self.annotations,
            status_code: Some(self.response.status.code()),
            unfinished: None,
        }
    }
}

/// Reads each page of a table that a start loads, so that damage shows at once.
fn walk(table: &impl redb::ReadableTableMetadata) -> Result<(), StoreError> {
    table.stats().map(drop).map_err(failed("check its tables"))
}

/// A number in the `meta` table; 0 if it was never written.
fn figure(meta: &impl ReadableTable<&'static str, u64>, key: &str) -> Result<u64, StorageError> {
    Ok(meta.get(key)?.map_or(0, |figure| figure.value()))
}

fn failed<E: Into<redb::Error>>(what: &'static str) -> impl Fn(E) -> StoreError {
    move |error| match error.into() {
        redb::Error::Corrupted(reason) => StoreError::Damaged { reason },
        redb::Error::Io(error) if is_eio(&error) => StoreError::Disk { what, reason: error.to_string() },
        error => StoreError::Failed { what, reason: error.to_string() },
    }
}

fn is_eio(error: &std::io::Error) -> bool {
    error.raw_os_error() == Some(nix::errno::Errno::EIO as i32)
}

fn open_error(path: &Path, error: DatabaseError) -> StoreError {
    let path = path.to_owned();
    match error {
        DatabaseError::DatabaseAlreadyOpen => StoreError::InUse { path },
        DatabaseError::Storage(StorageError::Corrupted(reason)) => StoreError::Damaged { reason },
        // redb returns these errors for a truncated file or one of another format.
        DatabaseError::Storage(StorageError::Io(error))
            if matches!(error.kind(), std::io::ErrorKind::InvalidData | std::io::ErrorKind::UnexpectedEof) =>
        {
            StoreError::Corrupt { path, reason: "it is cut short, or not a store".to_owned() }
        }
        DatabaseError::Storage(StorageError::Io(error)) if is_eio(&error) => {
            StoreError::Disk { what: "open its file", reason: format!("{}: {error}", path.display()) }
        }
        DatabaseError::UpgradeRequired(found) => {
            StoreError::Open { path, reason: format!("its file format {found} is of another database version") }
        }
        other => StoreError::Open { path, reason: other.to_string() },
    }
}

#[cfg(test)]
mod tests;
