//! Packages and bindings.

use serde_json::{Value, json};

use super::fixtures::*;
use crate::support::api::annotation;
use crate::support::{Api, Mesh, until};

/// The package `p` with the action `a`, and its binding `b`. Each overrides a part of the parameters before it.
fn layers(api: &Api) {
    put(api, "packages/p", &with(json!({}), "parameters", json!({"w": "p", "x": "p", "y": "p", "z": "p"})));
    put(api, "packages/b", &with(binding("p"), "parameters", json!({"x": "b", "y": "b", "z": "b"})));
    put(api, "actions/p/a", &with(echo(), "parameters", json!({"y": "a", "z": "a"})));
}

#[test]
fn parameters_merge_from_package_over_binding_and_action_to_the_call_in_one_shared_container() {
    let mesh = Mesh::of(2);
    layers(&mesh[1]);
    let direct = mesh[1].run("p/a", &json!({}));
    assert_eq!(direct.result["echo"], json!({"w": "p", "x": "p", "y": "a", "z": "a"}));
    mesh.hears_of_container(2, 1);
    put(&mesh[1], "packages/p", &with(json!({}), "parameters", json!({"w": "new"})));
    let bound = mesh[2].run("b/a", &json!({"z": "call"}));
    assert_eq!(bound.result["echo"], json!({"w": "new", "x": "b", "y": "a", "z": "call"}));
    assert_eq!(bound.container(), direct.container());
}

#[test]
#[ignore = "needs Python"]
fn a_packages_changed_variable_replaces_the_warm_containers_of_all_nodes() {
    let mesh = Mesh::of(2);
    let set = |node: usize, value: &str| {
        put(&mesh[node], "packages/p", &json!({"parameters": [{"key": "PASSWORD", "value": value, "init": true}]}));
    };
    let seen = |node: usize| mesh[node].run("p/a", &json!({})).result["seen"].clone();
    set(1, "first");
    put(
        &mesh[1],
        "actions/p/a",
        &source("python", "import os\ndef main(args): return {'seen': os.environ['PASSWORD']}"),
    );
    assert_eq!(seen(1), "first");
    set(1, "second");
    assert_eq!(seen(1), "second");
    set(2, "third");
    until("both nodes serve the new value", || seen(1) == "third" && seen(2) == "third");
}

#[test]
fn get_shows_merged_parameters_and_the_providers_actions_also_after_a_restart() {
    let mut mesh = Mesh::of(1);
    layers(&mesh[1]);
    mesh.agent(1).stop();
    mesh.agent(1).restart();
    let get = |rest| mesh[1].get(&path(rest)).expect(200);
    let (bound, provider) = (get("packages/b"), json!({"namespace": "guest", "name": "p"}));
    assert_eq!(
        (&bound["name"], &bound["binding"], &annotation(&bound, "binding")),
        (&json!("b"), &provider, &provider)
    );
    assert_eq!(column(&bound["parameters"], "value"), json!(["p", "b", "b", "b"]));
    assert_eq!((column(&bound["actions"], "name"), &bound["feeds"]), (json!(["a"]), &json!([])));
    assert_eq!(get("packages/p")["binding"], json!({}));
    assert_eq!(column(&get("actions/b/a")["parameters"], "value"), json!(["p", "b", "a", "a"]));
    assert_eq!(column(&get("actions/p/a?inherit=false")["parameters"], "key"), json!(["y", "z"]));
    assert_eq!(column(&get("packages/b?inherit=false")["parameters"], "key"), json!(["x", "y", "z"]));
    assert_eq!(column(&get("packages"), "binding"), json!([provider, false]));
    assert_eq!(get("packages?count=true"), json!({"packages": 2}));
    for list in ["actions", "actions/p/", "actions/b/"] {
        assert_eq!(column(&get(list), "namespace"), json!(["guest/p"]), "{list}");
    }
}

#[test]
fn a_record_has_the_real_path_and_is_listed_under_the_name_that_was_called() {
    let mesh = Mesh::of(1);
    layers(&mesh[1]);
    for (name, binding) in [("p/a", Value::Null), ("b/a", json!("guest/b"))] {
        let ran = mesh[1].run(name, &json!({}));
        for record in [&ran.record, &mesh[1].record(&ran.activation_id)] {
            assert_eq!((&record["namespace"], &record["name"]), (&json!("guest"), &json!("a")));
            assert_eq!((annotation(record, "path"), &annotation(record, "binding")), (json!("guest/p/a"), &binding));
        }
        let listed = mesh[1].get(&path(&format!("activations?name={name}"))).expect(200);
        assert_eq!((column(&listed, "activationId"), &listed[0]["name"]), (json!([ran.activation_id]), &json!("a")));
    }
    assert_eq!(mesh[1].get(&path("activations?name=a")).expect(200), json!([]));
}

#[test]
fn changes_that_break_the_rules_of_packages_are_refused() {
    let mesh = Mesh::of(1);
    layers(&mesh[1]);
    put(&mesh[1], "actions/plain", &echo());
    let through = "Operation not permitted on package binding.";
    for (entity, body, status, error) in [
        ("packages/default", json!({}), 400, "Package name 'default' is reserved."),
        ("packages/c", binding("none"), 400, "Binding references a package that does not exist."),
        ("packages/c", binding("b"), 400, "Cannot bind to another package binding."),
        ("packages/c", binding("plain"), 409, "Cannot bind to a resource that is not a package."),
        ("packages/p", binding("p"), 409, "Resource is a package and cannot be converted into a binding."),
        ("actions/b/new", echo(), 400, through),
    ] {
        assert_eq!(refused(&mesh[1], entity, &body, status), error);
    }
    assert_eq!(mesh[1].delete(&path("actions/b/a")).refusal(400), through);
    expect_words(&refused(&mesh[1], "actions/none/a", &echo(), 404), &["package `guest/none`"]);
}

#[test]
fn a_package_with_actions_is_deleted_only_by_force_and_a_binding_always() {
    let mesh = Mesh::of(2);
    layers(&mesh[1]);
    let not_empty = "Package not empty (contains 1 entity). Set force param or delete package contents.";
    assert_eq!(mesh[2].delete(&path("packages/p")).refusal(409), not_empty);
    mesh[2].delete(&path("packages/p?force=true")).expect(200);
    assert_eq!(mesh[1].get(&path("actions")).expect(200), json!([]));
    mesh[1].post(&path("actions/b/a"), &json!({})).refusal(404);
    mesh[1].delete(&path("packages/b")).expect(200);
    put(&mesh[1], "actions/p", &echo());
    mesh[2].run("p", &json!({}));
}

#[test]
fn an_update_replaces_the_annotations_of_a_package_and_keeps_absent_fields() {
    let mesh = Mesh::of(1);
    put(&mesh[1], "packages/p", &json!({"parameters": pairs(json!({"x": 1})), "annotations": pairs(json!({"a": 1}))}));
    let updated = put(&mesh[1], "packages/p", &with(json!({"binding": {}}), "annotations", json!({"b": 2})));
    assert_eq!((&updated["parameters"], &updated["annotations"]), (&pairs(json!({"x": 1})), &pairs(json!({"b": 2}))));
}
