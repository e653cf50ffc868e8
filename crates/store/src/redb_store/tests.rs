//! The record log beside a plain list, and the migration into it.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use embermesh_core::share::Holdings;
use proptest::prelude::*;
use redb::{ReadableTableMetadata, TableHandle};

use super::*;
use crate::activation::tests::record;

/// Times around the ends of spans and periods.
fn time() -> impl Strategy<Value = u64> {
    (prop::sample::select(vec![0, 255, 511, 65_535, 1_790_000_000_000]), 0..3u64).prop_map(|(base, more)| base + more)
}

fn any_record() -> impl Strategy<Value = Arc<ActivationRecord>> {
    ("[ab]", "[xy]", time(), 0..3u128, time()).prop_map(|(namespace, name, made_ms, counter, start_ms)| {
        let activation_id = format!("{:032x}", u128::from(made_ms) << 80 | counter);
        let status =
            if start_ms % 3 == 0 { crate::ActivationStatus::DeveloperError } else { crate::ActivationStatus::Success };
        Arc::new(ActivationRecord {
            activation_id,
            response: crate::ActivationResponse::new(status, None),
            ..record(&namespace, &name, 0, start_ms)
        })
    })
}

fn any_filter() -> impl Strategy<Value = ActivationFilter> {
    use prop::option::of;
    (of("[xy]"), of(time()), of(time()), 0..20usize, 0..4usize, any::<[bool; 2]>()).prop_map(
        |(name, since_ms, upto_ms, limit, skip, [descending, failed])| ActivationFilter {
            failed,
            name,
            since_ms,
            upto_ms,
            limit,
            skip,
            descending,
        },
    )
}

fn keep(store: &RedbStore, max_bytes: u64) {
    store.prune(0, Retention { max_age: Duration::MAX, max_bytes }).unwrap();
}

fn truncate(list: &mut Vec<Arc<ActivationRecord>>, max_bytes: u64) {
    let size = |record: &Arc<ActivationRecord>| serde_json::to_vec(record).unwrap().len() as u64;
    let mut holdings = Holdings::default();
    list.iter().for_each(|record| holdings.add(&record.namespace, size(record)));
    let safe_bytes = holdings.fair_part(max_bytes - max_bytes / 8);
    while list.iter().map(size).sum::<u64>() > max_bytes {
        let oldest = list.remove(0);
        if holdings.of(&oldest.namespace) <= safe_bytes {
            list.push(oldest);
        } else {
            holdings.remove(&oldest.namespace, size(&oldest));
        }
    }
}

fn tables_with_rows(store: &RedbStore) -> Vec<String> {
    let transaction = store.begin_read("test").unwrap();
    let tables = transaction.list_tables().unwrap();
    let filled = tables.filter(|table| !transaction.open_untyped_table(table.clone()).unwrap().is_empty().unwrap());
    filled.map(|table| table.name().to_owned()).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn the_log_answers_as_a_plain_list_of_records_would_and_leaves_no_row_behind(
        steps in prop::collection::vec((prop::collection::vec(any_record(), 0..30), 0..20_000u64, any_filter()), 1..6),
    ) {
        let (store, mut list) = (RedbStore::in_memory().unwrap(), Vec::<Arc<ActivationRecord>>::new());
        let same = |a: &ActivationRecord, b: &ActivationRecord| (&a.namespace, &a.activation_id) == (&b.namespace, &b.activation_id);
        for (batch, max_bytes, filter) in &steps {
            store.append_activations(&Vec::from_iter(batch.iter().map(|record| record.encode()))).unwrap();
            keep(&store, *max_bytes);
            for new in batch {
                list.extend(Some(new.clone()).filter(|new| !list.iter().any(|old| same(old, new))));
            }
            truncate(&mut list, *max_bytes);
            for wanted in steps.iter().flat_map(|(batch, ..)| batch) {
                let found = store.activation(&wanted.namespace, &wanted.activation_id).unwrap();
                prop_assert_eq!(found.map(|r| r.summary()), list.iter().find(|r| same(r, wanted)).map(|r| r.summary()));
            }
            let times = filter.since_ms.unwrap_or(0)..=filter.upto_ms.unwrap_or(u64::MAX);
            let mut chosen: Vec<_> = list.iter().map(|record| record.summary()).collect();
            chosen.retain(|r| r.namespace == "a" && times.contains(&r.start_ms));
            chosen.retain(|r| filter.name.as_ref().is_none_or(|name| *name == r.name));
            chosen.retain(|r| !filter.failed || r.status_code != Some(0));
            chosen.sort_by_key(|record| record.start_ms);
            if filter.descending {
                chosen.reverse();
            }
            let count = chosen.len().saturating_sub(filter.skip) as u64;
            prop_assert_eq!(store.count_activations("a", filter).unwrap(), count);
            let page: Vec<_> = chosen.into_iter().skip(filter.skip).take(filter.limit).collect();
            prop_assert_eq!(store.list_summaries("a", filter).unwrap(), page);
        }
        keep(&store, 0);
        prop_assert_eq!(tables_with_rows(&store), ["ages", "meta"]);
    }
}

#[test]
fn records_of_schema_2_come_over_whole_even_if_the_migration_is_interrupted() {
    let dir = tempfile::tempdir().unwrap();
    let (path, crashed) = (dir.path().join("store.redb"), dir.path().join("crashed.redb"));
    let old = |n| ActivationRecord { logs: vec!["x".repeat(100_000)], ..record("guest", "a", n, n) };
    let (database, numbers) = (Database::create(&path).unwrap(), 5..180);
    let (transaction, mut bytes) = (database.begin_write().unwrap(), 0);
    for number in numbers.clone() {
        let json = serde_json::to_vec(&old(number)).unwrap();
        bytes += json.len() as u64;
        transaction
            .open_table(TableDefinition::<u64, &[u8]>::new("records"))
            .unwrap()
            .insert(number, &json[..])
            .unwrap();
    }
    for (key, value) in [("schema", 2), ("next_record", numbers.end), ("record_bytes", bytes)] {
        transaction.open_table(META).unwrap().insert(key, value).unwrap();
    }
    transaction.commit().unwrap();
    drop(database);

    let (from, to) = (path.clone(), crashed.clone());
    RedbStore::open_with_progress(&path, move |_| assert!(std::fs::copy(&from, &to).is_ok())).unwrap();
    let store = RedbStore::open(&crashed).unwrap();
    store.append_activations(&[old(5).encode(), old(numbers.end).encode()]).unwrap();
    let filter = ActivationFilter { limit: 1_000, descending: false, ..ActivationFilter::default() };
    let listed = store.list_summaries("guest", &filter).unwrap();
    let all = listed.iter().map(|summary| store.activation("guest", &summary.activation_id).unwrap().unwrap());
    let whole = |record: ActivationRecord| (record.summary(), record.logs);
    assert!(all.map(whole).eq((5..=numbers.end).map(old).map(whole)));
    keep(&store, 0);
    assert_eq!(tables_with_rows(&store), ["ages", "meta"]);
}

#[test]
fn other_users_can_read_neither_a_new_store_nor_one_that_an_earlier_release_has_made() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store.redb");
    let mode_after_opening = || {
        drop(RedbStore::open(&path).unwrap());
        path.metadata().unwrap().permissions().mode() & 0o777
    };
    assert_eq!(mode_after_opening(), 0o600);
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
    assert_eq!(mode_after_opening(), 0o600);
}
