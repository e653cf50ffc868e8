//! What an owner answers to peers: each denial, each refusal, and each thing twice.

use std::assert_matches;

use super::*;
use crate::input::StartFailure;
use crate::output::RunRefusal;

#[test]
fn a_reserve_for_another_epoch_of_the_owner_is_denied_and_does_nothing() {
    let (mut rig, spec, container) = Rig::new().with_warm(spec(1));
    let answer = rig.reserve(&spec, Ask { owner_epoch: 2, ..ASK });
    assert_eq!(denial(answer), Some(Denial::WrongEpoch));
    assert_eq!(rig.free(container), 1);
}

#[test]
fn a_reserve_below_open_from_or_of_an_older_holder_is_stale() {
    let (mut rig, spec, ..) = Rig::new().with_grant(spec(4), Ask { number: 5, open_from: 5, epoch: 2, ..ASK });
    let closed = rig.reserve(&spec, Ask { number: 4, epoch: 2, ..ASK });
    assert_eq!(denial(closed), Some(Denial::StaleRequest));
    let older_life = rig.reserve(&spec, Ask { number: 9, epoch: 1, ..ASK });
    assert_eq!(denial(older_life), Some(Denial::NotTaken), "nothing was begun for it, and nothing is");
}

#[test]
fn a_holder_in_its_next_life_learns_what_became_of_the_last_ones_requests_whatever_it_asked_for_before() {
    let (mut rig, spec, container) = Rig::new().with_warm(spec(4));
    let with_body = || Ask { number: 5, run: Some(1), ..ASK };
    let Some(ReserveAnswer::Granted { granted: Granted { fence, .. }, run: Some(run), first: true, .. }) =
        rig.reserve(&spec, with_body())
    else {
        panic!("not granted");
    };
    rig.finish(container, run, RunEnd::Answered);
    let RunAnswer::Accepted { run: second, .. } = rig.run(&spec, 7, container, fence, 1) else { panic!("not run") };
    rig.granted(&spec, Ask { number: 1, open_from: 1, epoch: 2, ..ASK });
    let again = rig.reserve(&spec, with_body());
    assert_matches!(again, Some(ReserveAnswer::Granted { run: Some(r), first: false, .. }) if r == run);
    assert_eq!(rig.run(&spec, 7, container, fence, 1), RunAnswer::Joined { run: second });
    assert_eq!(rig.run(&spec, 8, container, fence, 1), RunAnswer::Refused(RunRefusal::NotStarted));
}

#[test]
fn a_wait_that_ends_while_the_container_is_still_on_its_way_is_told_as_that() {
    let mut rig = Rig::new();
    let spec = spec(4);
    rig.invoke(1, &spec);
    rig.reserve(&spec, Ask { wait_us: 300 * MS, ..ASK });
    assert_eq!(denial(answered(&rig.pass(300 * MS))), Some(Denial::StillComing));
}

#[test]
fn a_container_on_its_way_that_can_not_serve_all_who_wait_is_no_reason_to_wait_on() {
    let mut rig = Rig::new();
    let spec = spec(1);
    // A run takes 2 s, a start 300 ms.
    let container = rig.warm(&spec);
    let (_, run) = ran(&rig.invoke(1, &spec)).unwrap();
    rig.pass(2 * SECOND);
    rig.finish(container, run, RunEnd::Answered);
    rig.step(Input::ContainerDied { container });
    rig.invoke(2, &spec);
    let answer = rig.reserve(&spec, Ask { wait_us: 300 * MS, ..ASK });
    assert_eq!(denial(answer), Some(Denial::Busy));
}

#[test]
fn an_action_that_the_owner_does_not_know_is_denied() {
    let mut rig = Rig::new();
    let unknown = Input::ReserveReceived {
        reserve: Reserve {
            demand: 1,
            waited_us: 0,
            container: None,
            request: request("n2", 1),
            owner_epoch: Epoch(1),
            open_from: 1,
            action: ActionId::new("ns", "a"),
            revision: revision(1),
            slots: 1,
            wait_us: 0,
            start: false,
            run: None,
        },
        spec: None,
    };
    assert_eq!(denial(answered(&rig.step(unknown))), Some(Denial::UnknownAction));
    let newer_than_known = rig.reserve(&spec(1), Ask { number: 2, revision: 2, ..ASK });
    assert_eq!(denial(newer_than_known), Some(Denial::UnknownAction));
}

#[test]
fn a_reserve_without_a_free_slot_is_denied_at_once_if_it_does_not_wait() {
    let (mut rig, spec, ..) = Rig::new().with_grant(spec(1), ASK);
    let answer = rig.reserve(&spec, Ask { number: 2, ..ASK });
    assert_eq!(denial(answer), Some(Denial::NoCapacity));
}

#[test]
fn while_an_own_activation_waits_peers_are_denied_as_busy() {
    let (mut rig, spec, ..) = Rig::new().with_run(spec(1));
    rig.invoke(2, &spec);
    assert_eq!(denial(rig.reserve(&spec, ASK)), Some(Denial::Busy));
}

#[test]
fn while_an_own_activation_waits_a_run_is_accepted_and_its_lease_not_renewed() {
    let (mut rig, spec, container, fence) = Rig::new().with_grant(spec(1), ASK);
    rig.invoke(1, &spec);
    let answer = rig.run(&spec, 2, container, fence, 1);
    assert_matches!(answer, RunAnswer::Accepted { renewed_us: 0, .. });
}

#[test]
fn a_draining_owner_denies() {
    let mut rig = Rig::new();
    rig.step(Input::DrainRequested { deadline_us: SECOND, force: false });
    assert_eq!(denial(rig.reserve(&spec(1), ASK)), Some(Denial::Draining));
}

#[test]
fn an_owner_that_keeps_too_many_answers_denies_as_full_until_the_holder_closes_some() {
    let (mut rig, spec, _) = Rig::with(Config { answers_per_holder: 2, ..Config::default() }).with_warm(spec(8));
    for number in 1..=2 {
        rig.granted(&spec, Ask { number, ..ASK });
    }
    assert_eq!(denial(rig.reserve(&spec, Ask { number: 3, ..ASK })), Some(Denial::Full));
    rig.granted(&spec, Ask { number: 4, open_from: 4, ..ASK });
}

#[test]
fn the_same_reserve_twice_is_one_grant() {
    let (mut rig, spec, container) = Rig::new().with_warm(spec(4));
    let first = rig.reserve(&spec, Ask { run: Some(7), ..ASK });
    let Some(ReserveAnswer::Granted { granted: Granted { fence, .. }, run, first: true, .. }) = first else {
        panic!("{first:?}")
    };
    let again = rig.reserve(&spec, Ask { run: Some(7), ..ASK });
    let Some(ReserveAnswer::Granted { granted: Granted { fence: same, .. }, run: joined, first: false, .. }) = again
    else {
        panic!("{again:?}")
    };
    assert_eq!((fence, run), (same, joined));
    assert_eq!(rig.free(container), 3);
    assert_eq!(rig.node.inventory().running(), 1);
}

#[test]
fn no_more_slots_are_granted_than_are_free_or_asked_for() {
    let (mut rig, spec, container, _) = Rig::new().with_grant(spec(4), Ask { slots: 3, ..ASK });
    assert_eq!(rig.free(container), 1);
    let rest = rig.reserve(&spec, Ask { number: 2, slots: 3, ..ASK });
    assert_matches!(rest, Some(ReserveAnswer::Granted { granted: Granted { slots: 1, .. }, .. }));
}

#[test]
fn a_waiting_reserve_is_granted_as_soon_as_a_slot_comes_free() {
    let (mut rig, spec, container, run) = Rig::new().with_run(spec(1));
    assert_eq!(rig.reserve(&spec, Ask { wait_us: SECOND, ..ASK }), None);
    assert_eq!(rig.reserve(&spec, Ask { wait_us: SECOND, ..ASK }), None, "a copy waits for the same answer");
    let out = rig.finish(container, run, RunEnd::Answered);
    assert_matches!(answered(&out), Some(ReserveAnswer::Granted { .. }));
    assert_eq!(rig.node.inventory().granted_leases().count(), 1);
}

#[test]
fn a_waiting_reserve_is_denied_when_its_wait_is_over() {
    let (mut rig, spec, _) = Rig::new().with_warm(spec(1));
    rig.pass(SECOND);
    rig.invoke(1, &spec);
    rig.reserve(&spec, Ask { wait_us: 100 * MS, ..ASK });
    assert_eq!(answered(&rig.pass(99 * MS)), None);
    assert_eq!(denial(answered(&rig.pass(MS))), Some(Denial::NoCapacity));
}

#[test]
fn an_action_is_forgotten_once_the_last_peer_that_waited_for_it_is_denied() {
    let (mut rig, spec, container) = Rig::new().with_warm(spec(1));
    rig.pass(SECOND);
    let (_, run) = ran(&rig.invoke(1, &spec)).unwrap();
    rig.reserve(&spec, Ask { wait_us: 600 * MS, ..ASK });
    assert_eq!(denial(answered(&rig.finish(container, run, RunEnd::Lost))), Some(Denial::NoCapacity));
    rig.step(Input::RemoveEnded { container });
    rig.pass(600 * MS);
    // Its arrivals are the forecast that vetoes rest on, and kept as long as they may tell of the next.
    rig.pass(2 * Config::default().max_hold_us);
    assert!(rig.node.actions.is_empty());
}

#[test]
fn an_owner_holds_a_reserve_no_longer_than_its_own_bound() {
    let (mut rig, spec, ..) = Rig::new().with_run(spec(1));
    rig.reserve(&spec, Ask { wait_us: 60 * SECOND, ..ASK });
    assert_eq!(denial(answered(&rig.pass(SECOND))), Some(Denial::NoCapacity));
}

#[test]
fn no_more_reserves_wait_than_the_bound() {
    let (mut rig, spec, ..) = Rig::with(Config { waiting_per_action: 1, ..Config::default() }).with_run(spec(1));
    assert_eq!(rig.reserve(&spec, Ask { wait_us: SECOND, ..ASK }), None);
    let second = rig.reserve(&spec, Ask { number: 2, wait_us: SECOND, ..ASK });
    assert_eq!(denial(second), Some(Denial::NoCapacity));
}

#[test]
fn a_waiting_reserve_whose_holder_began_a_new_life_is_not_granted() {
    let (mut rig, spec, container, run) = Rig::new().with_run(spec(1));
    rig.reserve(&spec, Ask { wait_us: SECOND, ..ASK });
    let out = rig.reserve_out("n2", &spec, Ask { epoch: 2, number: 1, open_from: 1, ..ASK });
    assert!(noted(&out, |e| matches!(e, Event::LeaseDenied { denial: Denial::StaleRequest, .. })));
    rig.finish(container, run, RunEnd::Answered);
    assert_eq!(rig.free(container), 1);
}

#[test]
fn a_reserve_resumes_a_paused_container_and_waits_for_it() {
    let (mut rig, spec, container) = Rig::new().with_warm(spec(1));
    rig.pass(11 * SECOND);
    rig.step(paused(container));
    let out = rig.reserve_out("n2", &spec, Ask { wait_us: SECOND, ..ASK });
    assert!(resumes(&out, container), "{out:?}");
    let out = rig.step(Input::ResumeEnded { container, ok: true });
    assert_matches!(answered(&out), Some(ReserveAnswer::Granted { .. }));
}

#[test]
fn each_peer_that_waits_has_a_paused_container_resumed() {
    let mut rig = Rig::new();
    let spec = spec(1);
    let containers = rig.warm_pair(&spec);
    rig.pass(12 * SECOND);
    for container in containers {
        rig.step(paused(container));
        assert_eq!(rig.state(container), Some(Lifecycle::Paused));
    }
    let waits = || Ask { wait_us: SECOND, ..ASK };
    let resumed = |out: &[Output]| pick!(out, Output::ResumeContainer { container, .. } => *container).next();
    let first = resumed(&rig.reserve_out("n2", &spec, waits())).unwrap();
    assert_eq!(resumed(&rig.reserve_out("n3", &spec, waits())), None, "one may do for both");
    let out = rig.step(Input::ResumeEnded { container: first, ok: true });
    let second = resumed(&out).unwrap();
    assert_eq!((containers.contains(&second), starts(&out)), (true, 0));
    let out = rig.step(Input::ResumeEnded { container: second, ok: true });
    assert_matches!(answered(&out), Some(ReserveAnswer::Granted { .. }));
}

#[test]
fn a_reserve_that_asks_for_a_start_gets_one_and_any_other_does_not() {
    let mut rig = Rig::new();
    let spec = spec(1);
    let out = rig.reserve_out("n2", &spec, Ask { wait_us: SECOND, ..ASK });
    assert_eq!((starts(&out), denial(answered(&out))), (0, Some(Denial::NoContainer)));
    let out = rig.reserve_out("n2", &spec, Ask { number: 2, wait_us: SECOND, start: true, ..ASK });
    assert_eq!(starts(&out), 1);
}

#[test]
fn a_run_on_a_lease_is_accepted_and_renews_it() {
    let (mut rig, spec, container, fence) = Rig::new().with_grant(spec(1), ASK);
    let answer = rig.run(&spec, 2, container, fence, 1);
    assert_matches!(answer, RunAnswer::Accepted { renewed_us, .. } if renewed_us == 5 * SECOND);
}

#[test]
fn the_same_run_twice_joins_the_first() {
    let (mut rig, spec, container, fence) = Rig::new().with_grant(spec(2), Ask { slots: 2, ..ASK });
    let first = rig.run(&spec, 2, container, fence, 2);
    let RunAnswer::Accepted { run, .. } = first else { panic!("{first:?}") };
    let again = rig.run(&spec, 2, container, fence, 2);
    assert_matches!(again, RunAnswer::Joined { run: joined, .. } if joined == run);
    assert_eq!(rig.node.inventory().running(), 1);
}

#[test]
fn a_run_for_another_epoch_of_the_owner_is_refused() {
    let (mut rig, spec, container) = Rig::new().with_warm(spec(1));
    let fence = Fence { epoch: Epoch(0), ..rig.granted(&spec, ASK) };
    assert_eq!(rig.run(&spec, 2, container, fence, 1), RunAnswer::Refused(RunRefusal::WrongEpoch));
}

#[test]
fn a_run_below_open_from_is_stale() {
    let (mut rig, spec, container, fence) = Rig::new().with_grant(spec(1), Ask { number: 5, open_from: 5, ..ASK });
    assert_eq!(rig.run(&spec, 2, container, fence, 1), RunAnswer::Refused(RunRefusal::StaleRequest));
}

#[test]
fn a_run_of_another_revision_than_the_containers_is_refused() {
    let (mut rig, spec, container, fence) = Rig::new().with_grant(spec(1), ASK);
    assert_eq!(rig.run(&newer(&spec), 2, container, fence, 1), RunAnswer::Refused(RunRefusal::StaleRevision));
}

#[test]
fn a_run_on_a_container_that_is_not_there_is_refused_and_so_is_one_of_another_action() {
    let (mut rig, spec, container, fence) = Rig::new().with_grant(spec(1), ASK);
    assert_eq!(rig.run(&spec, 2, 77, fence, 1), RunAnswer::Refused(RunRefusal::UnknownContainer));
    let other = named("ns", "b", 1);
    assert_eq!(rig.run(&other, 3, container, fence, 1), RunAnswer::Refused(RunRefusal::UnknownContainer));
}

#[test]
fn a_run_on_a_lease_that_is_over_or_was_never_granted_is_refused() {
    let (mut rig, spec, container, fence) = Rig::new().with_grant(spec(1), ASK);
    let never = Fence { counter: fence.counter + 1, ..fence };
    assert_eq!(rig.run(&spec, 2, container, never, 1), RunAnswer::Refused(RunRefusal::UnknownLease));
    rig.pass(5_200 * MS - 1);
    rig.now = rig.now + 1;
    assert_eq!(
        rig.run(&spec, 3, container, fence, 1),
        RunAnswer::Refused(RunRefusal::UnknownLease),
        "not from then on"
    );
}

#[test]
fn a_run_just_before_the_owners_last_moment_is_accepted() {
    let (mut rig, spec, container, fence) = Rig::new().with_grant(spec(1), ASK);
    rig.now = rig.now + 5_200 * MS - 1;
    assert_matches!(rig.run(&spec, 2, container, fence, 1), RunAnswer::Accepted { .. });
}

#[test]
fn a_run_without_a_slot_of_its_lease_is_refused() {
    let (mut rig, spec, container, fence) = Rig::new().with_grant(spec(4), ASK);
    rig.run(&spec, 2, container, fence, 1);
    assert_eq!(rig.run(&spec, 3, container, fence, 1), RunAnswer::Refused(RunRefusal::NoSlot));
}

#[test]
fn a_refused_run_stays_refused_when_it_is_sent_again() {
    let (mut rig, spec, container, fence) = Rig::new().with_grant(spec(4), ASK);
    let RunAnswer::Accepted { run, .. } = rig.run(&spec, 2, container, fence, 1) else { panic!() };
    rig.run(&spec, 3, container, fence, 1);
    rig.finish(container, run, RunEnd::Answered);
    assert_eq!(rig.run(&spec, 3, container, fence, 1), RunAnswer::Refused(RunRefusal::NoSlot));
}

#[test]
fn a_run_on_a_retiring_container_is_refused() {
    let (mut rig, spec, container, fence) = Rig::new().with_grant(spec(1), ASK);
    rig.step(Input::IntentRequested { container, kind: crate::output::IntentKind::Remove, force: true });
    assert_eq!(rig.run(&spec, 2, container, fence, 1), RunAnswer::Refused(RunRefusal::Retiring));
}

#[test]
fn a_run_over_the_answers_bound_is_refused_as_full() {
    let (mut rig, spec, container, fence) =
        Rig::with(Config { answers_per_holder: 1, ..Config::default() }).with_grant(spec(1), ASK);
    assert_eq!(rig.run(&spec, 2, container, fence, 1), RunAnswer::Refused(RunRefusal::Full));
}

#[test]
fn a_lease_older_than_its_longest_age_is_not_renewed() {
    let (mut rig, spec, container, fence) =
        Rig::with(Config { max_lease_age_us: 4 * SECOND, ..Config::default() }).with_grant(spec(1), ASK);
    rig.pass(4 * SECOND);
    let answer = rig.run(&spec, 2, container, fence, 1);
    assert_matches!(answer, RunAnswer::Accepted { renewed_us: 0, .. });
}

#[test]
fn each_run_gives_back_what_the_holder_does_not_keep_and_never_takes_more() {
    let (mut rig, spec, container, fence) = Rig::new().with_grant(spec(4), Ask { slots: 3, ..ASK });
    rig.run(&spec, 2, container, fence, 2);
    assert_eq!(rig.free(container), 2);
    rig.run(&spec, 3, container, fence, 4);
    assert_eq!(rig.free(container), 2);
}

#[test]
fn a_full_container_does_not_keep_a_start_from_a_peer_that_asks_for_one() {
    let (mut rig, spec, container, run) = Rig::new().with_run(spec(1));
    rig.peer("n2");
    let out = rig.reserve_out("n2", &spec, Ask { wait_us: SECOND, start: true, ..ASK });
    assert_eq!(starts(&out), 1, "{out:?}");
    rig.finish(container, run, RunEnd::Answered);
}

#[test]
fn peers_that_wait_for_a_start_that_fails_are_denied_and_it_is_not_tried_over_and_over() {
    let (mut rig, spec) = (Rig::new(), spec(1));
    rig.peer("n2");
    let container = started(&rig.reserve_out("n2", &spec, Ask { wait_us: SECOND, start: true, ..ASK }));
    let failed = Input::ContainerFailed { container: container.unwrap(), failure: StartFailure::Init };
    let out = rig.step(failed);
    assert_eq!((starts(&out), denial(answered(&out))), (0, Some(Denial::NoCapacity)));
}

#[test]
fn what_a_host_lacks_is_remembered_when_nothing_else_of_the_action_is() {
    let (mut rig, spec) = (Rig::new(), spec(1));
    rig.peer("n2");
    let asks = |number| Ask { number, wait_us: SECOND, start: true, ..ASK };
    let container = started(&rig.reserve_out("n2", &spec, asks(1))).unwrap();
    rig.step(Input::ContainerFailed { container, failure: StartFailure::Unfit });
    rig.step(Input::RemoveEnded { container });
    rig.pass(5 * SECOND);
    assert_eq!(denial(rig.reserve(&spec, asks(2))), Some(Denial::NoCapacity));
    rig.pass(5 * SECOND);
    assert_eq!(starts(&rig.reserve_out("n2", &spec, asks(3))), 1, "somebody may have installed it");
}

#[test]
fn a_start_for_a_peer_beside_one_of_an_older_revision_is_made_once() {
    let (mut rig, old) = (Rig::new(), spec(1));
    let outdated = started(&rig.invoke(1, &old)).unwrap();
    rig.step(Input::InvokeCancelled { activation: ActivationId(1) });
    let new = newer(&old);
    rig.step(Input::ActionChanged { spec: new.clone() });
    rig.peer("n2");
    let out = rig.reserve_out("n2", &new, Ask { revision: 2, wait_us: SECOND, start: true, ..ASK });
    assert_eq!(starts(&out), 1, "{out:?}");
    assert_eq!(rig.state(outdated), Some(Lifecycle::Starting));
}

/// What a holder in that epoch of its is answered.
fn asks(rig: &mut Rig, spec: &Arc<ActionSpec>, holder: &str, epoch: u64, number: u64) -> Option<ReserveAnswer> {
    answered(&rig.reserve_out(holder, spec, Ask { epoch, number, open_from: number, ..ASK }))
}

#[test]
fn an_owner_takes_new_holders_however_many_have_come_and_gone() {
    let (mut rig, spec, container) = Rig::with(Config { holders: 4, ..Config::default() }).with_warm(spec(2));
    for n in 1..=100 {
        let holder = format!("h{n}");
        let granted = asks(&mut rig, &spec, &holder, n, 1);
        let Some(ReserveAnswer::Granted { granted: Granted { fence, .. }, .. }) = granted else {
            panic!("{holder}: {granted:?}")
        };
        let (holder, holder_epoch) = (NodeId::new(&holder), Epoch(n));
        rig.step(Input::ReleaseReceived(Release { holder, holder_epoch, container: own(container), fence, keep: 0 }));
    }
    for n in [1, 90] {
        let late = asks(&mut rig, &spec, &format!("h{n}"), n, 1);
        assert_eq!(denial(late), Some(Denial::StaleRequest), "a late copy of h{n}'s request");
    }
}

#[test]
fn a_holder_that_is_live_has_a_lease_or_a_run_here_is_not_closed_for_another() {
    let (mut rig, spec, _) = Rig::with(Config { holders: 3, ..Config::default() }).with_warm(spec(4));
    rig.peer("live");
    assert_eq!(denial(asks(&mut rig, &newer(&spec), "live", 1, 1)), Some(Denial::StaleRevision));
    let runs = Ask { run: Some(7), epoch: 2, ..ASK };
    let Some(ReserveAnswer::Granted { run: Some(run), .. }) = answered(&rig.reserve_out("runs", &spec, runs)) else {
        panic!()
    };
    rig.pass(10 * SECOND);
    assert_matches!(asks(&mut rig, &spec, "leases", 3, 1), Some(ReserveAnswer::Granted { .. }));
    assert_eq!(denial(asks(&mut rig, &spec, "new", 4, 1)), Some(Denial::Full));
    let container = rig.node.containers().next().unwrap().id.number;
    rig.finish(container, run, RunEnd::Answered);
    assert_eq!(denial(asks(&mut rig, &spec, "new", 4, 1)), Some(Denial::StaleRequest), "that one for good");
    assert_matches!(asks(&mut rig, &spec, "new", 4, 2), Some(ReserveAnswer::Granted { .. }));
    assert_matches!(asks(&mut rig, &spec, "leases", 3, 1), Some(ReserveAnswer::Granted { first: false, .. }));
    let again = Ask { run: Some(7), epoch: 2, ..ASK };
    let late = answered(&rig.reserve_out("runs", &spec, again));
    assert_eq!(denial(late), Some(Denial::StaleRequest), "its run had ended");
}

#[test]
fn the_end_of_a_peers_run_leaves_the_own_attempt_of_a_call_that_was_taken_over() {
    use RunEnd::*;
    for end in [Answered, Spoiled, Withdrawn, NeverStarted, TimedOut, Lost] {
        for has_died in [false, true] {
            let (mut rig, spec, container, fence) = Rig::new().with_grant(spec(1), ASK);
            let RunAnswer::Accepted { run, .. } = rig.run(&spec, 7, container, fence, 1) else { panic!("not run") };
            assert_eq!(ran(&rig.invoke_journaled(7, &spec, 100, 1)), None, "the only slot is busy");
            if has_died {
                rig.step(Input::ContainerDied { container });
            }
            let out = rig.finish(container, run, end);
            assert!(rig.node.knows_activation(ActivationId(7)), "{end:?}, {has_died}");
            assert_eq!(pick!(out, Output::CameBack { .. } => ()).count(), 0, "{end:?}, {has_died}");
            assert_eq!(rig.node.check(), Ok(()), "{end:?}, {has_died}");
        }
    }
}
