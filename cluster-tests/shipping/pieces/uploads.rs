//! The routes for manifests and pieces, and the actions that name a bundle.

use super::*;
use crate::support::{Mesh, at_once, expect_words};

#[test]
fn an_upload_goes_on_after_a_crash_and_repeats_only_what_that_has_damaged() {
    let mut mesh = Mesh::of(1);
    let bundle = text(&announce(&mesh[1], 0..4).expect(200), "bundle");
    at_once(9, |n| send(&mesh[1], n as u8 % 3).expect(204));
    expect_words(&update(&mesh[1], "a", &action(&bundle)).refusal(424), &["not complete", "deploy the code again"]);
    mesh.agent(1).kill();
    fs::write(file(&mesh[1], 1).with_extension("new"), content(0)).unwrap();
    fs::write(file(&mesh[1], 9), content(9)).unwrap();
    mesh.agent(1).restart();
    assert_eq!(missing(&mesh[1], 0..4), [1, 3]);
    assert_eq!(publish(&mesh[1], "a", 0..4)["exec"]["bundle_bytes"], 4 * PIECE_BYTES);
    assert!(has(&mesh[1], 0..4) && stored(&mesh[1]) == 4);
}

#[test]
fn an_update_without_code_keeps_the_bundle_and_a_rollback_brings_it_back() {
    let mesh = Mesh::of(2);
    let exec = json!({"kind": "python:3", "bundle": upload(&mesh[1], 0..2), "bundle_bytes": 1});
    let first = update(&mesh[1], "a", &json!({"exec": exec})).expect(200)["exec"].take();
    assert_eq!(first["bundle_bytes"], 2 * PIECE_BYTES);
    for change in [json!({"limits": {"memory": 128}}), json!({"exec": {"kind": "python:3"}}), json!({"exec": first})] {
        assert_eq!(update(&mesh[2], "a", &change).expect(200)["exec"], first);
    }
    let small = update(&mesh[2], "a", &json!({"exec": {"code": "def main(a): return a"}})).expect(200);
    assert_eq!(small["exec"]["bundle"], Value::Null);
    assert_eq!(roll_back(&mesh[1], "a", "0.0.2").expect(200)["changes"], json!(["code"]));
    assert_eq!(mesh[1].get(&action_path("a")).expect(200)["exec"], first);
}

#[test]
fn a_hash_gives_nothing_of_another_namespace() {
    let mesh = Mesh::of(2);
    let bundle = text(&publish(&mesh[1], "a", 0..1)["exec"], "bundle");
    let (at, other) = (&mesh[2], "/mesh/v1/namespaces/other");
    let unknown = at.get(&format!("{other}/pieces/{}", hash(9))).refusal(404);
    for path in [format!("bundles/{bundle}"), format!("pieces/{}", hash(0))] {
        assert_eq!(at.get(&format!("{GUEST}/{path}")).status, 200);
        assert_eq!(at.get(&format!("{other}/{path}")).refusal(404), unknown);
    }
    assert_eq!(at.post(&format!("{other}/bundles"), &manifest(0..1)).expect(200)["missing"], json!([hash(0)]));
    at.put("/api/v1/namespaces/other/actions/a", &action(&bundle)).refusal(424);
}

#[test]
fn bad_manifests_pieces_and_references_are_refused_with_their_cause() {
    let mesh = Mesh::of(1);
    let (at, piece) = (&mesh[1], |hash: &str, bytes: u64| json!({"hash": hash, "bytes": bytes}));
    expect_words(&send(at, 0).refusal(404), &["POST the manifest"]);
    let bundle = upload(at, 0..1);
    for (layers, cause) in [
        (json!(3), "column"),
        (json!([[]]), "needs a piece"),
        (json!([[piece("../a", 1)]]), "no code hash"),
        (json!([[piece(&hash(1), u64::MAX)]]), "cut pieces"),
        (json!([[piece(&hash(1), 1), piece(&hash(1), 2)]]), "two sizes"),
        (json!([[piece(&hash(0), 1)]]), "another size"),
        (json!([Vec::from_iter((0..300).map(|n| piece(&format!("{n:064}"), 1)))]), "cut larger"),
    ] {
        expect_words(&at.post(&format!("{GUEST}/bundles"), &json!({"layers": layers})).refusal(400), &[cause]);
    }
    let wrong = at.call("PUT", &format!("{GUEST}/pieces/{}", hash(0)), &content(1));
    expect_words(&wrong.refusal(400), &["does not match"]);
    for (exec, cause) in [
        (json!({"kind": "python:3", "bundle": "../a"}), "no code hash"),
        (json!({"kind": "python:3", "bundle": bundle, "code": "a"}), "leave one out"),
        (json!({"kind": "native:1", "bundle": bundle}), "limits.code_max"),
        (json!({"kind": "blackbox", "image_bundle": bundle}), "exec.image_id"),
    ] {
        expect_words(&update(at, "a", &json!({"exec": exec})).refusal(400), &[cause]);
    }
    assert_eq!(at.get(&format!("{GUEST}/pieces/{}", hash(0))).body, content(0));
}
