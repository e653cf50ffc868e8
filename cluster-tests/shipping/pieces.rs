//! How nodes take, copy and remove bundles. Nothing runs here, so the pieces need not make an archive.

mod copies;
mod room;
mod uploads;

use std::fs;
use std::ops::Range;
use std::path::PathBuf;

use embermesh_core::NodeId;
use embermesh_core::copies::in_order;
use serde_json::{Value, json};

use crate::support::Agent;
use crate::support::api::{Answer, action_path, text};

const GUEST: &str = "/mesh/v1/namespaces/guest";
/// More than one chunk between peers.
const PIECE_BYTES: usize = 200_000;

/// A bundle, by the numbers of its pieces.
type Pieces = Range<u8>;

fn content(piece: u8) -> Vec<u8> {
    vec![piece; PIECE_BYTES]
}

fn hash(piece: u8) -> String {
    blake3::hash(&content(piece)).to_string()
}

fn manifest(pieces: Pieces) -> Value {
    json!({"layers": [Vec::from_iter(pieces.map(|piece| json!({"hash": hash(piece), "bytes": PIECE_BYTES})))]})
}

fn announce(at: &Agent, pieces: Pieces) -> Answer {
    at.post(&format!("{GUEST}/bundles"), &manifest(pieces))
}

#[track_caller]
fn missing(at: &Agent, pieces: Pieces) -> Vec<u8> {
    let upload = announce(at, pieces.clone()).expect(200);
    pieces.filter(|piece| upload["missing"].as_array().unwrap().contains(&json!(hash(*piece)))).collect()
}

fn send(at: &Agent, piece: u8) -> Answer {
    at.call("PUT", &format!("{GUEST}/pieces/{}", hash(piece)), &content(piece))
}

/// Returns the bundle's hash.
#[track_caller]
fn upload(at: &Agent, pieces: Pieces) -> String {
    for piece in missing(at, pieces.clone()) {
        send(at, piece).expect(204);
    }
    text(&announce(at, pieces).expect(200), "bundle")
}

/// A node without peers refuses a runtime that it lacks, and a service needs none.
fn action(bundle: &str) -> Value {
    json!({"exec": {"kind": "service", "service": {"run": "true"}, "bundle": bundle}})
}

fn update(at: &Agent, name: &str, change: &Value) -> Answer {
    at.put(&format!("{}?overwrite=true", action_path(name)), change)
}

#[track_caller]
fn publish(at: &Agent, name: &str, pieces: Pieces) -> Value {
    update(at, name, &action(&upload(at, pieces))).expect(200)
}

fn roll_back(at: &Agent, name: &str, to: &str) -> Answer {
    at.post(&format!("{GUEST}/rollback/{name}"), &json!({"to": to, "force": true}))
}

fn folder(at: &Agent) -> PathBuf {
    at.data_dir().join("bundles").join(blake3::hash(b"guest").to_string())
}

/// Its name once it is durable.
fn file(at: &Agent, piece: u8) -> PathBuf {
    folder(at).join(hash(piece))
}

fn has(at: &Agent, mut pieces: Pieces) -> bool {
    pieces.all(|piece| fs::read(file(at, piece)).is_ok_and(|found| found == content(piece)))
}

/// How many pieces it has, durable or not.
fn stored(at: &Agent) -> usize {
    let files = fs::read_dir(folder(at)).into_iter().flatten().flatten();
    files.filter(|file| file.metadata().is_ok_and(|found| found.len() == PIECE_BYTES as u64)).count()
}

/// The numbers of four nodes: the action's depots, and then the other.
fn by_rank(action: &str) -> [usize; 4] {
    let nodes = ["n1", "n2", "n3", "n4"].map(NodeId::new);
    let order = in_order(&format!("guest/{action}"), &nodes);
    std::array::from_fn(|rank| order[rank].as_str()[1..].parse().unwrap())
}
