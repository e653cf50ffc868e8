//! The home of an action, told before a first start.

use super::*;
use crate::input::Advice;

/// An action whose home is the node under test, or not, with `n2` the only peer.
fn action_with_home_here(here: bool) -> Arc<ActionSpec> {
    let own = |s: &ActionSpec| s.action_hash().weight(&NodeId::new("n1")) > s.action_hash().weight(&NodeId::new("n2"));
    (0..100).map(|n| named("ns", &format!("a{n}"), 1)).find(|s| own(s) == here).unwrap()
}

fn beside_a_peer() -> Rig {
    let mut rig = Rig::new();
    rig.peer("n2");
    rig
}

fn asked(out: &[Output]) -> Option<NodeId> {
    pick!(out, Output::SendNotice { to, .. } => to.clone()).next()
}

fn advice(out: &[Output]) -> Option<Advice> {
    pick!(out, Output::AnswerNotice { advice, .. } => advice.clone()).next()
}

fn notice(from: &str, spec: &ActionSpec) -> Input {
    Input::NoticeReceived(Notice {
        from: NodeId::new(from),
        from_epoch: Epoch(1),
        hash: spec.action_hash(),
        start_us: 300 * MS,
    })
}

#[test]
fn a_node_alone_starts_without_asking() {
    let mut rig = Rig::new();
    let out = rig.invoke(1, &spec(1));
    assert_eq!((asked(&out), starts(&out)), (None, 1));
}

#[test]
fn a_first_start_is_told_to_the_home_and_waits_for_its_word() {
    let (mut rig, spec) = (beside_a_peer(), action_with_home_here(false));
    let out = rig.invoke(1, &spec);
    assert_eq!((asked(&out), starts(&out)), (Some(NodeId::new("n2")), 0));
    let out = rig.step(Input::NoticeAnswered { hash: spec.action_hash(), advice: Advice::Start });
    assert_eq!(starts(&out), 1);
}

#[test]
fn a_reserve_that_overtakes_the_homes_word_keeps_its_place_in_the_line() {
    let mut rig = beside_a_peer();
    let spec = Arc::new(ActionSpec { concurrency: 20, ..(*action_with_home_here(false)).clone() });
    rig.invoke(1, &spec);
    assert_eq!(answered(&rig.reserve_out("n3", &spec, Ask { wait_us: SECOND, ..ASK })), None);
    let out = rig.step(Input::NoticeAnswered { hash: spec.action_hash(), advice: Advice::Start });
    assert_eq!((starts(&out), answered(&out)), (1, None));
}

#[test]
fn where_the_home_sends_a_long_queue_no_more_slots_are_asked_for_than_one_reserve_may() {
    let (mut rig, spec) =
        (beside_a_peer(), Arc::new(ActionSpec { concurrency: 200, ..(*action_with_home_here(false)).clone() }));
    (1..=100).for_each(|id| drop(rig.invoke(id, &spec)));
    let there = Advice::ReserveAt { peer: NodeId::new("n2"), epoch: Epoch(1) };
    let out = rig.step(Input::NoticeAnswered { hash: spec.action_hash(), advice: there });
    assert_eq!(reserved(&out).map(|reserve| reserve.slots), Some(64));
}

#[test]
fn a_silent_home_is_passed_over() {
    let mut rig = beside_a_peer();
    rig.invoke(1, &action_with_home_here(false));
    assert_eq!(starts(&rig.pass(SECOND)), 1);
}

#[test]
fn whoever_is_sent_to_another_reserves_there_with_a_wait_and_does_not_start() {
    let (mut rig, spec) = (beside_a_peer(), action_with_home_here(false));
    rig.invoke(1, &spec);
    let there = Advice::ReserveAt { peer: NodeId::new("n2"), epoch: Epoch(1) };
    let out = rig.step(Input::NoticeAnswered { hash: spec.action_hash(), advice: there });
    let reserve = reserved(&out).unwrap();
    assert!(reserve.wait_us > 0);
    assert_eq!((reserve.run, starts(&out)), (None, 0));
}

#[test]
fn a_word_that_names_another_life_of_the_peer_is_taken_for_start() {
    let (mut rig, spec) = (beside_a_peer(), action_with_home_here(false));
    rig.invoke(1, &spec);
    let there = Advice::ReserveAt { peer: NodeId::new("n2"), epoch: Epoch(9) };
    let out = rig.step(Input::NoticeAnswered { hash: spec.action_hash(), advice: there });
    assert_eq!((reserved(&out), starts(&out)), (None, 1));
}

#[test]
fn a_word_that_nobody_waits_for_changes_nothing() {
    let (mut rig, spec) = (beside_a_peer(), action_with_home_here(false));
    let before = rig.node.clone();
    rig.step(Input::NoticeAnswered { hash: spec.action_hash(), advice: Advice::Start });
    assert_eq!(rig.node, before);
}

#[test]
fn a_home_sends_the_second_to_the_first() {
    let mut rig = Rig::new();
    let spec = spec(1);
    assert_eq!(advice(&rig.step(notice("n2", &spec))), Some(Advice::Start));
    let there = Advice::ReserveAt { peer: NodeId::new("n2"), epoch: Epoch(1) };
    assert_eq!(advice(&rig.step(notice("n3", &spec))), Some(there));
}

#[test]
fn a_home_that_starts_one_itself_sends_others_to_itself() {
    let (mut rig, spec) = (beside_a_peer(), action_with_home_here(true));
    rig.invoke(1, &spec);
    let here = Advice::ReserveAt { peer: NodeId::new("n1"), epoch: Epoch(1) };
    assert_eq!(advice(&rig.step(notice("n2", &spec))), Some(here));
}

#[test]
fn a_home_forgets_a_start_that_is_overdue() {
    let (mut rig, spec) = (Rig::new(), spec(1));
    rig.step(notice("n2", &spec));
    rig.pass(2 * SECOND);
    assert_eq!(advice(&rig.step(notice("n3", &spec))), Some(Advice::Start));
}

#[test]
fn a_home_forgets_what_a_node_told_it_before_that_went_down() {
    let mut rig = Rig::new();
    let spec = spec(1);
    rig.peer("n2");
    rig.step(notice("n2", &spec));
    rig.step(Input::PeerDown { peer: NodeId::new("n2"), epoch: Epoch(1) });
    assert_eq!(advice(&rig.step(notice("n3", &spec))), Some(Advice::Start));
}

#[test]
fn a_node_that_is_the_home_starts_at_once() {
    let mut rig = beside_a_peer();
    let out = rig.invoke(1, &action_with_home_here(true));
    assert_eq!((asked(&out), starts(&out)), (None, 1));
}

#[test]
fn a_node_that_knows_of_a_warm_copy_asks_its_owner_for_a_slot_before_it_starts_a_second() {
    let (mut rig, spec) = (beside_a_peer(), action_with_home_here(false));
    rig.advert("n2", &spec, Advert { free_bucket: 0, ..FREE });
    let out = rig.invoke(1, &spec);
    assert_eq!((asked(&out), starts(&out)), (None, 0), "the home has nothing to say to that");
    let out = rig.step(denied(&reserved(&out).unwrap().request, Denial::NoCapacity));
    let Reserve { request, wait_us, .. } = reserved(&out).unwrap().message;
    assert_eq!(wait_us, crate::price::FIRST_START_US, "a run may end sooner");
    let out = rig.step(Input::ReserveDenied { request, denial: Denial::NoCapacity });
    assert_eq!((asked(&out), starts(&out)), (None, 1));
}

/// The first activation waits at `n2` with this Reserve, as the home said.
fn sent_there() -> (Rig, SendReserve) {
    let (mut rig, spec) = (beside_a_peer(), action_with_home_here(false));
    rig.invoke(1, &spec);
    let there = Advice::ReserveAt { peer: NodeId::new("n2"), epoch: Epoch(1) };
    let out = rig.step(Input::NoticeAnswered { hash: spec.action_hash(), advice: there });
    (rig, reserved(&out).unwrap())
}

#[test]
fn whoever_is_told_that_it_is_still_coming_waits_again_and_does_not_start() {
    let (mut rig, first) = sent_there();
    rig.pass(SECOND);
    let out = rig.step(denied(&first.request, Denial::StillComing));
    let second = reserved(&out).unwrap();
    assert_eq!((second.to.as_str(), second.wait_us, starts(&out)), ("n2", first.wait_us, 0));
    assert!(second.request.number > first.request.number, "the first has its answer");
    let out = rig.step(granted_by("n2", &second, Fence { epoch: Epoch(1), counter: 1 }, 1));
    assert!(sent_run(&out).is_some(), "{out:?}");
}

#[test]
fn nobody_waits_for_what_comes_for_ever() {
    let (mut rig, mut waiting) = sent_there();
    rig.node.env.prices = Prices::fixed(300 * MS);
    for asked in 1.. {
        assert!(asked < 20, "it still waits");
        rig.pass(SECOND / 2);
        let out = rig.step(denied(&waiting.request, Denial::StillComing));
        match reserved(&out) {
            Some(again) => waiting = again,
            None => return assert_eq!((asked > 2, starts(&out)), (true, 1)),
        }
    }
}

#[test]
fn whoever_is_told_that_nothing_comes_starts_at_once() {
    let (mut rig, waiting) = sent_there();
    let out = rig.step(denied(&waiting.request, Denial::NoCapacity));
    assert_eq!((reserved(&out), starts(&out)), (None, 1));
}

/// Whether a first start that waits for its turn still begins, after a peer has advertised a start of its own.
fn starts_beside_the_peers(is_awaited: bool) -> bool {
    let config = Config { parallel_starts: 1, ..Config::default() };
    let (mut rig, _, ahead) = Rig::with(config).with_start(named("ns", "ahead", 1));
    rig.invoke(2, &spec(1));
    rig.peer("n2");
    if is_awaited {
        rig.reserve_out("n3", &spec(1), Ask { start: true, wait_us: SECOND, ..ASK });
    }
    let out = rig.advert("n2", &spec(1), Advert { starting: 1, ..Advert::default() });
    assert!(is_awaited || reserved(&out).is_some());
    rig.comes_up(ahead);
    rig.state(ahead + 1).is_some()
}

#[test]
fn a_first_start_that_waits_gives_way_to_a_peers_unless_another_node_awaits_it() {
    assert_eq!([false, true].map(starts_beside_the_peers), [false, true]);
}
