//! Runs with a user's functions, server, trace, policy and mesh.

use std::fs;
use std::process::Command;

use embermesh_chaos::report::Findings;
use serde_json::json;

use super::tool::{Tool, heal_bound};
use crate::support::{Plan, expect_words, until};

const OWN_FUNCTIONS: &str = "
duration = '4s'
mesh = {nodes = 2, secured = true}
workload.trace = 'calls.csv'
workload.actions = [{name = 'py', file = 'a.py', params.who = 'Ada', runs_at = 'n1'}, {name = 'js', file = 'a.js', namespace = 'shop'}]
expect.failed_share = 0.0
faults = [{kind = 'message', at = '0s', for = '2s', how = 'duplicate'}, {kind = 'memory', at = '0s', for = '2s', nodes = ['n1'], memory = '256MiB'}]
";

const OWN_SERVER: &str = "
duration = '6s'
mesh = {nodes = 2, secured = true}
workload.rate = 10
workload.actions = [{name = 'site', file = 'site', run = 'python3 -m http.server $PORT', paths = ['/', '/about.html'], concurrency = 80}]
faults = [{kind = 'kill', at = '2s', for = '500ms', nodes = ['n1']}]
";

#[test]
#[ignore = "needs Python and Node.js"]
fn python_and_javascript_get_the_calls_of_a_trace_in_a_secured_mesh() {
    let tool = Tool::new();
    fs::create_dir(tool.path("mine")).unwrap();
    tool.file("mine/scenario.toml", OWN_FUNCTIONS);
    let run = &format!("run --scenario mine/scenario.toml --report report {}", heal_bound());
    expect_words(&tool.says(2, run), &["calls.csv", "at_ms"]);
    tool.file("mine/calls.csv", "at_ms,action,node\n50,py,n1\n300,js,n2\n900,py,n2\n1000,other,n1\n3500,py,n2\n");
    expect_words(&tool.says(1, run), &["a.js"]);
    tool.file("mine/a.py", "def main(args):\n    return {'hello': args['who']}\n");
    tool.file("mine/a.js", "function main() { return {} }");
    tool.says(0, run);
    let requests = Findings::of(&tool.path("report")).unwrap().evidence.requests;
    let calls: Vec<_> = requests
        .iter()
        .filter(|call| !call.is_probe)
        .take(6)
        .map(|call| format!("{} {}", call.action, call.node))
        .collect();
    assert_eq!(calls, ["py n1", "ballast.n1 n1", "ballast.n1 n1", "js n2", "py n2", "other n1"]);
    tool.expect_nothing_left();
}

#[test]
#[ignore = "needs Python"]
fn a_users_server_is_called_at_each_node_and_serves_again_after_its_node_is_killed() {
    let tool = with_own_server();
    tool.says(0, &format!("run --scenario mine.toml --report report {}", heal_bound()));
    let evidence = Findings::of(&tool.path("report")).unwrap().evidence;
    for node in ["n1", "n2"] {
        let mut later = evidence.requests.iter().filter(|call| call.from_ms >= evidence.faults[0].to_ms);
        assert!(later.any(|call| call.node == node && call.is_served()), "{:?}", evidence.requests);
    }
    tool.expect_nothing_left();
}

#[test]
#[ignore = "needs Python"]
fn a_mistake_in_a_users_server_is_named_and_breaks_no_promise() {
    let tool = with_own_server();
    for (code, change, words) in [
        (2, "paths=['about']", "begin each with /"),
        (1, "file=nowhere", "nowhere"),
        (1, "paths=['/','/missing']", "GET /missing: 404"),
        (1, "run=no-such-server", "no-such-server"),
    ] {
        let said = tool.says(code, &format!("run --scenario mine.toml --set workload.actions.1.{change}"));
        assert!(said.contains(words) && !said.contains("VIOLATED"), "{said}");
    }
    tool.expect_no_processes();
}

fn with_own_server() -> Tool {
    let tool = Tool::new();
    fs::create_dir(tool.path("site")).unwrap();
    tool.file("site/about.html", "Hello");
    tool.file("mine.toml", OWN_SERVER);
    tool
}

#[test]
fn a_program_with_its_own_policy_runs_agents_with_that_policy() {
    let tool = Tool::new();
    tool.says(0, "example late-veto mine.toml");
    let program = std::path::Path::new(env!("CARGO_BIN_EXE_embermesh")).with_file_name("examples/last_copy");
    let run = "chaos run --scenario mine.toml --report report --set faults=[] --set duration=5s --set expect={}";
    let output =
        Command::new(program).args(run.split(' ')).arg(heal_bound()).current_dir(tool.path("")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let history = fs::read_to_string(tool.path("report/history/n1.history")).unwrap();
    let vetoes: Vec<_> = history.lines().filter(|line| line.contains("{\"veto\":")).collect();
    assert!(!vetoes.is_empty() && vetoes.iter().all(|veto| veto.contains("\"hold_us\":3000000")), "{vetoes:?}");
}

#[test]
fn a_running_mesh_is_judged_and_left_as_it_was() {
    let (tool, mesh) = (Tool::new(), Plan::nodes(2).memory("2GiB").arg("--enable-fault-injection").start());
    mesh[1].create_builtin("quick", "echo", 1);
    let faults = "[{kind = 'partition', at = '1s', for = '1s', nodes = ['n1']}, {kind = 'kill', at = '1s', for = '1s', nodes = ['n2']}]";
    tool.file(
        "mine.toml",
        &format!("duration = '3s'\nworkload.rate = 10\nworkload.limits.actions = 9\nfaults = {faults}"),
    );
    let run = |api| format!("run --running --api {api} --scenario mine.toml {}", heal_bound());
    expect_words(
        &tool.says(0, &run(mesh[2].settings.api)),
        &["left out: kill", "over: partition", "× an activation ended"],
    );
    until("the run's containers are gone", || mesh.agents.iter().all(|agent| agent.containers().is_empty()));
    until("the run's limits are gone", || mesh[1].get("/mesh/v1/limits").json() == json!({}));
    assert_eq!(mesh[1].get("/api/v1/namespaces/_/actions/quick").json()["exec"]["main"], "echo");
    drop(mesh);
    let unwilling = Plan::nodes(1).start();
    expect_words(&tool.says(1, &run(unwilling[1].settings.api)), &["n1 can't take part", "--enable-fault-injection"]);
    tool.expect_nothing_left();
}
