//! Projects run as they would by themselves, or are told what they lack.

use std::net::TcpListener;

use serde_json::json;

use super::User;
use crate::support::{Mesh, container_path, expect_words, until};

/// Each connects while it loads, and tells whether it has seen the connection's end. That takes it some work.
const CLIENTS: [(&str, &str); 3] = [
    (
        "events.js",
        "let heard = false;
const later = (turns) => (turns ? setImmediate(later, turns - 1) : (heard = true));
require('net').connect(+process.env.SERVER, '127.0.0.1').resume().on('close', () => later(20));
exports.main = () => ({ heard });",
    ),
    (
        "tasks.py",
        "import asyncio, os
async def watch():
    await reader.read()
    for _ in range(50): await asyncio.sleep(0)
loop = asyncio.new_event_loop()
reader, writer = loop.run_until_complete(asyncio.open_connection('127.0.0.1', os.environ['SERVER']))
task = loop.create_task(watch())
async def main(args): return {'heard': task.done()}",
    ),
    (
        "threads.py",
        "import hashlib, os, socket, threading
connection = socket.create_connection(('127.0.0.1', os.environ['SERVER']))
thread = threading.Thread(target=lambda: hashlib.md5(connection.recv(1) + bytes(1 << 20)))
thread.start()
def main(args): return {'heard': not thread.is_alive()}",
    ),
];

#[test]
#[ignore = "needs Python and Node.js"]
fn a_resumed_function_has_heard_of_a_connection_that_was_closed_in_its_pause() {
    let mesh = Mesh::of(1);
    let (user, server) = (User::of(&mesh), TcpListener::bind("127.0.0.1:0").unwrap());
    for (file, code) in CLIENTS {
        user.saves(file, code);
        user.types(0, &format!("embermesh deploy {file} --env SERVER {}", server.local_addr().unwrap().port()));
        let (name, (connection, _)) = (file.split_once('.').unwrap().0, server.accept().unwrap());
        let before = mesh[1].run(name, &json!({}));
        assert_eq!(before.result["heard"], false);
        pause(&mesh, name);
        drop(connection);
        assert_eq!(mesh[1].run(name, &json!({})).result["heard"], true, "{file}");
    }
}

#[test]
#[ignore = "needs Python"]
fn a_function_whose_thread_never_sleeps_is_resumed_all_the_same() {
    let mesh = Mesh::of(1);
    let code = "import itertools, threading
def spin():
    while True: pass
threading.Thread(target=spin).start()
calls = itertools.count(1)
def main(args): return {'calls': next(calls)}";
    mesh[1].create("busy", &json!({"exec": {"kind": "python:3", "code": code}}));
    mesh[1].run("busy", &json!({}));
    pause(&mesh, "busy");
    assert_eq!(mesh[1].run("busy", &json!({})).number("calls"), 2);
}

fn pause(mesh: &Mesh, action: &str) {
    let is_its = |container: &serde_json::Value| container["action"].as_str().unwrap().ends_with(action);
    let container = || mesh[1].containers().into_iter().find(is_its).unwrap();
    mesh[1].post(&container_path(container()["container_id"].as_str().unwrap(), "pause"), &json!({})).expect(200);
    until("it is paused", || container()["state"] == "paused");
}

#[test]
#[ignore = "needs Python"]
fn variables_of_packages_and_secrets_are_there_at_the_start_of_the_interpreter_and_of_nothing_above_it() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves(
        "f/main.py",
        "import sys, time
def main(args):
    proxy = open('/proc/self/stat').read().split()[3]
    return [time.tzname[0], sys.flags.optimize, ['LD_BIND_NOW' in open(f'/proc/{it}/environ').read() for it in ('self', proxy)]]",
    );
    let zone = json!({"parameters": [{"key": "TZ", "value": "JST-9", "init": true}]});
    mesh[1].put("/api/v1/namespaces/_/packages/p", &zone).expect(200);
    user.types(0, "printf 2 | embermesh secret set PYTHONOPTIMIZE");
    user.types(0, "embermesh deploy f --name p/f --secret PYTHONOPTIMIZE --env LD_BIND_NOW 1");
    assert_eq!(mesh[1].run("p/f", &json!({})).result, json!(["JST", 2, [true, false]]));
}

#[test]
#[ignore = "needs Python and Node.js"]
fn main_py_is_the_entry_only_of_a_folder_that_has_no_other() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    for (name, file, code) in [
        ("a", "main.py", "def main(args): return ['main.py']"),
        ("b", "index.js", "exports.main = () => ['index.js']"),
        ("c", "__main__.py", "def main(args): return ['__main__.py']"),
    ] {
        user.saves(&format!("f/{file}"), code);
        user.types(0, &format!("embermesh deploy f --name {name}"));
        assert_eq!(mesh[1].run(name, &json!({})).result, json!([file]));
    }
    user.types(0, "rm f/__main__.py && mv f/index.js f/app.js && embermesh action update b f --main app.main");
    assert_eq!(mesh[1].run("b", &json!({})).result, json!(["index.js"]));
}

#[test]
#[ignore = "needs Python"]
fn a_server_is_refused_with_the_line_that_deploys_it_and_then_has_the_paths_of_its_pth_files() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    let server = "import os, http.server as h
if 'PORT' in os.environ: import local; assert os.environ['CUSTOMIZED']
h.HTTPServer(('127.0.0.1', int(os.getenv('PORT', 0))), h.SimpleHTTPRequestHandler).serve_forever()";
    user.saves("my site/main.py", server);
    user.saves("my site/local.pth", "src\n");
    user.saves("my site/src/local.py", "");
    user.saves("my site/sitecustomize.py", "import os; os.environ['CUSTOMIZED'] = '1'");
    let line = "embermesh deploy 'my site' --run 'python3 main.py'";
    for given in ["'my site'", "'my site/main.py'"] {
        expect_words(&user.types(1, &format!("embermesh deploy {given}")), &[&format!("\n{line}\n")]);
    }
    user.types(0, &format!("{line} --name site"));
}

#[test]
fn a_folder_without_an_entry_is_told_what_its_files_suggest() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves("a/lambda_function.py", "def lambda_handler(event, context): return {}");
    user.saves("b/app.py", "");
    user.saves("c/server.js", "");
    user.saves("c/package.json", "{}");
    for (folder, advice) in
        [("a", "return lambda_handler(args, None)"), ("b", "app:app'"), ("c", "--run 'node server.js'")]
    {
        expect_words(&user.types(0, &format!("! embermesh deploy {folder}")), &[advice]);
    }
}
