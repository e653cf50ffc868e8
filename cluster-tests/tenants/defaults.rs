//! How large and how long an action may be, where no setting says so.

use serde_json::{Value, json};

use crate::support::api::action_path;
use crate::support::{Agent, Plan, expect_words, until};

fn ceilings(node: &Agent) -> Value {
    let limits = node.get("/api/v1/namespaces/_/limits").expect(200);
    json!([limits["maxActionMemory"], limits["maxActionTimeout"]])
}

fn echo(limits: Value) -> Value {
    json!({"exec": {"kind": "builtin:1"}, "limits": limits})
}

#[test]
fn an_action_may_fill_the_largest_node_for_an_hour_and_each_refusal_names_its_setting() {
    let mut mesh = Plan::nodes(2).memory("1GiB").memory_of(2, "2GiB").start();
    until("both know the larger", || mesh.agents.iter().all(|node| ceilings(node) == json!([2048, 3_600_000])));
    mesh[1].create("large", &echo(json!({"memory": 2048, "timeout": 3_600_000})));
    assert_eq!(mesh[1].run("large", &json!({})).node(), "n2");
    for (limits, setting) in [
        (json!({"memory": 2049}), "limits.memory_max_mb"),
        (json!({"memory": 127}), "limits.memory_min_mb"),
        (json!({"timeout": 3_600_001}), "limits.timeout_max"),
        (json!({"concurrency": 501}), "limits.concurrency_max"),
    ] {
        expect_words(&mesh[1].put(&action_path("more"), &echo(limits)).refusal(400), &[setting]);
    }
    mesh.agent(2).stop();
    mesh.agent(1).stop();
    mesh.agent(1).restart();
    assert_eq!(ceilings(&mesh[1]), json!([1024, 3_600_000]));
    mesh[1].put(&format!("{}?overwrite=true", action_path("large")), &json!({"limits": {"logs": 1}})).expect(200);
}
