//! Running containers are charged what they use, and wait for room when they grow. All have the default limit of 256 MB.

use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::{Value, json};

use crate::docker::engine::{DockerMesh, born, docker};
use crate::support::api::action_path;
use crate::support::{Agent, Plan, Ran, Settings, at_once, expect_words, soon, until, within};

const APPS: usize = 16;

#[test]
#[ignore = "needs root"]
fn sixteen_apps_of_30_mb_run_at_once_in_one_gib() {
    expect_all_run_at_once(&Plan::nodes(1).each(node_of("1GiB")).start()[1]);
}

#[test]
#[ignore = "needs Docker and root"]
fn sixteen_apps_of_30_mb_run_at_once_in_one_gib_in_docker() {
    expect_all_run_at_once(&DockerMesh::with(1, node_of("1GiB"))[1]);
}

#[test]
#[ignore = "needs root"]
fn apps_that_all_grow_at_once_are_served_within_the_nodes_memory() {
    expect_all_grow(&Plan::nodes(1).each(node_of("1GiB")).start()[1], |ran| ran.number("pid").to_string());
}

#[test]
#[ignore = "needs Docker and root"]
fn apps_that_all_grow_at_once_are_served_within_the_nodes_memory_in_docker() {
    let mesh = DockerMesh::with(1, node_of("1GiB"));
    expect_all_grow(&mesh[1], |ran| docker(&["inspect", "-f", "{{.State.Pid}}", &mesh.docker.name(ran.container())]));
}

#[test]
fn a_node_can_be_set_to_charge_limits() {
    let mesh = Plan::nodes(1).each(node_of("1GiB")).charging_limits().start();
    start_app(&mesh[1], "app", 60_000);
    assert_eq!(mesh[1].containers()[0]["charged_mb"], 256);
}

#[test]
#[ignore = "needs root"]
fn a_call_outlasts_its_timeout_in_a_stall_at_a_peer() {
    let plan = Plan::nodes(2).each(node_of("400MiB")).memory_of(2, "128MiB");
    let mesh = plan.set("EMBERMESH_PROTOCOL_MAX_MEMORY_WAIT", "60s").start();
    let first = start_app(&mesh[1], "app", 5_000);
    start_hog(&mesh[1]);
    take_the_reserve(&mesh[1], 15_000);
    let began = Instant::now();
    assert_eq!(mesh[2].run("app", &json!({"take_mb": 100})).container(), first.container());
    assert!(began.elapsed() > Duration::from_secs(5), "it was not stalled");
}

#[test]
#[ignore = "needs root"]
fn a_call_that_times_out_in_a_stall_says_that_it_waited_for_memory() {
    let mesh = with_short_stalls(Plan::nodes(1).each(node_of("400MiB"))).start();
    start_app(&mesh[1], "app", 3_000);
    start_hog(&mesh[1]);
    take_the_reserve(&mesh[1], 15_000);
    let ran = mesh[1].invoke("app", &json!({"take_mb": 200}));
    expect_words(ran.error(), &["time limits of 3000", "ms for the node's memory"]);
    until("the hog has ended", || mesh[1].status()["owed"] == 0);
}

#[test]
#[ignore = "needs root and Python"]
fn a_start_outlasts_its_timeout_in_a_stall() {
    let mesh = Plan::nodes(1).each(node_of("400MiB")).set("EMBERMESH_PROTOCOL_MAX_MEMORY_WAIT", "60s").start();
    let gate = mesh.place.file("gate");
    let code = format!(
        "import os, time\nwhile not os.path.exists({gate:?}): time.sleep(0.01)\nheld = b'x' * (200 << 20)\n\
         def main(args):\n  return {{}}\n"
    );
    let limit = json!({"key": "start-timeout", "value": 10_000});
    mesh[1].create("slow", &json!({"exec": {"kind": "python:3", "code": code}, "annotations": [limit]}));
    let hog = start_hog(&mesh[1]);
    thread::scope(|scope| {
        let call = scope.spawn(|| mesh[1].run("slow", &json!({})));
        let first =
            soon("it starts", || mesh[1].containers().into_iter().find(|it| it["container_id"] != hog.container()));
        take_the_reserve(&mesh[1], 12_000);
        fs::write(&gate, "").unwrap();
        until("it is stalled", || stalls(&mesh[1]) > 0);
        call.join().unwrap();
        assert!(mesh[1].containers().iter().any(|it| it["container_id"] == first["container_id"]), "it started again");
    });
}

#[test]
#[ignore = "needs Docker and root"]
fn a_container_that_was_stalled_when_its_agent_was_killed_serves_the_next_one_in_docker() {
    let mut mesh = DockerMesh::with(1, node_of("400MiB"));
    let first = start_app(&mesh[1], "app", 60_000);
    let hog = start_hog(&mesh[1]);
    take_the_reserve(&mesh[1], 200_000);
    mesh[1].post(&action_path("app"), &json!({"take_mb": 200})).expect(202);
    until("it is stalled", || stalls(&mesh[1]) > 0);
    mesh.agent(1).kill();
    docker(&["rm", "--force", &mesh.docker.name(hog.container())]);
    mesh.agent(1).restart();
    until("it is adopted", || mesh[1].containers().iter().any(|it| it["state"] == "warm"));
    assert_eq!(born(&mesh[1].run("app", &json!({"take_mb": 200}))), born(&first));
}

/// No container is paused for being idle.
fn node_of(memory: &str) -> impl Fn(Settings) -> Settings {
    move |node| {
        let node = Settings { memory: memory.to_owned(), ..node };
        node.set("EMBERMESH_PROTOCOL_PAUSE_GRACE", "5m").set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "5m")
    }
}

/// With its runtime and helper, it holds about 30 MB.
fn start_app(at: &Agent, name: &str, timeout_ms: u64) -> Ran {
    let exec = json!({"kind": "builtin:1", "main": "sleep"});
    let limits = json!({"concurrency": 4, "timeout": timeout_ms});
    let held = json!({"key": "hold_mb", "value": "25", "init": true});
    at.create(name, &json!({"exec": exec, "limits": limits, "parameters": [held]}));
    at.run(name, &json!({}))
}

/// Stalls extend a timeout by 2 s at most.
pub(crate) fn with_short_stalls(plan: Plan) -> Plan {
    plan.set("EMBERMESH_PROTOCOL_MAX_MEMORY_WAIT", "1s").set("EMBERMESH_PROTOCOL_STREAM_GRACE", "1s")
}

pub(crate) fn start_hog(at: &Agent) -> Ran {
    start_app(at, "hog", 300_000)
}

/// On a node of 400 MB, the hog leaves no room for another container to reach its limit.
pub(crate) fn take_the_reserve(at: &Agent, ms: u64) {
    at.post(&action_path("hog"), &json!({"ms": ms, "take_mb": 200})).expect(202);
    let has_grown = |it: &Value| it["memory_used_mb"].as_u64() > Some(220);
    until("the hog has grown", || at.containers().iter().any(has_grown));
}

fn stalls(at: &Agent) -> u64 {
    let metrics = String::from_utf8(at.get("/metrics").body).unwrap();
    metrics.lines().find_map(|line| line.strip_prefix("embermesh_memory_stalls_total ")?.parse().ok()).unwrap()
}

fn expect_all_run_at_once(at: &Agent) {
    let names = Vec::from_iter((0..APPS).map(|n| format!("app{n}")));
    for name in &names {
        start_app(at, name, 300_000);
        at.post(&action_path(name), &json!({"ms": 200_000, "until": 2})).expect(202);
    }
    until("all run", || at.status()["running"] == APPS);
    for name in &names {
        assert_eq!(at.run(name, &json!({"ms": 30_000, "until": 2})).number("peak"), 2);
    }
}

fn expect_all_grow(at: &Agent, pid_of: impl Fn(&Ran) -> String) {
    let apps = Vec::from_iter((0..APPS).map(|n| start_app(at, &format!("app{n}"), 300_000)));
    let pids = Vec::from_iter(apps.iter().map(pid_of));
    let mut peak_mb = 0;
    thread::scope(|scope| {
        let grow = |n| at.run(&format!("app{n}"), &json!({"take_mb": 210, "ms": 100}));
        let calls = scope.spawn(move || at_once(APPS, grow));
        within(Duration::from_secs(120), "all have grown", || {
            peak_mb = peak_mb.max(held_at_once_mb(&pids));
            calls.is_finished().then_some(())
        });
    });
    println!("they held {peak_mb} MB at most, after {} stalls", stalls(at));
    assert!((APPS as u64 * 25..=1024).contains(&peak_mb), "they held {peak_mb} MB");
    assert_ne!(stalls(at), 0);
}

/// Reads each twice, so that memory which passes from one process to another counts once.
fn held_at_once_mb(pids: &[String]) -> u64 {
    let held_kb = |pid: &String| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        status.split_once("RssAnon:")?.1.split_whitespace().next()?.parse::<u64>().ok()
    };
    let first = Vec::from_iter(pids.iter().map(held_kb));
    pids.iter().zip(first).filter_map(|(pid, first)| first.min(held_kb(pid))).sum::<u64>() >> 10
}
