//! Containers that survive their agent's shutdown or crash and are adopted at its next start. The action reports its
//! process's start time, which proves that the container is the same.

use serde_json::json;

use super::engine::{DockerMesh, born, docker};
use super::stock::StockImage;
use crate::support::api::{action_path, blocking, container_path};
use crate::support::{Agent, Clients, Settings, at_once, soon, until};

/// What a run prints as it begins.
const BEGUN: &str = "it has begun";

#[test]
#[ignore = "needs Docker"]
fn a_clean_stop_leaves_idle_containers_and_the_next_start_serves_with_them() {
    let mut mesh = DockerMesh::where_one_has_room(2);
    let limits = json!({"memory": 256, "concurrency": 4});
    mesh[1].create("kept", &json!({"exec": {"kind": "builtin:1", "main": "echo"}, "limits": limits}));
    let first = mesh[1].run("kept", &json!({}));
    mesh.agent(1).halt();
    assert_eq!(mesh.docker.state(first.container()).as_deref(), Some("running"));
    mesh.rejoin(1);
    until("it is adopted", || mesh[1].containers()[0]["state"] != "adopting");
    let again = mesh[1].run("kept", &json!({"n": 2}));
    assert_eq!((born(&again), again.annotation("served")), (born(&first), json!("local")), "{}", again.record);
    let shown = mesh[1].containers();
    assert!(shown.len() == 1 && shown[0]["container_id"] != first.container(), "under an id of its own: {shown:?}");
    mesh.await_all_live();
    until("a peer is served by it as well", || born(&mesh[2].run("kept", &json!({}))) == born(&first));
}

#[test]
#[ignore = "needs Docker"]
fn a_run_that_outlives_its_agent_ends_before_its_container_serves_again_or_costs_it_after_its_time_out() {
    // Only one of each fits.
    let mut mesh = DockerMesh::with(1, |node| {
        Settings { memory: "640MiB".to_owned(), ..node }
            .set("EMBERMESH_PROTOCOL_MAX_MEMORY_WAIT", "30s")
            .set("EMBERMESH_ENGINE_CHARGE", "limit")
    });
    let first = [("long", json!({"memory": 512})), ("stuck", json!({"memory": 128, "timeout": 10_000}))].map(
        |(name, limits)| {
            mesh[1].create(name, &json!({"exec": {"kind": "builtin:1", "main": "sleep"}, "limits": limits}));
            mesh[1].run(name, &json!({"ms": 0}))
        },
    );
    let hung_up = [("long", 15_000), ("stuck", 120_000)].map(|(name, ms)| {
        let params = json!({"ms": ms, "log": BEGUN}).to_string();
        mesh[1].send("POST", &blocking(name), params.as_bytes()).unwrap()
    });
    for first in &first {
        let name = mesh.docker.name(first.container());
        until("it runs", || docker(&["logs", &name]).contains(BEGUN));
    }
    mesh.agent(1).kill();
    for mut caller in hung_up {
        std::io::Read::read_to_end(&mut caller, &mut Vec::new()).ok();
    }
    mesh.agent(1).restart();
    let [long, stuck] = first;
    let found = mesh[1].containers();
    assert!(found.iter().any(|known| known["action"] == "long" && known["state"] == "adopting"), "{found:?}");
    let next = mesh[1].run("long", &json!({"ms": 0}));
    assert_eq!((born(&next), next.number("running"), next.number("peak")), (born(&long), 1, 1), "it was alone");
    let next = mesh[1].run("stuck", &json!({"ms": 0}));
    assert_ne!(born(&next), born(&stuck), "it was not alone");
    until("the old one is gone", || mesh.docker.state(stuck.container()).is_none());
}

#[test]
#[ignore = "needs Docker"]
fn a_paused_container_is_adopted_as_paused_and_resumed_for_a_peer_before_anybody_else_uses_it() {
    let mut mesh = DockerMesh::where_one_has_room(2);
    // Too large for the other node.
    mesh[1].create("frozen", &json!({"exec": {"kind": "builtin:1", "main": "echo"}, "limits": {"memory": 256}}));
    let first = mesh[1].run("frozen", &json!({}));
    mesh[1].post(&container_path(first.container(), "pause"), &json!({})).expect(200);
    until("the engine has paused it", || mesh.docker.state(first.container()).as_deref() == Some("paused"));
    mesh.agent(1).kill();
    mesh.rejoin(1);
    until("it is adopted", || mesh[1].containers()[0]["state"] == "paused");
    assert_eq!(mesh.docker.state(first.container()).as_deref(), Some("paused"));
    mesh.await_all_live();
    let ran = mesh[2].run("frozen", &json!({}));
    assert_eq!((born(&ran), ran.annotation("served")), (born(&first), json!("leased_new")), "{}", ran.record);
    assert_eq!(born(&mesh[1].run("frozen", &json!({}))), born(&first));
}

#[test]
#[ignore = "needs Docker"]
fn a_container_of_an_action_that_changed_meanwhile_is_not_kept() {
    let mut mesh = DockerMesh::of(2);
    mesh[1].create_builtin("changes", "echo", 1);
    let first = mesh[1].run("changes", &json!({}));
    mesh.agent(1).halt();
    let newer = json!({"exec": {"kind": "builtin:1", "main": "sleep"}, "limits": {"memory": 128}});
    mesh[2].put(&format!("{}?overwrite=true", action_path("changes")), &newer).expect(200);
    mesh.rejoin(1);
    until("the old one is gone", || mesh.docker.state(first.container()).is_none());
    until("it serves the new code", || mesh[1].run("changes", &json!({})).result["slept_ms"] == 0);
}

#[test]
#[ignore = "needs Docker"]
fn what_an_image_runs_can_not_be_told_so_it_is_kept_only_if_it_was_paused_or_idle_at_a_clean_stop() {
    let image = StockImage::serving("adopted");
    let mut mesh = DockerMesh::of(1);
    mesh[1].create("stock", &json!({"exec": {"kind": "blackbox", "image": image.name(), "code": "x"}}));
    mesh[1].run("stock", &json!({"n": 1}));
    let before = mesh.docker.containers();
    mesh.agent(1).halt();
    mesh.agent(1).restart();
    until("it is adopted", || mesh[1].containers()[0]["state"] == "warm");
    let ran = mesh[1].run("stock", &json!({"n": 2}));
    assert_eq!((ran.annotation("served"), mesh.docker.containers()), (json!("local"), before.clone()));
    mesh.agent(1).kill_and_restart();
    until("the one of unknown state is gone", || !mesh.docker.containers().contains(&before[0]));
    assert_eq!(mesh[1].run("stock", &json!({"n": 3})).annotation("served"), json!("cold"));

    let warm = soon("it is warm", || mesh[1].containers().into_iter().find(|known| known["state"] == "warm"));
    let id = warm["container_id"].as_str().unwrap();
    mesh[1].post(&container_path(id, "pause"), &json!({})).expect(200);
    until("the engine has paused it", || mesh.docker.state(id).as_deref() == Some("paused"));
    mesh.agent(1).kill_and_restart();
    until("it is adopted", || mesh[1].containers()[0]["state"] == "paused");
    assert_eq!(mesh[1].run("stock", &json!({"n": 4})).annotation("served"), json!("resumed"));
    assert_eq!(mesh.docker.state(id).as_deref(), Some("running"), "it is the same one");
}

#[test]
#[ignore = "needs Docker"]
fn calls_go_on_through_a_rolling_restart_of_all_nodes() {
    let mut mesh = DockerMesh::of(3);
    mesh[1].create_builtin("steady", "sleep", 8);
    let first = mesh[1].run("steady", &json!({"ms": 0}));
    let answered = Clients::rolling_restart(&mut mesh, "steady", &json!({"ms": 100, "log": BEGUN}), Agent::halt);
    let succeeded = answered.all_succeeded(&mesh);
    let begun = |printed: &str, id: &String| printed.matches(&format!("{id}\u{1f}{BEGUN}")).count();
    let printed = soon("all lines are there", || {
        let names = mesh.docker.containers().into_iter().map(|(name, _)| name);
        let printed: String = names.map(|name| docker(&["logs", &name])).collect();
        succeeded.iter().all(|id| begun(&printed, id) > 0).then_some(printed)
    });
    for id in &succeeded {
        assert_eq!(begun(&printed, id), 1, "{id} has run once");
    }
    let all = printed.matches(&format!("\u{1f}{BEGUN}")).count();
    assert_eq!(all, succeeded.len(), "what was refused or excused has run");
    let ran = at_once(16, |_| mesh[1].run("steady", &json!({"ms": 500})));
    assert!(ran.iter().any(|ran| born(ran) == born(&first)), "the container from before serves on");
}
