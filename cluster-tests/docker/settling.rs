//! An agent restarts and finds many containers from its previous run.

use serde_json::json;

use super::engine::{DockerMesh, docker};
use super::stock::StockImage;
use crate::support::{Settings, at_once, until};

/// Containers that are adopted.
const KEPT: usize = 50;
/// Containers of an action that no longer exists.
const OF_NO_USE: usize = 10;

#[test]
#[ignore = "needs Docker"]
fn fifty_containers_of_a_killed_agent_serve_again_and_those_of_no_use_are_removed() {
    // No container is paused during the test, and the start timeout outlasts a stalled engine.
    let mut mesh = DockerMesh::with(1, |node| {
        Settings { memory: "16GiB".to_owned(), ..node }
            .set("EMBERMESH_PROTOCOL_PAUSE_GRACE", "10m")
            .set("EMBERMESH_PROTOCOL_MAX_MEMORY_WAIT", "50s")
    });
    let kept: Vec<String> = (0..KEPT).map(|n| format!("kept-{n}")).collect();
    for names in kept.chunks(5) {
        names.iter().for_each(|name| mesh[1].create_builtin(name, "echo", 1));
        at_once(names.len(), |n| mesh[1].run(&names[n], &json!({})));
    }
    let before = mesh.docker.containers();
    assert_eq!(before.len(), KEPT);
    mesh.agent(1).kill();
    let image = StockImage::deaf("of-no-use");
    leave_some_of_no_use(&mesh, &before[0].0, image.name());

    mesh.agent(1).restart();
    until("all of use serve", || {
        let containers = mesh[1].containers();
        containers.len() == KEPT && containers.iter().all(|container| container["state"] == "warm")
    });
    until("those of no use are gone", || mesh.docker.containers().len() == KEPT);
    assert_eq!((mesh.docker.containers(), mesh[1].containers().len()), (before, KEPT), "the very same ones");
    for name in &kept {
        assert_eq!(mesh[1].run(name, &json!({})).annotation("served"), json!("local"));
    }
}

/// Creates obsolete containers that look like the agent's, with labels copied from its container `one`.
fn leave_some_of_no_use(mesh: &DockerMesh, one: &str, image: &str) {
    let labels = docker(&["inspect", "-f", "{{json .Config.Labels}}", one]);
    let labels: serde_json::Map<String, serde_json::Value> = serde_json::from_str(&labels).unwrap();
    at_once(OF_NO_USE, |n| {
        let id = format!("n1-1-{n}");
        let mut args = ["run", "-d", "--network", "none", "--name"].map(str::to_owned).to_vec();
        args.push(mesh.docker.name(&id));
        for (key, value) in &labels {
            let value = match key.as_str() {
                "embermesh.container" => &id,
                "embermesh.action" => "guest/no-more",
                _ => value.as_str().unwrap(),
            };
            args.extend(["--label".to_owned(), format!("{key}={value}")]);
        }
        args.push(image.to_owned());
        docker(&args.iter().map(String::as_str).collect::<Vec<_>>());
    });
    assert_eq!(mesh.docker.containers().len(), KEPT + OF_NO_USE);
}
