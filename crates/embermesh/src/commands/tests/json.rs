//! Tests the `-o json` output for actions, activations and drains, using the node's own types.

use std::sync::Arc;

use embermesh_node::actions::registry::entity::{Action, Entity};
use embermesh_node::api::action_json;
use embermesh_store::{
    ActivationLogs, ActivationRecord, ActivationResponse, ActivationStatus, StoredEntry, StoredKind,
};
use embermesh_types::action::{EntryRevision, Further, KeyValue, Kind, Limits};
use embermesh_types::mesh_api::DrainOutcome;
use serde_json::value::to_raw_value;

use super::views::shown;
use super::*;

const ID: &str = "00112233445566778899aabbccddeeff";

fn pair(key: &str, value: impl Into<serde_json::Value>) -> KeyValue {
    KeyValue::new(key, value.into())
}

fn action() -> Arc<Action> {
    let entry = StoredEntry {
        namespace: "guest".to_owned(),
        name: "hello".to_owned(),
        revision: EntryRevision { counter: 2, node_id: "n1".to_owned() },
        deleted: false,
        version: "0.0.2".to_owned(),
        kind: StoredKind::Action(Kind::Python),
        main: "greet".to_owned(),
        archive: false,
        components: Vec::new(),
        binding: None,
        publish: false,
        image: None,
        code_hash: Some("a".repeat(64)),
        code_bytes: 3,
        limits: Limits { concurrency: 4, ..Limits::default() },
        parameters: [pair("greeting", "hi")].into(),
        annotations: [pair("idempotent", true)].into(),
        updated_ms: 1_735_689_600_000,
        further: Further::new(),
    };
    Entity::try_from(entry).unwrap().typed().unwrap()
}

fn record() -> ActivationRecord {
    let result = to_raw_value(&serde_json::json!({"greeting": "hi"})).unwrap();
    ActivationRecord {
        cause: None,
        activation_id: ID.to_owned(),
        namespace: "guest".to_owned(),
        name: "hello".to_owned(),
        version: "0.0.2".to_owned(),
        subject: "guest".to_owned(),
        start_ms: 1_735_689_600_000,
        end_ms: 1_735_689_600_012,
        duration_ms: 12,
        publish: false,
        logs: vec!["2025-01-01T00:00:00.001Z       stdout: hello".to_owned()],
        annotations: vec![pair("path", "guest/hello"), pair("waitTime", 51)].into(),
        response: ActivationResponse::new(ActivationStatus::Success, Some(result)),
    }
}

#[tokio::test]
async fn an_action_is_printed_whole_and_in_a_list_without_its_code_and_parameters() {
    let action = action();
    let (_, json) = shown("action get hello", &action_json::whole(&action, None)).await;
    insta::assert_snapshot!(json.answers, @r#"
    {
      "namespace": "guest",
      "name": "hello",
      "version": "0.0.2",
      "publish": false,
      "exec": {
        "kind": "python:3",
        "binary": false,
        "main": "greet"
      },
      "limits": {
        "memory": 256,
        "timeout": 60000,
        "concurrency": 4,
        "logs": 10
      },
      "parameters": [
        {
          "key": "greeting",
          "value": "hi"
        }
      ],
      "annotations": [
        {
          "key": "idempotent",
          "value": true
        },
        {
          "key": "provide-api-key",
          "value": false
        },
        {
          "key": "exec",
          "value": "python:3"
        }
      ],
      "updated": 1735689600000
    }
    "#);
    let (_, json) = shown("action list", &[action_json::summary(&action)]).await;
    insta::assert_snapshot!(json.answers, @r#"
    [
      {
        "namespace": "guest",
        "name": "hello",
        "version": "0.0.2",
        "publish": false,
        "limits": {
          "memory": 256,
          "timeout": 60000,
          "concurrency": 4,
          "logs": 10
        },
        "annotations": [
          {
            "key": "idempotent",
            "value": true
          },
          {
            "key": "provide-api-key",
            "value": false
          },
          {
            "key": "exec",
            "value": "python:3"
          }
        ],
        "updated": 1735689600000
      }
    ]
    "#);
}

#[tokio::test]
async fn an_activation_is_printed_whole_and_in_a_list_without_its_logs_and_result() {
    let record = record();
    let (_, json) = shown(&format!("activation get {ID}"), &record).await;
    insta::assert_snapshot!(json.answers, @r#"
    {
      "activationId": "00112233445566778899aabbccddeeff",
      "namespace": "guest",
      "name": "hello",
      "version": "0.0.2",
      "subject": "guest",
      "start": 1735689600000,
      "end": 1735689600012,
      "duration": 12,
      "publish": false,
      "logs": [
        "2025-01-01T00:00:00.001Z       stdout: hello"
      ],
      "annotations": [
        {
          "key": "path",
          "value": "guest/hello"
        },
        {
          "key": "waitTime",
          "value": 51
        }
      ],
      "response": {
        "status": "success",
        "success": true,
        "result": {
          "greeting": "hi"
        },
        "size": 17
      }
    }
    "#);
    let (_, json) = shown("activation list", &[record.summary()]).await;
    insta::assert_snapshot!(json.answers, @r#"
    [
      {
        "activationId": "00112233445566778899aabbccddeeff",
        "namespace": "guest",
        "name": "hello",
        "version": "0.0.2",
        "subject": "guest",
        "start": 1735689600000,
        "end": 1735689600012,
        "duration": 12,
        "publish": false,
        "annotations": [
          {
            "key": "path",
            "value": "guest/hello"
          },
          {
            "key": "waitTime",
            "value": 51
          }
        ],
        "statusCode": 0
      }
    ]
    "#);
}

#[tokio::test]
async fn an_activations_logs_and_result_are_printed_by_themselves() {
    let record = record();
    let (_, json) = shown(&format!("activation logs {ID}"), &ActivationLogs { logs: &record.logs }).await;
    insta::assert_snapshot!(json.answers, @r#"
    {
      "logs": [
        "2025-01-01T00:00:00.001Z       stdout: hello"
      ]
    }
    "#);
    let (_, json) = shown(&format!("activation result {ID}"), &record.response).await;
    insta::assert_snapshot!(json.answers, @r#"
    {
      "status": "success",
      "success": true,
      "result": {
        "greeting": "hi"
      },
      "size": 17
    }
    "#);
}

#[tokio::test]
async fn a_drain_prints_what_is_left_and_exits_5() {
    let left = vec!["n1-7-1".to_owned(), "n1-7-2".to_owned()];
    let outcome =
        DrainOutcome { drained: false, left, at_peers: 3, owed: 1, killed: 0, given_up: 0, volumes: Vec::new() };
    let server = TestServer::saying(409, &serde_json::to_string(&outcome).unwrap()).await;
    let ran = run_line(&server.url, "drain -o json").await;
    assert_eq!(ran.exit, Exit::Unavailable);
    insta::assert_snapshot!(ran.answers, @r#"
    {
      "drained": false,
      "left": [
        "n1-7-1",
        "n1-7-2"
      ],
      "at_peers": 3,
      "owed": 1,
      "killed": 0,
      "given_up": 0
    }
    "#);
}
