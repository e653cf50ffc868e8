//! Intents to pause and remove containers, and the vetoes of peers.

use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::json;

use crate::support::agent::BINARY;
use crate::support::api::accept;
use crate::support::faults::heal;
use crate::support::window::await_veto;
use crate::support::{
    Answer, Gate, Mesh, Plan, Ran, SOON, Settings, at_once, container_path, expect_words, soon, until,
};

#[test]
fn a_peer_with_forecast_demand_vetoes_a_remove_intent() {
    let mesh = Plan::nodes(2).holding_windows().start();
    let first = forecast_at_second(&mesh);
    expect_veto_of_n2(&mesh, &first, |_| {});
    // It is there, and serves on.
    assert_eq!(mesh[2].run("wanted", &json!({})).container(), first.container());
}

#[test]
fn a_remove_intent_commits_when_the_peer_that_would_object_is_silent() {
    let mesh = Mesh::of(2);
    let first = forecast_at_second(&mesh);
    mesh[2].signal(Signal::SIGSTOP);
    let outcome = remove(&mesh, &first).json();
    mesh[2].signal(Signal::SIGCONT);
    assert_eq!(outcome["outcome"], "committed", "{outcome}");
}

#[test]
fn a_panic_in_the_core_ends_the_agent_and_its_restart_keeps_a_promise() {
    let panicking =
        |node: Settings| Settings { program: node.program.with_file_name("examples/panicking_policy"), ..node };
    // Only the test's own intent may reach a policy.
    let plan =
        Plan::nodes(2).set("EMBERMESH_PROTOCOL_PAUSE_GRACE", "5m").set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "5m");
    let mut mesh = plan.each(panicking).start();
    let gate = Gate::of(&mesh, "promised", json!({"annotations": [{"key": "idempotent", "value": true}]}));
    gate.shut();
    let promised = accept(&mesh[2], "promised", &json!({}));
    remove(&mesh, &forecast_at_second(&mesh));
    assert_eq!(mesh.agent(2).wait(SOON).code(), Some(1));
    expect_words(&mesh[2].log(), &["a bug in the policy", "the protocol core has panicked"]);

    gate.open();
    mesh.agent(1).stop();
    mesh.agent(2).settings.program = BINARY.into();
    mesh.agent(2).restart();
    assert_eq!(mesh[2].record(&promised)["response"]["status"], "success");
}

#[test]
fn a_peer_that_holds_a_lease_vetoes_a_remove_intent() {
    let mesh = Plan::nodes(2)
        .set("EMBERMESH_PROTOCOL_TTL", "30s")
        .set("EMBERMESH_PROTOCOL_GRACE", "1s")
        .holding_windows()
        .start();
    let first = warm_at_first(&mesh);
    assert_eq!(mesh[2].run("wanted", &json!({})).container(), first.container());
    assert_eq!(mesh[2].held_leases().len(), 1);
    expect_veto_of_n2(&mesh, &first, |_| {});
    assert_eq!(mesh[2].run("wanted", &json!({})).container(), first.container());
}

#[test]
fn a_peer_with_a_queue_vetoes_a_remove_intent() {
    // The peer has no room for a container, and the only one has a single slot: what it can't run it queues.
    let plan = Plan::nodes(2).set("EMBERMESH_PROTOCOL_TTL", "5s").holding_windows();
    let mesh = plan.memory_of(1, "256MiB").memory_of(2, "128MiB").start();
    let gate = Gate::of(&mesh, "wanted", json!({"limits": {"memory": 256}}));
    let first = mesh[1].run("wanted", &json!({}));
    gate.shut();
    thread::scope(|scope| {
        let call = || mesh[2].run("wanted", &json!({}));
        let running = scope.spawn(call);
        until("one runs", || mesh[1].containers()[0]["busy"] == 1);
        let queued = scope.spawn(call);
        until("the other waits", || mesh[2].status()["queued"] == 1);
        expect_veto_of_n2(&mesh, &first, |_| {});
        gate.open();
        for ran in [running.join().unwrap(), queued.join().unwrap()] {
            assert_eq!(ran.container(), first.container());
        }
    });
}

#[test]
fn a_forced_pause_takes_back_the_lease_of_a_peer_that_objects() {
    let mesh = Plan::nodes(2).set("EMBERMESH_PROTOCOL_TTL", "10s").start();
    let first = warm_at_first(&mesh);
    assert_eq!(mesh[2].run("wanted", &json!({})).container(), first.container());
    assert_eq!(mesh[2].held_leases().len(), 1);
    let forced = mesh[1].cli(&["pause", first.container(), "--force"]);
    assert!(forced.status.success(), "{forced:?}");
    assert!(mesh[2].held_leases().is_empty());
    until("it is paused", || mesh[1].containers()[0]["state"] == "paused");
}

#[test]
fn a_remove_intent_that_nobody_opposes_commits() {
    let mesh = Mesh::of(3);
    let first = warm_at_first(&mesh);
    let outcome = remove(&mesh, &first).expect(200);
    assert_eq!((&outcome["outcome"], &outcome["vetoes"]), (&json!("committed"), &json!([])), "{outcome}");
    until("it is gone", || mesh[1].container_folders().is_empty());
    let gone = nix::sys::signal::kill(Pid::from_raw(first.number("pid") as i32), None);
    assert_eq!(gone, Err(nix::errno::Errno::ESRCH), "its process is gone");
    assert_ne!(mesh[1].run("wanted", &json!({})).container(), first.container());
}

#[test]
fn a_container_in_use_is_not_removed_unless_forced_and_then_its_run_ends_first() {
    let mesh = Mesh::of(1);
    let gate = Gate::of(&mesh, "wanted", json!({}));
    let first = mesh[1].run("wanted", &json!({}));
    gate.shut();
    let path = container_path(first.container(), "remove");
    let ran = thread::scope(|scope| {
        let run = scope.spawn(|| mesh[1].run("wanted", &json!({})));
        until("it runs", || mesh[1].containers()[0]["busy"] == 1);
        let outcome = remove(&mesh, &first).expect(409);
        assert_eq!(outcome["outcome"], json!("cancelled"), "{outcome}");
        let forced = scope.spawn(|| mesh[1].post(&path, &json!({"force": true})).expect(200));
        until("it retires", || mesh[1].containers()[0]["state"] == "retiring");
        gate.open();
        let outcome = forced.join().unwrap();
        assert_eq!(outcome["outcome"], json!("retired"), "{outcome}");
        run.join().unwrap()
    });
    assert_eq!(ran.container(), first.container());
    assert!(mesh[1].container_folders().is_empty());
}

#[test]
fn an_idle_container_is_paused_resumed_by_a_call_and_removed_in_the_end() {
    // No second one fits, which a start would otherwise be cheap enough for.
    let mesh = Plan::nodes(1)
        .memory("128MiB")
        .set("EMBERMESH_PROTOCOL_PAUSE_GRACE", "300ms")
        .set("EMBERMESH_PROTOCOL_IDLE_TIMEOUT", "8s")
        .start();
    mesh[1].create_builtin("idle", "echo", 1);
    let first = mesh[1].run("idle", &json!({}));
    let is_stopped = || {
        let processes = mesh.place.processes();
        processes.iter().any(|p| p.pid as u64 == first.number("pid") && p.is_paused())
    };
    until("its process is stopped", is_stopped);
    until("it is shown as paused", || mesh[1].containers()[0]["state"] == "paused");
    let again = mesh[1].run("idle", &json!({}));
    assert_eq!((again.container(), again.number("pid")), (first.container(), first.number("pid")));
    assert_eq!(again.annotation("served"), json!("resumed"));
    until("it is removed", || mesh[1].container_folders().is_empty());
}

#[test]
fn of_copies_that_idle_out_together_one_is_kept_longest() {
    let mesh = Plan::nodes(3)
        .set("EMBERMESH_PROTOCOL_PAUSE_GRACE", "300ms")
        .set("EMBERMESH_PROTOCOL_IDLE_TIMEOUT", "12s")
        .set("EMBERMESH_PROTOCOL_TTL", "300ms")
        .start();
    mesh[1].create_builtin("copied", "sleep", 1);
    soon("each node has a copy", || {
        // As many at each as all have slots.
        at_once(6, |n| mesh[n % 3 + 1].run("copied", &json!({"ms": 400})));
        mesh.agents.iter().all(|agent| !agent.containers().is_empty()).then_some(())
    });
    mesh.expect_one_kept_longest("copied", Duration::from_secs(12));
}

#[test]
fn a_veto_by_hand_keeps_a_container() {
    let mesh = Plan::nodes(2).holding_windows().start();
    let first = warm_at_first(&mesh);
    expect_veto_of_n2(&mesh, &first, |intent| {
        let vetoed = mesh[2].cli(&["veto", intent, "--hold", "20s"]);
        assert!(vetoed.status.success(), "{vetoed:?}");
    });
    let removed = mesh[1].cli(&["remove", first.container()]);
    assert_eq!(removed.status.code(), Some(4), "while the veto holds nothing opens: {removed:?}");
}

#[test]
fn a_veto_that_does_not_count_is_told_as_a_conflict() {
    let mesh = Plan::nodes(1).holding_windows().start();
    mesh[1].create_builtin("wanted", "echo", 8);
    let path = container_path(mesh[1].run("wanted", &json!({})).container(), "pause");
    let pause = || mesh[1].post(&path, &json!({"force": true}));
    let veto = |intent: &str| {
        let vetoed = mesh[1].cli(&["veto", intent]);
        let said = String::from_utf8_lossy(&vetoed.stderr);
        assert!(vetoed.status.code() == Some(4) && said.contains("takes no veto"), "{vetoed:?}");
    };
    mesh.in_window(1, pause, veto).expect(200);
}

#[test]
fn a_removal_whose_window_a_stalled_owner_missed_is_followed_into_its_next_round() {
    let mesh = Plan::nodes(2).set("EMBERMESH_PROTOCOL_WINDOW", "4s").holding_windows().start();
    let first = warm_at_first(&mesh);
    mesh[2].create_builtin("waits", "sleep", 1);
    assert_eq!(mesh[2].run("waits", &json!({"ms": 0})).node(), "n2");
    let stall = |_: &str| {
        // The whole window is still ahead when the clocks run again.
        heal(&mesh);
        mesh[1].signal(Signal::SIGSTOP);
        mesh[2].run("waits", &json!({"ms": 4_500}));
        mesh[1].signal(Signal::SIGCONT);
    };
    let outcome = mesh.in_window(2, || remove(&mesh, &first), stall).expect(200);
    assert_eq!(outcome["outcome"], json!("committed"), "{outcome}");
    let (container, round) = outcome["intent_id"].as_str().unwrap().rsplit_once("-r").unwrap();
    // It may be late once more.
    assert!(container == first.container() && round.parse::<u32>().unwrap() >= 2, "{outcome}");
}

/// An action that `n2` is likely to call soon, and neither holds a lease on nor waits for; its container at `n1`.
fn forecast_at_second(mesh: &Mesh) -> Ran {
    let first = warm_at_first(mesh);
    for _ in 0..3 {
        // The pace that makes the forecast.
        thread::sleep(Duration::from_millis(1500));
        assert_eq!(mesh[2].run("wanted", &json!({})).container(), first.container());
    }
    until("its lease is over", || mesh[2].held_leases().is_empty());
    assert!(mesh[2].status()["queued"] == 0);
    first
}

/// An action with eight slots, in one container, at `n1`.
fn warm_at_first(mesh: &Mesh) -> Ran {
    mesh[1].create_builtin("wanted", "echo", 8);
    let first = mesh[1].run("wanted", &json!({}));
    assert_eq!(first.node(), "n1");
    mesh.hears_of_container(2, 1);
    first
}

fn remove(mesh: &Mesh, ran: &Ran) -> Answer {
    mesh[1].post(&container_path(ran.container(), "remove"), &json!({}))
}

/// Asks for the container's removal, and calls `act` with the intent in its window.
#[track_caller]
fn expect_veto_of_n2(mesh: &Mesh, ran: &Ran, act: impl FnOnce(&str)) {
    let vetoed = |intent: &str| {
        act(intent);
        await_veto(&mesh[1]);
    };
    let outcome = mesh.in_window(2, || remove(mesh, ran), vetoed).expect(409);
    assert_eq!((&outcome["outcome"], &outcome["vetoes"][0]["peer"]), (&json!("vetoed"), &json!("n2")), "{outcome}");
    assert!(outcome["reason"].as_str().unwrap().contains("n2 vetoed for"), "{outcome}");
}
