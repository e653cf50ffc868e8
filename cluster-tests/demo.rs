//! The demo as a new user runs it: real agents, and figures that come from what the actions answered.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use embermesh::lab::harness::poll;
use embermesh::lab::harness::processes::processes_of;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::take_turn;

#[test]
fn a_demo_of_which_a_step_can_not_happen_fails_and_says_which() {
    let _turn = take_turn("demo");
    let mut demo = started(&["demo"]);
    let cluster = format!("demo-{}", demo.id());
    let mut told = BufReader::new(demo.stderr.take().unwrap()).lines().map_while(Result::ok);
    assert!(told.any(|line| line.contains("the mesh has formed")));
    let mut first = processes_of(cluster.as_ref());
    first.retain(|process| process.args.contains(" agent --node-id n1 "));
    assert!(!first.is_empty());
    first.into_iter().for_each(|agent| signal(agent.pid.try_into().unwrap(), Signal::SIGKILL));
    let rest: Vec<String> = told.collect();
    let output = demo.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{rest:?}");
    assert!(rest.iter().any(|line| line.contains("failed: step `")), "{rest:?}");
    assert!(output.stdout.is_empty(), "figures of what did not happen");
    assert!(!running(&cluster), "something of {cluster} is left");
}

#[test]
fn a_replay_counts_containers_and_failed_calls_and_refuses_a_node_that_is_not_there() {
    let _turn = take_turn("demo");
    let replay = |node: u32| {
        let call = |action, run_ms| serde_json::json!({"at_us": 0, "node": node, "action": action, "run_ms": run_ms});
        let trace = serde_json::json!({
            "nodes": 1, "memory_mb": 256, "parallel_starts": 4, "sequential": true,
            "actions": {"fits": {"memory": 128}, "too-large": {"memory": 512}},
            "calls": [call("fits", 5), call("fits", 5), call("too-large", 5)],
        });
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, trace.to_string()).unwrap();
        started(&["demo", "--json", "--replay", file.path().to_str().unwrap()]).wait_with_output().unwrap()
    };
    let played = replay(0);
    assert!(played.status.success(), "{played:?}");
    let cost: serde_json::Value = serde_json::from_slice(&played.stdout).unwrap();
    assert_eq!((cost["started"].as_u64(), cost["failed"].as_u64()), (Some(1), Some(1)), "{cost}");
    assert_eq!(cost["waited_us"].as_array().unwrap().len(), 2);
    assert!(cost["memory_mb_ms"].as_u64() > Some(0), "{cost}");
    let refused = replay(1);
    assert_eq!(refused.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("a call goes to node 1"), "{refused:?}");
}

#[test]
fn an_interrupted_demo_fails_and_leaves_nothing_running() {
    let _turn = take_turn("demo");
    for step in ["start", "reuse", "latency"] {
        let mut demo = started(&["demo"]);
        let cluster = format!("demo-{}", demo.id());
        let mut told = BufReader::new(demo.stderr.take().unwrap()).lines().map_while(Result::ok);
        assert!(told.any(|line| line.contains(step)), "it never came to `{step}`");
        signal(demo.id(), Signal::SIGINT);
        let rest: Vec<String> = told.collect();
        assert_eq!(demo.wait().unwrap().code(), Some(1));
        assert!(rest.iter().any(|line| line.contains("interrupted")), "{rest:?}");
        assert!(!running(&cluster), "something of {cluster} is left");
    }
}

#[test]
fn a_demo_that_is_kept_can_be_talked_to_and_ended_as_it_says() {
    let _turn = take_turn("demo");
    let demo = started(&["demo", "--keep"]);
    let cluster = format!("demo-{}", demo.id());
    let output = demo.wait_with_output().unwrap();
    let how = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{how}");
    let tables = String::from_utf8(output.stdout).unwrap();
    for (row, seen) in [
        ("remote, held lease ", " µs "),
        ("cold start ", " ms "),
        ("slots of a killed holder usable again ", " 8 after "),
    ] {
        assert!(tables.lines().any(|line| line.starts_with(row) && line.contains(seen)), "{row}: {tables}");
    }
    let seen = |row: &str| tables.lines().find_map(|line| line.strip_prefix(row)).unwrap().trim();
    assert!(seen("removals vetoed by a peer in need ").parse::<u64>().unwrap() > 0, "{tables}");
    assert!(seen("all of this, on this machine ").starts_with(|c: char| c.is_ascii_digit()), "{tables}");
    let shell = |command: &str| {
        let ran = Command::new("sh").args(["-c", command]).output().unwrap();
        assert!(ran.status.success(), "{command}: {}", String::from_utf8_lossy(&ran.stderr));
    };
    let talk: Vec<&str> = how.lines().filter(|line| line.contains(" --api http://")).collect();
    assert_eq!(talk.len(), 3, "{how}");
    talk.into_iter().for_each(shell);
    let printed = |starts: &str| how.lines().map(str::trim).find(|line| line.starts_with(starts)).unwrap();
    shell(printed("kill "));
    poll(Duration::from_secs(30), || (!running(&cluster)).then_some(())).expect("the mesh ends");
    shell(printed("rm -r "));
}

fn signal(pid: u32, signal: Signal) {
    kill(Pid::from_raw(pid.try_into().unwrap()), signal).unwrap();
}

/// In a shell that has settings for agents of its own.
fn started(args: &[&str]) -> Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_embermesh"));
    command.env("EMBERMESH_CONFIG", "/nowhere/agent.toml").env("EMBERMESH_LISTEN_ADVERTISE", "192.0.2.1");
    command.args(args).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Its figures, and the name of its mesh.
fn demo(options: &[&str]) -> (serde_json::Value, String) {
    let _turn = take_turn("demo");
    let began = Instant::now();
    let demo = started(&[&["demo", "--json"], options].concat());
    let cluster = format!("demo-{}", demo.id());
    let output = demo.wait_with_output().unwrap();
    let took = began.elapsed();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let figures: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let told = figures["took_ms"].as_u64().unwrap();
    assert!((1..=took.as_millis()).contains(&u128::from(told)), "{took:?}: {figures}");
    for name in ["cold_start_ms", "local_warm_us", "remote_new_lease_us", "remote_held_lease_us", "grpc_echo_us"] {
        let (p50, p99) = (figures[name]["p50"].as_f64().unwrap(), figures[name]["p99"].as_f64().unwrap());
        assert!(p50 > 0.0 && p99 >= p50, "{name}: {figures}");
    }
    assert!(figures["samples"].as_u64().unwrap() >= 200, "{figures}");
    assert_eq!(figures["reused_remotely"], 2, "{figures}");
    // One, or where a busy machine made the step be done again, one at each node in each of two tries in vain.
    assert!((1..=7).contains(&figures["cold_starts"].as_u64().unwrap()), "{figures}");
    let (concurrent, sequential) = (&figures["concurrent"], &figures["sequential"]);
    assert_eq!((&concurrent["containers"], &concurrent["peak"]), (&1.into(), &200.into()), "{figures}");
    assert_eq!(sequential["peak"], 1, "{figures}");
    let turns = figures["turns"].as_array().unwrap();
    assert!(turns.len() == 3 && turns.iter().all(|turns| turns["containers"] == 1), "{figures}");
    assert!(figures["herd_cold_starts"].as_u64().unwrap() < 3, "{figures}");
    // One each, or where a busy machine made the step be done again, how the removals of each try ended.
    for outcome in ["vetoed", "committed"] {
        assert!((1..=3).contains(&figures[outcome].as_u64().unwrap()), "{outcome}: {figures}");
    }
    assert_eq!(figures["slots_recovered"], 8, "{figures}");
    (figures, cluster)
}

/// Whether a process of the mesh is left. The mesh's folder has the cluster in its name.
fn running(cluster: &str) -> bool {
    !processes_of(cluster.as_ref()).is_empty()
}

mod timed {
    use super::*;

    #[test]
    fn the_demo_shows_every_step_and_leaves_nothing_running() {
        let (figures, cluster) = demo(&[]);
        assert_eq!(figures["engine"], "process");
        assert!(figures["call_after_offer_ms"].is_u64(), "{figures}");
        assert!(figures["stream_piece_us"]["p50"].as_f64().unwrap() > 0.0, "{figures}");
        assert!(!running(&cluster), "agents of {cluster} are left");
    }

    #[test]
    #[ignore = "needs Docker"]
    fn the_demo_shows_every_step_on_docker_and_leaves_nothing_running() {
        let (figures, cluster) = demo(&["--docker"]);
        assert_eq!(figures["engine"], "docker");
        assert!(figures["bare_start_ms"]["p50"].as_f64().unwrap() > 0.0, "{figures}");
        assert!(figures["resumed_ms"]["p50"].as_f64() < figures["cold_start_ms"]["p50"].as_f64(), "{figures}");
        assert!(!running(&cluster), "agents of {cluster} are left");
        let docker = |args: &[&str]| Command::new("docker").args(args).stderr(Stdio::null()).output();
        let left = docker(&["ps", "-aq", "--filter", &format!("label=embermesh.cluster={cluster}")]).unwrap();
        assert_eq!(String::from_utf8_lossy(&left.stdout), "", "containers of {cluster} are left");
    }
}
