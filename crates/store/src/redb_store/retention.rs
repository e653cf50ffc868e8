//! Removes the oldest activation records, in small transactions so that writers are not starved.
//!
//! A record's age does not depend on the wall clock, because a host may start a month ahead or in 1970. Age is measured
//! in total agent uptime on this store, by the monotonic clock. Periodic checkpoints map the uptime to the next record
//! number. All records with a lower number are older than the checkpoint.

use embermesh_host::clock::wall_ms;
use redb::{Durability, ReadableTable, TableDefinition};

use super::record_log::truncation::Bounds;
use super::record_log::{LogWriter, META_FIRST, META_NEXT};
use super::replica_tables::RECORD_FOLDERS;
use super::{META, RedbStore, failed, figure};
use crate::{Pruned, Retention, StoreError};

/// Checkpoints: total uptime in ms, and the next record number at that time.
pub(super) const AGES: TableDefinition<'_, u64, u64> = TableDefinition::new("ages");
const META_RAN: &str = "ran_ms";
/// Checkpoints per retention period. A record may expire late by one checkpoint interval.
const NOTES: u64 = 32;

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
    let recent_ms = wall_ms().saturating_sub(max_age_ms)..=wall_ms().saturating_add(max_age_ms);
    let bounds = Bounds { first_kept, max_bytes: retention.max_bytes, recent_ms };
    let mut total = Pruned::default();
    for _ in 0..MAX_BATCHES {
        let (batch, has_carried) = prune_batch(store, &bounds)?;
        total.records += batch.records;
        total.bytes += batch.bytes;
        total.goes_on = batch.goes_on;
        // Carrying takes as long as writing, and new records wait meanwhile.
        if !total.goes_on || has_carried {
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

/// Also returns whether it has carried any record.
fn prune_batch(store: &RedbStore, bounds: &Bounds) -> Result<(Pruned, bool), StoreError> {
    let mut transaction = store.begin_write(WHAT)?;
    transaction.set_durability(Durability::None).map_err(failed(WHAT))?;
    // After a failure they are counted anew.
    let mut shares = std::mem::take(&mut *store.shares.lock());
    let mut remove = || -> Result<(Pruned, bool), redb::Error> {
        let mut log = LogWriter::open(&transaction)?;
        let (removed, carried) = log.truncate(bounds, &mut shares)?;
        let mut folders = transaction.open_table(RECORD_FOLDERS)?;
        for (old, new) in &carried {
            let Some(copies) = folders.get(old)?.map(|copies| copies.value()) else { continue };
            folders.insert(new, copies)?;
        }
        let first = figure(&log.meta, META_FIRST)?;
        while folders.first()?.is_some_and(|(number, _)| number.value() < first) {
            folders.pop_first()?;
        }
        Ok((removed, !carried.is_empty()))
    };
    let (removed, has_carried) = remove().map_err(failed(WHAT))?;
    if removed.records > 0 || has_carried {
        transaction.commit(WHAT)?;
    } else {
        transaction.abort(WHAT)?;
    }
    *store.shares.lock() = shares;
    Ok((removed, has_carried))
}
