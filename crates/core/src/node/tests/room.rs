//! First starts and trials go where there is most room.

use super::*;

/// A node of 4 GiB beside empty peers.
fn beside(peers: &[(&str, u64)]) -> Rig {
    let mut rig = Rig::new();
    for (peer, memory_mb) in peers {
        rig.peer(peer);
        rig.step(facts(peer, Room::free(*memory_mb)));
        let profile = Arc::new(Profile { memory_mb: *memory_mb, ..rig.node.profile().clone() });
        rig.step(Input::PeerProfile { peer: NodeId::new(peer), epoch: Epoch(1), profile });
    }
    rig
}

#[test]
fn a_first_start_and_a_trial_go_to_a_peer_with_much_more_room() {
    let mut rig = beside(&[("n2", 4_096), ("n3", 16_384)]);
    assert_eq!(rig.node.placement().trial_nodes(&spec(1))[0].as_str(), "n3");
    let out = [rig.invoke(1, &spec(1)), rig.invoke(2, &spec(1)), rig.pass(600 * MS)].concat();
    let asked = Vec::from_iter(pick!(out, Output::SendReserve(send) => (send.to.as_str(), send.start)));
    assert_eq!((asked, starts(&out)), (vec![("n3", true)], 0));
}

#[test]
fn among_about_equally_roomy_nodes_they_stay_here() {
    let mut rig = beside(&[("n2", 8_192)]);
    assert_eq!(rig.node.placement().trial_nodes(&spec(1))[0].as_str(), "n1");
    let out = [rig.invoke(1, &spec(1)), rig.pass(600 * MS)].concat();
    assert_eq!((reserved(&out), starts(&out)), (None, 1));
}

#[test]
fn a_roomy_peer_that_declines_or_is_silent_leaves_the_start_here() {
    for declines in [true, false] {
        let mut rig = beside(&[("n2", 16_384), ("n3", 16_384)]);
        let asked = reserved(&rig.invoke(1, &spec(1))).unwrap();
        let answer = if declines { denied(&asked.request, Denial::NoRoom) } else { Input::Tick };
        let out = [rig.step(answer), rig.pass(3 * SECOND)].concat();
        assert_eq!((reserved(&out), starts(&out)), (None, 1));
    }
}

#[test]
fn the_roomiest_peer_is_asked_for_one_round_of_first_starts_at_a_time() {
    let mut rig = beside(&[("n2", 65_536)]);
    let asked = (0..8).filter_map(|nth| reserved(&rig.invoke(nth, &named("ns", &format!("a{nth}"), 1))));
    assert_eq!(asked.count(), Config::default().parallel_starts);
}
