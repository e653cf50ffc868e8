//! An activation record as the store takes it: its JSON, and what it is found by.
//!
//! The task that made a record encodes it, while the record is in the processor's cache. Its many small allocations
//! then end in the thread that made them, and the writer only copies bytes. Encoded records live for about a second.
//! They lie side by side in slabs, so that they don't scatter the short-lived allocations of calls over cold memory.

use std::cell::RefCell;

use bytes::{Bytes, BytesMut};
use embermesh_host::blocking::LARGE_BYTES;
use embermesh_types::json::Template;

use crate::{ActivationRecord, ActivationResponse, StoreError};

/// How much of its buffer a thread keeps after a large record.
const KEPT_BUFFER_BYTES: usize = 16 << 10;
const SLAB_BYTES: usize = 64 << 10;

#[derive(Debug, Clone)]
pub struct EncodedRecord {
    /// Id, namespace, action name and JSON, one after another.
    bytes: Bytes,
    /// Where each of the first three ends.
    ends: [usize; 3],
    pub(super) start_ms: u64,
    pub(super) failed: bool,
}

impl EncodedRecord {
    pub fn decode(&self) -> Result<ActivationRecord, StoreError> {
        super::decode(self.json(), || format!("activation record {}", self.id().escape_ascii()))
    }

    pub(super) fn id(&self) -> &[u8] {
        &self.bytes[..self.ends[0]]
    }

    pub(super) fn namespace(&self) -> &[u8] {
        &self.bytes[self.ends[0]..self.ends[1]]
    }

    pub(super) fn name(&self) -> &[u8] {
        &self.bytes[self.ends[1]..self.ends[2]]
    }

    pub(super) fn json(&self) -> &[u8] {
        &self.bytes[self.ends[2]..]
    }

    pub(super) fn size(&self) -> usize {
        self.bytes.len()
    }
}

impl ActivationRecord {
    pub fn encode(&self) -> EncodedRecord {
        thread_local! {
            static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
        }
        BUFFER.with_borrow_mut(|buffer| {
            let is_large = self.response.result_bytes() >= LARGE_BYTES;
            if is_large {
                buffer.reserve_exact(self.approximate_bytes() + KEPT_BUFFER_BYTES);
            }
            let ends = [&self.activation_id, &self.namespace, &self.name].map(|key| {
                buffer.extend_from_slice(key.as_bytes());
                buffer.len()
            });
            self.write_json(buffer);
            let bytes = if is_large { std::mem::take(buffer).into() } else { copy_to_slab(buffer) };
            buffer.clear();
            buffer.shrink_to(KEPT_BUFFER_BYTES);
            EncodedRecord { bytes, ends, start_ms: self.start_ms, failed: !self.response.success }
        })
    }

    /// Returns the same bytes as serde, but faster.
    pub fn to_json(&self) -> Vec<u8> {
        let mut json = Vec::with_capacity(self.approximate_bytes() + 256);
        self.write_json(&mut json);
        json
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        let Self {
            activation_id,
            namespace,
            name,
            cause,
            version,
            subject,
            start_ms,
            end_ms,
            duration_ms,
            publish,
            logs,
            annotations,
            response,
        } = self;
        let mut json = Template(out);
        json.text(r#"{"activationId":"#, activation_id).text(r#","namespace":"#, namespace).text(r#","name":"#, name);
        if let Some(cause) = cause {
            json.text(r#","cause":"#, cause);
        }
        json.text(r#","version":"#, version)
            .text(r#","subject":"#, subject)
            .value(r#","start":"#, start_ms)
            .value(r#","end":"#, end_ms)
            .value(r#","duration":"#, duration_ms)
            .value(r#","publish":"#, publish)
            .value(r#","logs":"#, logs);
        annotations.write(json.literal(r#","annotations":"#));
        let ActivationResponse { status, success, result, size } = response;
        json.value(r#","response":{"status":"#, status).value(r#","success":"#, success);
        if let Some(result) = result {
            json.literal(r#","result":"#).literal(result.get());
        }
        if let Some(size) = size {
            json.value(r#","size":"#, size);
        }
        json.literal("}}");
    }
}

/// A large record gets an allocation of its own, so at most a sixteenth of a slab stays unused.
fn copy_to_slab(record: &[u8]) -> Bytes {
    thread_local! {
        static SLAB: RefCell<BytesMut> = RefCell::default();
    }
    if record.len() > SLAB_BYTES / 16 {
        return Bytes::copy_from_slice(record);
    }
    SLAB.with_borrow_mut(|slab| {
        if !slab.try_reclaim(record.len()) {
            *slab = BytesMut::with_capacity(SLAB_BYTES);
        }
        slab.extend_from_slice(record);
        slab.split().freeze()
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use embermesh_core::NodeId;
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::ActivationStatus;
    use crate::activation::tests::record;
    use crate::annotations::{Annotations, RecordedLimits, UsualAnnotations};

    #[test]
    fn an_encoded_record_has_its_keys_and_its_json() {
        let record = record("guest", "é\"", 1, 1_000);
        let encoded = record.encode();
        assert_eq!(encoded.json(), serde_json::to_vec(&record).unwrap());
        let keys = [&*record.activation_id, "guest", "é\""].map(str::as_bytes);
        assert_eq!([encoded.id(), encoded.namespace(), encoded.name()], keys);
    }

    proptest! {
        #[test]
        fn any_record_is_written_as_serde_writes_it(
            [activation_id, namespace, name, cause, version, subject, line] in prop::array::uniform7("[\\x00-\\x7fé]{0,9}"),
            [start_ms, end_ms, duration_ms] in any::<[u64; 3]>(),
            [has_cause, has_result, publish] in any::<[bool; 3]>(),
        ) {
            let result = has_result.then(|| serde_json::from_str("{ \"a\": 1.50 }").unwrap());
            let response = ActivationResponse::new(ActivationStatus::DeveloperError, result);
            let (cause, logs, annotations) = (has_cause.then_some(cause), vec![line], Annotations::default());
            let record = ActivationRecord {
                activation_id, namespace, name, cause, version, subject, start_ms, end_ms, duration_ms, publish, logs,
                annotations, response,
            };
            prop_assert_eq!(record.encode().json().to_vec(), serde_json::to_vec(&record).unwrap());
        }
    }

    #[test]
    fn annotations_are_a_list_of_keys_and_values_with_the_usual_ones_first() {
        let mut record = record("guest", "a", 1, 1_000);
        let usual = UsualAnnotations {
            path: "guest/\"a".to_owned(),
            kind: "python:3",
            timed_out: true,
            wait_ms: 1,
            limits: RecordedLimits { concurrency: 2, logs: 3, memory: 4, timeout: 5 },
            memory_used_mb: Some(7),
            init_ms: Some(6),
            served: Some("cold"),
            node: Some(NodeId::new("n1")),
            revision: "3@n1".to_owned(),
        };
        let fewest =
            UsualAnnotations { memory_used_mb: None, init_ms: None, served: None, node: None, ..usual.clone() };
        let keys = ["path", "kind", "timeout", "waitTime", "limits", "revision"];
        assert!(Annotations::new(fewest).iter().map(|annotation| &annotation.key).eq(keys));
        record.annotations = Annotations::new(usual);
        record.annotations.add("indeterminate", true);
        let expected = json!([
            {"key": "path", "value": "guest/\"a"}, {"key": "kind", "value": "python:3"},
            {"key": "timeout", "value": true}, {"key": "waitTime", "value": 1},
            {"key": "limits", "value": {"concurrency": 2, "logs": 3, "memory": 4, "timeout": 5}},
            {"key": "memoryUsed", "value": 7},
            {"key": "initTime", "value": 6}, {"key": "served", "value": "cold"}, {"key": "node", "value": "n1"},
            {"key": "revision", "value": "3@n1"}, {"key": "indeterminate", "value": true},
        ]);
        assert_eq!(json!(record.annotations), expected);
        assert_eq!(json!(record.encode().decode().unwrap().annotations), expected);
    }
}
