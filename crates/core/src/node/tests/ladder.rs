//! Where the next slot comes from.

use std::collections::BTreeSet;

use super::*;

fn denied(reserve: &SendReserve) -> Input {
    Input::ReserveDenied { request: reserve.request.clone(), denial: Denial::NoCapacity }
}

/// The peer has no slot now, and none that is worth waiting for.
fn denied_twice(rig: &mut Rig, reserve: &SendReserve) -> Vec<Output> {
    let waits = reserved(&rig.step(denied(reserve))).unwrap();
    assert!(waits.to == reserve.to && waits.wait_us > 0, "{waits:?}");
    rig.step(denied(&waits))
}

#[test]
fn an_own_free_slot_comes_first() {
    let (mut rig, spec, _) = Rig::new().with_warm(spec(1));
    rig.peer("n2");
    rig.advert("n2", &spec, FREE);
    let out = rig.invoke(1, &spec);
    assert!(ran(&out).is_some());
    assert_eq!(reserved(&out), None, "no reservation while an own slot is free");
}

#[test]
fn a_held_lease_comes_before_a_new_reservation() {
    let (mut rig, spec, fence) = Rig::new().with_lease(spec(1));
    let out = rig.invoke(2, &spec);
    let run = sent_run(&out).unwrap();
    assert_eq!((run.fence, run.to.as_str(), run.keep), (fence, "n2", 1));
    assert_eq!(reserved(&out), None);
}

#[test]
fn a_small_body_travels_with_the_reservation() {
    let (rig, _, reserve) = Rig::new().with_reserve_sent(spec(1));
    assert_eq!(reserve.run, Some(attempt(1)));
    assert_eq!((reserve.slots, reserve.wait_us), (1, 0), "no more slots than are queued");
    assert_eq!(rig.node.activations().queued(), 0, "nothing else may run it now");
}

#[test]
fn a_large_body_follows_its_grant() {
    let (mut rig, spec) = Rig::new().beside(spec(1), FREE);
    let reserve = reserved(&rig.invoke_sized(1, &spec, 100_000)).unwrap();
    assert_eq!(reserve.run, None);
    assert_eq!(rig.node.activations().queued(), 1);
    let fence = Fence { epoch: Epoch(1), counter: 1 };
    let out = rig.step(granted_by("n2", &reserve, fence, 1));
    let run = sent_run(&out).unwrap();
    assert_eq!((run.attempt.activation, run.fence), (ActivationId(1), fence));
}

/// The Reserves of one call until it starts a container, where twenty owners deny each: one for a free slot
/// after `rtt_us`, any other when its wait is over as well. Only `n7` advertises a free slot.
fn denied_everywhere(rtt_us: Micros) -> Vec<SendReserve> {
    let (mut rig, spec) = (Rig::new(), spec(1));
    for peer in (2..22).map(|n| format!("n{n}")) {
        rig.peer(&peer);
        rig.advert(&peer, &spec, Advert { free_bucket: u8::from(peer == "n7"), ..FREE });
    }
    let (mut out, mut asked) = (rig.invoke(1, &spec), Vec::new());
    while starts(&out) == 0 {
        let reserve = reserved(&out).unwrap();
        rig.pass(rtt_us + reserve.wait_us);
        out = rig.step(denied(&reserve));
        asked.push(reserve);
        assert!(asked.len() <= 10, "{asked:?}");
    }
    asked
}

#[test]
fn an_activation_asks_eight_owners_for_a_free_slot_then_waits_in_one_line_then_starts_a_container() {
    let asked = denied_everywhere(MS);
    assert_eq!(asked[0].to.as_str(), "n7");
    let owners: BTreeSet<_> = asked.iter().take_while(|reserve| reserve.wait_us == 0).map(|r| &r.to).collect();
    assert_eq!((owners.len(), asked.len()), (8, 9));
}

#[test]
fn slow_owners_delay_a_start_by_about_the_time_that_it_takes() {
    assert_eq!(denied_everywhere(100 * MS).len(), 3);
}

#[test]
fn a_paused_container_is_resumed_before_another_is_started() {
    let (mut rig, spec, container) = Rig::new().with_warm(spec(1));
    rig.pass(12 * SECOND);
    rig.step(paused(container));
    let out = rig.invoke(1, &spec);
    assert!(resumes(&out, container));
    assert_eq!(starts(&out), 0);
    let out = rig.step(Input::ResumeEnded { container, ok: true });
    assert!(out.iter().any(|o| matches!(o, Output::RunLocal { served: crate::output::Served::Resumed, .. })));
}

#[test]
fn a_peers_paused_container_is_reserved_with_a_wait_and_without_the_body() {
    let (mut rig, spec) =
        Rig::new().beside(spec(1), Advert { warm: 0, paused: 1, starting: 0, free_bucket: 0, ..Advert::EMPTY });
    let reserve = reserved(&rig.invoke(1, &spec)).unwrap();
    assert!(reserve.wait_us > 0);
    assert_eq!(reserve.run, None);
}

#[test]
fn a_short_queue_waits_rather_than_starts() {
    let (mut rig, spec, container, run) = Rig::new().with_run(spec(1));
    let out = rig.invoke(2, &spec);
    assert_eq!((starts(&out), rig.node.activations().queued()), (0, 1));
    let out = rig.finish(container, run, RunEnd::Answered);
    assert_eq!(ran(&out).map(|(id, _)| id), Some(ActivationId(2)));
}

#[test]
fn a_backlog_that_costs_more_than_a_start_is_worth_one() {
    let (mut rig, spec, container, run) = Rig::new().with_run(spec(1));
    rig.pass(200 * MS);
    rig.finish(container, run, RunEnd::Answered);
    let mut out = Vec::new();
    for id in 2..20 {
        out.extend(rig.invoke(id, &spec));
    }
    assert!(starts(&out) > 0);
}

#[test]
fn a_run_slower_than_any_before_makes_a_start_worth_it() {
    let (mut rig, spec, ..) = Rig::new().with_run(spec(1));
    assert_eq!(starts(&rig.invoke(2, &spec)), 0);
    assert_eq!(starts(&rig.pass(SECOND)), 1);
}

#[test]
fn a_slow_run_at_a_peer_makes_a_start_worth_it_as_well() {
    let (mut rig, spec, reserve) = Rig::new().with_reserve_sent(spec(1));
    rig.grant_held(&reserve, 1);
    rig.advert("n2", &spec, Advert { free_bucket: 0, ..FREE });
    rig.invoke(2, &spec);
    let waits = reserved(&rig.pass(SECOND)).unwrap();
    assert_eq!(starts(&rig.step(denied(&waits))), 1, "its owner knows how long the run takes");
}

#[test]
fn a_node_short_of_memory_asks_a_peer_with_room_to_start_one() {
    let mut rig = Rig::with(Config { memory_mb: 256, ..Config::default() });
    rig.warm(&named("ns", "other", 1));
    rig.peer("n2");
    rig.step(facts("n2", Room::free(1_000)));
    let reserve = reserved(&rig.invoke(1, &spec(1))).unwrap();
    assert!(reserve.start && reserve.wait_us > 0);
    assert_eq!(reserve.run, None);
}

#[test]
fn no_more_free_slots_are_asked_for_at_once_than_a_peer_advertises() {
    let (mut rig, spec) = Rig::new().beside(spec(1), Advert { free_bucket: 2, ..FREE });
    assert!(reserved(&rig.invoke(1, &spec)).is_some());
    assert!(reserved(&rig.invoke(2, &spec)).is_some());
    let third = reserved(&rig.invoke(3, &spec)).unwrap();
    assert!(third.wait_us > 0, "both slots shown are taken");
}

#[test]
fn a_draining_peer_and_a_dead_one_are_not_asked() {
    let mut rig = Rig::new();
    let spec = spec(1);
    for peer in ["n2", "n3"] {
        rig.peer(peer);
        rig.advert(peer, &spec, FREE);
    }
    rig.step(Input::PeerFacts { peer: NodeId::new("n2"), epoch: Epoch(1), draining: true, room: Room::free(0) });
    rig.step(Input::PeerDown { peer: NodeId::new("n3"), epoch: Epoch(1) });
    assert_eq!(reserved(&rig.invoke(1, &spec)), None);
}

fn begins(out: &[Output]) -> bool {
    out.iter().any(|o| matches!(o, Output::StartContainer { .. } | Output::SendNotice { .. }))
}

#[test]
fn a_burst_is_asked_for_at_a_peer_that_may_have_more_slots_than_gossip_can_tell() {
    let (mut rig, spec) = Rig::new().beside(spec(50), FREE);
    let asked: Vec<SendReserve> = (1..=10)
        .filter_map(|id| {
            let out = rig.invoke(id, &spec);
            assert!(!begins(&out), "{id}: {out:?}");
            reserved(&out)
        })
        .collect();
    assert_eq!(asked.iter().filter(|reserve| reserve.wait_us == 0).count(), 4, "as many as are certain");
    assert_eq!((asked.len(), rig.node.activations().queued()), (10, 0));
}

#[test]
fn who_waited_in_vain_for_a_peer_that_might_have_had_more_starts_a_container() {
    let (mut rig, spec) = Rig::new().beside(spec(1), FREE);
    let asked: Vec<SendReserve> = (1..=5).filter_map(|id| reserved(&rig.invoke(id, &spec))).collect();
    assert!(begins(&rig.step(denied(&asked[4]))), "it has none");
    let mut rig = Rig::new();
    rig.peer("n2");
    rig.advert("n2", &spec, FREE);
    rig.invoke(1, &spec);
    rig.pass(2 * SECOND);
    assert!(begins(&rig.invoke(2, &spec)), "it says nothing");
}

#[test]
fn calls_that_come_before_gossip_tells_of_a_container_that_granted_are_asked_for_there_and_start_none() {
    let (mut rig, spec, reserve) = Rig::new().with_reserve_sent(spec(50));
    rig.advert("n2", &spec, Advert::default());
    rig.grant_held(&reserve, 1);
    let shown = rig.node.peers().view_of(&NodeId::new("n2"), Epoch(1)).map(Iterator::count);
    assert_eq!(shown, Some(0), "what a grant told is not taken for gossip's word");
    rig.pass(200 * MS);
    rig.run_ended(&reserve.request, 5 * SECOND);
    assert!(sent_run(&rig.invoke(2, &spec)).is_some(), "on the lease");
    for id in 3..10 {
        let out = rig.invoke(id, &spec);
        assert!(!begins(&out), "{id}: {out:?}");
        assert!(id > 6 || reserved(&out).is_some(), "{id}: {out:?}");
    }
}

#[test]
fn a_backlog_is_not_sent_to_a_peer_that_has_one_slot() {
    let (mut rig, spec) = (Rig::without_memory(), spec(1));
    (1..=100).for_each(|id| drop(rig.invoke(id, &spec)));
    rig.peer("n2");
    rig.advert("n2", &spec, Advert { free_bucket: 1, ..FREE });
    assert_eq!(
        (rig.node.activations().queued(), rig.node.requests.len()),
        (98, 3),
        "one to run, one in line, one place for the rest"
    );
}

#[test]
fn a_peer_whose_grant_is_useless_is_not_asked_again_at_once() {
    let (mut rig, spec) = Rig::without_memory().beside(spec(1), FREE);
    let reserve = reserved(&rig.invoke_sized(1, &spec, 100_000)).unwrap();
    assert_eq!(reserved(&rig.step(granted_by("n2", &reserve, Fence { epoch: Epoch(1), counter: 1 }, 0))), None);
    assert!(reserved(&rig.pass(2 * SECOND)).is_some());
}

#[test]
fn a_queue_that_waits_for_its_own_start_takes_what_a_peer_comes_to_have_free() {
    let mut rig = Rig::new();
    let spec = spec(50);
    assert!(begins(&rig.invoke(1, &spec)));
    rig.peer("n2");
    let out = rig.advert("n2", &spec, FREE);
    assert_eq!(reserved(&out).and_then(|r| r.run), Some(attempt(1)));
}

#[test]
fn a_grant_tells_of_more_than_an_advert_from_before_the_container_was_there() {
    let (mut rig, spec) =
        Rig::new().beside(spec(50), Advert { warm: 0, paused: 0, starting: 1, free_bucket: 0, ..Advert::EMPTY });
    let reserve = reserved(&rig.invoke(1, &spec)).unwrap();
    assert!(reserve.wait_us > 0);
    rig.pass(200 * MS);
    rig.grant_held(&reserve, 1);
    rig.pass(100 * MS);
    for id in 2..6 {
        let out = rig.invoke(id, &spec);
        assert_eq!(reserved(&out).and_then(|r| r.run), Some(attempt(id)));
    }
}

#[test]
fn what_an_owner_granted_in_an_earlier_life_tells_nothing_of_this_one() {
    let (mut rig, spec, reserve) = Rig::new().with_reserve_sent(spec(50));
    rig.step(Input::PeerUp { peer: NodeId::new("n2"), epoch: Epoch(2) });
    rig.grant_held(&reserve, 1);
    assert_eq!(reserved(&rig.invoke(2, &spec)), None);
}

#[test]
fn what_an_owner_granted_of_an_older_revision_tells_nothing_of_the_new_one() {
    let (mut rig, spec, reserve) = Rig::new().with_reserve_sent(spec(50));
    let newer = newer(&spec);
    rig.step(Input::ActionChanged { spec: newer.clone() });
    rig.grant_held(&reserve, 1);
    let out = rig.invoke(2, &newer);
    assert_eq!((reserved(&out), begins(&out)), (None, true));
}

/// A node without room, its peer that shows a free slot and denies it, and the action of which a call waits.
fn denied_without_room() -> (Rig, Arc<ActionSpec>) {
    let (mut rig, spec) =
        Rig::with(Config { memory_mb: 128, ..Config::default() }).beside(spec(1), Advert { free_bucket: 1, ..FREE });
    let reserve = reserved(&rig.invoke(1, &spec)).unwrap();
    let out = denied_twice(&mut rig, &reserve);
    assert_eq!((reserved(&out), rig.node.activations().queued()), (None, 1));
    (rig, spec)
}

#[test]
fn who_asked_in_vain_as_a_container_was_being_paused_asks_again_once_gossip_shows_it_as_paused() {
    let (mut rig, spec) = denied_without_room();
    let out = rig.advert("n2", &spec, Advert { warm: 0, paused: 1, starting: 0, free_bucket: 0, ..Advert::EMPTY });
    assert!(reserved(&out).is_some_and(|reserve| reserve.wait_us > 0), "{out:?}");
}

#[test]
fn who_asked_in_vain_asks_again_at_once_where_gossip_has_shown_a_paused_container_since() {
    let (mut rig, spec) = Rig::without_memory().beside(spec(1), Advert { free_bucket: 1, ..FREE });
    let reserve = reserved(&rig.invoke(1, &spec)).unwrap();
    rig.advert("n2", &spec, Advert { warm: 0, paused: 1, starting: 0, free_bucket: 0, ..Advert::EMPTY });
    let again = reserved(&rig.step(denied(&reserve))).unwrap();
    assert!(again.wait_us > 0, "{again:?}");
}

#[test]
fn a_busy_owner_is_asked_again_after_pauses_that_double_up_to_a_limit() {
    let (mut rig, _) = denied_without_room();
    let mut asked_at = Vec::new();
    for tenths in 1..=70 {
        let mut out = rig.pass(100 * MS);
        asked_at.extend(reserved(&out).map(|_| tenths));
        while let Some(reserve) = reserved(&out) {
            out = rig.step(denied(&reserve));
        }
    }
    assert_eq!(asked_at, [1, 2, 4, 8, 16, 31, 46, 61]);
}

const PAUSED: Advert = Advert { warm: 0, paused: 1, starting: 0, free_bucket: 0, ..Advert::EMPTY };

/// A node whose memory a busy container of another action fills, and its peer.
fn full_of_work() -> Rig {
    let mut rig = Rig::with(Config { memory_mb: 256, ..Config::default() });
    rig.warm(&named("ns", "busy", 1));
    rig.invoke(1, &named("ns", "busy", 1));
    rig.pass(SECOND);
    rig.peer("n2");
    rig
}

fn room(rig: &mut Rig, room_mb: u64) -> Vec<Output> {
    rig.step(facts("n2", Room::free(room_mb)))
}

#[test]
fn a_start_that_waits_for_memory_keeps_nobody_from_asking_a_peer() {
    let mut rig = full_of_work();
    let spec = spec(1);
    rig.advert("n2", &spec, Advert { free_bucket: 1, ..FREE });
    let reserve = reserved(&rig.invoke(2, &spec)).unwrap();
    assert_eq!(reserved(&denied_twice(&mut rig, &reserve)), None);
    assert_eq!(rig.node.claims.queued().len(), 1, "its own start waits");
    assert!(reserved(&rig.advert("n2", &spec, PAUSED)).is_some());
}

#[test]
fn a_peers_start_gets_its_time_however_long_the_call_has_waited_for_room() {
    let mut rig = full_of_work();
    rig.node.env.prices = Prices::fixed(300 * MS);
    rig.invoke(2, &spec(1));
    rig.pass(5_000 * MS);
    let coming =
        |reserve: SendReserve| Input::ReserveDenied { request: reserve.message.request, denial: Denial::StillComing };
    let first = reserved(&room(&mut rig, 256)).unwrap();
    let second = reserved(&rig.step(coming(first))).unwrap();
    assert!(second.start);
    rig.pass(4_500 * MS);
    assert_eq!(reserved(&rig.step(coming(second))), None, "now the start is overdue");
}

#[test]
fn a_peer_that_comes_to_have_room_is_asked_once_more_to_start_one() {
    let mut rig = full_of_work();
    let spec = spec(1);
    room(&mut rig, 256);
    let reserve = reserved(&rig.invoke(2, &spec)).unwrap();
    assert!(reserve.start);
    assert_eq!(reserved(&rig.step(denied(&reserve))), None);
    assert_eq!(reserved(&room(&mut rig, 128)), None);
    assert!(reserved(&room(&mut rig, 384)).is_some_and(|again| again.start));
}

#[test]
fn a_call_that_comes_as_its_container_is_being_paused_has_it_resumed_and_starts_none() {
    let (mut rig, spec, container) = Rig::new().with_warm(spec(1));
    rig.pass(11 * SECOND + 100 * MS);
    assert_eq!(rig.state(container), Some(Lifecycle::Pausing));
    assert!(!begins(&rig.invoke(1, &spec)));
    let out = rig.step(paused(container));
    assert_eq!((resumes(&out, container), begins(&out)), (true, false));
}

#[test]
fn an_engine_that_hangs_over_a_pause_is_not_waited_for() {
    let (mut rig, spec, _) = Rig::new().with_warm(spec(1));
    rig.pass(11 * SECOND + 100 * MS);
    rig.invoke(1, &spec);
    assert_eq!(starts(&rig.pass(3 * SECOND)), 1);
}

#[test]
fn an_engine_that_hangs_over_a_resume_is_not_waited_for() {
    let (mut rig, spec, container) = Rig::new().with_warm(spec(1));
    rig.pass(12 * SECOND);
    rig.step(paused(container));
    assert!(resumes(&rig.invoke(1, &spec), container));
    assert_eq!(starts(&rig.pass(SECOND)), 0);
    assert_eq!(starts(&rig.pass(3 * SECOND)), 1);
}

#[test]
fn a_paused_container_is_resumed_for_a_queue_that_has_planned_starts_already() {
    let (mut rig, spec, container) = Rig::with(Config { parallel_starts: 1, ..Config::default() }).with_warm(spec(1));
    let (_, run) = ran(&rig.invoke(9, &spec)).unwrap();
    rig.pass(8 * SECOND);
    rig.finish(container, run, RunEnd::Answered);
    rig.pass(11 * SECOND + 100 * MS);
    let mut out = rig.invoke(1, &spec);
    (2..=3).for_each(|id| out.extend(rig.invoke(id, &spec)));
    assert_eq!(starts(&out), 1);
    assert!(resumes(&rig.step(paused(container)), container));
}

#[test]
fn a_slow_resume_is_not_the_last_one() {
    let (mut rig, spec, container) = Rig::new().with_warm(spec(1));
    for id in 1..=3 {
        rig.pass(12 * SECOND);
        rig.step(paused(container));
        assert!(resumes(&rig.invoke(id, &spec), container), "{id}");
        rig.now = rig.now + 2 * SECOND;
        let (_, run) = ran(&rig.step(Input::ResumeEnded { container, ok: true })).unwrap();
        rig.finish(container, run, RunEnd::Answered);
    }
    assert!(
        rig.node.prices().get(spec.action.price_key()).unwrap().resume_us <= 300 * MS,
        "peers' paused containers are worth asking for"
    );
}

#[test]
fn slots_asked_for_at_a_peer_that_fell_silent_are_not_counted_on() {
    let spec = spec(50);
    // For a caller, and for a promise.
    for first in [Rig::invoke, |rig: &mut Rig, id, spec: &_| rig.invoke_journaled(id, spec, 100, 0)] {
        let mut rig = Rig::without_memory();
        first(&mut rig, 1, &spec);
        (2..=10).for_each(|id| drop(rig.invoke(id, &spec)));
        rig.peer("n2");
        let reserve = reserved(&rig.advert("n2", &spec, FREE)).unwrap();
        assert_eq!((reserve.slots, reserve.run), (10, Some(attempt(1))));
        rig.peer("n3");
        assert_eq!(reserved(&rig.advert("n3", &spec, FREE)), None, "all are asked for");
        assert_eq!(reserved(&rig.pass(2 * SECOND)).map(|r| r.to), Some(NodeId::new("n3")));
    }
}

#[test]
fn a_large_body_does_not_travel_with_a_request_for_a_slot_whoever_keeps_it() {
    let spec = spec(1);
    let large = Config::default().small_body_bytes + 1;
    for invoke in [Rig::invoke_sized, |rig: &mut Rig, id, spec: &_, bytes| rig.invoke_journaled(id, spec, bytes, 0)] {
        let mut rig = Rig::new();
        rig.peer("n2");
        rig.advert("n2", &spec, FREE);
        assert_eq!(reserved(&invoke(&mut rig, 1, &spec, large)).unwrap().run, None);
    }
}

#[test]
fn the_time_that_the_journal_takes_is_not_taken_for_the_way_to_a_peer() {
    let (mut rig, spec) = Rig::new().beside(spec(1), FREE);
    let reserve = reserved(&rig.invoke_journaled(1, &spec, 100, 0)).unwrap();
    rig.pass(SECOND);
    rig.grant_held(&reserve, 1);
    assert_eq!(rig.node.env.estimates.measured_rtt(&NodeId::new("n2")), None);
}

#[test]
fn a_grant_that_was_waited_for_leaves_time_to_use_it() {
    let (mut rig, spec) = Rig::with(Config { ttl_us: SECOND, ..Config::default() }).beside(spec(1), PAUSED);
    assert_eq!(reserved(&rig.invoke(1, &spec)).unwrap().wait_us, SECOND / 2);
}
