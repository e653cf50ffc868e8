//! What an action finds around it in a container of the `process` engine.

use std::fs::{self, File};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use serde_json::json;

use crate::support::{Place, Settings, Start as _};

#[test]
#[ignore = "needs Python"]
fn however_deep_its_data_folder_an_action_makes_sockets_and_sees_no_file_that_its_agent_was_started_with() {
    let place = Place::new();
    let folder = place.file(&"d".repeat(150));
    fs::create_dir(&folder).unwrap();
    let given = File::create(place.file("given")).unwrap();
    fcntl(&given, FcntlArg::F_SETFD(FdFlag::empty())).unwrap();
    let agent = Settings { data_dir: folder.join("data"), ..Settings::new(&place, "n1") }.start();
    drop(given);
    agent.create_builtin("echo", "echo", 1);
    assert_eq!(agent.run("echo", &json!({"n": 1})).result["echo"], json!({"n": 1}));
    let code = "
import multiprocessing, os
def main(args):
  links = [f'/proc/self/fd/{fd}' for fd in os.listdir('/proc/self/fd')]
  files = [os.readlink(link) for link in links if os.path.lexists(link)]
  with multiprocessing.Manager() as manager:
    return {'held': manager.dict(n=1)['n'], 'files': [file for file in files if file.startswith('/')]}
";
    agent.create("python", &json!({"exec": {"kind": "python:3", "code": code, "binary": false}}));
    assert_eq!(agent.run("python", &json!({})).result, json!({"held": 1, "files": ["/dev/null"]}));
}

#[test]
#[ignore = "needs Python"]
fn a_call_that_recurses_too_deeply_fails_by_itself_however_many_run_beside_it() {
    let place = Place::new();
    let agent = Settings::new(&place, "n1").start();
    // Each level takes a part of the stack that Python does not count.
    let code = "
import os, threading
def depth(n):
  return 0 if n == 0 else sorted([n], key=lambda _: depth(n - 1))[0]
def main(args):
  try: reached = depth(args['depth'])
  except RecursionError as error: reached = type(error).__name__
  threads = [threading.Thread(target=lambda: None) for _ in range(40)]
  [thread.start() for thread in threads]
  return {'reached': reached, 'process': os.getpid()}
";
    for concurrency in [1, 64, 500] {
        let action = json!({"exec": {"kind": "python:3", "code": code, "binary": false}, "limits": {"concurrency": concurrency}});
        agent.create(&format!("deep-{concurrency}"), &action);
        let run = |depth: u64| agent.run(&format!("deep-{concurrency}"), &json!({"depth": depth})).result;
        let first = run(200);
        assert_eq!(first["reached"], 200);
        assert_eq!(run(100_000), json!({"reached": "RecursionError", "process": first["process"]}));
    }
}
