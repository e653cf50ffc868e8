//! What agents take of their host while nobody calls, and what they show then.

use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::json;

use crate::support::{Agent, Mesh};

/// For a debug build. A release build takes much less.
const MOST_MEMORY_KB: u64 = 128 << 10;
/// Of one core, for a debug build that gossips more often than by default.
const MOST_PERCENT: u32 = 20;
/// What is measured is a rate.
const SPAN: Duration = Duration::from_secs(3);
/// `USER_HZ` is 100 on every Linux.
const TICK_MS: u64 = 10;

#[test]
fn three_idle_agents_take_little_memory_and_processor_time() {
    let mesh = Mesh::of(3);
    let began = Instant::now();
    let before: Vec<Duration> = mesh.agents.iter().map(processor_time).collect();
    thread::sleep(SPAN);
    for (agent, before) in mesh.agents.iter().zip(before) {
        let (used, memory_kb) = (processor_time(agent) - before, memory_kb(agent));
        println!("{}: {used:?} in {:?}, {memory_kb} kB", agent.id(), began.elapsed());
        assert!(used * 100 < began.elapsed() * MOST_PERCENT, "{} has computed for {used:?}", agent.id());
        assert!(memory_kb < MOST_MEMORY_KB, "{} takes {memory_kb} kB", agent.id());
    }
}

#[test]
fn what_an_idle_node_shows_is_of_now_and_not_of_its_last_step() {
    let mesh = Mesh::of(1);
    mesh[1].create_builtin("rests", "echo", 1);
    mesh[1].run("rests", &json!({}));
    let idle_ms = || mesh[1].containers()[0]["idle_ms"].as_u64().unwrap();
    let before = idle_ms();
    thread::sleep(Duration::from_millis(100));
    let after = idle_ms();
    assert!(after >= before + 100, "idle for {before} ms, and 100 ms later for {after}");
}

fn processor_time(agent: &Agent) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{}/stat", agent.pid())).unwrap();
    // From the third field on: the second is a name in brackets.
    let fields: Vec<&str> = stat.rsplit(") ").next().unwrap().split(' ').collect();
    let [user, system]: [u64; 2] = [fields[11], fields[12]].map(|ticks| ticks.parse().unwrap());
    Duration::from_millis((user + system) * TICK_MS)
}

fn memory_kb(agent: &Agent) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", agent.pid())).unwrap();
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    resident.trim().trim_end_matches(" kB").parse().unwrap()
}
