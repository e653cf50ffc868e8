//! Bundles travel from peer to peer.

use super::*;
use crate::support::faults::faults;
use crate::support::{Mesh, Plan, until};

#[test]
fn three_nodes_keep_a_bundle_and_any_other_serves_it_and_asks_only_for_new_pieces() {
    let mut mesh = Mesh::of(4);
    let [first, second, third, other] = by_rank("a");
    let bundle = text(&publish(&mesh[first], "a", 0..3)["exec"], "bundle");
    assert_eq!([first, second, third, other].map(|n| has(&mesh[n], 0..3)), [true, true, true, false]);
    assert_eq!(mesh[other].get(&format!("{GUEST}/bundles/{bundle}")).expect(200), manifest(0..3));
    assert_eq!(mesh[other].get(&format!("{GUEST}/pieces/{}", hash(2))).body, content(2));
    assert_eq!(missing(&mesh[other], 1..4), [3]);
    publish(&mesh[other], "a", 1..4);
    assert_eq!([first, second, other].map(|n| stored(&mesh[n])), [4, 4, 3]);

    mesh.agent(first).kill();
    until("both revisions have three copies", || [second, third, other].iter().all(|n| has(&mesh[*n], 0..4)));
}

#[test]
fn a_fetch_goes_on_at_another_peer_when_its_sender_dies() {
    let mut mesh = Plan::nodes(3).arg("--enable-fault-injection").start();
    let bundle = upload(&mesh[1], 0..40);
    announce(&mesh[2], 0..40).expect(200);
    (0..40).for_each(|piece| drop(send(&mesh[2], piece).expect(204)));
    let nodes = ["n1", "n2"].map(NodeId::new);
    let sender = in_order(&bundle, &nodes)[0].as_str();
    faults(&mesh[3], &json!({"links": [{"peer": sender, "send": {"delay_ms": 400}}]}));

    let _change = mesh[3].send("PUT", &action_path("a"), action(&bundle).to_string().as_bytes()).unwrap();
    until("some pieces have come", || stored(&mesh[3]) > 0);
    mesh.agent(sender[1..].parse().unwrap()).kill();
    until("the action is made", || mesh[3].get(&action_path("a")).status == 200);
    assert!(has(&mesh[3], 0..40));
}

#[test]
fn a_damaged_piece_is_replaced_from_a_peer_or_asked_for_again() {
    let mesh = Mesh::of(2);
    publish(&mesh[1], "a", 0..2);
    for (node, piece) in [(1, 0), (1, 1), (2, 1)] {
        fs::write(file(&mesh[node], piece), content(9)).unwrap();
    }
    let read = |piece| mesh[1].get(&format!("{GUEST}/pieces/{}", hash(piece)));
    assert_eq!(read(0).body, content(0));
    until("the node has mended its copy", || has(&mesh[1], 0..1));
    assert_ne!(read(1).status, 200);
    until("no node counts on the piece", || missing(&mesh[1], 0..2) == [1]);
    publish(&mesh[1], "a", 0..2);
    until("both have it", || mesh.agents.iter().all(|agent| has(agent, 0..2)));
}

#[test]
fn a_node_that_leaves_hands_its_bundles_over() {
    let mut mesh = Mesh::of(2);
    publish(&mesh[1], "a", 0..2);
    // Nothing tells the peer of this loss, so only the hand-over mends it.
    fs::remove_file(file(&mesh[2], 1)).unwrap();
    mesh[1].cli(&["leave"]);
    mesh.agent(1).expect_clean_end();
    assert!(has(&mesh[2], 0..2));
}
