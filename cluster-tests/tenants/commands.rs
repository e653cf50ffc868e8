//! `embermesh limits` and `embermesh usage`, and the limits on what a namespace stores.

use serde_json::{Value, json};

use super::{LIMITS, in_use, limit, plan, says};
use crate::support::api::action_path;
use crate::support::{Mesh, expect_words};

#[test]
fn limits_survive_a_restart_and_a_backup_and_are_shown_beside_their_use() {
    let (mut mesh, other) = (plan(1).start(), Mesh::of(1));
    limit(&mesh, "--containers 5 --memory 1GiB --weight 3");
    limit(&mesh, "--weight none --invocations-per-minute 60");
    mesh.agent(1).kill_and_restart();
    mesh[1].create_builtin("echo", "echo", 1);
    mesh[1].run("echo", &json!({}));
    let shown = says(&mesh[1], 0, "limits show").split_whitespace().collect::<Vec<_>>().join(" ");
    expect_words(&shown, &["invocations-per-minute 1 60", "containers 1 5", "actions 1 -"]);
    assert_eq!(mesh[1].get("/api/v1/namespaces/_/limits").expect(200)["invocationsPerMinute"], 60);
    assert_eq!(mesh[1].get("/api/v1/namespaces/_/actions").expect(200).as_array().unwrap().len(), 1);

    let file = mesh.place.file("backup.jsonl").display().to_string();
    says(&mesh[1], 0, &format!("export {file}"));
    says(&other[1], 0, &format!("import {file}"));
    expect_words(&says(&other[1], 0, "limits list"), &["containers=5 invocations_per_minute=60 memory_mb=1024\n"]);
}

#[test]
fn a_bad_limit_is_refused_with_advice_and_changes_nothing() {
    let mesh = plan(1).start();
    for (name, value, advice) in [
        ("containres", json!(1), "use containers"),
        ("containers", json!(-1), "no whole number"),
        ("containers", json!("3"), "no whole number"),
        ("weight", json!(0), "from 1 to 1000"),
    ] {
        expect_words(&mesh[1].post(LIMITS, &json!({"limits": {"actions": 1, name: value}})).refusal(400), &[advice]);
    }
    expect_words(&says(&mesh[1], 2, "limits set guest"), &["nothing to set"]);
    assert_eq!(in_use(&mesh[1])["limits"], json!({}));
    for limits in [json!({"instances": 0}), json!({"instances": 1, "minWarm": 2})] {
        mesh[1].put(&action_path("a"), &json!({"exec": {"kind": "builtin:1"}, "limits": limits})).refusal(400);
    }
}

#[test]
#[ignore = "needs Node.js"]
fn an_action_beyond_a_limit_of_its_namespace_is_refused_by_that_limits_name() {
    let mesh = plan(1).start();
    limit(&mesh, "--actions 1 --code 1KiB --action-memory 128 --action-timeout 5s --action-concurrency 2");
    let put = |name, bytes, limits: Value| {
        let exec = json!({"kind": "nodejs:20", "code": ";".repeat(bytes)});
        mesh[1].put(&format!("{}?overwrite=true", action_path(name)), &json!({"exec": exec, "limits": limits}))
    };
    let limits = put("a", 1000, json!({})).expect(200)["limits"].take();
    assert_eq!([&limits["memory"], &limits["timeout"]], [128, 5000], "the defaults are lowered");
    put("a", 1024, json!({})).expect(200);
    for (refused, limit) in [
        (put("a", 1025, json!({})), "`code_bytes`"),
        (put("a", 1, json!({"memory": 256})), "`action_memory_mb`"),
        (put("a", 1, json!({"timeout": 5001})), "`action_timeout_ms`"),
        (put("a", 1, json!({"concurrency": 3})), "`action_concurrency`"),
        (put("b", 1, json!({})), "`actions`"),
    ] {
        expect_words(&refused.error(), &[limit, "`guest`"]);
    }
}

#[test]
fn usage_counts_calls_and_memory_and_who_lent_to_whom_also_after_a_restart() {
    let mut mesh = plan(2).memory_of(1, "0").start();
    says(&mesh[1], 0, "action create sleep builtin:sleep --memory 200");
    [1, 1, 2].into_iter().for_each(|n| drop(mesh[n].run("sleep", &json!({"ms": 100}))));
    let metric = r#"embermesh_usage_calls_total{namespace="guest",action="sleep"} 3"#;
    expect_words(&String::from_utf8_lossy(&mesh[2].get("/metrics").body), &[metric]);
    mesh.agent(2).stop();
    mesh.rejoin(2);
    mesh.await_all_live();
    let usage: Value = serde_json::from_str(&says(&mesh[2], 0, "usage --since 1h -o json")).unwrap();
    let used = &usage["actions"]["guest"]["sleep"];
    assert!(used["running_mb_s"].as_f64() >= Some(60.0) && used["warm_mb_s"].as_f64() > Some(0.0), "{usage}");
    let all = [used, &usage["namespaces"]["guest"], &usage["lent"]["n2"]["n1"], &usage["borrowed"]["n1"]["n2"]];
    assert_eq!(all.map(|used| &used["calls"]), [3, 3, 2, 2]);
    expect_words(&says(&mesh[2], 0, "usage"), &["MB·S RUNNING", "CALLS LENT"]);
}

#[test]
fn all_that_a_namespace_keeps_warm_has_to_fit_into_its_limits() {
    let mesh = plan(1).start();
    limit(&mesh, "--memory 768 --containers 4");
    let put = |name, memory: u32, count: u32| {
        mesh[1].put(
            &action_path(name),
            &json!({"exec": {"kind": "builtin:1"}, "limits": {"memory": memory, "minWarm": count}}),
        )
    };
    put("a", 128, 3).expect(200);
    expect_words(&put("b", 128, 2).error(), &["needs 5 of the limit `containers`"]);
    expect_words(&put("b", 512, 1).error(), &["needs 896 of the limit `memory_mb`"]);
}
