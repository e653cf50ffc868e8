//! Bodies that are too large for a peer of an older version.

use super::*;
use crate::cause::Lack;
use crate::output::Refusal;

const MOST_BYTES: u64 = 9 << 20;

/// The node holds an idle slot at the older peer `n2`, which has room for more.
fn beside_older(rig: Rig) -> (Rig, Arc<ActionSpec>) {
    let (mut rig, spec, _) = rig.with_lease(spec(1));
    rig.step(facts("n2", Room::free(4096)));
    rig.step(Input::PeerBodyLimit { peer: NodeId::new("n2"), epoch: Epoch(1), most_bytes: MOST_BYTES });
    (rig, spec)
}

#[test]
fn a_body_that_the_owner_of_a_lease_does_not_take_gets_a_container_here() {
    let (mut rig, spec) = beside_older(Rig::new());
    let out = rig.invoke_journaled(2, &spec, MOST_BYTES + 1, 0);
    assert_eq!((sent_run(&out), reserved(&out)), (None, None));
    assert_eq!(ran(&rig.comes_up(started(&out).unwrap())).unwrap().0, ActivationId(2));
}

#[test]
fn a_node_without_memory_asks_a_newer_peer_for_a_start() {
    let (mut rig, spec) = beside_older(Rig::without_memory());
    rig.peer("n3");
    rig.step(facts("n3", Room::free(4096)));
    let out = rig.invoke_sized(2, &spec, MOST_BYTES + 1);
    assert_eq!((sent_run(&out), reserved(&out).unwrap().to.as_str()), (None, "n3"));
}

#[test]
fn a_body_that_no_node_takes_is_refused_at_once_and_a_smaller_one_still_runs() {
    let (mut rig, spec) = beside_older(Rig::without_memory());
    let refusal = Refusal::NoCapacity { retry_after_us: SECOND, lack: Lack::NewerPeer { most_bytes: MOST_BYTES } };
    assert_eq!(refused(&rig.invoke_sized(2, &spec, MOST_BYTES + 1)), [(2, refusal)]);
    assert!(sent_run(&rig.invoke_sized(3, &spec, MOST_BYTES)).is_some());
}

#[test]
fn a_peers_limit_ends_with_its_epoch() {
    let (mut rig, spec) = beside_older(Rig::without_memory());
    let (peer, epoch) = (NodeId::new("n2"), Epoch(2));
    rig.step(Input::PeerUp { peer: peer.clone(), epoch });
    rig.step(Input::PeerBodyLimit { peer: peer.clone(), epoch: Epoch(1), most_bytes: MOST_BYTES });
    rig.step(Input::PeerFacts { peer, epoch, draining: false, room: Room::free(4096) });
    assert!(reserved(&rig.invoke_sized(2, &spec, MOST_BYTES + 1)).is_some());
}

#[test]
fn a_promised_call_waits_for_a_newer_peer_that_is_away() {
    let (mut rig, spec) = beside_older(Rig::without_memory());
    rig.peer("n3");
    rig.step(Input::PeerDown { peer: NodeId::new("n3"), epoch: Epoch(1) });
    assert_eq!(refused(&rig.invoke_journaled(2, &spec, MOST_BYTES + 1, 0)), []);
    assert_eq!(refused(&rig.pass(20 * SECOND)), []);
}
