//! Membership and adverts: hints, and never of an older epoch over a newer.

use std::collections::BTreeMap;

use super::*;
use crate::config::MOST_PEERS;

fn up(epoch: u64) -> Input {
    Input::PeerUp { peer: NodeId::new("n2"), epoch: Epoch(epoch) }
}

fn advert(spec: &ActionSpec, epoch: u64, advert: Advert) -> Input {
    Input::AdvertReceived { peer: NodeId::new("n2"), epoch: Epoch(epoch), slot: 0, hash: spec.action_hash(), advert }
}

fn in_slot(slot: usize, spec: &ActionSpec, advert: Advert) -> Input {
    Input::AdvertReceived { peer: NodeId::new("n2"), epoch: Epoch(1), slot, hash: spec.action_hash(), advert }
}

fn published(out: &[Output]) -> Vec<Advert> {
    pick!(out, Output::PublishAdvert { advert, .. } => *advert).collect()
}

#[test]
fn an_older_epoch_never_replaces_a_newer() {
    let mut rig = Rig::new();
    let spec = spec(1);
    rig.step(up(5));
    rig.step(advert(&spec, 5, FREE));
    let before = rig.node.clone();
    rig.step(up(4));
    rig.step(advert(&spec, 4, Advert { free_bucket: 0, ..FREE }));
    rig.step(Input::PeerDown { peer: NodeId::new("n2"), epoch: Epoch(4) });
    rig.step(Input::PeerFacts { peer: NodeId::new("n2"), epoch: Epoch(4), draining: true, room: Room::free(0) });
    assert_eq!(rig.node, before);
    assert_eq!(reserved(&rig.invoke(1, &spec)).map(|r| r.owner_epoch), Some(Epoch(5)));
}

#[test]
fn a_newer_epoch_voids_what_the_older_granted_and_showed() {
    let (mut rig, spec, _) = Rig::new().with_lease(spec(1));
    let out = rig.step(up(2));
    assert!(noted(&out, |e| matches!(e, Event::LeaseLost { .. })));
    assert_eq!(rig.node.inventory().held_leases().count(), 0);
    let out = rig.invoke(2, &spec);
    assert_eq!((sent_run(&out), reserved(&out)), (None, None));
}

#[test]
fn a_grant_of_an_epoch_that_is_over_is_not_held() {
    let (mut rig, spec) = Rig::new().beside(spec(1), FREE);
    let reserve = reserved(&rig.invoke_sized(1, &spec, 100_000)).unwrap();
    rig.step(up(2));
    rig.grant_held(&reserve, 1);
    assert_eq!(rig.node.inventory().held_leases().count(), 0);
}

#[test]
fn a_dead_peers_adverts_are_forgotten_and_its_return_is_told() {
    let (mut rig, spec) = Rig::new().beside(spec(1), FREE);
    let out = rig.step(Input::PeerDown { peer: NodeId::new("n2"), epoch: Epoch(1) });
    assert!(noted(&out, |e| matches!(e, Event::PeerDown { .. })));
    assert_eq!(rig.node.peers().live_count(), 0);
    assert!(noted(&rig.step(up(1)), |e| matches!(e, Event::PeerUp { .. })));
    assert_eq!(reserved(&rig.invoke(1, &spec)), None, "what it showed before is no hint any more");
}

#[test]
fn hearing_of_a_live_peer_again_changes_nothing() {
    let mut rig = Rig::new();
    rig.step(up(1));
    let before = rig.node.clone();
    assert!(rig.step(up(1)).is_empty());
    assert_eq!(rig.node, before);
}

#[test]
fn a_node_is_no_peer_of_itself() {
    let mut rig = Rig::new();
    rig.peer("n1");
    assert_eq!(rig.node.peers().live_count(), 0);
}

#[test]
fn an_advert_of_an_unknown_peer_is_not_kept() {
    let mut rig = Rig::new();
    let spec = spec(1);
    rig.step(advert(&spec, 1, FREE));
    rig.step(up(1));
    assert_eq!(reserved(&rig.invoke(1, &spec)), None);
}

#[test]
fn a_peer_shows_no_more_actions_than_the_bound() {
    let mut rig = Rig::with(Config { adverts_per_peer: 2, ..Config::default() });
    rig.step(up(1));
    let actions: Vec<_> = (0..3).map(|n| named("ns", &format!("a{n}"), 1)).collect();
    for (slot, spec) in actions.iter().enumerate() {
        rig.step(in_slot(slot, spec, FREE));
    }
    assert!(reserved(&rig.invoke(1, &actions[1])).is_some());
    assert_eq!(reserved(&rig.invoke(2, &actions[2])), None);
}

#[test]
fn an_advert_is_gone_when_no_slot_of_its_peer_has_it() {
    let mut rig = Rig::new();
    let [a, b] = ["a", "b"].map(|name| named("ns", name, 1));
    rig.step(up(1));
    let mut shown_after = |input| {
        rig.step(input);
        let view: BTreeMap<_, _> = rig.node.peers().view_of(&NodeId::new("n2"), Epoch(1)).unwrap().collect();
        [&a, &b].map(|spec| view.contains_key(&spec.action_hash()))
    };
    assert_eq!(shown_after(in_slot(3, &a, FREE)), [true, false]);
    assert_eq!(shown_after(in_slot(1, &a, FREE)), [true, false]);
    assert_eq!(shown_after(in_slot(3, &a, Advert::default())), [true, false], "it has moved");
    assert_eq!(shown_after(in_slot(1, &b, FREE)), [false, true], "another action took its slot");
    assert_eq!(shown_after(in_slot(1, &a, Advert::default())), [false, false], "gossip skipped two values");
}

#[test]
fn a_backlog_goes_to_a_peer_that_begins_to_show_free_slots() {
    let mut rig = Rig::without_memory();
    let spec = spec(1);
    rig.step(up(1));
    rig.invoke(1, &spec);
    assert!(reserved(&rig.step(advert(&spec, 1, FREE))).is_some());
}

#[test]
fn an_advert_tells_states_and_free_slots_in_buckets() {
    let (mut rig, _, container) = Rig::new().with_start(spec(4));
    rig.pass(SECOND);
    let out = rig.comes_up(container);
    let shown = Advert { warm: 1, paused: 0, starting: 0, free_bucket: 2, ..Advert::EMPTY };
    assert_eq!(published(&out), [shown], "three of four slots are free");
}

#[test]
fn adverts_of_one_action_keep_their_distance_and_the_last_state_is_told() {
    let (mut rig, spec, _) = Rig::new().with_warm(spec(4));
    rig.pass(SECOND);
    let mut runs = Vec::new();
    for id in 1..=4 {
        let out = rig.invoke(id, &spec);
        runs.extend(published(&out));
    }
    assert_eq!(runs.len(), 1, "{runs:?}");
    let later = published(&rig.pass(500 * MS));
    assert_eq!(later.iter().map(|a| a.free_bucket).collect::<Vec<_>>(), [0]);
}

#[test]
fn what_is_gone_is_told_as_a_value() {
    let (mut rig, _, container) = Rig::new().with_warm(spec(1));
    rig.step(Input::ContainerDied { container });
    rig.step(Input::RemoveEnded { container });
    assert_eq!(published(&rig.pass(SECOND)).last(), Some(&Advert::default()));
}

#[test]
fn an_action_that_found_no_place_for_its_advert_gets_the_next_that_is_free() {
    let mut rig = Rig::with(Config { adverts_per_peer: 1, ..Config::default() });
    let (first, second) = (named("ns", "first", 1), named("ns", "second", 1));
    let container = rig.warm(&first);
    rig.warm(&second);
    rig.pass(SECOND);
    assert_eq!(rig.published(&second), Advert::default());
    rig.step(Input::ContainerDied { container });
    rig.step(Input::RemoveEnded { container });
    rig.pass(SECOND);
    assert_eq!(rig.published(&second).warm, 1);
}

#[test]
fn a_place_for_an_advert_that_comes_free_is_for_the_action_used_last() {
    let mut rig = Rig::with(Config { adverts_per_peer: 1, ..Config::default() });
    // By name the elder would come first.
    let [first, elder, younger] = ["first", "elder", "younger"].map(|name| named("ns", name, 1));
    let container = rig.warm(&first);
    rig.warm(&elder);
    rig.warm(&younger);
    rig.pass(SECOND);
    rig.step(Input::ContainerDied { container });
    rig.step(Input::RemoveEnded { container });
    rig.pass(SECOND);
    let warm = [&elder, &younger].map(|spec| rig.published(spec).warm);
    assert_eq!(warm, [0, 1]);
}

#[test]
fn what_was_measured_of_a_peer_is_forgotten_with_it() {
    let mut rig = Rig::new();
    let names: Vec<_> = (0..=MOST_PEERS).map(|n| NodeId::new(&format!("p{n}"))).collect();
    for peer in &names {
        rig.step(Input::PeerUp { peer: peer.clone(), epoch: Epoch(1) });
        rig.node.env.estimates.round_trip(peer, MS);
        rig.step(Input::PeerDown { peer: peer.clone(), epoch: Epoch(1) });
    }
    let measured = names.iter().filter(|peer| rig.node.estimates().measured_rtt(peer).is_some()).count();
    assert_eq!(measured, MOST_PEERS, "one had to make place");
}

#[test]
fn peers_hear_of_the_first_free_slots_at_once() {
    let mut rig = Rig::new();
    let spec = spec(1);
    let out = rig.invoke(1, &spec);
    assert_eq!(published(&out), [Advert { starting: 1, ..Advert::default() }]);
    let container = started(&out).unwrap();
    let out = rig.comes_up(container);
    assert_eq!(published(&out), [], "who hears that it is coming may wait for it");
    let (_, run) = ran(&out).unwrap();
    let free = Advert { warm: 1, free_bucket: 1, ..Advert::default() };
    assert_eq!(published(&rig.finish(container, run, RunEnd::Answered)), [free]);
}

#[test]
fn an_advert_with_the_largest_counts_leads_to_its_owner() {
    let most =
        Advert { warm: u32::MAX, paused: u32::MAX, starting: u32::MAX, free_bucket: Advert::MANY, ..Advert::EMPTY };
    let (mut rig, spec) = Rig::without_memory().beside(spec(1), most);
    assert!(reserved(&rig.invoke(1, &spec)).is_some());
}
