//! The record log: any records that a peer can send are found, listed and pruned, and come back as they went in.

use std::collections::BTreeMap;
use std::time::Duration;

use embermesh_store::{ActivationFilter, ActivationRecord, RedbStore, Retention, Store as _};

pub(crate) fn check(input: &[u8]) {
    let lines = input.split(|byte| *byte == b'\n');
    let records: Vec<ActivationRecord> = lines.filter_map(|line| serde_json::from_slice(line).ok()).collect();
    if records.is_empty() {
        return;
    }
    let store = RedbStore::in_memory().unwrap();
    for batch in records.chunks(2) {
        store.append_activations(&batch.iter().map(ActivationRecord::encode).collect::<Vec<_>>()).unwrap();
    }
    // Of several records with one id, the first counts.
    let first: BTreeMap<_, _> = records.iter().rev().map(|r| ((&r.namespace, &r.activation_id), r)).collect();
    let all = ActivationFilter { limit: records.len(), ..ActivationFilter::default() };
    for ((namespace, id), record) in &first {
        let found = store.activation(namespace, id).unwrap().unwrap();
        assert_eq!(serde_json::to_string(&found).unwrap(), serde_json::to_string(record).unwrap());
        let count = first.keys().filter(|(other, _)| other == namespace).count();
        assert_eq!(store.list_summaries(namespace, &all).unwrap().len(), count);
        assert_eq!(store.count_activations(namespace, &all).unwrap(), count as u64);
    }
    let pruned = store.prune(0, Retention { max_age: Duration::from_secs(1), max_bytes: 0 }).unwrap();
    assert!(pruned.goes_on || pruned.records == first.len() as u64, "{pruned:?}");
}

pub(crate) fn samples() -> Vec<Vec<u8>> {
    let record = |id: u8, namespace: &str, start_ms: u64| {
        let record = serde_json::json!({
            "activationId": format!("{id:032x}"), "namespace": namespace, "name": "p/a", "version": "0.0.1",
            "subject": "guest", "start": start_ms, "end": 9, "duration": 1, "publish": false, "logs": ["ü\n"],
            "annotations": [{"key": "path", "value": [1.0]}],
            "response": {"status": "success", "success": true, "result": {"n": id}},
        });
        format!("{record}\n")
    };
    vec![[record(1, "a", 0), record(2, "a", 1_800_000_000_000), record(1, "b", u64::MAX)].concat().into()]
}
