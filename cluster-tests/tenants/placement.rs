//! Labels, dedicated nodes and front doors.

use serde_json::json;

use super::{counts, limit, plan, says};
use crate::support::api::blocking;
use crate::support::{Mesh, expect_words, until};

/// `n1` is a front door, `n2` is open to all, and the others are dedicated.
fn site(dedicated: &[&str]) -> Mesh {
    let plan = plan(2 + dedicated.len()).memory_of(1, "0").each(|node| match super::number(&node.id) {
        1 => node,
        2 => node.arg("--label=disk=ssd"),
        n => node.arg(&format!("--dedicated={}", dedicated[n - 3])),
    });
    plan.start()
}

#[test]
fn each_action_runs_where_it_belongs_wherever_it_is_called() {
    let mesh = site(&["gpu=a10", "concurrent"]);
    expect_words(&says(&mesh[1], 0, "members"), &["gpu=a10", "disk=ssd"]);
    for (name, option, node) in [
        ("plain", "--memory=128", "n2"),
        ("exact", "--require=gpu=a10", "n3"),
        ("any", "--require=gpu", "n3"),
        ("rather", "--prefer=gpu", "n3"),
        ("in-vain", "--prefer=tpu", "n2"),
        ("together", "--concurrency=8", "n4"),
    ] {
        says(&mesh[1], 0, &format!("action create {name} builtin:echo {option}"));
        for at in [2, 4, 3, 1] {
            assert_eq!(mesh[at].run(name, &json!({})).node(), node, "{name} at n{at}");
        }
    }
    assert_eq!(counts(&mesh, &[1]), [0]);
}

#[test]
fn a_namespace_moves_to_the_nodes_that_it_is_given() {
    let mesh = site(&["pool=b"]);
    mesh[1].create_builtin("echo", "echo", 1);
    assert_eq!(mesh[3].run("echo", &json!({})).node(), "n2");
    limit(&mesh, "--require pool=b");
    assert_eq!(mesh[2].run("echo", &json!({})).node(), "n3");
    until("the first container has gone", || counts(&mesh, &[2]) == [0]);
}

#[test]
fn an_action_that_fits_no_node_is_told_so_at_create_and_when_called() {
    let mut mesh = site(&["namespace=shop"]);
    let lost = json!({"exec": {"kind": "builtin:1"}, "annotations": [{"key": "require-labels", "value": "disk=sdd"}]});
    expect_words(&mesh[1].put("/api/v1/namespaces/_/actions/lost", &lost).refusal(400), &["no live node has disk=sdd"]);
    let said = says(&mesh[1], 0, "action create intruder builtin:echo --require namespace=shop");
    expect_words(&said, &["fits no live node", "n3 is dedicated to namespace=shop"]);
    says(&mesh[1], 0, "action create stored builtin:echo --require disk");
    mesh.agent(2).kill();
    until("n2 is missed", || mesh.sees(1, "n2", "dead"));
    for action in ["intruder", "stored"] {
        expect_words(&mesh[1].post(&blocking(action), &json!({})).refusal(503), &["no live node has the labels"]);
    }
}
