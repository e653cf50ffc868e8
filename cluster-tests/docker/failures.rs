//! Failing images and engines. Each failure is reported with its cause, and the node keeps serving.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use embermesh::lab::harness::Relay;
use embermesh_host::clock::wall_ms;
use serde_json::json;
use tempfile::TempDir;

use super::engine::{DockerMesh, relay_at};
use super::stock::StockImage;
use crate::support::{Ran, expect_words, healed, poll, silence, until, within};

/// The delay of each chunk sent to or from a slow engine. A ping times out after 2 s.
const SLOW: Duration = Duration::from_millis(300);

/// Asserts that the activation failed through no fault of the action, with an error that contains `words`.
#[track_caller]
fn expect_failure(ran: &Ran, words: &[&str]) {
    assert_eq!(ran.status, 500, "{}", ran.record);
    expect_words(ran.error(), words);
}

fn call_image(mesh: &DockerMesh, name: &str, image: &str) -> Ran {
    mesh[1].create(name, &json!({"exec": {"kind": "blackbox", "image": image}, "limits": {"memory": 128}}));
    mesh[1].invoke(name, &json!({}))
}

/// Starts an agent that reaches Docker through a relay, and also returns its first run. The action `fresh` has no
/// container yet.
fn behind_a_relay() -> (TempDir, PathBuf, Relay, DockerMesh, Ran) {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("docker.sock");
    let relay = relay_at(&socket);
    let mesh = DockerMesh::with(1, |node| node.set("EMBERMESH_DOCKER_SOCKET", socket.to_str().unwrap()));
    mesh[1].create_builtin("runs", "echo", 1);
    mesh[1].create_builtin("fresh", "echo", 1);
    let first = mesh[1].run("runs", &json!({}));
    (folder, socket, relay, mesh, first)
}

#[test]
#[ignore = "needs Docker"]
fn images_that_are_absent_or_end_are_told_and_the_node_goes_on() {
    let (mesh, ends) = (DockerMesh::of(1), StockImage::ending("ends"));
    expect_failure(
        &call_image(&mesh, "absent", "embermesh-test/absent:1"),
        &["embermesh-test/absent:1", "docker pull"],
    );
    expect_failure(&call_image(&mesh, "ends", ends.name()), &["exit status 7", "not today"]);
    assert!(mesh[1].put("/api/v1/namespaces/_/actions/none", &json!({"exec": {"kind": "blackbox"}})).status == 400);
    mesh[1].create_builtin("well", "echo", 1);
    mesh[1].run("well", &json!({}));
    until("only the good one is left", || (mesh.docker.containers().len(), mesh[1].containers().len()) == (1, 1));
}

#[test]
#[ignore = "needs Docker"]
fn an_image_that_never_listens_is_told_and_removed() {
    let mesh = DockerMesh::with(1, |node| node.set("EMBERMESH_DOCKER_START_TIMEOUT", "2s"));
    let deaf = StockImage::deaf("deaf");
    expect_failure(&call_image(&mesh, "deaf", deaf.name()), &["port 8080", "docker.start_timeout"]);
    until("it is gone", || mesh.docker.containers().is_empty() && mesh[1].containers().is_empty());
}

#[test]
#[ignore = "needs Docker"]
fn a_container_that_answers_after_its_time_out_fails_that_call_and_serves_nobody_again() {
    let mesh = DockerMesh::of(1);
    let limits = json!({"memory": 128, "timeout": 2000});
    mesh[1].create("late", &json!({"exec": {"kind": "builtin:1", "main": "sleep"}, "limits": limits}));
    let first = mesh[1].run("late", &json!({"ms": 1}));
    let ran = mesh[1].invoke("late", &json!({"ms": 6_000}));
    assert_eq!(ran.status, 502, "{}", ran.record);
    assert!(ran.error().contains("exceeded its time limits of 2000 milliseconds"), "{}", ran.record);
    assert_ne!(mesh[1].run("late", &json!({"ms": 1})).container(), first.container());
    until("it is gone", || mesh.docker.state(first.container()).is_none());
}

#[test]
#[ignore = "needs Docker"]
fn while_the_engine_is_gone_the_node_says_so_serves_what_runs_and_recovers_by_itself() {
    let (_folder, socket, relay, mesh, first) = behind_a_relay();
    mesh[1].get("/readyz").expect(200);

    relay.stop();
    within(Duration::from_secs(10), "the node says that it is not ready", || {
        let answer = mesh[1].get("/readyz");
        let told = answer.json().to_string();
        (answer.status == 503 && told.contains("docker.sock") && told.contains("can't be reached")).then_some(())
    });
    let status = mesh[1].status();
    let told = status["not_ready"].to_string();
    assert!(status["ready"] == false && told.contains("docker.sock") && told.contains("can't be reached"), "{status}");
    let began = Instant::now();
    let ran = mesh[1].run("runs", &json!({}));
    assert_eq!((ran.container(), ran.annotation("served")), (first.container(), json!("local")));
    assert!(began.elapsed() < Duration::from_secs(5));
    expect_failure(&mesh[1].invoke("fresh", &json!({})), &["can't be reached"]);

    let _relay = relay_at(&socket);
    healed("the node is ready again", |_| mesh[1].get("/readyz").status == 200);
    mesh[1].run("fresh", &json!({}));
    assert_eq!(mesh[1].run("runs", &json!({})).container(), first.container());
    // The mesh needs the engine to shut down.
    drop(mesh);
}

#[test]
#[ignore = "needs Docker"]
fn while_the_engine_hangs_the_node_says_so_serves_what_runs_and_goes_on_when_it_does() {
    let (_folder, _, relay, mesh, first) = behind_a_relay();

    relay.stall();
    let api = *mesh[1];
    let waiting = std::thread::spawn(move || api.invoke("fresh", &json!({})));
    within(Duration::from_secs(20), "the node says that it is not ready", || {
        let answer = mesh[1].get("/readyz");
        (answer.status == 503 && answer.json().to_string().contains("docker.sock")).then_some(())
    });
    let status = mesh[1].status();
    let told = status["not_ready"].to_string();
    assert!(status["ready"] == false && told.contains("docker.sock") && told.contains("did not answer"), "{status}");
    assert_eq!(mesh[1].run("runs", &json!({})).container(), first.container());

    relay.resume();
    assert!(relay.held_bytes() > 0, "nothing was said to the engine meanwhile");
    healed("the node is ready again", |_| mesh[1].get("/readyz").status == 200);
    // The call either waited or got an engine error. Any container that was starting is now usable or removed.
    let waited = waiting.join().unwrap();
    assert!(waited.status == 200 || waited.error().contains("docker.sock"), "{}", waited.record);
    mesh[1].run("fresh", &json!({}));
}

#[test]
#[ignore = "needs Docker"]
fn while_the_engine_is_slow_the_node_says_so_and_is_ready_serves_what_runs_and_starts() {
    let (_folder, _, relay, mesh, first) = behind_a_relay();

    relay.slow_down(SLOW);
    let began = Instant::now();
    mesh[1].run("fresh", &json!({}));
    let took = began.elapsed();
    assert!(took > 4 * SLOW, "nothing was slow: a start of at least two calls took {took:?}");
    let ran = mesh[1].run("runs", &json!({}));
    assert_eq!((ran.container(), ran.annotation("served")), (first.container(), json!("local")));
    until("both say that it is slow", || {
        let [ready, status] = [mesh[1].get("/readyz").json(), mesh[1].status()];
        [ready, status].iter().all(|told| told["slow"].to_string().contains("Docker engine is slow"))
    });
    // Over several pings, only a real outage of Docker may take the node's readiness.
    until("it is ready", || mesh[1].get("/readyz").status == 200);
    let from_ms = wall_ms();
    let unready = poll(10 * SLOW, || Some(mesh[1].get("/readyz")).filter(|answer| answer.status != 200));
    assert!(unready.is_none() || silence::between(from_ms, wall_ms()), "slow was taken for gone");
    relay.slow_down(Duration::ZERO);
    until("it is not slow any more", || mesh[1].status()["slow"].is_null());
}
