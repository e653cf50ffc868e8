//! The tables of replication: `replicated` and `record_folders`.

use bytes::Bytes;
use embermesh_core::copies::{FolderId, add_folders};
use redb::{ReadableTable, StorageError, Table, TableDefinition, WriteTransaction};

use super::record_log::{LogReader, LogWriter, decode_record};
use super::{RedbStore, failed};
use crate::replica_rows::{Among, Choose, CopyStore, RecordCopy, RowKey, Scanned, Writes};
use crate::{ActivationFilter, EncodedRecord, StoreError};

pub(super) const REPLICATED: TableDefinition<'_, RowKey, &[u8]> = TableDefinition::new("replicated");
pub(super) const RECORD_FOLDERS: TableDefinition<'_, u64, Vec<u64>> = TableDefinition::new("record_folders");

/// Records that one scan looks at.
const SCAN_RECORDS: usize = 16_384;
/// Bytes of the records that one scan returns; a larger record comes alone.
const SCAN_BYTES: usize = 2 << 20;

const WRITE: &str = "write copies";
const READ: &str = "read copies";

pub(super) fn write_rows(table: &mut Table<'_, RowKey, &'static [u8]>, writes: &Writes) -> Result<(), StoreError> {
    for (key, value) in &writes.rows {
        match value {
            Some(value) => table.insert(key, &value[..]),
            None => table.remove(key),
        }
        .map_err(failed(WRITE))?;
    }
    Ok(())
}

/// Appends records to the log, each with the data folders that have a copy, if it is a copied one.
pub(super) fn write_records(
    transaction: &WriteTransaction,
    records: &[EncodedRecord],
    copied_to: &[Option<&[FolderId]>],
) -> Result<(), redb::Error> {
    let numbers = LogWriter::open(transaction)?.append(records)?;
    if copied_to.iter().all(Option::is_none) {
        return Ok(());
    }
    let mut table = transaction.open_table(RECORD_FOLDERS)?;
    for (number, more) in numbers.into_iter().zip(copied_to) {
        let Some(more) = more else { continue };
        let mut folders = folders_of(&table, number)?;
        add_folders(&mut folders, more);
        table.insert(number, folders.iter().map(|folder| folder.0).collect::<Vec<_>>())?;
    }
    Ok(())
}

impl CopyStore for RedbStore {
    fn rows(&self) -> Result<Vec<(RowKey, Bytes)>, StoreError> {
        self.mending(|| self.read_rows())
    }

    fn scan(&self, from: u64, among: Among, choose: Choose<'_>) -> Result<Scanned, StoreError> {
        self.mending(|| self.scan_records(from, among, choose))
    }

    fn count(&self, namespace: &str, filter: &ActivationFilter, choose: Choose<'_>) -> Result<u64, StoreError> {
        self.mending(|| self.count_records(namespace, filter, choose))
    }
}

impl RedbStore {
    fn read_rows(&self) -> Result<Vec<(RowKey, Bytes)>, StoreError> {
        let transaction = self.begin_read(READ)?;
        let table = transaction.open_table(REPLICATED).map_err(failed(READ))?;
        let rows = table.iter().map_err(failed(READ))?;
        let rows = rows.map(|row| row.map(|(key, value)| (key.value(), Bytes::copy_from_slice(value.value()))));
        rows.collect::<Result<_, _>>().map_err(failed(READ))
    }

    fn scan_records(&self, from: u64, among: Among, choose: Choose<'_>) -> Result<Scanned, StoreError> {
        let transaction = self.begin_read(READ)?;
        let log = LogReader::open(&transaction).map_err(failed(READ))?;
        let table = transaction.open_table(RECORD_FOLDERS).map_err(failed(READ))?;
        let numbers: &mut dyn Iterator<Item = Result<u64, StorageError>> = match among {
            Among::Newest { bytes } => &mut (from.max(first_of_newest(&log, bytes))..log.numbers.end).map(Ok),
            Among::CopiedRecords => &mut table.range(from..).map_err(failed(READ))?.map(|row| Ok(row?.0.value())),
        };
        let (mut scanned, mut bytes) = (Scanned { next: from, ..Scanned::default() }, 0);
        for (seen, number) in numbers.enumerate() {
            let number = number.map_err(failed(READ))?;
            let folders = folders_of(&table, number).map_err(failed(READ))?;
            let content = if choose(&folders) { log.json(number).map_err(failed(READ))? } else { None };
            bytes += content.as_ref().map_or(0, Vec::len);
            if seen == SCAN_RECORDS || bytes > SCAN_BYTES && !scanned.records.is_empty() {
                scanned.has_more = true;
                break;
            }
            if let Some(content) = content {
                let record = decode_record(number, &content)?;
                scanned.records.push(RecordCopy { record, folders });
            }
            scanned.next = number + 1;
        }
        Ok(scanned)
    }

    fn count_records(&self, namespace: &str, filter: &ActivationFilter, choose: Choose<'_>) -> Result<u64, StoreError> {
        let transaction = self.begin_read(READ)?;
        let table = transaction.open_table(RECORD_FOLDERS).map_err(failed(READ))?;
        let mut count = 0;
        let each = |number| {
            count += u64::from(choose(&folders_of(&table, number)?));
            Ok(true)
        };
        LogReader::open(&transaction)
            .and_then(|log| log.for_each_match(namespace, filter, each))
            .map_err(failed(READ))?;
        Ok(count)
    }
}

/// The number from which on the records have `bytes` together, going by their mean size.
fn first_of_newest(log: &LogReader<'_>, bytes: u64) -> u64 {
    let mean = log.bytes / log.numbers.end.saturating_sub(log.numbers.start).max(1);
    log.numbers.end.saturating_sub(bytes / mean.max(1)).max(log.numbers.start)
}

fn folders_of(table: &impl ReadableTable<u64, Vec<u64>>, number: u64) -> Result<Vec<FolderId>, StorageError> {
    let folders = table.get(number)?.map(|folders| folders.value());
    Ok(folders.unwrap_or_default().into_iter().map(FolderId).collect())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::Store as _;
    use crate::activation::tests::record;

    #[test]
    fn a_scan_returns_the_newest_records_that_fit_in_batches_of_bounded_size() {
        let store = RedbStore::in_memory().unwrap();
        for id in 0..10 {
            let mut record = record("guest", "loud", id, id);
            record.logs = vec!["x".repeat(SCAN_BYTES * 2 / 5)];
            store.append_activations(&[record.encode()]).unwrap();
        }
        let scan = |from| {
            let scanned = store.scan(from, Among::Newest { bytes: SCAN_BYTES as u64 * 7 / 5 }, &|_| true).unwrap();
            (Vec::from_iter(scanned.records.iter().map(|copy| copy.record.start_ms)), scanned.next, scanned.has_more)
        };
        assert_eq!(scan(0), (vec![7, 8], 9, true));
        assert_eq!(scan(9), (vec![9], 10, false));
    }
}
