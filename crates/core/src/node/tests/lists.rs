//! Actions beyond the advert slots are found by their owner's list.

use super::pool::{Pool, functions};
use super::*;
use crate::gossiped::{self, LIST_PAGES};

/// Gives a node the owner's adverts and list, as the peer `n2` would gossip them.
fn hear(rig: &mut Rig, owner: &Node) {
    let (peer, epoch) = (NodeId::new("n2"), Epoch(1));
    rig.peer("n2");
    for (slot, (hash, advert)) in owner.adverts().slots().iter().copied().enumerate() {
        rig.step(Input::AdvertReceived { peer: peer.clone(), epoch, slot, hash, advert });
    }
    for page in 0..LIST_PAGES {
        let hashes = gossiped::page(&gossiped::page_text(owner.adverts().page(page))).unwrap();
        rig.step(Input::ListReceived { peer: peer.clone(), epoch, page, hashes });
    }
}

fn is_found(rig: &Rig, spec: &Arc<ActionSpec>) -> bool {
    let mut copy = Rig { node: rig.node.clone(), now: rig.now };
    reserved(&copy.invoke(1, spec)).is_some_and(|reserve| !reserve.start)
}

#[test]
fn a_peer_finds_each_of_2000_actions_of_one_node() {
    let (mut owner, all) = (Rig::with(Config { memory_mb: 1 << 20, ..Config::default() }), functions::<2000>());
    // Without the check after each step, which looks at every container.
    for (found, spec) in (1..).zip(&all) {
        owner.node.handle_found(found, 0, spec.clone(), Some(12), 0);
        owner.node.handle_adopted(found, true, false);
        owner.node.settle();
    }
    let mut peer = Rig::new();
    hear(&mut peer, &owner.node);
    assert!(all.iter().all(|spec| peer.node.peers.owners(spec.action_hash()).count() == 1));
    assert!(is_found(&peer, &all[1999]) && !is_found(&peer, &spec(1)));
}

#[test]
fn a_list_follows_removals_updates_and_the_loss_of_its_node() {
    let (mut owner, all) = (Pool::of(1 << 20), functions::<40>());
    let listed: Vec<_> = all.iter().flat_map(|spec| owner.run(spec)).collect();
    assert_eq!(listed.iter().filter(|output| matches!(output, Output::PublishList { .. })).count(), 8);
    owner.step(Input::ActionChanged { spec: newer(&all[38]) });
    owner.step(Input::ActionDeleted { action: all[39].action.clone(), revision: revision(2) });
    let mut peer = Rig::new();
    hear(&mut peer, &owner.rig.node);
    assert_eq!([37, 38, 39].map(|n| is_found(&peer, &all[n])), [true, false, false]);
    peer.step(Input::PeerUp { peer: NodeId::new("n2"), epoch: Epoch(2) });
    assert!(!peer.node.peers.has_lists());
}
