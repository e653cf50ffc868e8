//! Removes the oldest activation records, in small transactions so that writers are not starved.
//!
//! A record's age does not depend on the wall clock, because a host may start a month ahead or in 1970. Age is measured
//! in total agent uptime on this store, by the monotonic clock. Periodic checkpoints map the uptime to the next record
//! number. All records with a lower number are older than the checkpoint.

use redb::{Durability, ReadableTable, TableDefinition};

use super::record_log::{LogWriter, META_FIRST, META_NEXT};
use super::replica_tables::RECORD_FOLDERS;
use super::{META, RedbStore, failed, figure};
use crate::{Pruned, Retention, StoreError};

/// Checkpoints: total uptime in ms, and the next record number at that time.
pub(super) const AGES: TableDefinition<'_, u64, u64> = TableDefinition::new("ages");
const META_RAN: &str = "ran_ms";
/// Checkpoints per retention period. A record may expire late by one checkpoint interval.
const NOTES: u64 = 32;

/// Blocks that one transaction removes.
const BATCH: usize = 64;
/// One call removes at most this many batches. The next call continues.
const MAX_BATCHES: usize = 10;
const WHAT: &str = "remove old activation records";

pub(super) fn ran_ms(store: &RedbStore) -> Result<u64, StoreError> {
    const WHAT: &str = "read how long it has been in use";
    let transaction = store.begin_read(WHAT)?;
    let meta = transaction.open_table(META).map_err(failed(WHAT))?;
    figure(&meta, META_RAN).map_err(failed(WHAT))
}

pub(super) fn prune(store: &RedbStore, passed_ms: u64, retention: Retention) -> Result<Pruned, StoreError> {
    let max_age_ms = u64::try_from(retention.max_age.as_millis()).unwrap_or(u64::MAX);
    let first_kept = count_time(store, passed_ms, max_age_ms)?;
    let mut total = Pruned::default();
    for _ in 0..MAX_BATCHES {
        let batch = prune_batch(store, first_kept, retention.max_bytes)?;
        total.records += batch.records;
        total.bytes += batch.bytes;
        total.goes_on = batch.goes_on;
        if !total.goes_on {
            break;
        }
    }
    Ok(total)
}

/// Adds `passed_ms` to the total uptime, and returns the number of the first record that has not expired.
fn count_time(store: &RedbStore, passed_ms: u64, max_age_ms: u64) -> Result<u64, StoreError> {
    let mut transaction = store.begin_write(WHAT)?;
    transaction.set_durability(Durability::None).map_err(failed(WHAT))?;
    let counted = || -> Result<u64, redb::Error> {
        let mut meta = transaction.open_table(META)?;
        let ran_ms = figure(&meta, META_RAN)?.saturating_add(passed_ms);
        meta.insert(META_RAN, ran_ms)?;
        let next = figure(&meta, META_NEXT)?;
        let mut ages = transaction.open_table(AGES)?;
        let noted_ms = ages.last()?.map(|(noted_ms, _)| noted_ms.value());
        if noted_ms.is_none_or(|noted_ms| ran_ms.saturating_sub(noted_ms) > max_age_ms / NOTES) {
            ages.insert(ran_ms, next)?;
        }
        let Some(horizon_ms) = ran_ms.checked_sub(max_age_ms) else { return Ok(0) };
        let reached = ages.range(..=horizon_ms)?.next_back().transpose()?;
        let Some((noted_ms, first_kept)) = reached.map(|(noted_ms, first)| (noted_ms.value(), first.value())) else {
            return Ok(0);
        };
        ages.retain_in(..noted_ms, |_, _| false)?;
        Ok(first_kept)
    };
    let first_kept = counted().map_err(failed(WHAT))?;
    transaction.commit(WHAT)?;
    Ok(first_kept)
}

fn prune_batch(store: &RedbStore, first_kept: u64, max_bytes: u64) -> Result<Pruned, StoreError> {
    let mut transaction = store.begin_write(WHAT)?;
    transaction.set_durability(Durability::None).map_err(failed(WHAT))?;
    let remove = || -> Result<Pruned, redb::Error> {
        let mut log = LogWriter::open(&transaction)?;
        let removed = log.truncate(first_kept, max_bytes, BATCH)?;
        let (mut folders, first) = (transaction.open_table(RECORD_FOLDERS)?, figure(&log.meta, META_FIRST)?);
        while folders.first()?.is_some_and(|(number, _)| number.value() < first) {
            folders.pop_first()?;
        }
        Ok(removed)
    };
    let removed = remove().map_err(failed(WHAT))?;
    if removed.records == 0 {
        transaction.abort(WHAT)?;
    } else {
        transaction.commit(WHAT)?;
    }
    Ok(removed)
}
