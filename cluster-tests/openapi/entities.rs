//! The requests of a namespace's users. Some entities stay, so that the operator's views have entries.

use serde_json::{Value, json};

use super::tour::Client;
use crate::support::api::text;

pub(super) const API: &str = "/api/v1/namespaces/_";
pub(super) const MESH: &str = "/mesh/v1/namespaces/_";

pub(super) fn visit(node: &Client<'_>) {
    packages(node);
    for name in ["hello", "tools/hello"] {
        actions(node, name);
        deployments(node, name);
    }
    activations(node);
    web_actions(node);
    triggers_and_rules(node);
    schedules(node);
    secrets(node);
    bundles_and_services(node);
    limits(node);
    for name in ["hello", "tools/hello"] {
        node.find(&format!("{MESH}/referrers/{name}"), "/referrers/0");
    }
    node.send(200, &format!("PUT {API}/actions/gone"), &builtin("echo"));
    for entity in ["actions/gone?code=false", "actions/tools/hello", "packages/bound", "packages/tools?force=true"] {
        node.call(200, &format!("DELETE {API}/{entity}"));
        node.call(404, &format!("DELETE {API}/{entity}"));
    }
}

pub(super) fn builtin(main: &str) -> Value {
    json!({"exec": {"kind": "builtin:1", "main": main}, "limits": {"memory": 128}, "parameters": pairs()})
}

fn pairs() -> Value {
    json!([{"key": "colour", "value": {"red": 1}}])
}

/// Reads a list that has entries, a page of it and its length.
fn list(node: &Client<'_>, path: &str) {
    node.find(path, "/0");
    node.get(&format!("{path}?limit=1&skip=0"));
    node.get(&format!("{path}?count=true"));
    node.call(400, &format!("GET {path}?limit=201"));
}

fn packages(node: &Client<'_>) {
    let package = json!({"publish": true, "parameters": pairs(), "annotations": pairs()});
    node.send(200, &format!("PUT {API}/packages/tools"), &package);
    node.send(409, &format!("PUT {API}/packages/tools"), &package);
    node.send(200, &format!("PUT {API}/packages/bound"), &json!({"binding": {"namespace": "_", "name": "tools"}}));
    node.send(200, &format!("PUT {API}/actions/tools/first"), &builtin("echo"));
    node.find(&format!("{API}/packages/bound"), "/actions/0");
    node.get(&format!("{API}/packages/tools?inherit=false"));
    node.call(409, &format!("DELETE {API}/packages/tools"));
    list(node, &format!("{API}/packages"));
    list(node, &format!("{API}/actions/tools/"));
}

fn actions(node: &Client<'_>, name: &str) {
    let path = format!("{API}/actions/{name}");
    node.call(404, &format!("GET {path}"));
    node.call(404, &format!("POST {path}"));
    node.send(400, &format!("PUT {path}"), &json!({"exec": {"kind": "cobol:1"}}));
    node.send(200, &format!("PUT {path}"), &builtin("fail"));
    node.send(409, &format!("PUT {path}"), &builtin("echo"));
    node.expect_schema("Activation", &node.call(502, &format!("POST {path}?blocking=true")));
    node.send(200, &format!("PUT {path}?overwrite=true&code=false&check=true"), &builtin("echo"));
    let change = json!({"limits": {"instances": 5, "minWarm": 0}, "delAnnotations": ["old"], "version": "1.0.0"});
    node.send(200, &format!("PUT {path}?overwrite=true"), &change);
    node.expect_schema("Activation", &node.send(200, &format!("POST {path}?blocking=true"), &json!({"n": 1})));
    node.call(200, &format!("POST {path}?blocking=true&result=true&timeout=60000"));
    node.call(202, &format!("POST {path}"));
    node.find(&format!("{path}?price=true&inherit=false&code=true"), "/price");
    list(node, &format!("{API}/actions"));
}

fn deployments(node: &Client<'_>, name: &str) {
    let deployed = node.send(200, &format!("PUT {MESH}/deploy/{name}"), &builtin("sleep"));
    node.send(422, &format!("PUT {MESH}/deploy/{name}"), &builtin("fail-init"));
    let revision = text(&deployed, "revision");
    node.send(200, &format!("PUT {MESH}/deploy/{name}?supersedes={revision}"), &builtin("cpu"));
    node.find(&format!("{MESH}/history/{name}"), "/revisions/1");
    node.get(&format!("{MESH}/history/{name}?version=1.0.0&code=false"));
    node.send(404, &format!("POST {MESH}/rollback/{name}"), &json!({"to": "9.9.9"}));
    node.send(200, &format!("POST {MESH}/rollback/{name}"), &json!({"to": "1.0.0", "force": true}));
    node.call(200, &format!("POST {MESH}/restart/{name}"));
}

fn activations(node: &Client<'_>) {
    let sequence = json!({"exec": {"kind": "sequence", "components": ["/_/hello", "/_/tools/hello"]}});
    node.send(200, &format!("PUT {API}/actions/both"), &sequence);
    let record = node.call(200, &format!("POST {API}/actions/both?blocking=true"));
    let component = record["logs"][0].as_str().unwrap();
    for part in ["", "/logs", "/result"] {
        node.get(&format!("{API}/activations/{component}{part}?all_nodes=false"));
        node.call(404, &format!("GET {API}/activations/{}{part}", "0".repeat(32)));
    }
    list(node, &format!("{API}/activations"));
    node.find(&format!("{API}/activations?docs=true"), "/0");
    node.find(&format!("{API}/activations?failed=true&name=hello&since=1&upto=9999999999999"), "/0");

    node.send(200, &format!("PUT {API}/actions/slow"), &builtin("sleep"));
    let id = text(&node.send(202, &format!("POST {API}/actions/slow"), &json!({"ms": 55_000})), "activationId");
    node.find(&format!("{API}/activations?unfinished=true&name=slow"), "/0/unfinished");
    node.find(&format!("{MESH}/logs/{id}?skip=0"), "/runs_at");
    node.send(200, &format!("POST {MESH}/cancel"), &json!({"activation": id}));
    node.send(200, &format!("POST {MESH}/cancel"), &json!({"action": "slow"}));
    node.find(&format!("{API}/activations/{id}"), "/response");
}

fn web_actions(node: &Client<'_>) {
    let mut action = builtin("echo");
    action["annotations"] = json!([{"key": "web-export", "value": true}]);
    node.send(200, &format!("PUT {API}/actions/page"), &action);
    for method in ["GET", "DELETE", "OPTIONS"] {
        node.call(200, &format!("{method} /api/v1/web/guest/default/page.json"));
    }
    for method in ["POST", "PUT", "PATCH"] {
        node.send(200, &format!("{method} /api/v1/web/guest/default/page.json"), &json!({"n": 1}));
    }
    node.expect_schema("Error", &node.call(404, "GET /api/v1/web/guest/default/hello"));
}

fn triggers_and_rules(node: &Client<'_>) {
    let rule = json!({"trigger": "/_/arrived", "action": {"path": "guest", "name": "hello"}});
    node.send(200, &format!("PUT {API}/triggers/arrived"), &json!({"parameters": pairs()}));
    node.call(204, &format!("POST {API}/triggers/arrived"));
    node.send(200, &format!("PUT {API}/rules/greet"), &rule);
    node.send(409, &format!("PUT {API}/rules/greet"), &rule);
    let id = text(&node.send(202, &format!("POST {API}/triggers/arrived"), &json!({"n": 1})), "activationId");
    node.find(&format!("{API}/activations/{id}"), "/response");
    node.find(&format!("{API}/triggers/arrived?inherit=true"), "/rules");
    node.send(200, &format!("POST {API}/rules/greet"), &json!({"status": "inactive"}));
    node.get(&format!("{API}/rules/greet"));
    for (collection, body) in [("rules", rule), ("triggers", json!({}))] {
        node.send(200, &format!("PUT {API}/{collection}/gone?overwrite=true"), &body);
        list(node, &format!("{API}/{collection}"));
        node.call(200, &format!("DELETE {API}/{collection}/gone"));
        node.call(404, &format!("GET {API}/{collection}/gone"));
    }
}

fn schedules(node: &Client<'_>) {
    let path = format!("{MESH}/schedules/often");
    let schedule = json!({"target": "hello", "timing": {"every": "1s"}, "missed": "all", "catch_up": 2});
    node.send(200, &format!("PUT {path}"), &schedule);
    node.send(409, &format!("PUT {path}"), &schedule);
    node.find(&path, "/last");
    node.get(&format!("{path}?inherit=false"));
    node.call(202, &format!("POST {path}/run"));
    node.call(409, &format!("POST {path}/move"));
    let nightly = json!({"target": "hello", "timing": {"cron": "30 2 * * *", "timezone": "UTC"}, "overlap": "queue"});
    node.send(200, &format!("PUT {MESH}/schedules/nightly?overwrite=true"), &nightly);
    node.find(&format!("{MESH}/schedules?limit=1&skip=0"), "/0");
    node.call(204, &format!("DELETE {path}"));
    node.call(404, &format!("GET {path}"));
}

fn secrets(node: &Client<'_>) {
    let mut action = builtin("echo");
    action["annotations"] = json!([{"key": "secret-env", "value": {"TOKEN": "TOKEN"}}]);
    node.send(200, &format!("PUT {MESH}/secrets/TOKEN"), &json!({"value": "sesame"}));
    node.send(200, &format!("PUT {API}/actions/discreet"), &action);
    node.find(&format!("{MESH}/secrets"), "/secrets/0/actions/0");
    node.call(409, &format!("DELETE {MESH}/secrets/TOKEN"));
    node.call(200, &format!("DELETE {API}/actions/discreet"));
    node.call(204, &format!("DELETE {MESH}/secrets/TOKEN"));
}

fn bundles_and_services(node: &Client<'_>) {
    let (script, mut header, mut archive) = (b"echo hello", tar::Header::new_gnu(), tar::Builder::new(Vec::new()));
    header.set_size(script.len() as u64);
    header.set_mode(0o644);
    archive.append_data(&mut header, "greet.sh", script.as_slice()).unwrap();
    let piece = archive.get_ref().clone();
    let hash = blake3::hash(&piece).to_hex().to_string();
    let manifest = json!({"layers": [[{"hash": hash, "bytes": piece.len()}]]});
    node.send_bytes(404, &format!("PUT {MESH}/pieces/{hash}"), &piece);
    let bundle = text(&node.send(200, &format!("POST {MESH}/bundles"), &manifest), "bundle");
    let settings = json!({"run": "sh greet.sh", "hosts": ["site.example"], "public": true, "ready": "/"});
    let service = json!({"exec": {"kind": "service", "bundle": bundle, "service": settings}});
    node.send(424, &format!("PUT {API}/actions/site"), &service);
    node.send_bytes(204, &format!("PUT {MESH}/pieces/{hash}"), &piece);
    node.get(&format!("{MESH}/bundles/{bundle}"));
    node.get(&format!("{MESH}/pieces/{hash}"));
    node.send(200, &format!("PUT {API}/actions/site"), &service);
    node.find(&format!("{API}/actions/site?urls=true"), "/urls/0");
    // The script prints a line, and serves nothing.
    node.send(422, &format!("PUT {MESH}/deploy/site"), &json!({"limits": {"memory": 128}}));
    node.find(&format!("{MESH}/logs?service=site&after="), "/lines/0");
    node.find(&format!("{MESH}/requests?service=site&id=&failed=false&limit=5"), "/requests");
    let command = json!({"words": ["true"], "terminal": {"name": "vt100", "size": {"rows": 24, "columns": 80}}});
    node.upgrade(&format!("POST {MESH}/exec?service=site&fresh=true"), "embermesh-exec", &command);
    node.get("/mesh/v1/image-support");
    let run = "exec python3 -m http.server $PORT";
    let settings = json!({"run": run, "tcp": true, "port": 7000, "always_on": true, "release": "true", "release_timeout_ms": 9000});
    node.send(
        200,
        &format!("PUT {MESH}/deploy/db"),
        &json!({"exec": {"kind": "service", "bundle": bundle, "service": settings}}),
    );
    node.upgrade(&format!("POST {MESH}/forward?service=db"), "embermesh-forward", &Value::Null);
    node.call(200, &format!("DELETE {API}/actions/db"));
}

fn limits(node: &Client<'_>) {
    let limits = json!({"limits": {"containers": 50, "domains": ["example.org"], "require": ["gpu"], "x_own": 1}});
    node.send(200, "PUT /mesh/v1/limits/shop", &limits);
    node.send(409, "PUT /mesh/v1/limits/shop?overwrite=false", &limits);
    node.send(200, "POST /mesh/v1/limits/shop", &json!({"limits": {"require": null, "invocations_per_minute": 0}}));
    node.send(200, "PUT /api/v1/namespaces/shop/actions/hello", &builtin("echo"));
    node.call(429, "POST /api/v1/namespaces/shop/actions/hello");
    node.find("/mesh/v1/limits", "/shop");
    node.find("/mesh/v1/usage?since=0", "/actions/guest");
    for path in ["/mesh/v1/limits/shop", "/mesh/v1/limits/shop/use", "/api/v1/namespaces", &format!("{API}/limits")] {
        node.get(path);
    }
}
