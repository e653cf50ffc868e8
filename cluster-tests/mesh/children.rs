//! What actions' child processes print: it is in the record of its run or in none, and then in the agent's log.

use std::time::UNIX_EPOCH;

use serde_json::json;

use super::concurrency::lines;
use crate::support::api::{annotation, blocking};
use crate::support::{Agent, Mesh, Plan, at_once, until};

#[test]
#[ignore = "needs Python"]
fn what_a_child_process_prints_is_in_a_record_at_the_node_that_called() {
    a_childs_line_is_in_a_record("python:3", |own| {
        let own = if own { "print('own')" } else { "pass" };
        format!("import os\ndef main(args):\n  {own}\n  os.system('echo child')\n  return {{}}\n")
    });
}

#[test]
#[ignore = "needs Node.js"]
fn what_a_child_process_of_nodejs_prints_is_in_a_record_at_the_node_that_called() {
    a_childs_line_is_in_a_record("nodejs:default", |own| {
        let own = if own { "console.log('own');" } else { "" };
        let child = "require('child_process').execSync('echo child', {stdio: 'inherit'});";
        format!("exports.main = () => {{ {own} {child} return {{}}; }};")
    });
}

/// `code` starts a process that prints `child`, perhaps after a line of its own.
fn a_childs_line_is_in_a_record(kind: &str, code: impl Fn(bool) -> String) {
    let mesh = mesh_with_room_at_first();
    for concurrency in [1, 2] {
        for own_line in [false, true] {
            let name = format!("child-{concurrency}-{own_line}");
            create(&mesh[1], &name, kind, &code(own_line), concurrency);
            for agent in &mesh.agents {
                let ran = agent.run(&name, &json!({}));
                let record = agent.record(&ran.activation_id);
                assert_eq!(annotation(&record, "node"), json!("n1"), "{record}");
                let expected = if own_line { &["stdout: own", "stdout: child"][..] } else { &["stdout: child"] };
                assert_eq!(lines(&record), expected, "{name}");
            }
        }
    }
}

#[test]
#[ignore = "needs Python"]
fn each_call_has_its_own_lines_whatever_those_before_it_left_open_or_running() {
    let mesh = Mesh::of(1);
    let code = "
import ctypes, os, subprocess, sys, threading, time
def late(text):
  time.sleep(0.2)
  print(text)
def main(args):
  how, text = args['how'], args['text']
  if how == 'open': subprocess.run(['printf', text])
  if how == 'open on stderr': subprocess.run(['sh', '-c', 'printf \"$0\" >&2', text])
  if how == 'native': ctypes.CDLL(None).printf(text.encode())
  if how == 'below': os.write(1, text.encode())
  if how == 'thread': threading.Thread(target=late, args=(text,)).start()
  if how == 'left running': subprocess.Popen(['sh', '-c', 'sleep 0.2; echo \"$0\"', text])
  if how == 'waits': time.sleep(0.6)
  return {}
";
    for concurrency in [1, 3] {
        let name = format!("prints-{concurrency}");
        create(&mesh[1], &name, "python:3", code, concurrency);
        let printed = |how: &str, text: &str| {
            let ran = mesh[1].run(&name, &json!({"how": how, "text": text}));
            lines(&mesh[1].record(&ran.activation_id)).join(", ")
        };
        for how in ["open", "open on stderr", "native", "below"] {
            for text in ["of alice", "of bob"] {
                let line = printed(how, text);
                assert!(line.ends_with(&format!(": {text}")) && !line.contains(", "), "{how}, {text}: {line}");
            }
        }
        for how in ["thread", "left running"] {
            assert_eq!((printed(how, "of alice"), printed("waits", "")), (String::new(), String::new()), "{how}");
        }
    }
}

#[test]
#[ignore = "needs Python"]
fn what_a_container_prints_while_it_loads_is_in_a_record_though_only_peers_use_it() {
    // For one container.
    let mesh = Plan::nodes(2).memory_of(1, "256MiB").memory_of(2, "128MiB").start();
    let code = "import os\nprint('loading')\nos.system('echo child')\ndef main(args):\n  return {}\n";
    create(&mesh[1], "loads", "python:3", code, 1);
    let mut seen = Vec::new();
    until("both lines are in records", || {
        let ran = mesh[2].run("loads", &json!({}));
        seen.extend(lines(&mesh[2].record(&ran.activation_id)));
        ["loading", "child"].iter().all(|said| seen.contains(&format!("stdout: [unattributed] {said}")))
    });
    assert_eq!(mesh[1].containers().len(), 1);
}

#[test]
#[ignore = "needs Python"]
fn what_a_child_process_prints_after_its_run_is_logged_when_its_container_is_removed() {
    let mesh = Plan::nodes(1).set("EMBERMESH_PROTOCOL_PAUSE_GRACE", "10m").start();
    let (go, done) = (mesh.place.file("go"), mesh.place.file("done"));
    let script = format!("until [ -e {} ]; do sleep 0.01; done; echo late; : >{}", go.display(), done.display());
    let code = format!(
        "import os, subprocess\ndef main(args):\n  if args['child']: subprocess.Popen(['sh', '-c', '{script}'])\n  \
         return {{'container': os.environ['__EMBERMESH_CONTAINER']}}\n"
    );
    create(&mesh[1], "leaves", "python:3", &code, 1);
    let silent_run = |child: bool| {
        let ran = mesh[1].run("leaves", &json!({"child": child}));
        assert_eq!(lines(&mesh[1].record(&ran.activation_id)), Vec::<String>::new());
        ran
    };
    let ran = silent_run(true);
    std::fs::write(go, "").unwrap();
    until("the child has printed its line", || done.exists());
    // The removal kills the proxy, which may not have read the line yet. A run makes it read its pipes.
    assert_eq!(silent_run(false).container(), ran.container());
    let path = format!("/mesh/v1/containers/{}/remove", ran.container());
    mesh[1].post(&path, &json!({"force": true})).expect(200);
    until("the agent's log has it", || mesh[1].log().contains("[unattributed] late"));
}

#[test]
#[ignore = "needs Python"]
fn a_run_that_ends_its_process_fails_no_call_that_waits_for_its_slot() {
    // For one container.
    let mesh = Plan::nodes(1).memory("256MiB").start();
    let code =
        "import os, time\ndef main(args):\n  time.sleep(0.05)\n  if args['end']:\n    os._exit(9)\n  return {}\n";
    create(&mesh[1], "ends", "python:3", code, 1);
    mesh[1].run("ends", &json!({"end": false}));
    let answers = at_once(9, |n| mesh[1].post(&blocking("ends"), &json!({"end": n % 4 == 0})));
    for (n, answer) in answers.iter().enumerate() {
        assert_eq!(answer.status, if n % 4 == 0 { 502 } else { 200 }, "call {n}: {answer}");
    }
}

#[test]
#[ignore = "needs Python"]
fn code_may_load_for_as_long_as_its_action_may_run() {
    let mesh = Mesh::of(1);
    let code = "import os, time\nleft = int(os.environ['__OW_DEADLINE']) / 1000 - time.time()\ndef main(args):\n  \
                return {'left': int(left)}\n";
    let exec = json!({"kind": "python:3", "code": code, "binary": false});
    mesh[1].create("loads", &json!({"exec": exec, "limits": {"timeout": 200_000}}));
    let left = mesh[1].run("loads", &json!({})).number("left");
    assert!((150..=200).contains(&left), "{left} s");
}

/// Two nodes, the second one without room for a container.
fn mesh_with_room_at_first() -> Mesh {
    Plan::nodes(2).memory_of(2, "128MiB").start()
}

fn create(agent: &Agent, name: &str, kind: &str, code: &str, concurrency: u32) {
    let exec = json!({"kind": kind, "code": code, "binary": false});
    agent.create(name, &json!({"exec": exec, "limits": {"memory": 256, "concurrency": concurrency}}));
}

#[test]
#[ignore = "needs Python"]
fn a_cold_call_begins_in_its_record_with_the_initialisation_that_it_waited_for() {
    let mesh = Mesh::of(1);
    let before = u64::try_from(UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap();
    create(&mesh[1], "loads", "python:3", "import time\ntime.sleep(0.3)\ndef main(args):\n  return {}\n", 1);
    let record = mesh[1].run("loads", &json!({})).record;
    let [start, end, duration] = ["start", "end", "duration"].map(|name| record[name].as_u64().unwrap());
    let init = annotation(&record, "initTime").as_u64().unwrap();
    assert!(start >= before && end - start == duration && duration >= init && init >= 300, "{record}");
}
