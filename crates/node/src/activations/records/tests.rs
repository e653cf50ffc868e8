//! A record for tests.
#![allow(clippy::unwrap_used)]

use embermesh_store::annotations::Annotations;
use embermesh_store::{ActivationRecord, ActivationResponse, ActivationStatus};
use serde_json::value::RawValue;

pub(crate) fn record(namespace: &str, name: &str, id: u64, start_ms: u64) -> ActivationRecord {
    let result = RawValue::from_string(format!("{{\"n\":{id}}}")).unwrap();
    ActivationRecord {
        activation_id: format!("{id:032x}"),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        cause: None,
        version: "0.0.1".to_owned(),
        subject: "guest".to_owned(),
        start_ms,
        end_ms: start_ms + 5,
        duration_ms: 5,
        publish: false,
        logs: vec!["a line".to_owned()],
        annotations: Annotations::default(),
        response: ActivationResponse::new(ActivationStatus::Success, Some(result)),
    }
}
