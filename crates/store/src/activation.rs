//! Activation records, in OpenWhisk's format.

use embermesh_types::action::KeyValue;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::annotations::Annotations;

/// An activation that has ended. Times are Unix time in milliseconds.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ActivationRecord {
    /// 32 hex digits.
    pub activation_id: String,
    pub namespace: String,
    /// The action's name as invoked, with its package or binding. Lists are filtered by this name. The API shows its
    /// last part.
    pub name: String,
    /// The activation of the sequence that this one is a component of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The action's version, as users see it.
    pub version: String,
    /// Who invoked it.
    pub subject: String,
    #[serde(rename = "start")]
    pub start_ms: u64,
    #[serde(rename = "end")]
    pub end_ms: u64,
    #[serde(rename = "duration")]
    pub duration_ms: u64,
    pub publish: bool,
    #[serde(default)]
    pub logs: Vec<String>,
    #[serde(default)]
    pub annotations: Annotations,
    pub response: ActivationResponse,
}

/// An activation's outcome. The result keeps the exact bytes of the container's response.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ActivationResponse {
    pub status: ActivationStatus,
    pub success: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<Box<RawValue>>,
    /// The result's size in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ActivationStatus {
    #[serde(rename = "success")]
    Success,
    /// The action returned an error.
    #[serde(rename = "application error")]
    ApplicationError,
    /// The action failed to answer.
    #[serde(rename = "action developer error")]
    DeveloperError,
    /// The action could not be run, or its outcome is unknown.
    #[serde(rename = "whisk internal error")]
    InternalError,
}

/// A list item: a record with a status code instead of logs and result, or an unfinished activation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ActivationSummary {
    pub activation_id: String,
    pub namespace: String,
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    pub version: String,
    /// Empty for an unfinished activation.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// For an unfinished activation, its arrival time.
    #[serde(rename = "start")]
    pub start_ms: u64,
    #[serde(rename = "end", default, skip_serializing_if = "Option::is_none")]
    pub end_ms: Option<u64>,
    #[serde(rename = "duration", default, skip_serializing_if = "Option::is_none")]
    pub duration_ms: Option<u64>,
    pub publish: bool,
    pub annotations: Vec<KeyValue>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status_code: Option<u8>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfinished: Option<Unfinished>,
}

/// The progress of an unfinished activation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unfinished {
    pub state: UnfinishedState,
    /// The node at which the activation runs or waits.
    pub node: String,
    /// Milliseconds since arrival.
    pub age: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UnfinishedState {
    /// Waiting for a slot.
    Waiting,
    Running,
}

/// A record's log lines alone.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct ActivationLogs<'a> {
    pub logs: &'a [String],
}

impl ActivationRecord {
    pub fn summary(&self) -> ActivationSummary {
        ActivationSummary {
            activation_id: self.activation_id.clone(),
            namespace: self.namespace.clone(),
            name: self.name.clone(),
            cause: self.cause.clone(),
            version: self.version.clone(),
            subject: self.subject.clone(),
            start_ms: self.start_ms,
            end_ms: Some(self.end_ms),
            duration_ms: Some(self.duration_ms),
            publish: self.publish,
            annotations: self.annotations.to_vec(),
            status_code: Some(self.response.status.code()),
            unfinished: None,
        }
    }

    /// The record's approximate size in memory.
    pub fn approximate_bytes(&self) -> usize {
        const FIXED: usize = 512;
        const LINE: usize = 32;
        let result = self.response.result.as_ref().map_or(0, |result| result.get().len());
        FIXED + result + self.logs.iter().map(|line| line.len() + LINE).sum::<usize>()
    }
}

impl ActivationResponse {
    pub fn result_bytes(&self) -> usize {
        self.result.as_ref().map_or(0, |result| result.get().len())
    }

    pub fn new(status: ActivationStatus, result: Option<Box<RawValue>>) -> Self {
        let size = result.as_ref().map(|result| result.get().len() as u64);
        Self { status, success: status == ActivationStatus::Success, result, size }
    }
}

impl ActivationStatus {
    /// OpenWhisk's number, 0 to 3.
    pub fn code(self) -> u8 {
        match self {
            ActivationStatus::Success => 0,
            ActivationStatus::ApplicationError => 1,
            ActivationStatus::DeveloperError => 2,
            ActivationStatus::InternalError => 3,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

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

    #[test]
    fn a_record_has_openwhisks_fields() {
        let json = serde_json::to_value(record("guest", "hello", 255, 1_000)).unwrap();
        let expected = serde_json::json!({
            "activationId": "000000000000000000000000000000ff", "namespace": "guest", "name": "hello",
            "version": "0.0.1", "subject": "guest", "start": 1000, "end": 1005, "duration": 5, "publish": false,
            "logs": ["a line"], "annotations": [],
            "response": {"status": "success", "success": true, "result": {"n": 255}, "size": 9},
        });
        assert_eq!(json, expected);
    }

    #[test]
    fn a_summary_has_a_status_code_and_neither_logs_nor_result() {
        let mut record = record("guest", "hello", 1, 1_000);
        record.response = ActivationResponse::new(ActivationStatus::DeveloperError, None);
        let json = serde_json::to_value(record.summary()).unwrap();
        assert_eq!(json["statusCode"], 2);
        assert!(json.get("logs").is_none() && json.get("response").is_none());
        assert_eq!(json["start"], 1000);
    }

    #[test]
    fn a_result_keeps_its_very_bytes() {
        let text = "{ \"b\":1.50,  \"a\": [ ] }";
        let mut record = record("guest", "hello", 1, 1);
        record.response = ActivationResponse::new(ActivationStatus::Success, Some(serde_json::from_str(text).unwrap()));
        let back: ActivationRecord = serde_json::from_slice(&serde_json::to_vec(&record).unwrap()).unwrap();
        assert_eq!(back.response.result.unwrap().get(), text);
    }
}
