//! The store's part in replication: rows of replicated journal entries and votes, and which data folders have a record.

use std::sync::Arc;

use bytes::Bytes;
use embermesh_core::copies::FolderId;

use crate::{ActivationFilter, ActivationRecord, StoreError};

/// Pair, activation, kind of row. The store does not interpret keys or values.
pub type RowKey = (u128, u128, u8);

/// Chooses records by the folders that have them. The list is empty for a record that was never copied.
pub type Choose<'a> = &'a dyn Fn(&[FolderId]) -> bool;

/// Reads what [`Writes`] have stored. Calls block.
pub trait CopyStore {
    /// All rows, in the order of their keys.
    fn rows(&self) -> Result<Vec<(RowKey, Bytes)>, StoreError>;

    /// One batch of chosen records, in the order of their arrival, beginning with record number `from`.
    fn scan(&self, from: u64, among: Among, choose: Choose<'_>) -> Result<Scanned, StoreError>;

    /// How many of the records that match the filter are chosen.
    fn count(&self, namespace: &str, filter: &ActivationFilter, choose: Choose<'_>) -> Result<u64, StoreError>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Among {
    /// The newest records, up to about `bytes` in total.
    Newest {
        bytes: u64,
    },
    CopiedRecords,
}

#[derive(Debug, Default)]
pub struct Scanned {
    pub records: Vec<RecordCopy>,
    /// Where the next scan begins.
    pub next: u64,
    pub has_more: bool,
}

/// A record with the data folders that have it, in the order in which they got it.
#[derive(Debug, Clone)]
pub struct RecordCopy {
    pub record: Arc<ActivationRecord>,
    pub folders: Vec<FolderId>,
}

/// Changes that become durable together. Applying them is idempotent.
#[derive(Debug, Default)]
pub struct Writes {
    /// `None` removes the row.
    pub rows: Vec<(RowKey, Option<Bytes>)>,
    /// A record that the store has already stays as it is, and gains the folders that it lacks.
    pub records: Vec<RecordCopy>,
}

impl Writes {
    pub(super) fn bytes(&self) -> usize {
        let rows = self.rows.iter().filter_map(|(_, value)| value.as_ref().map(Bytes::len));
        rows.chain(self.records.iter().map(|copy| copy.record.approximate_bytes())).sum()
    }
}
