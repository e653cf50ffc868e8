//! Sequences.

use serde_json::{Value, json};

use super::fixtures::*;
use crate::support::api::annotation;
use crate::support::{Api, Mesh, Plan, until};

/// The records of the components that a sequence ran.
fn components(api: &Api, sequence: &Value) -> Vec<Value> {
    sequence["logs"].as_array().unwrap().iter().map(|id| api.record(id.as_str().unwrap())).collect()
}

/// The sequence `s`, whose first component sleeps for `ms`.
fn slow_sequence(api: &Api) {
    put(api, "actions/slow", &builtin("sleep"));
    put(api, "actions/a", &echo());
    put(api, "actions/s", &sequence(&["slow", "a"]));
}

#[track_caller]
fn accepted(api: &Api, call: &str, ms: u64) -> String {
    let answer = api.post(&path(&format!("actions/{call}")), &json!({ "ms": ms })).expect(202);
    answer["activationId"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "needs Python and Node.js"]
fn a_result_is_the_next_input_over_the_components_parameters_and_never_the_sequences() {
    let mesh = Mesh::of(1);
    let api = &mesh[1];
    put(api, "packages/p", &with(json!({}), "parameters", json!({"a": "package", "b": "package"})));
    put(api, "actions/p/values", &source("nodejs", "const main = (args) => Object.values(args).sort();"));
    put(api, "actions/join", &source("python", "def main(words): return {'all': ' '.join(words)}"));
    let made = put(api, "actions/s", &with(sequence(&["p/values", "join"]), "parameters", json!({"c": "sequence"})));
    let names = json!(["/guest/p/values", "/guest/join"]);
    assert_eq!((&made["exec"]["components"], &made["parameters"]), (&names, &pairs(json!({ "_actions": names }))));
    assert_eq!(api.run("s", &json!({"a": "call", "error": "input"})).result, json!({"all": "call input package"}));
}

#[test]
fn records_link_a_sequence_its_nested_sequences_and_their_components() {
    let mesh = Mesh::of(1);
    let api = &mesh[1];
    put(api, "actions/a", &echo());
    put(api, "actions/large", &json!({"exec": echo()["exec"], "limits": {"memory": 192}}));
    put(api, "actions/inner", &sequence(&["large", "a"]));
    put(api, "actions/outer", &sequence(&["a", "inner"]));
    let outer = api.run("outer", &json!({})).record;
    assert_eq!(api.record(outer["activationId"].as_str().unwrap()), outer);
    let [first, inner] = &components(api, &outer)[..] else { panic!("{outer}") };
    let marks =
        |record: &Value| json!([record["cause"], annotation(record, "causedBy"), annotation(record, "topmost")]);
    assert_eq!(marks(&outer), json!([null, null, true]));
    assert_eq!(marks(first), json!([outer["activationId"], "sequence", null]));
    assert_eq!(marks(inner), json!([outer["activationId"], "sequence", false]));
    assert_eq!(components(api, inner)[1]["cause"], inner["activationId"]);
    assert_eq!(outer["duration"], first["duration"].as_u64().unwrap() + inner["duration"].as_u64().unwrap());
    assert_eq!((annotation(&outer, "kind"), &annotation(&outer, "limits")["memory"]), (json!("sequence"), &json!(192)));
}

#[test]
fn a_failed_component_ends_the_sequence_with_its_response() {
    let mesh = Mesh::of(1);
    put(&mesh[1], "actions/fail", &builtin("fail"));
    put(&mesh[1], "actions/s", &sequence(&["fail", "fail"]));
    for (how, status) in [("error", "application error"), ("rubbish", "action developer error")] {
        let ran = mesh[1].invoke("s", &json!({ "how": how }));
        assert_eq!((ran.status, &ran.record["response"]["status"]), (502, &json!(status)));
        assert_eq!(column(&components(&mesh[1], &ran.record).into(), "response"), json!([ran.record["response"]]));
    }
}

#[test]
fn empty_long_cyclic_and_dangling_sequences_are_refused() {
    let mesh = Mesh::of(1);
    put(&mesh[1], "actions/a", &echo());
    put(&mesh[1], "actions/fifty", &sequence(&["a"; 50]));
    for (entity, components, error) in [
        ("actions/s", &[][..], "No component specified for the sequence."),
        ("actions/s", &["a"; 51], "Too many actions in the sequence."),
        ("actions/s", &["fifty", "a"], "Too many actions in the sequence."),
        ("actions/s", &["a", "s"], "Sequence may not refer to itself."),
        ("actions/a", &["fifty"], "Sequence may not refer to itself."),
        ("actions/s", &["a", "none"], "Sequence component does not exist."),
    ] {
        assert_eq!(refused(&mesh[1], entity, &sequence(components), 400), error);
    }
}

#[test]
fn a_component_that_has_grown_or_was_deleted_since_ends_the_run_in_an_application_error() {
    let mesh = Mesh::of(1);
    let api = &mesh[1];
    put(api, "actions/a", &echo());
    put(api, "actions/inner", &echo());
    put(api, "actions/s", &sequence(&["a", "inner"]));
    api.run("s", &json!({}));
    put(api, "actions/inner", &sequence(&["a"; 50]));
    assert_eq!(api.invoke("s", &json!({})).error(), "Too many actions in the sequence.");
    api.delete(&path("actions/inner")).expect(200);
    let ran = api.invoke("s", &json!({}));
    assert_eq!(ran.error(), "Sequence component does not exist.");
    assert_eq!(ran.record["response"]["status"], "application error");
    expect_words(ran.annotation("detail").as_str().unwrap(), &["/guest/inner"]);
}

#[test]
fn a_cycle_that_a_changed_binding_forms_ends_at_the_nesting_limit() {
    let mesh = Mesh::of(1);
    let api = &mesh[1];
    put(api, "packages/p", &json!({}));
    put(api, "packages/q", &json!({}));
    put(api, "packages/b", &binding("p"));
    put(api, "actions/p/a", &echo());
    put(api, "actions/q/a", &sequence(&["b/a"]));
    put(api, "packages/b", &binding("q"));
    assert_eq!(api.invoke("q/a", &json!({})).error(), "Too many actions in the sequence.");
}

#[test]
fn a_sequence_over_three_nodes_containers_costs_three_leases_and_no_start() {
    let mesh = Mesh::of(4);
    for (owner, name) in [(1, "a"), (2, "b"), (3, "c")] {
        mesh[owner].create(name, &echo());
        mesh[owner].run(name, &json!({}));
    }
    (1..=3).for_each(|owner| mesh.hears_of_container(4, owner));
    put(&mesh[1], "actions/s", &sequence(&["a", "b", "c"]));
    let ran = components(&mesh[2], &mesh[4].run("s", &json!({})).record);
    let places: Value =
        ran.iter().map(|record| json!([annotation(record, "served"), annotation(record, "node")])).collect();
    assert_eq!(places, json!([["leased_new", "n1"], ["leased_new", "n2"], ["leased_new", "n3"]]));
    assert!(mesh[4].containers().is_empty());
}

#[test]
fn a_sequence_goes_on_after_a_202_and_a_drain_finishes_it() {
    let mesh = Mesh::of(1);
    slow_sequence(&mesh[1]);
    let late = accepted(&mesh[1], "s?blocking=true&timeout=1", 500);
    let unwaited = accepted(&mesh[1], "s", 500);
    mesh[1].post("/mesh/v1/drain", &json!({})).expect(200);
    for id in [late, unwaited] {
        let record = mesh[1].get(&path(&format!("activations/{id}"))).expect(200);
        assert_eq!((&record["response"]["status"], components(&mesh[1], &record).len()), (&json!("success"), 2));
    }
    mesh[1].post(&path("actions/s"), &json!({})).refusal(503);
}

#[test]
fn after_a_crash_a_sequence_that_had_begun_is_indeterminate_and_one_that_waited_runs() {
    // Room for one container, so that the second sequence waits.
    let mut mesh = Plan::nodes(1).memory("128MiB").start();
    put(&mesh[1], "actions/slow", &builtin("sleep"));
    put(&mesh[1], "packages/p", &json!({}));
    put(&mesh[1], "packages/b", &binding("p"));
    put(&mesh[1], "actions/p/s", &sequence(&["slow"]));
    let begun = accepted(&mesh[1], "b/s", 50_000);
    until("the first runs", || mesh[1].containers().iter().any(|container| container["busy"] == 1));
    let waited = accepted(&mesh[1], "b/s", 1);
    mesh.agent(1).kill();
    mesh.agent(1).restart();
    assert_eq!(annotation(&mesh[1].record(&begun), "indeterminate"), true);
    assert_eq!(mesh[1].record(&waited)["response"]["status"], "success");
}

#[test]
fn more_sequences_than_a_queue_holds_are_told_to_try_again() {
    let mesh = Plan::nodes(1).set("EMBERMESH_PROTOCOL_QUEUE_PER_ACTION", "1").start();
    slow_sequence(&mesh[1]);
    let first = accepted(&mesh[1], "s", 3_000);
    mesh[1].post(&path("actions/s"), &json!({})).refusal(429);
    mesh[1].record(&first);
    mesh[1].run("s", &json!({"ms": 1}));
}
