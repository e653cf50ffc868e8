//! The runtime images that deploy/images makes.

use embermesh_host::clock::wall_ms;
use embermesh_host::data_dir::DataDir;
use embermesh_node::config::NodeConfig;
use embermesh_node::security::api_keys;
use embermesh_node::security::trust::TokenTerms;
use embermesh_node::security::trust::enrol::Enrolment;
use serde_json::{Value, json};

use super::engine::{DockerMesh, Image};
use crate::support::{Agent, Start as _, expect_words, soon, until};

/// What compiled wheels take from the system.
const SYSTEM: &str = "
import ctypes.util, glob, locale, multiprocessing, os, socket, ssl, sys, zoneinfo
def main(args):
    for name in 'stdc++', 'gcc_s', 'pthread', 'dl', 'rt', 'util', 'resolv', 'z':
        ctypes.CDLL(ctypes.util.find_library(name) or name)
    for module in glob.glob(os.path.dirname(os.__file__) + '/lib-dynload/*.so'):
        ctypes.CDLL(module)
    assert ssl.create_default_context().get_ca_certs()
    assert socket.getaddrinfo('localhost', 80) and zoneinfo.ZoneInfo('Asia/Tokyo') and multiprocessing.Lock()
    locale.setlocale(locale.LC_ALL, '')
    return {'shm_mb': os.statvfs('/dev/shm').f_blocks * os.statvfs('/dev/shm').f_frsize >> 20}
";

#[test]
#[ignore = "needs Docker, Python and Node.js"]
fn python_and_nodejs_actions_run_in_images_made_of_this_hosts_interpreters() {
    let python = Image::build("python.sh", "python", &[]);
    let nodejs = Image::build("nodejs.sh", "nodejs", &[]);
    let mesh = DockerMesh::with_images(&[("python", &python), ("nodejs", &nodejs)]);
    let source = "import json, os, ssl, sqlite3\ndef main(args):\n    print('from python')\n    return {'uid': os.getuid(), 'n': args['n'], 'at': os.environ['__EMBERMESH_CONTAINER']}\n";
    mesh[1].create("py", &json!({"exec": {"kind": "python:3", "code": source, "binary": false}}));
    let source = "const crypto = require('crypto');\nexports.main = async ({ n }) => { console.log('from node'); return { uid: process.getuid(), n, at: process.env.__EMBERMESH_CONTAINER }; };";
    mesh[1].create("js", &json!({"exec": {"kind": "nodejs:20", "code": source, "binary": false}}));
    for name in ["py", "js"] {
        // Lines that Docker is slow to hand over are left out of a record.
        soon("a run's line is in its record", || {
            let ran = mesh[1].run(name, &json!({"n": 7}));
            assert_eq!((ran.number("uid"), ran.number("n")), (65532, 7));
            assert_eq!(mesh.docker.state(ran.text("at")).as_deref(), Some("running"));
            let record = mesh[1].record(&ran.activation_id);
            record["logs"][0].as_str()?.contains("stdout: from ").then_some(())
        });
    }
    mesh[1].create("system", &json!({"exec": {"kind": "python:3", "code": SYSTEM}, "limits": {"memory": 128}}));
    assert_eq!(mesh[1].run("system", &json!({})).number("shm_mb"), 128);
    let source = "exports.main = () => require('events').once(require('net').connect(5432, '127.0.0.1'), 'connect');";
    mesh[1].create("js-database", &json!({"exec": {"kind": "nodejs:20", "code": source}}));
    expect_words(&mesh[1].invoke("js-database", &json!({})).result.to_string(), &["ECONNREFUSED", "docker.outbound"]);
    for (name, compiled) in [("first", false), ("second", true)] {
        mesh[1].create(name, &crate::openwhisk::archives::with_module());
        assert_eq!(mesh[1].run(name, &json!({})).result, json!([compiled, "packed", "own"]));
    }
    crate::shipping::unpacking::expect_shared_layers(&mesh[1]);
}

#[test]
#[ignore = "needs Docker and Python"]
fn an_action_with_an_api_key_calls_back_without_a_network_also_after_its_adoption_and_in_a_secured_mesh() {
    let python = Image::build("python.sh", "python-api", &[]);
    let mut mesh = DockerMesh::with_images(&[("python", &python)]);
    let source = "
import os, requests
def main(args):
    status = lambda path, key=None: requests.get(os.environ['__OW_API_HOST'] + path, auth=key).status_code
    if 'path' in args:
        return {'without': status(args['path']), 'with': status(args['path'], tuple(os.environ['__OW_API_KEY'].split(':')))}
    return {'at': os.environ['__EMBERMESH_CONTAINER'], 'api': status('/api/v1/'), 'mesh': status('/mesh/v1/status')}
";
    for (name, has_key) in [("keyed", true), ("plain", false)] {
        let annotations = json!([{"key": "provide-api-key", "value": has_key}]);
        mesh[1].create(name, &json!({"exec": {"kind": "python:3", "code": source}, "annotations": annotations}));
    }
    until("a cell is ready", || mesh[1].status()["cells"] == 1);
    let cell = mesh[1].container_folders();
    let first = mesh[1].run("keyed", &json!({}));
    assert_eq!(cell, [first.text("at")]);
    until("the next cell is ready", || mesh[1].status()["cells"] == 1);
    assert_eq!((first.number("api"), first.number("mesh")), (200, 404));
    mesh.agent(1).kill_and_restart();
    until("the unbound cell is gone", || mesh.docker.containers().len() == 1);
    until("it is adopted", || mesh[1].containers()[0]["state"] != "adopting");
    assert_eq!(mesh[1].run("keyed", &json!({})).result, first.result);
    assert!(mesh[1].invoke("plain", &json!({})).error().contains("Connection refused"));

    restart_secured(mesh.agent(1));
    for (namespace, status) in [("_", 200), ("other", 403)] {
        let path = format!("path=/api/v1/namespaces/{namespace}/actions");
        let ran = mesh[1].cli(&["invoke", "keyed", "--result", "-p", &path]);
        let result = serde_json::from_slice::<Value>(&ran.stdout).ok();
        assert_eq!(result, Some(json!({"without": 401, "with": status})), "{ran:?}");
    }
    assert!(mesh[1].cli(&["leave"]).status.success());
    mesh.agent(1).expect_clean_end();
}

fn restart_secured(agent: &mut Agent) {
    agent.halt();
    let mut config = NodeConfig::default();
    (config.node.id, config.node.cluster) = (agent.id().to_owned(), agent.settings.cluster.clone());
    let folder = DataDir::open(agent.data_dir(), &config.node.id, &config.node.cluster).unwrap();
    let (keys, _) = api_keys::first(agent.id(), wall_ms()).unwrap();
    Enrolment { config: &config, folder: &folder, now_ms: wall_ms() }
        .init(keys, TokenTerms { uses: 1, ttl_ms: 1 })
        .unwrap();
    drop(folder);
    *agent = agent.settings.spawn();
    until("the secured node serves", || agent.cli(&["members"]).status.success());
}

#[test]
#[ignore = "needs Docker"]
fn a_script_runs_in_an_image_of_the_native_runtime_that_was_made_with_a_shell() {
    let native = Image::build("native.sh", "with-shell", &["/bin/sh", "/bin/sleep"]);
    let mesh = DockerMesh::with_images(&[("native", &native)]);
    let script = "#!/bin/sh\nwhile read -r line; do sleep 0.01; echo \"{\\\"at\\\":\\\"$__EMBERMESH_CONTAINER\\\"}\" >&3; done\n";
    mesh[1].create("script", &json!({"exec": {"kind": "actionloop:1", "code": script, "binary": false}}));
    mesh[1].create_builtin("own", "echo", 1);
    assert_eq!(mesh.docker.state(mesh[1].run("script", &json!({})).text("at")).as_deref(), Some("running"));
    assert_eq!(mesh.docker.state(mesh[1].run("own", &json!({})).container()).as_deref(), Some("running"));
}

#[test]
#[ignore = "needs Docker and Python"]
fn a_python_action_over_its_memory_is_ended_by_the_engine_and_the_next_one_is_served() {
    let python = Image::build("python.sh", "python-oom", &[]);
    let mesh = DockerMesh::with_images(&[("python", &python)]);
    let source = "def main(args):\n    eaten = bytearray(args['mb'] << 20)\n    return {'mb': len(eaten) >> 20}\n";
    mesh[1].create(
        "eats",
        &json!({"exec": {"kind": "python:3", "code": source, "binary": false}, "limits": {"memory": 128}}),
    );
    assert_eq!(mesh[1].run("eats", &json!({"mb": 20})).number("mb"), 20);
    let ran = mesh[1].invoke("eats", &json!({"mb": 500}));
    assert_eq!(ran.status, 502);
    let names_use = [" MB resident", " MB in use"].iter().any(|words| ran.error().contains(words));
    assert!(names_use && ran.error().contains("128 MB: raise it with --memory"), "{}", ran.error());
    until("the agent tells why", || mesh[1].log().contains("out of memory: over the limit of 128 MB"));
    assert_eq!(mesh[1].run("eats", &json!({"mb": 10})).number("mb"), 10);
}
