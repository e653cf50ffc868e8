//! What must not bring a node down: each sort of bad input gets an answer that tells the cause, the value and
//! what to try, and the node goes on.

mod actions;
mod folders;
mod network;
mod peers;
mod requests;
mod starts;

use serde_json::json;

use crate::support::{Mesh, expect_words};

/// The node serves as before.
#[track_caller]
fn expect_it_serves(mesh: &Mesh) {
    let name = "still-there";
    let path = format!("{}?overwrite=true", crate::support::api::action_path(name));
    mesh[1].put(&path, &json!({"exec": {"kind": "builtin:1", "main": "echo"}, "limits": {"memory": 128}})).expect(200);
    assert_eq!(mesh[1].run(name, &json!({"n": 7})).result["echo"], json!({"n": 7}));
    let log = mesh[1].log();
    assert!(!log.contains("panicked"), "{log}");
}
