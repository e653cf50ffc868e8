//! Runs on real agents that must neither pass in vain nor blame the mesh.

use std::fs;

use embermesh_chaos::report::Findings;
use serde_json::{Value, json};

use super::tool::{Tool, heal_bound};
use crate::support::expect_words;

const IDLE_FAULTS: &str = "
duration = '2s'
mesh.nodes = 2
workload = {rate = 2, actions = [{name = 'quick', runs_at = 'n1', called_at = ['n1']}]}
faults = [
  {kind = 'kill', at = '1s', for = '1s', nodes = ['n2'], on = 'grant'},
  {kind = 'message', at = '1s', for = '1s', nodes = ['n2'], messages = ['recall'], how = 'drop'},
  {kind = 'intent', at = '1s', for = '1s', nodes = ['n2']},
]
";

/// The early fault lets the mesh heal before the jobs come, so that the calls end while all of them are owed.
const LATE_JOBS: &str = "
duration = '5s'
mesh.nodes = 2
workload = {trace = 'calls.csv', actions = [{name = 'job', instances = 1}]}
faults = [{kind = 'delay', at = '0s', for = '100ms', nodes = ['n2'], delay = '5ms'}]
expect.healed_within = '60s'
";

#[test]
fn faults_that_never_struck_are_said_first_and_fail_a_run_and_a_sweep() {
    let tool = Tool::new();
    tool.file("mine.toml", IDLE_FAULTS);
    let said = tool.says(5, &format!("run --scenario mine.toml --report report {}", heal_bound()));
    expect_words(said.lines().nth(1).unwrap(), &["faults were made", "INCONCLUSIVE"]);
    expect_words(&said, &["never struck: kill n2", "never struck: drop", "never struck: propose"]);
    assert!(!said.contains("over: ") && !said.contains("VIOLATED"), "{said}");
    let said = tool.says(5, "sweep --scenario mine.toml --simulate --seeds 1");
    expect_words(&said, &["inconclusive runs", "`faults were made` is inconclusive"]);
    tool.expect_nothing_left();
}

#[test]
fn jobs_that_outlast_the_calls_are_awaited() {
    let tool = Tool::new();
    tool.file("mine.toml", LATE_JOBS);
    tool.file(
        "calls.csv",
        &("at_ms,action,ms,blocking\n0,job,1,true\n".to_owned() + &"4000,job,12000,false\n".repeat(3)),
    );
    tool.says(0, "run --scenario mine.toml --report report");
    assert_eq!(Findings::of(&tool.path("report")).unwrap().evidence.successes(), 4);
}

#[test]
fn a_missed_time_bound_has_another_exit_code_if_the_host_was_overloaded() {
    let tool = Tool::new();
    tool.says(0, "example lease-time mine.toml");
    let run = "run --scenario mine.toml --simulate --report report --set protocol.ttl=5s --set expect.healed_within=1s";
    expect_words(&tool.says(1, run), &["VIOLATED", "healing took"]);
    tool.file("report/host.jsonl", &json!({"from_ms": 0, "to_ms": 60_000, "waited": 0.9, "late_ms": 0}).to_string());
    let said = tool.says(5, "check report");
    assert!(said.contains("but the host was overloaded meanwhile") && !said.contains("VIOLATED"), "{said}");

    // Overload excuses nothing else.
    let mut run: Value = serde_json::from_slice(&fs::read(tool.path("report/run.json")).unwrap()).unwrap();
    run["panics"] = json!(["n1: panicked at"]);
    tool.file("report/run.json", &run.to_string());
    expect_words(&tool.says(1, "check report"), &["VIOLATED", "INCONCLUSIVE"]);
}
