//! One slot for many who take turns: whoever holds it, it is free while nothing runs on it.

use std::assert_matches;

use super::*;
use crate::output::RunRefusal;

const N3: Ask = Ask { run: Some(3), ..ASK };

/// A container with one slot, leased to `n2`, whose call has come along and ended.
fn leased_and_idle() -> (Rig, Arc<ActionSpec>, u64, Fence) {
    let (mut rig, spec, container) = Rig::new().with_warm(spec(1));
    let (fence, run) = granted_with_run(rig.reserve(&spec, Ask { run: Some(2), ..ASK }));
    rig.finish(container, run, RunEnd::Answered);
    (rig, spec, container, fence)
}

#[test]
fn a_slot_on_which_nothing_runs_goes_to_the_peer_that_asks_in_the_same_step() {
    let (mut rig, spec, container, fence) = leased_and_idle();
    let out = rig.reserve_out("n3", &spec, N3);
    assert_matches!(answered(&out), Some(ReserveAnswer::Granted { run: Some(_), .. }), "{out:?}");
    assert_eq!(recalled(&out), [fence], "its holder is told");
    assert_eq!(rig.run(&spec, 2, container, fence, 1), RunAnswer::Refused(RunRefusal::UnknownLease));
}

#[test]
fn an_own_call_takes_a_slot_back_on_which_nothing_runs() {
    let (mut rig, spec, _, fence) = leased_and_idle();
    let out = rig.invoke(1, &spec);
    assert_eq!((ran(&out).map(|(id, _)| id), recalled(&out)), (Some(ActivationId(1)), vec![fence]));
}

#[test]
fn a_slot_for_a_call_that_is_on_its_way_is_let_alone_and_so_is_a_busy_one() {
    let (mut rig, spec, container, fence) = Rig::new().with_grant(spec(1), ASK);
    assert_eq!(denial(answered(&rig.reserve_out("n3", &spec, N3))), Some(Denial::NoCapacity));
    let RunAnswer::Accepted { run, .. } = rig.run(&spec, 2, container, fence, 1) else { panic!("refused") };
    let waits = Ask { number: 2, wait_us: 300 * MS, ..N3 };
    assert_eq!(answered(&rig.reserve_out("n3", &spec, waits)), None);
    let out = rig.finish(container, run, RunEnd::Answered);
    assert_matches!(answered(&out), Some(ReserveAnswer::Granted { .. }), "as soon as the run has ended: {out:?}");
    assert_eq!(recalled(&out), [fence]);
}

#[test]
fn of_several_leases_the_one_used_longest_ago_loses_a_slot_and_only_if_none_is_free() {
    let (mut rig, spec, container) = Rig::new().with_warm(spec(3));
    let mut fences = Vec::new();
    for number in 1..=2 {
        let (fence, run) = granted_with_run(rig.reserve(&spec, Ask { number, run: Some(number.into()), ..ASK }));
        rig.pass(MS);
        rig.finish(container, run, RunEnd::Answered);
        fences.push(fence);
    }
    assert_eq!(recalled(&rig.reserve_out("n3", &spec, N3)), []);
    assert_eq!(recalled(&rig.reserve_out("n3", &spec, Ask { number: 2, ..N3 })), [fences[0]]);
}

#[test]
fn gossip_shows_a_slot_on_which_nothing_runs_as_free() {
    let (mut rig, spec, ..) = leased_and_idle();
    rig.pass(SECOND);
    assert_eq!(rig.published(&spec).free_bucket, 1);
}

#[test]
fn who_would_wait_longer_than_it_can_is_told_so_at_once() {
    let (mut rig, spec, ..) = Rig::new().with_run(spec(1));
    rig.pass(200 * MS);
    let waits = Ask { wait_us: SECOND, ..N3 };
    assert_eq!(denial(answered(&rig.reserve_out("n3", &spec, waits))), Some(Denial::NoCapacity));
}

#[test]
fn who_waits_behind_a_run_that_takes_longer_than_a_start_is_told_so_then() {
    let (mut rig, spec, ..) = Rig::new().with_run(spec(1));
    assert_eq!(answered(&rig.reserve_out("n3", &spec, Ask { wait_us: SECOND, ..N3 })), None);
    assert_eq!(denial(answered(&rig.pass(300 * MS))), Some(Denial::NoCapacity));
}

#[test]
fn a_peer_that_has_no_slot_at_the_moment_is_asked_to_wait_for_one_before_a_container_is_started() {
    let (mut rig, spec) = Rig::new().beside(spec(1), Advert { free_bucket: 1, ..FREE });
    let denied = |reserve: &SendReserve| denied(&reserve.request, Denial::NoCapacity);
    let first = reserved(&rig.invoke(1, &spec)).unwrap();
    let out = rig.step(denied(&first));
    let second = reserved(&out).unwrap();
    assert_eq!((first.wait_us, second.wait_us, second.run), (0, 300 * MS, Some(attempt(1))));
    assert_eq!(starts(&out), 0);
    let out = rig.step(denied(&second));
    assert_eq!((reserved(&out), starts(&out)), (None, 1));
}

#[test]
fn a_slot_that_was_granted_and_never_used_is_not_waited_for_for_longer_than_a_start_takes() {
    let (mut rig, spec, ..) = Rig::new().with_grant(spec(1), ASK);
    assert_eq!(starts(&rig.invoke(1, &spec)), 0);
    assert_eq!(starts(&rig.pass(500 * MS)), 1);
}

#[test]
fn a_call_that_waited_at_a_peer_whose_container_is_still_coming_is_back_in_its_queue() {
    let (mut rig, spec) = Rig::new().beside(spec(1), Advert { free_bucket: 0, ..FREE });
    let carried = reserved(&rig.invoke(1, &spec)).unwrap();
    assert_eq!(carried.run, Some(attempt(1)));
    rig.invoke_sized(2, &spec, 100_000);
    assert_eq!(rig.node.activations().queued(), 1);
    let request = carried.request.clone();
    rig.step(Input::ReserveDenied { request, denial: Denial::StillComing });
    assert_eq!(rig.node.activations().queued(), 2);
}
