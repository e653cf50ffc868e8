//! Compares the OpenAPI document with what real agents answer. A unit test in `api/openapi.rs` compares it with the
//! route table.
//!
//! | module | contents |
//! | --- | --- |
//! | `document` | finds operations, and checks values against schemas |
//! | `tour` | a client that checks each request and answer, and notes which operations have succeeded |
//! | `entities`, `nodes`, `secured` | the requests; a new operation needs one here |

mod document;
mod entities;
mod nodes;
mod secured;
mod tour;
mod volumes;

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::support::{Mesh, Plan};
use document::Document;
use tour::Tour;

#[test]
fn every_operation_answers_as_the_document_says() {
    let tour = Tour::new();
    let plan = Plan::nodes(3).holding_windows().arg("--ingress=127.0.0.1:0");
    let mut mesh = plan.set("EMBERMESH_PROTOCOL_PAUSE_GRACE", "10m").start();
    entities::visit(&tour.at(&mesh[1]));
    volumes::visit(&tour.at(&mesh[1]), &mesh);
    nodes::visit(&tour, &mut mesh);
    drop(mesh);
    secured::visit(&tour);
    tour.expect_complete();
}

#[test]
fn a_node_serves_the_document_with_its_version() {
    let (mesh, Document(mut document)) = (Mesh::of(1), Document::read());
    let about = mesh[1].get("/").expect(200);
    assert_eq!(about["version"], embermesh_types::RELEASE);
    document["info"]["version"] = about["version"].clone();
    let of_openwhisk = mesh[1].get("/api/v1").expect(200)["swagger_paths"]["api-docs"].clone();
    for path in [about["openapi"].as_str().unwrap(), &format!("/api/v1{}", of_openwhisk.as_str().unwrap())] {
        assert!(mesh[1].get(path).expect(200) == document, "{path} is not crates/node/openapi.json");
    }
}

#[test]
fn every_reference_has_a_target_and_every_operation_a_summary_and_an_id_of_its_own() {
    let (document, mut ids) = (Document::read(), BTreeSet::new());
    let mut unvisited = vec![&document.0];
    while let Some(value) = unvisited.pop() {
        document.resolve(value);
        unvisited.extend(value.as_object().into_iter().flat_map(|object| object.values()));
        unvisited.extend(value.as_array().into_iter().flatten());
    }
    for operation in document.operations() {
        assert!(operation.fields["summary"].is_string(), "{operation}");
        assert!(operation.fields["operationId"].as_str().is_some_and(|id| ids.insert(id)), "{operation}");
    }
}

#[test]
fn a_value_that_its_schema_does_not_describe_is_a_fault() {
    let document = Document(json!({
        "base": {"type": "object", "required": ["id"], "properties": {"id": {"type": "integer", "maximum": 9}}},
        "whole": {"allOf": [{"$ref": "#/base"}], "properties": {
            "tags": {"type": "array", "items": {"enum": ["a"]}},
            "counts": {"type": "object", "additionalProperties": {"type": ["integer", "null"]}},
            "either": {"anyOf": [{"const": false}, {"$ref": "#/base"}]},
            "unchecked": {"pattern": "^a$"},
        }},
    }));
    let faults = |value: &Value| document.faults(&json!({"$ref": "#/whole"}), value, "body").join("\n");
    assert_eq!(faults(&json!({"id": 1, "tags": ["a"], "counts": {"x": null, "y": 2}, "either": {"id": 2}})), "");
    for (value, words) in [
        (json!({}), "body lacks `id`"),
        (json!({"id": 1, "new": 1}), "body.new is not described"),
        (json!({"id": 1.5}), "body.id is 1.5"),
        (json!({"id": 10}), "body.id is 10"),
        (json!({"id": 1, "tags": ["a", "b"]}), "body.tags[1] is \"b\""),
        (json!({"id": 1, "counts": {"x": "2"}}), "body.counts.x is \"2\""),
        (json!({"id": 1, "either": {"id": 2, "new": 1}}), "body.either.new is not described"),
        (json!({"id": 1, "unchecked": "a"}), "`pattern`"),
    ] {
        assert!(faults(&value).contains(words), "{value}: {}", faults(&value));
    }
}
