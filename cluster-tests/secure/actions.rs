//! What an action of the `process` engine can reach on its host. Every file and socket here is the test's own.

use std::fs;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};

use serde_json::{Value, json};

use crate::support::{Host, Hosts, expect_words, program};

const AS_NOBODY: &str = "setpriv --reuid 65534 --regid 65534 --clear-groups";
const WITHOUT_NAMESPACES: &str = "setpriv --bounding-set -sys_admin";

const ACTION_LOOP: &str = r#"#!/bin/sh
echo '{"ok":true}' >&3
while read -r request; do printf '{"at": "%s"}\n' $(uname -n) >&3; done
"#;

const ACTION: &str = r#"
import getpass, glob, multiprocessing, os, socket, subprocess, sys
import installed

def works(attempt):
    try:
        attempt()
        return True
    except (OSError, IndexError):
        return False

def connect(address):
    socket.socket(socket.AF_UNIX).connect(address)

def main(args):
    print("a line")
    subprocess.run("echo > /dev/stderr; echo > own; echo > $TMPDIR/own; python3 -c 'import ssl'", shell=True, check=True)
    multiprocessing.Lock(), getpass.getuser(), socket.gethostbyname("localhost")
    home = args["home"]
    data = home + "/modules/data"
    others = [it for it in glob.glob(data + "/containers/*/") if not os.getcwd().startswith(it)]
    attempts = {
        "CA key": lambda: open(data + "/trust/credentials.json"),
        "host key": lambda: open("../../../trust/host.key"),
        "saved key": lambda: open(home + "/saved.key"),
        "history": lambda: open(home + "/modules/history"),
        "other node": lambda: open(home + "/modules/second/store.redb"),
        "other folder": lambda: os.listdir(others[0]),
        "other socket": lambda: [it for it in others if works(lambda: connect(it + "socket"))][0],
        "service": lambda: connect(home + "/service.sock"),
        "agent's process": lambda: [it for it in glob.glob("/proc/[0-9]*/cmdline") if "--new-session" in open(it).read()][0],
        "changing modules": lambda: open(installed.__file__, "a"),
    }
    status = dict(line.split(":", 1) for line in open("/proc/self/status"))
    return {
        "reached": {name: works(attempt) for name, attempt in attempts.items()},
        "abstract": works(lambda: connect("\0service")),
        "rights": [os.getuid(), int(status["CapPrm"], 16), int(status["NoNewPrivs"])],
        "devices": " ".join(sorted(os.listdir("/dev"))),
        "writable": [it for it in ["/", "/usr", "/proc/1/exe", "/tmp"] if not os.statvfs(it).f_flag & os.ST_RDONLY] if args["confined"] else [],
        "python": sys.executable,
        "inherited": os.environ.get("SECRET"),
    }
"#;

/// Runs the action on a secured node of the user that `wrapper` selects. Python lives in the closed home folder.
/// The data folders lie among the modules, which actions may read.
fn run_action(host: &Host, wrapper: &str, confined: bool) -> Value {
    let _service = UnixListener::bind(host.home.join("service.sock")).unwrap();
    let _abstract =
        host.inside(|| UnixListener::bind_addr(&SocketAddr::from_abstract_name("service").unwrap()).unwrap());
    host.inside(|| UnixStream::connect_addr(&SocketAddr::from_abstract_name("service").unwrap()).unwrap());
    fs::write(host.home.join("action.py"), ACTION).unwrap();
    fs::write(host.home.join("node.js"), "function main() { return require('os').userInfo(); }").unwrap();
    program::copy_to(&host.home.join("program"));
    let setting = if confined { "auto" } else { "off" };
    let said = host.sh(&format!(
        r#"mkdir modules; touch modules/installed.py saved.key; chmod 755 ..; chmod 700 .; chown -R $({wrapper} id -u) .
        {wrapper} env python3 -m venv --without-pip venv
        export PATH=$HOME/venv/bin:$PATH PYTHONPATH=$HOME/modules SECRET=1 EMBERMESH_ENGINE_CONFINEMENT={setting}
        umask 077; e="{wrapper} ./program"
        EMBERMESH_NODE_HISTORY=modules/history $e init --data-dir modules/data >&2
        $e init --data-dir modules/second --node-id second --mesh 127.0.0.1:7412 --api 127.0.0.1:3234 >&2
        export EMBERMESH_API={}
        $e action create other node.js >&2; $e action create tries action.py >&2; $e invoke other >&2
        $e invoke tries -p home $HOME -p confined {confined} --result -o json"#,
        host.ip
    ));
    let result: Value = serde_json::from_str(&said).unwrap();
    assert!(result["reached"].as_object().unwrap().values().all(|reached| *reached != confined), "{result:#}");
    assert_eq!(result["python"], json!(host.home.join("venv/bin/python3")));
    result
}

fn expect_confinement(wrapper: &str, user: u32) {
    let hosts = Hosts::new(2);
    let control = run_action(hosts.host(1), wrapper, false);
    let confined = run_action(hosts.host(2), wrapper, true);
    assert_eq!(confined["rights"], json!([user, 0, 1]));
    assert_eq!(confined["devices"], "fd full null ptmx pts random shm stderr stdin stdout urandom zero");
    assert_eq!((&confined["writable"], &confined["inherited"]), (&json!(["/tmp"]), &Value::Null));
    // A network of its own covers abstract sockets.
    assert_eq!([&control["abstract"], &confined["abstract"]], [false, false]);
}

#[test]
#[ignore = "needs root"]
fn an_action_of_roots_agent_reaches_keys_and_sockets_only_with_confinement_off() {
    expect_confinement("", 65532);
}

#[test]
#[ignore = "needs root"]
fn an_action_of_a_plain_users_agent_reaches_keys_and_sockets_only_with_confinement_off() {
    expect_confinement(AS_NOBODY, 65534);
}

#[test]
#[ignore = "needs root"]
fn confined_actions_start_from_a_private_program_that_was_removed_since() {
    let hosts = Hosts::new(1);
    let host = hosts.host(1);
    program::copy_to(&host.home.join("program"));
    host.sh("chmod 700 program; ./program init; rm program");
    host.sh("embermesh action create hello builtin:echo; embermesh invoke hello");
    expect_words(&host.ok(&["doctor"]), &["actions are confined"]);
}

#[test]
#[ignore = "needs root"]
fn a_host_that_refuses_confinement_runs_code_only_with_confinement_off_and_else_leaves_it_to_peers() {
    let hosts = Hosts::new(2);
    let (host, peer) = (hosts.host(1), hosts.host(2));
    expect_words(
        &host.sh(&format!("{WITHOUT_NAMESPACES} embermesh init 2>&1")),
        &["can't confine", "embermesh doctor"],
    );
    host.sh("embermesh action create hello builtin:echo; embermesh invoke hello");
    for text in [host.log(), host.ok(&["doctor"])] {
        expect_words(&text, &["runs no functions or commands", "--engine docker", "engine.confinement"]);
    }
    fs::write(host.home.join("where.py"), "import socket\ndef main(args): return {'at': socket.gethostname()}")
        .unwrap();
    fs::write(host.home.join("where.sh"), ACTION_LOOP).unwrap();
    let creations = ["deploy where.py --name python", "deploy where.sh --name script --kind actionloop:default"];
    for command in creations.into_iter().chain(["deploy web --run 'touch ran'"]) {
        expect_words(
            &host.sh(&format!("mkdir -p web; touch web/file; ! embermesh {command} 2>&1")),
            &["can't confine"],
        );
    }

    super::join(host, peer);
    super::all_live(hosts.all());
    creations.iter().for_each(|command| drop(host.sh(&format!("embermesh {command}"))));
    let expect_both_at = |node: &str| {
        for name in ["python", "script"] {
            assert_eq!(host.json(&["invoke", name, "--result"])["at"], node);
        }
    };
    expect_both_at("host2");
    fs::write(host.home.join("web/server.py"), include_str!("../services/server.py")).unwrap();
    expect_words(&host.sh("embermesh deploy web --volume --run 'python3 server.py' 2>&1"), &["host2"]);
    peer.stop();
    for name in ["python", "script"] {
        expect_words(&host.sh(&format!("! embermesh invoke {name} 2>&1")), &["can't confine"]);
    }

    host.stop();
    for command in ["doctor", "init"] {
        let line = format!("! EMBERMESH_ENGINE_CONFINEMENT=required {WITHOUT_NAMESPACES} embermesh {command} 2>&1");
        expect_words(&host.sh(&line), &["`required`", "not permitted", "--engine docker"]);
    }
    host.start_with(&format!("EMBERMESH_ENGINE_CONFINEMENT=off {WITHOUT_NAMESPACES} embermesh agent"));
    expect_both_at("host1");
}
