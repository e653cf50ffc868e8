//! A chaos run on real agents.

use crate::support::expect_words;
use crate::tool::{Tool, heal_bound};

const SCENARIO: &str = "
duration = '6s'
mesh.nodes = 3
workload.rate = 10
faults = [{kind = 'kill', at = '2s', for = '2s', nodes = ['n1']}]
";

#[test]
fn a_mesh_keeps_every_promise_while_a_node_is_killed() {
    let tool = Tool::new();
    tool.file("scenario.toml", SCENARIO);
    let said = tool.says(0, &format!("run --scenario scenario.toml --report report {}", heal_bound()));
    expect_words(&said, &["1 of 1 faults struck", "healing took"]);
    tool.expect_nothing_left();
}
