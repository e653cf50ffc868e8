//! Runs that get a signal while an agent is stopped, and runs that lose an agent.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, ChildStderr};

use embermesh::lab::harness::processes::{Process, processes_of};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::tool::{Tool, expect_exit, until, verdicts};

const SCENARIO: &str = "
duration = '60s'
[mesh]
nodes = 3
[[faults]]
kind = 'stop'
at = '1s'
for = '30s'
nodes = ['n2']
";

#[test]
fn ctrl_c_ends_everything_and_leaves_nothing() {
    let tool = Tool::new();
    let mut run = stopped_in_the_middle(&tool);
    signal(&run, Signal::SIGINT);
    assert_eq!(run.wait().unwrap().code(), Some(1));
    assert!(!tool.path("report").exists(), "a report of half a run");
    tool.expect_nothing_left();
}

#[test]
fn a_run_that_is_killed_takes_its_agents_along_stopped_ones_too() {
    let tool = Tool::new();
    let mut run = stopped_in_the_middle(&tool);
    assert!(processes_of(&tool.path("tmp")).len() >= 3);
    signal(&run, Signal::SIGKILL);
    run.wait().unwrap();
    tool.expect_no_processes();
    assert!(tool.path("report/logs/n2.log").metadata().unwrap().len() > 0);
}

#[test]
fn a_run_that_an_error_aborts_keeps_the_logs_of_its_agents() {
    let tool = Tool::new();
    // The agents refuse the workload's actions, which have 128 MB.
    tool.file("scenario.toml", "duration = '5s'\n[mesh]\nnodes = 2\n[mesh.settings.limits]\nmemory_min_mb = 256\n");
    expect_exit(
        tool.refused(&["run", "--scenario", "scenario.toml", "--report", "report"]),
        1,
        &["aborted", "logs and histories are in"],
    );
    assert!(tool.path("report/logs/n1.log").metadata().unwrap().len() > 0);
    tool.expect_nothing_left();
}

#[test]
fn an_agent_that_dies_by_itself_is_told_with_all_that_was_seen() {
    let tool = Tool::new();
    let scenario = "duration = '5s'\n[mesh]\nnodes = 3\n";
    // This closes the run's standard error, which must not end the run.
    let mut run = until_it_says(&tool, scenario, "calls begin", |_| {});
    let agent = agents(&tool).into_iter().find(|agent| agent.args.contains(" --node-id n3 ")).unwrap();
    kill(Pid::from_raw(agent.pid), Signal::SIGKILL).unwrap();
    assert_eq!(run.wait().unwrap().code(), Some(1));
    let report = tool.path("report");
    let verdicts = verdicts(&report);
    assert!(verdicts.contains(&("agents stay up".to_owned(), "violated".to_owned())), "{verdicts:?}");
    for file in ["history/n3.history", "logs/n3.log", "timeline.html"] {
        assert!(report.join(file).is_file(), "no {file}");
    }
    tool.expect_nothing_left();
}

/// Starts a run and waits until it has stopped one agent.
fn stopped_in_the_middle(tool: &Tool) -> Child {
    let run = until_it_says(tool, SCENARIO, "stop n2", |mut said| {
        std::thread::spawn(move || std::io::copy(&mut said, &mut std::io::sink()));
    });
    until("an agent is stopped", || agents(tool).iter().any(|agent| agent.state == 'T'));
    run
}

/// Starts a run and waits for a line on its standard error; `then` gets the rest of them.
fn until_it_says(tool: &Tool, scenario: &str, what: &str, then: impl FnOnce(BufReader<ChildStderr>)) -> Child {
    tool.file("scenario.toml", scenario);
    let mut run = tool.start(&["run", "--scenario", "scenario.toml", "--report", "report"]);
    let mut said = BufReader::new(run.stderr.take().unwrap());
    let mut line = String::new();
    while !line.contains(what) {
        line.clear();
        assert!(said.read_line(&mut line).unwrap() > 0, "it ended before it said `{what}`");
    }
    then(said);
    run
}

/// The agents that the tool has started.
fn agents(tool: &Tool) -> Vec<Process> {
    processes_of(&tool.path("tmp")).into_iter().filter(|process| process.args.contains(" agent ")).collect()
}

fn signal(run: &Child, signal: Signal) {
    kill(Pid::from_raw(i32::try_from(run.id()).unwrap()), signal).unwrap();
}
