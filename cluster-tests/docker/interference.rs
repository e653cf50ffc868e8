//! Users run `docker` on an agent's containers. Agents must not touch users' containers.

use serde_json::json;

use super::engine::{DockerMesh, docker};
use super::stock::StockImage;
use crate::support::api::lacked_docker;
use crate::support::{Mesh, container_path, soon, until};

/// Whether the first node knows that its container has ended. Docker may still be removing it.
fn is_over(mesh: &Mesh, container: &str) -> bool {
    mesh[1].containers().iter().all(|known| known["container_id"] != container || known["state"] == "removing")
}

#[test]
#[ignore = "needs Docker"]
fn a_killed_container_is_noticed_and_replaced() {
    let mesh = DockerMesh::of(2);
    mesh[1].create_builtin("mortal", "echo", 1);
    let first = mesh[1].run("mortal", &json!({}));
    docker(&["kill", &mesh.docker.name(first.container())]);
    until("the node knows", || is_over(&mesh, first.container()));
    assert_ne!(mesh[1].run("mortal", &json!({})).container(), first.container());
    until("the dead one is removed", || mesh.docker.state(first.container()).is_none());
}

#[test]
#[ignore = "needs Docker"]
fn a_container_that_goes_over_its_memory_fails_its_call_and_is_removed() {
    let mesh = DockerMesh::of(1);
    mesh[1].create_builtin("greedy", "fail", 1);
    let first = soon("it has a container", || {
        let ran = mesh[1].invoke("greedy", &json!({"how": "error"}));
        (!lacked_docker(&ran.record)).then_some(ran)
    });
    // The action soon exceeds its memory limit. Without a limit it would hang.
    let ran = mesh[1].invoke("greedy", &json!({"how": "memory"}));
    assert_eq!(ran.status, 502, "{}", ran.record);
    until("it is removed", || is_over(&mesh, first.container()) && mesh.docker.state(first.container()).is_none());
}

#[test]
#[ignore = "needs Docker"]
fn a_container_that_somebody_pauses_answers_the_next_call() {
    let mesh = DockerMesh::of(1);
    mesh[1].create_builtin("held", "echo", 1);
    let first = mesh[1].run("held", &json!({}));
    docker(&["pause", &mesh.docker.name(first.container())]);
    assert_eq!(mesh[1].run("held", &json!({})).container(), first.container());
}

#[test]
#[ignore = "needs Docker"]
fn a_container_that_somebody_resumes_is_paused_again_and_serves_when_it_is_wanted() {
    let mesh = DockerMesh::of(1);
    mesh[1].create_builtin("rested", "echo", 1);
    let is_paused = |container: &str| mesh.docker.state(container).as_deref() == Some("paused");
    // On a busy machine, Docker may fail to pause a container. The agent then removes it.
    let failed_pauses = || mesh[1].log().matches("an engine call failed").count();
    let container = soon("the test has a paused container", || {
        let failed_before = failed_pauses();
        let container = mesh[1].run("rested", &json!({})).container().to_owned();
        mesh[1].post(&container_path(&container, "pause"), &json!({})).expect(200);
        until("it is paused, or Docker could not", || is_paused(&container) || failed_pauses() > failed_before);
        is_paused(&container).then_some(container)
    });
    docker(&["unpause", &mesh.docker.name(&container)]);
    until("it is paused again", || is_paused(&container));
    let ran = mesh[1].run("rested", &json!({}));
    assert_eq!((ran.container(), ran.annotation("served")), (container.as_str(), json!("resumed")));
}

#[test]
#[ignore = "needs Docker"]
fn what_a_killed_agent_left_is_taken_over_by_its_next_start_and_nothing_else_is_touched() {
    let mut mesh = DockerMesh::of(2);
    mesh[1].create_builtin("left", "echo", 1);
    let left = mesh[1].run("left", &json!({})).container().to_owned();
    let image = StockImage::serving("bystander");
    let bystander = format!("{}-bystander", mesh.docker.cluster);
    // The bystander closely resembles an agent's container.
    let label = format!("embermesh.cluster={}-not", mesh.docker.cluster);
    docker(&["run", "-d", "--name", &bystander, "--label", &label, "--label", "embermesh.node=n1", image.name()]);
    mesh[2].create_builtin("peers", "echo", 1);
    let peers = mesh[2].run("peers", &json!({})).container().to_owned();
    mesh.agent(1).kill();
    assert_eq!(mesh.docker.state(&left).as_deref(), Some("running"), "containers survive their agent");
    mesh.rejoin(1);
    assert_eq!(mesh[1].containers().len(), 1, "it has its own, and nobody else's");
    until("it is adopted", || mesh[1].containers()[0]["state"] == "warm");
    assert_eq!(mesh[1].run("left", &json!({})).annotation("served"), json!("local"));
    mesh[1].post("/mesh/v1/leave", &json!({})).expect(202);
    mesh.agent(1).expect_clean_end();
    assert_eq!(mesh.docker.state(&left), None);
    assert_eq!(mesh.docker.state(&peers).as_deref(), Some("running"));
    let state = docker(&["inspect", "-f", "{{.State.Running}}", &bystander]);
    docker(&["rm", "-f", &bystander]);
    assert_eq!(state, "true", "somebody's container was touched");
}
