//! What holds for every entity, the annotations that count, and what is refused by name.

use serde_json::{Value, json};

use super::fixtures::*;
use super::web_client::request;
use crate::support::Mesh;

#[test]
fn put_and_delete_answer_the_whole_action_with_its_code() {
    let mesh = Mesh::of(1);
    let exec = json!({"kind": "actionloop:1", "code": "#!/bin/sh", "binary": false});
    let from_wsk = json!({"exec": exec, "namespace": "_", "name": "a & b", "status": "", "trigger": null});
    assert_eq!(put(&mesh[1], "actions/a%20&%20b", &from_wsk)["exec"], exec);
    assert_eq!(put(&mesh[1], "actions/a%20&%20b", &json!({}))["exec"], exec);
    assert_eq!(mesh[1].delete(&path("actions/a%20&%20b")).expect(200)["exec"], exec);
    assert_eq!(mesh[1].put(&path("actions/c?code=false"), &from_wsk).expect(200)["exec"]["code"], Value::Null);
}

#[test]
fn publish_and_version_are_kept() {
    let mesh = Mesh::of(1);
    for entity in ["actions/a", "packages/p"] {
        put(&mesh[1], entity, &json!({"exec": echo()["exec"], "publish": true, "version": "1.2"}));
        let updated = put(&mesh[1], entity, &json!({}));
        assert_eq!((&updated["publish"], &updated["version"]), (&json!(true), &json!("1.2.1")));
        expect_words(&refused(&mesh[1], entity, &json!({"version": "new"}), 400), &["`new`", "three numbers"]);
    }
}

#[test]
fn errors_begin_with_the_texts_that_scripts_look_for() {
    let mesh = Mesh::of(1);
    let api = &mesh[1];
    put(api, "actions/a", &echo());
    put(api, "packages/p", &json!({}));
    let other = "Resource by this name exists but is not in this collection.";
    let large = with(echo(), "parameters", json!({"x": "x".repeat(1 << 20)}));
    for (answer, status, text) in [
        (api.put(&path("actions/a"), &echo()), 409, "resource already exists"),
        (api.put(&path("packages/p"), &json!({})), 409, "resource already exists"),
        (api.put(&path("packages/a?overwrite=true"), &json!({})), 409, other),
        (api.put(&path("actions/p"), &echo()), 409, other),
        (api.get(&path("actions/p")), 409, other),
        (api.delete(&path("actions/p")), 409, other),
        (api.delete(&path("packages/a")), 409, other),
        (api.get(&path("actions/b")), 404, "The requested resource does not exist."),
        (api.get(&path("packages/q")), 404, "The requested resource 'guest/q' does not exist."),
        (api.call("PUT", &path("actions/b"), b"{"), 400, "The request content was malformed:\n"),
        (api.get(&path("packages?limit=x")), 400, "The query parameter 'limit' was malformed:\n"),
        (api.put(&path("actions/b"), &large), 413, "parameters larger than allowed: "),
        (
            api.put(&path("actions/b"), &source("java", "x")),
            400,
            "The specified runtime 'java:default' is not supported",
        ),
    ] {
        assert!(answer.refusal(status).starts_with(text), "{answer}");
    }
    assert_eq!(request(api, "POST", &path("actions/a"), &["Content-Type: text/plain"], b"hello").status, 415);
}

#[test]
fn collections_tolerate_a_trailing_slash() {
    let mesh = Mesh::of(1);
    for collection in ["actions/", "packages/", "triggers/", "rules/", "activations/"] {
        assert_eq!(mesh[1].get(&path(collection)).expect(200), json!([]));
    }
}

#[test]
#[ignore = "needs Python and Node.js"]
fn the_root_lists_kinds_that_can_be_used_with_one_default_for_each_family() {
    let mesh = Mesh::of(1);
    let root = mesh[1].get("/").expect(200);
    assert_eq!(root["limits"]["sequence_length"], 50);
    for (family, alias) in [("nodejs", "nodejs:18"), ("python", "python:3.11")] {
        let runtimes = root["runtimes"][family].as_array().unwrap();
        assert_eq!(runtimes.iter().filter(|runtime| runtime["default"] == true).count(), 1);
        assert!(runtimes.iter().any(|runtime| runtime["kind"] == alias));
        for runtime in runtimes {
            put(&mesh[1], "actions/a", &json!({"exec": {"kind": runtime["kind"], "code": "x = 1"}}));
        }
    }
}

#[test]
fn conductors_and_api_routes_are_refused_by_name() {
    let mesh = Mesh::of(1);
    let conductor = with(echo(), "annotations", json!({"conductor": "yes"}));
    expect_words(&refused(&mesh[1], "actions/a", &conductor, 400), &["conductor", "not supported"]);
    let gateway = |action| mesh[1].get(&format!("/api/v1/web/whisk.system/apimgmt/{action}.http"));
    expect_words(&gateway("createApi").refusal(404), &["API gateway routes are not supported"]);
    assert_eq!(gateway("getApi").expect(200), json!({"apis": []}));
    put(&mesh[1], "actions/a", &with(echo(), "annotations", json!({"conductor": false})));
}

#[test]
fn final_refuses_an_override_of_own_and_inherited_parameters_unless_they_are_null() {
    let mesh = Mesh::of(1);
    put(&mesh[1], "packages/p", &with(json!({}), "parameters", json!({"inherited": 1})));
    let action = with(echo(), "parameters", json!({"own": 2, "open": null}));
    put(&mesh[1], "actions/p/a", &with(action, "annotations", json!({"final": true})));
    for key in ["inherited", "own"] {
        let answer = mesh[1].post(&path("actions/p/a"), &json!({ key: 0 }));
        assert_eq!(answer.refusal(400), "Request defines parameters that are not allowed (e.g., reserved properties).");
        expect_words(answer.json()["detail"].as_str().unwrap(), &[key]);
    }
    assert_eq!(mesh[1].run("p/a", &json!({"open": 3})).result["echo"], json!({"inherited": 1, "own": 2, "open": 3}));
}

#[test]
#[ignore = "needs Python and Node.js"]
fn init_parameters_go_to_the_environment_and_not_to_the_argument_at_any_node() {
    let mut mesh = Mesh::of(1);
    put(&mesh[1], "packages/p", &json!({"parameters": [{"key": "A", "value": "text", "init": true}]}));
    let mut action = source("nodejs", "const { A, B } = process.env; const main = (args) => ({ A, B, args });");
    action["parameters"] = json!([{"key": "B", "value": {"n": 1}, "init": true}, {"key": "c", "value": 3}]);
    assert_eq!(put(&mesh[1], "actions/p/a", &action)["parameters"], action["parameters"]);
    mesh.add("n2");
    mesh.await_all_live();
    assert_eq!(mesh[2].run("p/a", &json!({"B": 0})).result, json!({"A": "text", "B": "{\"n\":1}", "args": {"c": 3}}));
    action["parameters"][0]["key"] = json!("B=");
    expect_words(&refused(&mesh[1], "actions/b", &action, 400), &["`B=`", "environment"]);
}

#[test]
fn empty_code_is_accepted_and_fails_when_it_is_called_and_the_build_is_a_date() {
    let mesh = Mesh::of(1);
    put(&mesh[1], "actions/a", &json!({"exec": {"kind": "native:1", "code": ""}}));
    expect_words(mesh[1].invoke("a", &json!({})).error(), &["Missing main/no code to execute."]);
    assert!(mesh[1].get("/api/v1").expect(200)["build"].as_str().unwrap().starts_with("20"));
}
