//! Namespaces within their limits, and actions on the nodes where they belong.

mod accidents;
mod calls;
mod commands;
mod containers;
mod defaults;
mod placement;

use serde_json::Value;

use crate::support::{Agent, Mesh, Plan, until};

const LIMITS: &str = "/mesh/v1/limits/guest";

/// Permits outlast the stalls of a busy test machine.
fn plan(nodes: usize) -> Plan {
    Plan::nodes(nodes).memory("2GiB").set("EMBERMESH_PROTOCOL_PERMIT_TTL", "6s")
}

/// Runs a command that must end with `code`, and returns all that it printed.
#[track_caller]
fn says(agent: &Agent, code: i32, line: &str) -> String {
    let output = agent.cli(&line.split(' ').collect::<Vec<_>>());
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{line}: {said}");
    said
}

/// Sets limits of `guest`, and waits until all nodes have them.
#[track_caller]
fn limit(mesh: &Mesh, options: &str) {
    says(&mesh[1], 0, &format!("limits set guest {options}"));
    let set = mesh[1].get(LIMITS).expect(200);
    until("all nodes have the limits", || mesh.agents.iter().all(|agent| agent.get(LIMITS).json() == set));
}

fn in_use(at: &Agent) -> Value {
    at.get(&format!("{LIMITS}/use")).expect(200)
}

/// The number of the node that `at` takes for the home of `guest`.
fn home(at: &Agent) -> usize {
    number(in_use(at)["home"].as_str().unwrap())
}

fn number(node: &str) -> usize {
    node[1..].parse().unwrap()
}

/// How many containers each of these nodes has.
fn counts(mesh: &Mesh, nodes: &[usize]) -> Vec<usize> {
    nodes.iter().map(|n| mesh[*n].containers().len()).collect()
}
