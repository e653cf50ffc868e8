//! One node's containers, used by all: on Docker as on any engine.

use serde_json::json;

use super::engine::{DockerMesh, born};
use crate::support::{Ran, at_once, container_path, distinct, silence, until};

#[test]
#[ignore = "needs Docker"]
fn one_container_serves_three_nodes() {
    silence::listen();
    let mesh = DockerMesh::of(3);
    // Retry, because a node that stalls long enough to declare its peers dead starts its own container.
    let first = (1..=3).find_map(|number| serves_three_nodes(&mesh, &format!("shared-{number}"))).unwrap();
    let own: Vec<_> = mesh.docker.containers();
    assert!(
        own.iter().any(|(name, state)| *name == mesh.docker.name(first.container()) && state == "running"),
        "{own:?}"
    );
    assert_eq!(mesh[2].status()["engine"], "docker");
}

/// Returns the first run in the first node's container, or `None` if another container served a call.
fn serves_three_nodes(mesh: &DockerMesh, name: &str) -> Option<Ran> {
    mesh[1].create_builtin(name, "echo", 4);
    let first = mesh[1].run(name, &json!({"from": 1}));
    for number in [2, 3] {
        mesh.hears_of_container(number, 1);
        let ran = mesh[number].run(name, &json!({"from": number}));
        if ran.container() != first.container() {
            return None;
        }
    }
    let ran = at_once(3, |at| mesh[at + 1].run(name, &json!({"at": at})));
    for (at, ran) in ran.iter().enumerate() {
        assert_eq!(ran.result["echo"], json!({"at": at}));
    }
    // One process served all.
    let by_first = |ran: &Ran| ran.container() == first.container() && born(ran) == born(&first);
    ran.iter().all(by_first).then_some(first)
}

#[test]
#[ignore = "needs Docker"]
fn one_slot_serves_three_and_five_nodes_that_are_called_in_turn() {
    silence::listen();
    let mesh = DockerMesh::of(5);
    for nodes in [3, 5] {
        let action = format!("turns-{nodes}");
        mesh[1].create_builtin(&action, "echo", 1);
        let ran: Vec<Ran> = (0..24).map(|call| mesh[1 + call % nodes].run(&action, &json!({}))).collect();
        let served: Vec<_> = ran.iter().map(|ran| ran.annotation("served")).collect();
        assert_eq!(distinct(ran.iter().map(|ran| ran.container())), 1, "{action}: {served:?}");
    }
    assert_eq!(mesh.docker.containers().len(), 2, "none was started that served no call");
}

#[test]
#[ignore = "needs Docker"]
fn a_paused_container_is_resumed_for_a_peer() {
    silence::listen();
    let mesh = DockerMesh::where_one_has_room(2);
    let exec = json!({"kind": "builtin:1", "main": "echo"});
    mesh[1].create("asleep", &json!({"exec": exec, "limits": {"memory": 256}}));
    let first = mesh[1].run("asleep", &json!({}));
    mesh[1].post(&container_path(first.container(), "pause"), &json!({})).expect(200);
    until("it is paused", || mesh.docker.state(first.container()).as_deref() == Some("paused"));
    until("the peer has heard of it", || mesh[2].get("/api/v1/namespaces/_/actions/asleep").status == 200);
    mesh.hears_of_container(2, 1);
    let ran = mesh[2].run("asleep", &json!({}));
    assert_eq!((ran.container(), ran.annotation("served")), (first.container(), json!("leased_new")), "{}", ran.record);
    let again = mesh[1].run("asleep", &json!({}));
    assert_eq!(again.container(), first.container());
    assert_eq!(again.result["started_at_us"], first.result["started_at_us"]);
}
