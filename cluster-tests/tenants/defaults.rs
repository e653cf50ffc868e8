//! How large and how long an action may be, where no setting says so.

use std::fs;

use serde_json::{Value, json};

use crate::support::api::action_path;
use crate::support::{Agent, Mesh, Plan, expect_words, until};

fn ceilings(node: &Agent) -> Value {
    let limits = node.get("/api/v1/namespaces/_/limits").expect(200);
    json!([limits["maxActionMemory"], limits["maxActionTimeout"]])
}

fn echo(limits: Value) -> Value {
    json!({"exec": {"kind": "builtin:1"}, "limits": limits})
}

#[test]
fn in_a_new_mesh_an_action_may_fill_the_largest_node_for_an_hour_and_each_refusal_names_its_setting() {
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

#[test]
fn an_upgraded_mesh_keeps_its_limits_also_at_fresh_nodes_and_when_the_old_ones_are_gone() {
    let mut mesh = Mesh::of(1);
    let mark = |node: &Agent| node.data_dir().join("new-mesh");
    mesh.agent(1).stop();
    fs::remove_file(mark(&mesh[1])).unwrap();
    mesh.agent(1).restart();
    mesh.add("n2");
    until("the fresh node has noted the age", || !mark(&mesh[2]).exists());
    assert!(mesh.agents.iter().all(|node| ceilings(node) == json!([512, 300_000])));
    mesh.agent(1).stop();
    mesh.agent(2).stop();
    mesh.agent(2).settings.join.clear();
    mesh.agent(2).restart();
    let refusal = mesh[2].put(&action_path("more"), &echo(json!({"memory": 513}))).refusal(400);
    expect_words(&refusal, &["128 to 512", "limits.memory_max_mb"]);
}

#[test]
fn a_fresh_node_allows_no_more_than_an_old_one_until_it_has_heard_from_its_mesh() {
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let mesh = Plan::nodes(1).arg(&format!("--join={}", silent.local_addr().unwrap())).start();
    assert_eq!(ceilings(&mesh[1]), json!([512, 300_000]));
}
