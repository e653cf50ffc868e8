//! Stem cells of the process engine.

use std::{fs, thread};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::support::{Agent, Mesh, Plan, until};

const PYTHON: &str = "import os, threading
both = threading.Barrier(2)
def main(args):
    if args: both.wait(20)
    print('a line')
    return {'container': os.environ['__EMBERMESH_CONTAINER'], 'secret': os.getenv('SECRET'), 'many': os.getenv('__OW_ALLOW_CONCURRENT')}";
const NODEJS: &str = "let other;
exports.main = async ({ meet }) => {
  if (meet) await (other ? other() : new Promise((go) => { other = go; }));
  console.log('a line');
  const { __EMBERMESH_CONTAINER: container, SECRET: secret = null, __OW_ALLOW_CONCURRENT: many = null } = process.env;
  return { container, secret, many };
};";

fn python() -> Value {
    json!({"exec": {"kind": "python:3", "code": PYTHON}})
}

/// Waits for the node's only cell, and returns its id.
fn cell(node: &Agent) -> String {
    until("a cell is ready", || node.status()["cells"] == 1);
    let containers = node.containers();
    node.container_folders().into_iter().find(|id| containers.iter().all(|c| c["container_id"] != **id)).unwrap()
}

#[test]
#[ignore = "needs Python and Node.js"]
fn a_new_action_gets_a_waiting_cell_with_its_own_slots_variables_and_logs() {
    for (kind, code) in [("python:3", PYTHON), ("nodejs:20", NODEJS)] {
        let mesh = Mesh::of(1);
        let (node, exec) = (&mesh[1], json!({"kind": kind, "code": code}));
        assert!(node.container_folders().is_empty());
        let secret = json!([{"key": "SECRET", "value": "s", "init": true}]);
        node.create("a", &json!({"exec": exec, "parameters": secret, "limits": {"concurrency": 2, "instances": 1}}));
        let expected = json!({"container": cell(node), "secret": "s", "many": "true"});
        let meet = || {
            let ran = node.run("a", &json!({"meet": true}));
            assert_eq!(ran.result, expected);
            assert!(node.record(&ran.activation_id)["logs"].to_string().contains("a line"));
        };
        thread::scope(|scope| drop([scope.spawn(meet), scope.spawn(meet)]));
        let expected = json!({"container": cell(node), "secret": null, "many": null});
        node.create("b", &json!({"exec": exec}));
        assert_eq!(node.run("b", &json!({})).result, expected);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_cell_makes_way_for_a_container_that_needs_all_memory() {
    let mesh = Plan::nodes(1).memory("256MiB").start();
    mesh[1].create("py", &python());
    cell(&mesh[1]);
    mesh[1].create("all", &json!({"exec": {"kind": "builtin:1", "main": "sleep"}, "limits": {"memory": 256}}));
    let ran = mesh[1].run("all", &json!({"take_mb": 244, "ms": 200}));
    assert_eq!(mesh[1].container_folders(), [ran.container()]);
}

#[test]
#[ignore = "needs Python"]
fn a_cell_whose_interpreter_was_killed_fails_no_call() {
    let mesh = Mesh::of(1);
    mesh[1].create("py", &python());
    let cell = cell(&mesh[1]);
    let launcher = format!("{}/containers/{cell}/work/.embermesh-launcher.py", mesh[1].data_dir().display());
    let mut pids = fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let pid =
        pids.find(|pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.contains(&launcher)));
    kill(Pid::from_raw(pid.unwrap()), Signal::SIGKILL).unwrap();
    assert_ne!(mesh[1].run("py", &json!({})).container(), cell);
}
