//! Photos and PDFs: large parameters, results and web bodies.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::{Value, json};
use socket2::SockRef;

use super::http::gzip;
use super::web_client::{exchange, request};
use crate::support::api::{action_path, blocking};
use crate::support::{Api, Gate, Mesh, Plan, SOON, at_once, expect_words, until};

const MIB: usize = 1 << 20;
const PNG: &str = "Content-Type: image/png";

/// Only the first node has room for a container of 256 MB, so the second calls over leases.
fn owner_and_holder(plan: Plan) -> Mesh {
    plan.memory_of(1, "2GiB").memory_of(2, "128MiB").start()
}

fn web_action(kind: &str, code: &str, memory: u32) -> Value {
    let annotations = json!([{"key": "web-export", "value": true}]);
    json!({"exec": {"kind": kind, "code": code}, "limits": {"memory": memory}, "annotations": annotations})
}

fn web_path(name: &str) -> String {
    format!("/api/v1/web/guest/default/{name}")
}

fn parameters(bytes: usize) -> Value {
    json!({"x": "x".repeat(bytes - r#"{"x":""}"#.len())})
}

/// Sends a head that announces a body, and no body.
fn announce(api: &Api, path: &str, bytes: usize) -> (u16, String) {
    let head = format!("POST {path} HTTP/1.1\r\nHost: localhost\r\n{PNG}\r\nContent-Length: {bytes}\r\n\r\n");
    let response = exchange(api, head.as_bytes());
    (response.status, String::from_utf8(response.body).unwrap())
}

fn returns_photos(mesh: &Mesh, name: &str, bytes: usize) {
    let photo = (0..=250).collect::<Vec<u8>>().repeat(bytes / 250)[..bytes].to_vec();
    for node in [1, 2] {
        let response = request(&mesh[node], "POST", &web_path(name), &[PNG], &photo);
        let shown = String::from_utf8_lossy(&response.body[..response.body.len().min(500)]);
        assert!(response.body == photo, "{name} at node {node}: {} {shown}", response.status);
    }
    let (status, refusal) = announce(&mesh[2], &web_path(name), bytes + 1);
    assert_eq!(status, 413);
    expect_words(&refusal, &[&format!("{} > {bytes} bytes", bytes + 1), "`limits.payload_max`"]);
}

const PYTHON: &str = "def main(a): return {'headers': {'content-type': 'image/png'}, 'body': a['__ow_body']}";
const NODE_JS: &str = "function main(a) { return {headers: {'content-type': 'image/png'}, body: a.__ow_body}; }";

#[test]
#[ignore = "needs Python and Node.js"]
fn a_photo_of_8_mib_goes_to_a_function_of_default_size_and_back_locally_and_over_a_lease() {
    let mesh = owner_and_holder(Plan::nodes(2));
    for (name, kind, code) in [("python", "python:3", PYTHON), ("node", "nodejs:default", NODE_JS)] {
        mesh[1].create(name, &web_action(kind, code, 256));
        returns_photos(&mesh, name, 8 * MIB);
    }
    mesh[1].create("length", &web_action("python:3", "def main(a): return {'n': len(a['__ow_body'])}", 256));
    let packed = ["Content-Type: text/plain", "Content-Encoding: gzip"];
    let unpacked = request(&mesh[2], "POST", &web_path("length.json"), &packed, &gzip(&vec![1; 2 * MIB]));
    assert_eq!(unpacked.json(), json!({"n": 2 * MIB}), "in JSON this text is six times as long");
}

#[test]
#[ignore = "needs Python"]
fn the_highest_setting_lets_32_mib_pass() {
    let mesh = owner_and_holder(Plan::nodes(2).set("EMBERMESH_LIMITS_PAYLOAD_MAX", "32MiB"));
    mesh[1].create("python", &web_action("python:3", PYTHON, 512));
    returns_photos(&mesh, "python", 32 * MIB);
}

#[test]
fn parameters_and_results_have_room_for_base64_and_beyond_it_the_error_names_the_setting() {
    let mesh = owner_and_holder(Plan::nodes(2));
    for (name, main) in [("echo", "echo"), ("big", "fail")] {
        mesh[1].create(name, &json!({"exec": {"kind": "builtin", "main": main}}));
    }
    let photo = parameters(8 * MIB / 3 * 4 + 1000);
    for node in [1, 2] {
        assert!(mesh[node].run("echo", &photo).result["echo"] == photo);
        let (status, refusal) = announce(&mesh[node], &blocking("echo"), 11 * MIB + 1);
        assert_eq!(status, 413);
        expect_words(&refusal, &["the parameters", "11534337 bytes", "11534336 are allowed", "`limits.payload_max`"]);

        // Small parameters travel with a Reserve or as a frame, and their large result does not.
        for _ in 0..3 {
            let ran = mesh[node].run("big", &json!({"how": "big", "bytes": 2 * MIB}));
            assert_eq!(ran.text("big").len(), 2 * MIB);
        }
        let ran = mesh[node].invoke("big", &json!({"how": "big", "bytes": 11 * MIB}));
        assert_eq!((ran.status, &ran.record["response"]["status"]), (502, &json!("application error")));
        expect_words(ran.error(), &["exceeded the allowed length of 11534336 bytes", "`limits.payload_max`"]);
    }
}

#[test]
fn a_large_call_that_was_accepted_has_its_record_on_a_second_node() {
    let mut mesh =
        Plan::nodes(3).set("EMBERMESH_JOURNAL_COPIES", "2").set("EMBERMESH_LIMITS_PAYLOAD_MAX", "16MiB").start();
    mesh[1].create_builtin("echo", "echo", 1);
    let large = parameters(17 * MIB);
    let accepted = mesh[1].post(&action_path("echo"), &large).expect(202);
    let id = accepted["activationId"].as_str().unwrap();
    mesh[1].record(id);
    mesh.agent(1).kill();
    assert!(mesh[2].record(id)["response"]["result"]["echo"] == large);
}

/// Announces 2 MiB for `echo`.
fn ask_for_room(api: &Api) -> TcpStream {
    let mut stream = TcpStream::connect(api.0).unwrap();
    let length = format!("Content-Length: {}\r\nExpect: 100-continue", 2 * MIB);
    write!(stream, "POST {} HTTP/1.1\r\nHost: localhost\r\n{length}\r\n\r\n", blocking("echo")).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    stream
}

fn is_invited(mut stream: &TcpStream) -> bool {
    let mut answer = [0; 12];
    stream.read_exact(&mut answer).is_ok() && answer == *b"HTTP/1.1 100"
}

/// A large call that still waits after a later, small one has ended.
fn wait_for_room(api: &Api) -> TcpStream {
    let stream = ask_for_room(api);
    api.run("echo", &json!({}));
    stream.set_nonblocking(true).unwrap();
    assert!(!is_invited(&stream));
    stream.set_nonblocking(false).unwrap();
    stream
}

#[test]
fn a_large_run_keeps_its_room_after_its_caller_has_left() {
    let mesh = Plan::nodes(1).set("EMBERMESH_PROTOCOL_QUEUE_BYTES", "8MiB").start();
    mesh[1].create_builtin("echo", "echo", 1);
    let gate = Gate::of(&mesh, "gated", json!({}));
    gate.shut();
    let caller = mesh[1].send("POST", &blocking("gated"), parameters(MIB + 1).to_string().as_bytes()).unwrap();
    until("the run begins", || mesh[1].containers().iter().any(|container| container["busy"] == 1));
    // A reset tells the agent at once.
    SockRef::from(&caller).set_linger(Some(Duration::ZERO)).unwrap();
    drop(caller);
    let next = wait_for_room(&mesh[1]);
    gate.open();
    assert!(is_invited(&next));
}

#[test]
fn large_calls_wait_unread_for_their_room_while_small_ones_pass() {
    let mesh = Plan::nodes(1).set("EMBERMESH_PROTOCOL_QUEUE_BYTES", "8MiB").start();
    mesh[1].create_builtin("echo", "echo", 1);
    let large = parameters(2 * MIB);
    let first = ask_for_room(&mesh[1]);
    assert!(is_invited(&first));
    let second = wait_for_room(&mesh[1]);
    drop(first);
    assert!(is_invited(&second));
    drop(second);
    // Together they are twice the queue.
    at_once(8, |_| assert!(mesh[1].run("echo", &large).result["echo"] == large));
}
