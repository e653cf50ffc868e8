//! Moves the records of schemas 1 and 2, which had a row each, into the record log. They keep their numbers and bytes.
//!
//! Each transaction copies a part, and the last one drops the old tables, so an interrupted migration goes on at the next
//! start.

use redb::{Error, ReadableTable, TableDefinition, TableHandle, WriteTransaction};
use serde::Deserialize;

use super::record_index::Keys;
use super::record_log::{Block, LogWriter, META_FIRST, META_NEXT};
use super::{RedbStore, failed, figure};
use crate::store::StoreError;

const OLD_RECORDS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("records");
const OLD_TABLES: [&str; 4] = ["records", "by_id", "by_time", "by_name"];
const TRANSACTION_BYTES: u64 = 16 << 20;
const WHAT: &str = "migrate its activation records";

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct OldRecord {
    activation_id: String,
    namespace: String,
    name: String,
    start: u64,
}

pub(super) fn is_due(transaction: &WriteTransaction) -> Result<bool, Error> {
    Ok(transaction.list_tables()?.any(|table| table.name() == OLD_RECORDS.name()))
}

/// Reports its progress from 0 to 1.
pub(super) fn run(store: &RedbStore, progress: &dyn Fn(f64)) -> Result<(), StoreError> {
    loop {
        let transaction = store.begin_write(WHAT)?;
        let Some(done) = copy_part(&transaction).map_err(failed(WHAT))? else {
            drop_old_tables(&transaction).map_err(failed(WHAT))?;
            return transaction.commit(WHAT);
        };
        transaction.commit(WHAT)?;
        tracing::info!(percent = (done * 100.0).round(), "migrating the activation records");
        progress(done);
    }
}

/// Returns the share that is copied, or `None` when that is all.
fn copy_part(transaction: &WriteTransaction) -> Result<Option<f64>, Error> {
    let (old, mut log) = (transaction.open_table(OLD_RECORDS)?, LogWriter::open(transaction)?);
    let next = figure(&log.meta, META_NEXT)?;
    let first = old.first()?.map_or(next, |(number, _)| number.value());
    log.meta.insert(META_FIRST, first)?;
    let (mut block, mut bytes) = (Block::default(), 0);
    for row in old.range(log.end()?.unwrap_or(first)..)? {
        let (number, json) = row?;
        if block.is_full() || number.value() != block.next_number() {
            bytes += log.store(&mut block)?;
            block.first = number.value();
        }
        if bytes >= TRANSACTION_BYTES {
            return Ok(Some((block.first - first) as f64 / next.saturating_sub(first) as f64));
        }
        // One damaged record must not keep the node from starting. It is kept, in no namespace.
        let OldRecord { activation_id, namespace, name, start } =
            serde_json::from_slice(json.value()).unwrap_or_default();
        block.json.extend_from_slice(json.value());
        block.end_record(Keys::new(&activation_id, &namespace, &name, start));
    }
    log.store(&mut block)?;
    Ok(None)
}

fn drop_old_tables(transaction: &WriteTransaction) -> Result<(), Error> {
    for table in transaction.list_tables()?.filter(|table| OLD_TABLES.contains(&table.name())) {
        transaction.delete_table(table)?;
    }
    Ok(())
}
