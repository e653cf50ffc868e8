//! Own activations: queue, cancellation, return to the old place, refusal.

use std::assert_matches;

use super::*;
use crate::history::{End, Fact};
use crate::input::StartFailure;
use crate::output::{Refusal, Served};

#[test]
fn an_action_whose_only_call_found_no_room_in_the_queue_is_forgotten() {
    let mut rig = Rig::with(Config { queue_bytes: 10, ..Config::default() });
    let out = rig.invoke_sized(1, &spec(1), 100);
    assert_matches!(refused(&out)[..], [(1, Refusal::QueueFull { .. })]);
    rig.pass(600 * SECOND);
    assert_eq!(rig.node.inventory().known_actions().count(), 0);
}

#[test]
fn an_activation_over_the_actions_queue_bound_is_refused_with_a_time_to_come_back() {
    let mut rig = Rig::with(Config { queue_per_action: 2, ..Config::default() });
    let spec = spec(1);
    rig.invoke(1, &spec);
    rig.invoke(2, &spec);
    let out = rig.invoke(3, &spec);
    assert_matches!(refused(&out)[..], [(3, Refusal::QueueFull { retry_after_us, .. })] if retry_after_us >= 100 * MS);
    assert_eq!(rig.node.activations().queued(), 2);
}

#[test]
fn one_asked_for_again_that_may_have_run_is_put_off_and_no_more_is_said_of_it() {
    let mut rig = Rig::with(Config { queue_per_action: 1, ..Config::default() });
    let spec = spec(1);
    rig.invoke(1, &spec);
    let put_off = |out: &[Output]| matches!(out, [.., Output::Refuse { maybe_ran: true, .. }]);
    let full = rig.invoke_journaled(2, &spec, 100, 1);
    assert!(put_off(&full), "{full:?}");
    rig.step(Input::ActionDeleted { action: spec.action.clone(), revision: revision(2) });
    let deleted = rig.invoke_journaled(2, &spec, 100, 1);
    assert!(
        deleted.contains(&Output::Indeterminate { activation: ActivationId(2) }),
        "nothing will change: {deleted:?}"
    );
}

#[test]
fn an_activation_over_the_nodes_bytes_is_refused_though_its_action_has_room() {
    let mut rig = Rig::with(Config { queue_bytes: 1_000, ..Config::default() });
    rig.invoke_sized(1, &spec(1), 900);
    let out = rig.invoke_sized(2, &named("ns", "b", 1), 200);
    assert_matches!(refused(&out)[..], [(2, Refusal::QueueFull { .. })]);
}

#[test]
fn bytes_are_given_back_when_an_activation_leaves_the_queue() {
    let mut rig = Rig::with(Config { queue_bytes: 1_000, ..Config::default() });
    rig.invoke_sized(1, &spec(1), 900);
    rig.step(Input::InvokeCancelled { activation: ActivationId(1) });
    assert_eq!(rig.node.backlog.bytes().0, 0);
    assert!(refused(&rig.invoke_sized(2, &spec(1), 900)).is_empty());
}

#[test]
fn a_caller_that_leaves_takes_its_activation_out_of_the_queue() {
    let (mut rig, spec, container) = Rig::new().with_start(spec(1));
    rig.invoke(2, &spec);
    rig.step(Input::InvokeCancelled { activation: ActivationId(1) });
    let out = rig.comes_up(container);
    assert_eq!(ran(&out).map(|(id, _)| id), Some(ActivationId(2)));
    assert!(!rig.node.knows_activation(ActivationId(1)));
}

#[test]
fn a_caller_that_leaves_does_not_end_a_run() {
    let (mut rig, _, container, run) = Rig::new().with_run(spec(1));
    let out = rig.step(Input::InvokeCancelled { activation: ActivationId(1) });
    assert!(out.is_empty(), "{out:?}");
    assert_eq!(rig.free(container), 0);
    rig.finish(container, run, RunEnd::Answered);
    assert_eq!(rig.free(container), 1);
}

#[test]
fn one_that_never_reached_its_container_returns_to_its_old_place() {
    let (mut rig, spec, container, run) = Rig::new().with_run(spec(1));
    rig.invoke(2, &spec);
    let out = rig.finish(container, run, RunEnd::NeverStarted);
    let next = started(&out).unwrap();
    let out = rig.comes_up(next);
    assert_eq!(ran(&out).map(|(id, _)| id), Some(ActivationId(1)), "before 2, which came later");
}

#[test]
fn a_cancelled_backlog_includes_calls_that_come_back_and_those_that_a_restart_has_yet_to_submit() {
    let (mut rig, spec, container, run) = Rig::new().with_run(spec(1));
    rig.invoke_journaled(2, &spec, 10, 0);
    for id in [3, 4] {
        rig.step(Input::BodyKept { activation: ActivationId(id), action: spec.action.clone(), bytes: 10 });
    }
    let abort = |namespace: &str| Input::AbortRequested {
        namespace: namespace.into(),
        calls: crate::input::Calls::Backlog(spec.action.name().to_owned()),
    };
    assert_eq!(refused(&rig.step(abort("other"))), []);
    assert_eq!(refused(&rig.step(abort(spec.action.namespace()))), [(2, Refusal::Aborted)]);
    assert_eq!(refused(&rig.finish(container, run, RunEnd::NeverStarted)), [(1, Refusal::Aborted)]);
    assert_eq!(refused(&rig.invoke_journaled(3, &spec, 10, 0)), [(3, Refusal::Aborted)]);
    assert!(rig.invoke_journaled(4, &spec, 10, 1).iter().any(|output| matches!(output, Output::Indeterminate { .. })));
    assert_eq!(refused(&rig.invoke_journaled(5, &spec, 10, 0)), [], "a later call");
}

#[test]
fn one_whose_caller_left_does_not_return_to_the_queue() {
    let (mut rig, _, container, run) = Rig::new().with_run(spec(1));
    rig.step(Input::InvokeCancelled { activation: ActivationId(1) });
    let out = rig.finish(container, run, RunEnd::NeverStarted);
    assert_eq!(refused(&out), [(1, Refusal::Cancelled)], "its task still waits for an end");
    assert_eq!(rig.node.activations().queued(), 0);
    assert!(!rig.node.knows_activation(ActivationId(1)));
}

#[test]
fn one_that_three_containers_did_not_take_is_given_up() {
    let mut rig = Rig::new();
    let spec = spec(1);
    let mut container = rig.warm(&spec);
    let mut out = rig.invoke(1, &spec);
    for n in 1..=3 {
        let (_, run) = ran(&out).unwrap();
        out = rig.finish(container, run, RunEnd::NeverStarted);
        if n < 3 {
            assert!(refused(&out).is_empty());
            container = started(&out).unwrap();
            out = rig.comes_up(container);
        }
    }
    assert_eq!(refused(&out), [(1, Refusal::StartFailed)]);
}

#[test]
fn a_container_that_an_answer_spoiled_ends_its_other_runs_and_takes_no_more() {
    let (mut rig, spec, container, first) = Rig::new().with_run(spec(2));
    let (_, second) = ran(&rig.invoke(2, &spec)).unwrap();
    let out = rig.finish(container, first, RunEnd::Spoiled);
    assert!(refused(&out).is_empty() && !removes(&out, container));
    assert!(!rig.node.knows_activation(ActivationId(1)), "it has its answer");
    let next = started(&rig.invoke(3, &spec)).unwrap();
    assert!(removes(&rig.finish(container, second, RunEnd::Answered), container));
    assert_eq!(ran(&rig.comes_up(next)).map(|(id, _)| id), Some(ActivationId(3)));
}

#[test]
fn one_whose_container_died_before_taking_it_returns_to_the_queue() {
    let (mut rig, _, container, run) = Rig::new().with_run(spec(1));
    rig.step(Input::ContainerDied { container });
    rig.finish(container, run, RunEnd::NeverStarted);
    assert_eq!(rig.node.activations().queued(), 1);
}

#[test]
fn it_returns_to_the_queue_however_long_its_container_is_gone() {
    let (mut rig, _, container, run) = Rig::with(Config { max_hold_us: SECOND, ..Config::default() }).with_run(spec(1));
    rig.step(Input::ContainerDied { container });
    rig.step(Input::RemoveEnded { container });
    rig.pass(20 * SECOND);
    rig.finish(container, run, RunEnd::NeverStarted);
    assert_eq!(rig.node.activations().queued(), 1);
}

#[test]
fn a_run_that_ends_after_its_container_died_leaves_nothing_behind() {
    let (mut rig, spec, container, first) = Rig::new().with_run(spec(2));
    let (_, second) = ran(&rig.invoke(2, &spec)).unwrap();
    rig.finish(container, first, RunEnd::Lost);
    rig.step(Input::RemoveEnded { container });
    rig.finish(container, second, RunEnd::Answered);
    assert!(!rig.node.knows_activation(ActivationId(1)));
    assert!(!rig.node.knows_activation(ActivationId(2)));
}

#[test]
fn an_activation_that_finds_no_slot_in_time_is_refused() {
    let (mut rig, spec, ..) =
        Rig::with(Config { max_queue_wait_us: 2 * SECOND, ..Config::default() }).with_run(spec(1));
    rig.invoke(2, &spec);
    let early = rig.pass(2 * SECOND - 1);
    assert!(refused(&early).is_empty());
    let out = rig.pass(1);
    assert_matches!(refused(&out)[..], [(2, Refusal::NoCapacity { .. })]);
}

#[test]
fn what_was_promised_waits_for_a_slot_longer_than_a_caller() {
    let wait = Config::default().max_queue_wait_us;
    let (mut rig, spec, ..) =
        Rig::with(Config { max_promise_wait_us: 2 * wait, ..Config::default() }).with_run(spec(1));
    rig.invoke_journaled(2, &spec, 100, 0);
    rig.invoke(3, &spec);
    rig.invoke(4, &spec);
    // The API waits for so long, and turns a call into a promise then.
    rig.pass(60 * SECOND);
    rig.step(Input::BodyKept { activation: ActivationId(4), action: spec.action.clone(), bytes: 100 });
    assert_matches!(refused(&rig.pass(wait - 60 * SECOND))[..], [(3, Refusal::NoCapacity { .. })]);
    let out = rig.pass(wait);
    assert_matches!(refused(&out)[..], [(2, Refusal::NoCapacity { .. }), (4, Refusal::NoCapacity { .. })], "{out:?}");
}

#[test]
fn what_was_promised_waits_for_memory_longer_than_a_caller() {
    let mut rig = Rig::with(Config { memory_mb: 256, ..Config::default() });
    let (first, second) = (spec(1), named("ns", "second", 1));
    let container = rig.warm(&first);
    let (_, run) = ran(&rig.invoke(1, &first)).unwrap();
    rig.invoke_journaled(2, &second, 100, 0);
    rig.invoke(3, &second);
    let out = rig.pass(Config::default().max_memory_wait_us + SECOND);
    assert_matches!(refused(&out)[..], [(3, Refusal::NoCapacity { .. })], "{out:?}");
    rig.finish(container, run, RunEnd::Answered);
    let mut out = rig.step(Input::ContainerDied { container });
    out.extend(rig.step(Input::RemoveEnded { container }));
    assert_eq!(starts(&out), 1, "{out:?}");
}

#[test]
fn what_was_promised_waits_for_an_engine_that_is_away() {
    let (mut rig, spec) = (Rig::new(), spec(1));
    let mut out = rig.invoke(1, &spec);
    rig.invoke_journaled(2, &spec, 100, 0);
    for _ in 0..3 {
        let container = started(&out).unwrap();
        out = fails(&mut rig, container, StartFailure::Away);
    }
    assert_eq!((starts(&out), refused(&out)), (0, vec![(1, Refusal::StartFailed)]));
    let container = started(&rig.pass(3 * SECOND)).unwrap();
    assert!(ran(&rig.comes_up(container)).is_some());
}

#[test]
fn while_the_engine_is_away_a_peer_with_room_starts_what_was_promised() {
    let (mut rig, spec) = (Rig::new(), spec(1));
    rig.peer("n2");
    rig.step(facts("n2", Room::free(4096)));
    let mut out = rig.invoke_journaled(1, &spec, 100, 0);
    // Its home may have been asked before.
    out.extend(rig.pass(SECOND));
    for _ in 0..3 {
        let container = started(&out).unwrap();
        out = fails(&mut rig, container, StartFailure::Away);
    }
    assert!(reserved(&out).is_some_and(|reserve| reserve.start), "{out:?}");
}

#[test]
fn a_promise_that_all_peers_refused_asks_them_again_after_a_minute() {
    let (mut rig, request) = asked_for_a_start(|rig, id, spec| rig.invoke_journaled(id, spec, 100, 0));
    let mut out = rig.step(denied(&request, Denial::NoCapacity));
    out.extend(rig.pass(30 * SECOND));
    assert!(reserved(&out).is_none() && refused(&out).is_empty(), "{out:?}");
    assert!(reserved(&rig.pass(40 * SECOND)).is_some());
}

/// Where no container of the action fits, beside a peer with room for many.
fn beside_a_roomy_peer() -> Rig {
    let mut rig = Rig::with(Config { memory_mb: 64, ..Config::default() });
    rig.peer("n2");
    rig.step(facts("n2", Room::free(4096)));
    rig
}

/// The same, once the call that `invoke` makes has asked the peer for a start.
fn asked_for_a_start(invoke: fn(&mut Rig, u128, &Arc<ActionSpec>) -> Vec<Output>) -> (Rig, RequestId) {
    let mut rig = beside_a_roomy_peer();
    let out = [invoke(&mut rig, 1, &spec(1)), rig.pass(SECOND)].concat();
    (rig, reserved(&out).unwrap().message.request)
}

#[test]
fn a_call_asks_the_peer_that_an_earlier_one_asked_in_vain() {
    let (mut rig, request) = asked_for_a_start(|rig, id, spec| rig.invoke_journaled(id, spec, 100, 0));
    assert!(reserved(&rig.step(denied(&request, Denial::NoCapacity))).is_none());
    assert!(reserved(&rig.invoke(2, &spec(1))).unwrap().start);
}

#[test]
fn calls_that_wait_do_not_all_ask_one_peer_for_a_start_at_once() {
    let (mut rig, request) = asked_for_a_start(Rig::invoke);
    assert!(reserved(&rig.invoke(2, &spec(1))).is_none());
    assert!(reserved(&rig.step(denied(&request, Denial::NoCapacity))).is_none(), "the denial is for both");
}

#[test]
fn a_start_at_a_peer_that_may_never_have_heard_of_it_is_asked_for_again() {
    let (mut rig, request) = asked_for_a_start(Rig::invoke);
    let out = rig.step(Input::ReserveFailed { request, never_sent: false });
    assert!(reserved(&out).is_none() && refused(&out).is_empty(), "{out:?}");
    assert!(reserved(&rig.pass(2 * SECOND)).unwrap().start);
}

#[test]
fn a_peer_that_has_not_the_slot_that_gossip_showed_is_asked_to_start_a_container() {
    let mut rig = beside_a_roomy_peer();
    rig.advert("n2", &spec(1), FREE);
    let reserve = reserved(&rig.invoke(1, &spec(1))).unwrap();
    assert!(!reserve.start);
    let denied = |reserve: SendReserve| denied(&reserve.request, Denial::NoCapacity);
    let waits = reserved(&rig.step(denied(reserve))).unwrap();
    assert!(waits.wait_us > 0 && !waits.start, "a slot that comes free is sooner there: {waits:?}");
    let mut out = rig.step(denied(waits));
    out.extend(rig.pass(SECOND));
    assert!(refused(&out).is_empty(), "{out:?}");
    assert!(reserved(&out).unwrap().start);
}

#[test]
fn a_new_revision_is_asked_for_where_the_old_one_was_refused() {
    let (mut rig, request) = asked_for_a_start(Rig::invoke);
    assert!(reserved(&rig.step(denied(&request, Denial::StaleRevision))).is_none());
    let newer = ActionSpec { revision: revision(2), ..(*spec(1)).clone() };
    assert!(reserved(&rig.step(Input::ActionChanged { spec: Arc::new(newer) })).is_some());
}

#[test]
fn code_that_fails_to_initialise_refuses_all_that_wait_for_it() {
    let (mut rig, spec, container) = Rig::new().with_start(spec(1));
    rig.invoke(2, &spec);
    rig.created(container);
    let out = rig.step(Input::ContainerFailed { container, failure: StartFailure::Init });
    assert_eq!(refused(&out), [(1, Refusal::InitFailed), (2, Refusal::InitFailed)]);
    assert_eq!(rig.state(container), Some(Lifecycle::Removing));
}

#[test]
fn an_engine_that_fails_three_times_in_a_row_refuses_the_queue() {
    let mut rig = Rig::new();
    let mut out = rig.invoke(1, &spec(1));
    for _ in 0..3 {
        assert!(refused(&out).is_empty());
        let container = started(&out).unwrap();
        out = rig.step(Input::ContainerFailed { container, failure: StartFailure::Engine });
    }
    assert_eq!(refused(&out), [(1, Refusal::StartFailed)]);
    assert_eq!(starts(&out), 0);
}

#[test]
fn a_node_that_lacks_what_an_action_needs_refuses_it_at_once_where_nobody_else_is() {
    let (mut rig, spec, container) = Rig::new().with_start(spec(1));
    assert_eq!(refused(&fails(&mut rig, container, StartFailure::Unfit)), [(1, Refusal::StartFailed)]);
    assert_eq!(refused(&rig.invoke(2, &spec)), [(2, Refusal::StartFailed)]);
    rig.pass(30 * SECOND);
    assert_eq!(starts(&rig.invoke(3, &spec)), 1, "somebody may have installed it");
}

#[test]
fn a_node_that_lacks_what_an_action_needs_asks_a_peer_to_start_it() {
    let mut rig = Rig::new();
    rig.peer("n2");
    rig.step(facts("n2", Room::free(4096)));
    let spec = spec(1);
    rig.invoke(1, &spec);
    // Its home may have been asked before.
    let container = started(&rig.pass(SECOND)).unwrap_or(1);
    let out = rig.step(Input::ContainerFailed { container, failure: StartFailure::Unfit });
    let reserve = reserved(&out).unwrap();
    assert!(reserve.start, "{reserve:?}");
    assert_eq!((starts(&out), refused(&out)), (0, Vec::new()));
    let denied = Input::ReserveDenied { request: reserve.request.clone(), denial: Denial::NoCapacity };
    let out = rig.step(denied);
    assert_eq!(refused(&out), [(1, Refusal::StartFailed)], "nobody is left to ask");
    assert!(
        out.iter()
            .any(|o| matches!(o, Output::Refuse { failed_starters, .. } if *failed_starters == [reserve.to.clone()]))
    );
}

#[test]
fn a_node_that_lacks_what_an_action_needs_waits_for_a_peer_that_has_no_room_at_the_moment() {
    let mut rig = Rig::new();
    rig.peer("n2");
    let spec = spec(1);
    let out = rig.invoke(1, &spec);
    let container = started(&out).or_else(|| started(&rig.pass(SECOND))).unwrap();
    let mut out = fails(&mut rig, container, StartFailure::Unfit);
    out.extend(rig.pass(SECOND));
    assert!(refused(&out).is_empty() && reserved(&out).is_none(), "{out:?}");
    let mut later = Rig { node: rig.node.clone(), now: rig.now };
    assert_matches!(refused(&later.pass(10 * SECOND))[..], [(1, Refusal::NoCapacity { .. })]);
    let room = facts("n2", Room::free(4096));
    let request = reserved(&rig.step(room)).unwrap().request.clone();
    // Somebody else was faster.
    let out = rig.step(Input::ReserveDenied { request, denial: Denial::NoRoom });
    assert!(refused(&out).is_empty() && reserved(&out).is_none(), "{out:?}");
    // Gossip says nothing again that has not changed.
    assert_eq!(reserved(&rig.pass(SECOND)), None);
    assert!(reserved(&rig.pass(SECOND)).unwrap().start);
}

#[test]
fn starts_that_fail_beside_a_warm_container_rest_for_a_while() {
    let (mut rig, spec, warm) = Rig::new().with_warm(spec(1));
    ran(&rig.invoke(1, &spec)).unwrap();
    let mut out = rig.invoke(2, &spec);
    out.extend(rig.pass(5 * SECOND));
    for _ in 0..3 {
        let container = started(&out).unwrap();
        out = fails(&mut rig, container, StartFailure::Engine);
    }
    out.extend(rig.pass(SECOND));
    out.extend(rig.step(Input::ContainerDied { container: warm }));
    assert_eq!((starts(&out), refused(&out)), (0, Vec::new()), "nobody is refused meanwhile");
    assert_eq!(starts(&rig.pass(SECOND + 100 * MS)), 1);
}

#[test]
fn a_queue_whose_starts_wait_for_other_images_is_not_refused_however_often() {
    let mut rig = Rig::new();
    let spec = spec(1);
    let mut out = rig.invoke(1, &spec);
    for _ in 0..5 {
        let container = started(&out).unwrap();
        out = fails(&mut rig, container, StartFailure::Busy);
        assert!(!out.iter().any(|o| matches!(o, Output::Refuse { .. })), "{out:?}");
    }
    let container = started(&out).unwrap();
    assert!(ran(&rig.comes_up(container)).is_some());
}

#[test]
fn a_run_over_its_time_out_takes_its_slot_and_its_container_with_it() {
    let (mut rig, spec, container, late) = Rig::new().with_run(spec(2));
    let (_, other) = ran(&rig.invoke(2, &spec)).unwrap();
    rig.finish(container, late, RunEnd::TimedOut);
    assert_eq!(rig.state(container), Some(Lifecycle::Retiring), "the other run may finish");
    let out = rig.finish(container, other, RunEnd::Answered);
    assert!(removes(&out, container), "timed-out runs don't count");
}

#[test]
fn the_first_run_after_a_start_is_cold_and_the_next_is_not() {
    let (mut rig, spec, container) = Rig::new().with_start(spec(1));
    let out = rig.comes_up(container);
    assert!(out.iter().any(|o| matches!(o, Output::RunLocal { served: Served::Cold, .. })));
    rig.finish(container, ran(&out).unwrap().1, RunEnd::Answered);
    let out = rig.invoke(2, &spec);
    assert!(out.iter().any(|o| matches!(o, Output::RunLocal { served: Served::Local, .. })));
}

#[test]
fn an_activation_that_may_have_run_ends_as_that_even_when_its_caller_leaves_while_it_waits() {
    let (mut rig, spec) =
        Rig::without_memory().beside(Arc::new(ActionSpec { idempotent: true, ..(*spec(1)).clone() }), FREE);
    let request = reserved(&rig.invoke(1, &spec)).unwrap().request.clone();
    for _ in 0..2 {
        rig.step(Input::ReserveFailed { request: request.clone(), never_sent: false });
    }
    let out = rig.step(Input::InvokeCancelled { activation: ActivationId(1) });
    assert!(out.contains(&Output::Indeterminate { activation: ActivationId(1) }), "{out:?}");
}

#[test]
fn one_that_is_taken_back_frees_its_slot_and_leaves_its_container_warm() {
    let (mut rig, spec, container, run) = Rig::new().with_run(spec(1));
    rig.invoke(2, &spec);
    let out = rig.finish(container, run, RunEnd::Withdrawn);
    assert_eq!(ran(&out).map(|(id, _)| id), Some(ActivationId(2)), "the slot serves the next");
    assert!(!rig.node.knows_activation(ActivationId(1)));
    assert!(ran(&rig.invoke(1, &spec)).is_none(), "it may be asked for again, and waits like any other");
}

#[test]
fn a_history_that_nobody_wants_costs_one_look_at_a_flag() {
    let mut rig = Rig::new();
    rig.node.record(|_| unreachable!("a record is made for nobody"));
    rig.node = rig.node.with_history();
    rig.node.record(|_| Fact::HandsOver);
    assert_matches!(rig.node.env.effects.outputs[..], [Output::History(_)]);
}

#[test]
fn one_that_is_taken_back_from_a_container_that_died_has_no_answer_in_its_history() {
    let mut rig = Rig::new();
    rig.node = rig.node.with_history();
    let spec = spec(1);
    let container = rig.warm(&spec);
    let (_, run) = ran(&rig.invoke(1, &spec)).unwrap();
    rig.step(Input::ContainerDied { container });
    let out = rig.finish(container, run, RunEnd::Withdrawn);
    let ends = pick!(out, Output::History(record) => &record.what);
    let ends = ends.filter_map(|what| match what {
        Fact::Ended { end, .. } => Some(*end),
        _ => None,
    });
    assert_eq!(ends.collect::<Vec<_>>(), [End::Withdrawn]);
}

#[test]
fn bodies_in_the_journal_count_against_the_nodes_bytes_until_they_are_dropped() {
    let (mut rig, spec, container) = Rig::with(Config { queue_bytes: 1_000, ..Config::default() }).with_warm(spec(1));
    let promised = refused(&rig.invoke_journaled(4, &spec, 900, 0));
    assert_matches!(promised[..], [(4, Refusal::QueueFull { .. })], "half is for calls that somebody waits for");
    let (_, run) = ran(&rig.invoke_journaled(1, &spec, 500, 0)).unwrap();
    rig.finish(container, run, RunEnd::Answered);
    assert_matches!(refused(&rig.invoke_sized(2, &spec, 501))[..], [(2, Refusal::QueueFull { .. })]);
    rig.step(Input::BodyDropped { activation: ActivationId(1) });
    rig.step(Input::BodyDropped { activation: ActivationId(1) });
    assert!(refused(&rig.invoke_sized(3, &spec, 900)).is_empty());
}

#[test]
fn a_body_that_the_journal_has_already_is_counted_once_and_never_refused_for_its_bytes() {
    let mut rig = Rig::with(Config { queue_bytes: 1_000, ..Config::default() });
    let spec = spec(1);
    let action = spec.action.clone();
    rig.step(Input::BodyKept { activation: ActivationId(1), action: action.clone(), bytes: 900 });
    rig.step(Input::BodyKept { activation: ActivationId(2), action, bytes: 900 });
    assert!(refused(&rig.invoke_journaled(1, &spec, 900, 0)).is_empty());
    assert_eq!(rig.node.backlog.bytes(), (0, 1_800));
}

#[test]
fn a_body_that_the_journal_takes_over_is_counted_once() {
    let (mut rig, spec) = (Rig::new(), spec(1));
    rig.invoke_sized(1, &spec, 100);
    assert_eq!(rig.node.backlog.bytes(), (100, 0));
    rig.step(Input::BodyKept { activation: ActivationId(1), action: spec.action.clone(), bytes: 100 });
    assert_eq!(rig.node.backlog.bytes(), (0, 100));
    rig.step(Input::InvokeCancelled { activation: ActivationId(1) });
    assert_eq!(rig.node.backlog.bytes(), (0, 100));
}

#[test]
fn one_that_was_refused_at_once_is_not_counted_as_kept() {
    let mut rig = Rig::with(Config { queue_per_action: 1, ..Config::default() });
    let spec = spec(1);
    rig.invoke(1, &spec);
    assert_matches!(refused(&rig.invoke_journaled(2, &spec, 100, 0))[..], [(2, Refusal::QueueFull { .. })]);
    assert_eq!(rig.node.backlog.bytes().1, 0);
}

#[test]
fn one_that_may_have_run_before_a_restart_is_never_told_as_not_run() {
    let mut rig = Rig::with(Config { max_promise_wait_us: SECOND, memory_mb: 64, ..Config::default() });
    let spec = spec(1);
    rig.invoke_journaled(1, &spec, 100, 1);
    let out = rig.pass(20 * SECOND);
    assert!(refused(&out).is_empty(), "{out:?}");
    assert!(out.iter().any(|o| matches!(o, Output::Indeterminate { activation: ActivationId(1) })), "{out:?}");
}

#[test]
fn a_run_that_is_withdrawn_leaves_the_first_one_after_a_start_to_the_next() {
    let (mut rig, spec, container) = Rig::new().with_start(spec(1));
    let out = rig.comes_up(container);
    let served = |out: &[Output]| pick!(out, Output::RunLocal { served, run, .. } => (*served, *run)).next();
    let (first, run) = served(&out).unwrap();
    rig.finish(container, run, RunEnd::Withdrawn);
    let counted = rig.node.containers().next().map(|c| (c.container.runs_started, c.container.runs_ended));
    assert_eq!(counted, Some((0, 0)), "it was none");
    let (second, _) = served(&rig.invoke(1, &spec)).unwrap();
    assert_eq!((first, second), (crate::output::Served::Cold, crate::output::Served::Cold));
}

#[test]
fn one_that_is_withdrawn_or_refused_and_asked_for_again_has_one_end_in_its_history() {
    use crate::history::Judge;
    let mut rig = Rig::new();
    rig.node = rig.node.with_history();
    let spec = spec(1);
    let mut judge = Judge::with_story();
    let mut judged = |out: Vec<Output>| {
        for output in &out {
            if let Output::History(record) = output {
                judge.observe(record).unwrap();
            }
        }
        out
    };
    let container = started(&judged(rig.invoke_journaled(1, &spec, 100, 0))).unwrap();
    judged(rig.step(Input::ContainerCreated { container }));
    let (_, run) = ran(&judged(rig.ready(container))).unwrap();
    judged(rig.finish(container, run, RunEnd::Withdrawn));
    judged(rig.step(Input::StopRequested { deadline_us: SECOND, force: false }));
    let out = judged(rig.invoke_journaled(1, &spec, 100, 0));
    assert_eq!(refused(&out), [(1, Refusal::Draining)]);
}

/// The container's start fails, and the engine removes it.
fn fails(rig: &mut Rig, container: u64, failure: StartFailure) -> Vec<Output> {
    [Input::ContainerFailed { container, failure }, Input::RemoveEnded { container }].map(|i| rig.step(i)).concat()
}
