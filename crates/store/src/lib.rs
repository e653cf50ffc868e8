//! Persistent state: actions, activation records, the journal and code.
//!
//! The registry owns actions, the `RecordWriter` owns activation records, and the `Journal` owns pending asynchronous
//! activations. All use a [`Store`], whose calls block and belong on a blocking thread. Code is kept in separate files
//! ([`CodeStore`], [`bundles`]).

use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;

pub mod activation;
pub mod annotations;
pub mod awaiting_logs;
pub mod bundles;
pub mod code;
mod encoded;
mod entry;
pub mod journal;
mod redb_store;
pub mod replica_rows;
pub mod usage;
pub mod volumes;
pub mod writer;

pub use activation::{
    ActivationLogs, ActivationRecord, ActivationResponse, ActivationStatus, ActivationSummary, Unfinished,
    UnfinishedState,
};
pub use code::{CodeError, CodeStore, MAX_CODE_BYTES};
pub use encoded::EncodedRecord;
pub use entry::{StoredEntry, StoredKind};
pub use journal::Journal;
pub use redb_store::RedbStore;
pub use replica_rows::CopyStore;
pub use writer::{RecordWriter, WriterOptions, WriterStats};

/// The embedded database. Calls block.
pub trait Store: Send + Sync + Debug + 'static {
    /// All actions, deleted ones too, in no order.
    fn load_actions(&self) -> Result<Vec<StoredEntry>, StoreError>;

    /// Replaces the actions' entries in one transaction; on disk when it returns.
    fn put_actions(&self, entries: &[Arc<StoredEntry>]) -> Result<(), StoreError>;

    /// Removes the entries of these (namespace, name). A store that keeps them only wastes room.
    fn forget_actions(&self, _names: &[(String, String)]) -> Result<(), StoreError> {
        Ok(())
    }

    /// Appends records in order, in one transaction. They become durable with the next `sync` or `put_actions`. A
    /// record whose (namespace, id) already exists is ignored, because an outcome is final.
    fn append_activations(&self, records: &[EncodedRecord]) -> Result<(), StoreError>;

    /// Makes all appended records durable. After an error, the records appended since the last successful sync may be
    /// lost and must be appended again.
    fn sync(&self) -> Result<(), StoreError>;

    fn activation(&self, namespace: &str, id: &str) -> Result<Option<ActivationRecord>, StoreError>;

    /// The matching records without logs and results, which are not read into memory.
    fn list_summaries(&self, namespace: &str, filter: &ActivationFilter) -> Result<Vec<ActivationSummary>, StoreError>;

    /// Counts the matching records after the first `skip`. Ignores `limit`.
    fn count_activations(&self, namespace: &str, filter: &ActivationFilter) -> Result<u64, StoreError>;

    /// Removes the oldest records until `retention.max_age` and `retention.max_bytes` are met. Age is measured in agent
    /// uptime. `passed_ms` is the uptime since the last call.
    fn prune(&self, passed_ms: u64, retention: Retention) -> Result<Pruned, StoreError>;

    /// Total agent uptime on this store, as reported to `prune`. It is independent of the wall clock.
    fn ran_ms(&self) -> Result<u64, StoreError> {
        Ok(0)
    }

    /// The journal's entries, in the order of acceptance.
    fn load_journal(&self) -> Result<Vec<journal::Entry>, StoreError>;

    /// Applies the steps in order, in one durable transaction. After an error it is unknown whether they are on disk.
    fn commit_journal(&self, steps: &[journal::Step]) -> Result<(), StoreError>;

    fn copies(&self) -> &dyn CopyStore;

    /// Damage that the store could not mend, and what to do. Does not block.
    fn damage(&self) -> Option<String> {
        None
    }

    /// Damage that the store has mended, until the operator removes the damaged file. Only then does it ask the disk.
    fn rebuilt(&self) -> Option<Rebuilt> {
        None
    }
}

/// A damaged store was replaced by a copy of all that could be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rebuilt {
    pub lost_records: u64,
    pub damaged_file: PathBuf,
}

/// A page of whole records ends at this size. The first record is always included.
pub const MAX_LIST_BYTES: usize = 64 << 20;

/// Selects activations for a list, which is ordered by start time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActivationFilter {
    /// Only activations of this action.
    pub name: Option<String>,
    /// Only those that did not succeed.
    pub failed: bool,
    /// Started at or after.
    pub since_ms: Option<u64>,
    /// Started at or before.
    pub upto_ms: Option<u64>,
    pub limit: usize,
    pub skip: usize,
    /// Newest first.
    pub descending: bool,
}

impl Default for ActivationFilter {
    fn default() -> Self {
        Self { name: None, failed: false, since_ms: None, upto_ms: None, limit: 30, skip: 0, descending: true }
    }
}

/// Limits on the age and total size of stored records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// Measured in agent uptime.
    pub max_age: Duration,
    /// As stored, without the store's own overhead.
    pub max_bytes: u64,
}

/// What `prune` removed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pruned {
    pub records: u64,
    pub bytes: u64,
    /// The call reached its work limit, so there may be more to remove.
    pub goes_on: bool,
}

/// Why a store operation failed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(
        "store {path} is damaged ({reason}): restore it from a backup, or move it away and start again (actions come back from peers; activation records, and activations that were accepted and have not ended, are lost); nothing was deleted"
    )]
    Corrupt { path: PathBuf, reason: String },
    #[error("a part of the store is damaged ({reason}): `embermesh doctor` says what to do")]
    Damaged { reason: String },
    #[error("store {path} is open in another process: stop that agent first")]
    InUse { path: PathBuf },
    #[error(
        "store {path} has schema {found}, and this version knows schemas up to {known}: start the newer version that wrote it, or use another data folder"
    )]
    NewerSchema { path: PathBuf, found: u64, known: u64 },
    #[error("store {path} can't be opened ({reason}): check the path, its permissions and the disk's free space")]
    Open { path: PathBuf, reason: String },
    #[error("the store failed to {what} ({reason}): check the disk, its free space and its permissions")]
    Failed { what: &'static str, reason: String },
    /// The system's `EIO`.
    #[error("the store failed to {what} ({reason}): check the disk")]
    Disk { what: &'static str, reason: String },
    #[error("{what} in the store can't be read ({reason}): it was written by another version or is damaged")]
    Entry { what: String, reason: String },
}

fn decode<T: DeserializeOwned>(content: &[u8], what: impl FnOnce() -> String) -> Result<T, StoreError> {
    serde_json::from_slice(content).map_err(|error| StoreError::Entry { what: what(), reason: error.to_string() })
}

/// Joins a writing thread that has finished its work, so that it has released the store.
fn join(thread: &Mutex<Option<JoinHandle<()>>>) {
    if let Some(thread) = thread.lock().take() {
        let _ = thread.join();
    }
}

#[cfg(test)]
mod tests;
