//! Nodes find each other, and containers serve all of them.

use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::api::tells_its_node;
use crate::support::{Mesh, Plan, at_once, distinct, expect_words, until};

#[test]
fn one_container_serves_all_three_nodes_of_a_mesh() {
    let mesh = Plan::nodes(3).set("EMBERMESH_PROTOCOL_TTL", "10s").start();
    mesh[1].create_builtin("hello", "echo", 4);
    let first = mesh[1].run("hello", &json!({"from": 1}));
    assert_eq!((first.node(), first.annotation("served")), ("n1", json!("cold")));
    for number in [2, 3] {
        mesh.hears_of_container(number, 1);
        let ran = mesh[number].run("hello", &json!({"from": number}));
        assert_eq!((ran.container(), ran.number("pid")), (first.container(), first.number("pid")), "{}", ran.record);
        assert_eq!(ran.text("activation_id"), ran.activation_id);
        assert_eq!(ran.result["echo"], json!({"from": number}), "each gets its own answer");
        assert_ne!(ran.activation_id, first.activation_id);
    }
    let again = mesh[3].run("hello", &json!({}));
    assert_eq!((again.container(), again.annotation("served")), (first.container(), json!("leased")));
}

/// With running clocks, a node on a busy machine would pass over a slow home and start a container for itself.
#[test]
fn ten_nodes_that_call_first_at_the_same_moment_make_one_cold_start() {
    let mesh = Plan::nodes(10).holding_windows().set("EMBERMESH_PROTOCOL_TTL", "10s").start();
    mesh[1].create_builtin("herd", "echo", 20);
    mesh.await_action("herd");
    let ran = mesh.with_stopped_clocks(|| at_once(10, |n| mesh.agents[n].run("herd", &json!({"from": n}))));
    assert_eq!(distinct(ran.iter().map(|ran| ran.container())), 1);
    assert_eq!(mesh.agents.iter().flat_map(|node| node.containers()).count(), 1);
}

#[test]
fn a_node_that_joins_later_knows_all_actions_and_runs_them() {
    let mut mesh = Mesh::of(1);
    for number in 0..20 {
        mesh[1].create(&format!("action-{number}"), &tells_its_node(number));
    }
    mesh.add("n2");
    until("the newcomer lists all actions", || {
        mesh[2].get("/api/v1/namespaces/_/actions?count=true").json()["actions"] == 20
    });
    // Nobody has a container of it, so that the one who is called starts one, with code that only the other has.
    let ran = mesh[2].run("action-7", &json!({}));
    assert_eq!(ran.node(), "n2");
    let shown = mesh[2].get("/api/v1/namespaces/_/actions/action-13").expect(200);
    assert!(shown["exec"]["code"].as_str().unwrap().ends_with("# 13\n"), "{shown}");
}

#[test]
fn a_node_that_joins_later_learns_actions_that_are_too_large_for_one_message() {
    let mut mesh = Mesh::of(1);
    let large = "x".repeat(1_000_000);
    for number in 0..20 {
        let parameters = json!([{"key": "large", "value": large}]);
        let action = json!({"exec": {"kind": "builtin:1", "main": "echo"}, "parameters": parameters});
        mesh[1].create(&format!("large-{number}"), &action);
    }
    mesh.add("n2");
    until("the newcomer lists all actions", || {
        mesh[2].get("/api/v1/namespaces/_/actions?count=true").json()["actions"] == 20
    });
}

#[test]
#[ignore = "needs Python"]
fn a_node_that_lacks_an_actions_interpreter_has_a_peer_start_it_and_names_what_is_missing_when_it_is_alone() {
    // The peer is asked for as long as a start of Python takes on a busy machine.
    let plan = Plan::nodes(2).set("EMBERMESH_PROTOCOL_TTL", "10s");
    let mut mesh = plan.each(|node| if node.id == "n2" { node.set("PATH", "/nowhere") } else { node }).start();
    mesh[1].create_builtin("other", "echo", 1);
    mesh[1].run("other", &json!({}));
    // And so of the room that its owner has.
    mesh.hears_of_container(2, 1);
    let code = "import os\ndef main(args):\n    return {'node': os.environ['__EMBERMESH_NODE']}\n";
    // Made there as well.
    mesh[2].create("needy", &json!({"exec": {"kind": "python:3", "code": code, "binary": false}}));
    assert_eq!(mesh[2].run("needy", &json!({})).node(), "n1");

    mesh.agent(1).stop();
    until("the other one is alone", || !matches!(mesh[2].member_state("n1").as_deref(), Some("live" | "draining")));
    let refused = mesh[2].invoke("needy", &json!({}));
    assert_eq!(refused.status, 500, "{}", refused.record);
    expect_words(refused.error(), &["python3", "PATH", "Install"]);
}

#[test]
fn nodes_use_one_slot_in_turn_though_each_keeps_its_lease_for_some_seconds() {
    // Only one container fits into the mesh, so a slow machine can't make a start the better choice.
    let plan =
        Plan::nodes(3).set("EMBERMESH_PROTOCOL_TTL", "30s").set("EMBERMESH_PROTOCOL_GRACE", "1s").memory("128MiB");
    let mesh = plan.memory_of(1, "256MiB").start();
    mesh[1].create("narrow", &json!({"exec": {"kind": "builtin:1", "main": "echo"}, "limits": {"memory": 256}}));
    let first = mesh[1].run("narrow", &json!({}));
    for n in [2, 3, 2, 1, 3] {
        assert_eq!(mesh[n].run("narrow", &json!({})).container(), first.container());
        assert_eq!(mesh[n].held_leases().len(), usize::from(n != 1));
    }
    assert_eq!(mesh[1].status()["served"]["leases_expired"], 0, "each was taken back");
}

#[test]
fn a_call_at_a_node_without_room_waits_for_a_peers_only_slot_and_gets_it() {
    // The first run lasts longer than a lease, so that its lease has ended when its slot comes free.
    let mesh = Plan::nodes(2).memory_of(1, "256MiB").memory_of(2, "128MiB").start();
    let exec = json!({"kind": "builtin:1", "main": "sleep"});
    mesh[1].create("scarce", &json!({"exec": exec, "limits": {"memory": 256}}));
    let first = mesh[1].run("scarce", &json!({"ms": 0}));
    thread::scope(|scope| {
        let mesh = &mesh;
        let running = scope.spawn(move || mesh[2].run("scarce", &json!({"ms": 5000})));
        until("one runs", || mesh[1].containers()[0]["busy"] == 1);
        let began = Instant::now();
        let waited = mesh[2].run("scarce", &json!({"ms": 1}));
        // A wake-up that is lost would show as the queue's longest wait.
        assert!(began.elapsed() < Duration::from_secs(40), "it waited for {:?}", began.elapsed());
        for ran in [running.join().unwrap(), waited] {
            assert_eq!((ran.container(), ran.number("running")), (first.container(), 1));
        }
    });
}

#[test]
fn calls_at_a_node_that_never_ran_the_action_run_at_once_in_a_peers_container() {
    let mesh = Plan::nodes(2).memory_of(1, "256MiB").memory_of(2, "128MiB").start();
    let exec = json!({"kind": "builtin:1", "main": "sleep"});
    mesh[1].create("wide", &json!({"exec": exec, "limits": {"memory": 256, "concurrency": 20}}));
    mesh[1].run("wide", &json!({"ms": 0}));
    let ran = at_once(10, |_| mesh[2].run("wide", &json!({"ms": 30_000, "until": 10})));
    assert_eq!(ran.iter().map(|ran| ran.number("peak")).max(), Some(10));
}
