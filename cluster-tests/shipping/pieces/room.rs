//! Bundles stay within their bounds, and go when nothing needs them.

use super::*;
use crate::support::disk::Disk;
use crate::support::{Mesh, Place, Plan, Settings, Start as _, expect_words, until};

fn size(pieces: usize) -> String {
    format!("{}B", pieces * PIECE_BYTES)
}

#[test]
fn uploads_and_then_the_oldest_revisions_give_way_within_twice_the_limit_of_their_namespace() {
    let mesh = Mesh::of(1);
    let at = &mesh[1];
    assert!(at.cli(&["limits", "set", "guest", "--code", &size(2)]).status.success());
    expect_words(&announce(at, 0..3).refusal(413), &["limit `code_bytes`"]);
    publish(at, "a", 0..2);
    expect_words(&update(at, "b", &action(&upload(at, 2..4))).refusal(400), &["limit `code_bytes`"]);
    publish(at, "a", 4..6);
    assert!(has(at, 0..2) && stored(at) == 4);
    publish(at, "a", 6..8);
    assert!(has(at, 4..8) && stored(at) == 4);
    expect_words(&roll_back(at, "a", "0.0.1").refusal(424), &["made room"]);
    roll_back(at, "a", "0.0.2").expect(200);
}

#[test]
fn a_refusal_names_its_setting_and_removes_nothing() {
    let mesh = Plan::nodes(1)
        .set("EMBERMESH_STORE_BUNDLES_MAX", &size(4))
        .set("EMBERMESH_LIMITS_BUNDLE_MAX", &size(3))
        .start();
    let at = &mesh[1];
    publish(at, "a", 0..2);
    publish(at, "a", 2..4);
    expect_words(&announce(at, 4..8).refusal(413), &["limits.bundle_max"]);
    expect_words(&announce(at, 4..7).refusal(507), &["store.bundles_max"]);
    at.post("/mesh/v1/namespaces/other/bundles", &manifest(0..1)).refusal(507);
    assert!(has(at, 0..4));
    send(at, 4).refusal(404);
}

#[test]
fn old_revisions_do_not_keep_another_namespace_out() {
    let mesh = Plan::nodes(1).set("EMBERMESH_STORE_BUNDLES_MAX", &size(3)).start();
    for piece in 0..3 {
        publish(&mesh[1], "a", piece..piece + 1);
    }
    mesh[1].post("/mesh/v1/namespaces/other/bundles", &manifest(0..1)).expect(200);
    assert!(has(&mesh[1], 1..3) && stored(&mesh[1]) == 2);
}

#[test]
fn a_mere_manifest_takes_no_room_from_another_namespace_and_the_oldest_of_many_goes() {
    let mesh = Plan::nodes(1).set("EMBERMESH_STORE_BUNDLES_MAX", &size(2)).start();
    let (at, other) = (&mesh[1], "/mesh/v1/namespaces/other");
    for piece in 0..33 {
        at.post(&format!("{other}/bundles"), &manifest(piece..piece + 1)).expect(200);
    }
    publish(at, "a", 0..2);
    let sent = [0, 1].map(|piece| at.call("PUT", &format!("{other}/pieces/{}", hash(piece)), &content(piece)).status);
    assert_eq!(sent, [404, 507]);
}

#[test]
fn only_a_copy_that_others_keep_gives_way() {
    let mesh = Plan::nodes(4).set("EMBERMESH_STORE_BUNDLES_MAX", &size(3)).start();
    let [depot, .., other] = by_rank("a");
    publish(&mesh[other], "a", 0..2);
    mesh.await_action("a");
    announce(&mesh[depot], 2..4).refusal(507);
    until("it has made room", || announce(&mesh[other], 2..4).status == 200);
    assert_eq!([depot, other].map(|n| stored(&mesh[n])), [2, 0]);
}

#[test]
fn the_sweep_takes_the_pieces_of_a_deleted_action_but_not_those_of_revisions_or_uploads() {
    let mesh = Mesh::of(2);
    upload(&mesh[1], 8..9);
    for (name, pieces) in [("a", 0..2), ("a", 2..3), ("b", 1..6)] {
        publish(&mesh[1], name, pieces);
    }
    mesh.await_action("b");
    mesh[1].delete(&action_path("b")).expect(200);
    until("its own pieces are gone", || [1, 2].map(|n| stored(&mesh[n])) == [4, 3]);
    assert!(has(&mesh[1], 0..3) && has(&mesh[2], 0..3));
}

#[test]
#[ignore = "needs root"]
fn an_upload_to_a_full_disk_says_so_and_goes_on_when_there_is_room() {
    let place = Place::new();
    let (disk, settings) = (Disk::in_memory(&place, "4m"), Settings::new(&place, "n1"));
    fs::create_dir_all(&settings.data_dir).unwrap();
    std::os::unix::fs::symlink(disk.path(), settings.data_dir.join("bundles")).unwrap();
    let mut agent = settings.start();
    announce(&agent, 0..2).expect(200);
    send(&agent, 0).expect(204);
    disk.fill();
    for answer in [send(&agent, 1), announce(&agent, 0..2)] {
        expect_words(&answer.refusal(507), &["too full"]);
    }
    disk.make_room();
    assert_eq!(missing(&agent, 0..2), [1]);
    publish(&agent, "a", 0..2);
    agent.stop();
}
