//! Moves the records of schema 2, which had a row each, into the record log. They keep their numbers and bytes.
//!
//! Each transaction moves a part. An interrupted migration therefore goes on at the next start, and the log can use the
//! space that the rows leave.

use redb::{Error, ReadableTable, TableDefinition, TableHandle, UntypedTableHandle, WriteTransaction};

use super::record_index::Keys;
use super::record_log::{Block, LogWriter, META_FIRST, META_NEXT};
use super::{RedbStore, failed, figure};
use crate::StoreError;

const OLD_RECORDS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("records");
const OLD_INDEXES: [&str; 3] = ["by_id", "by_time", "by_name"];
const TRANSACTION_BYTES: u64 = 16 << 20;
const WHAT: &str = "migrate its activation records";

pub(super) fn is_due(mut tables: impl Iterator<Item = UntypedTableHandle>) -> bool {
    tables.any(|table| table.name() == OLD_RECORDS.name())
}

/// Reports its progress from 0 to 1.
pub(super) fn run(store: &RedbStore, progress: &dyn Fn(f64)) -> Result<(), StoreError> {
    let transaction = store.begin_write(WHAT)?;
    drop_old_indexes(&transaction).map_err(failed(WHAT))?;
    transaction.commit(WHAT)?;
    loop {
        let transaction = store.begin_write(WHAT)?;
        let Some(done) = move_part(&transaction).map_err(failed(WHAT))? else {
            transaction.delete_table(OLD_RECORDS).map_err(failed(WHAT))?;
            return transaction.commit(WHAT);
        };
        transaction.commit(WHAT)?;
        tracing::info!(percent = (done * 100.0).round(), "migrating the activation records");
        progress(done);
    }
}

/// Returns the share that is moved, or `None` when that is all.
fn move_part(transaction: &WriteTransaction) -> Result<Option<f64>, Error> {
    let (mut old, mut log) = (transaction.open_table(OLD_RECORDS)?, LogWriter::open(transaction)?);
    let next = figure(&log.meta, META_NEXT)?;
    let first = log.first_block()?.or(old.first()?.map(|(number, _)| number.value())).unwrap_or(next);
    log.meta.insert(META_FIRST, first)?;
    let (mut block, mut bytes) = (Block::default(), 0);
    while bytes < TRANSACTION_BYTES
        && let Some((number, json)) = old.pop_first()?
    {
        // One damaged record must not keep the node from starting. It is kept, in no namespace.
        let keys = Keys::of_json(json.value()).unwrap_or_else(|| Keys::new(b"", b"", b"", 0));
        bytes += log.restore(&mut block, number.value(), keys, json.value())?;
    }
    log.store(&mut block)?;
    Ok(old.first()?.map(|_| (block.first - first) as f64 / next.saturating_sub(first) as f64))
}

fn drop_old_indexes(transaction: &WriteTransaction) -> Result<(), Error> {
    for table in transaction.list_tables()?.filter(|table| OLD_INDEXES.contains(&table.name())) {
        transaction.delete_table(table)?;
    }
    Ok(())
}
