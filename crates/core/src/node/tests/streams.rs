//! Requests to services, and those that become streams.

use super::*;
use crate::ids::StreamId;
use crate::input::RemoteEnd;
use crate::output::{Cut, IntentKind, Refusal, RunRefusal};

const MINUTE: Micros = 60 * SECOND;

fn cuts(out: &[Output]) -> Vec<Cut> {
    pick!(out, Output::CutStream { why, .. } => *why).collect()
}

fn endings() -> [Input; 3] {
    let (deadline_us, force) = (MINUTE, false);
    [
        Input::DrainRequested { deadline_us, force },
        Input::StopRequested { deadline_us, force },
        Input::HandOverRequested { deadline_us, with_services: false },
    ]
}

fn with_room_for_one() -> Rig {
    Rig::with(Config { memory_mb: 256, ..Config::default() })
}

impl Rig {
    fn with_stream(self, slots: u32) -> (Self, Arc<ActionSpec>, u64, RunId) {
        let (mut rig, spec, container, run) = self.with_run(service(slots));
        rig.step(Input::Streamed(StreamId::Local { container, run }));
        (rig, spec, container, run)
    }

    fn with_request_sent(self) -> (Self, Arc<ActionSpec>, SendRun) {
        let (mut rig, spec, reserve) = self.with_reserve_sent(service(1));
        assert_eq!(reserve.run, None, "no request goes along with a Reserve");
        let run = sent_run(&rig.step(granted_by("n2", &reserve, Fence { epoch: Epoch(1), counter: 1 }, 1))).unwrap();
        (rig, spec, run)
    }
}

#[test]
fn a_request_of_unknown_outcome_is_not_sent_again_and_a_refused_one_waits_again() {
    for (end, queued) in [(RemoteEnd::Unknown, 0), (RemoteEnd::Refused(RunRefusal::Retiring), 1)] {
        let (mut rig, _, run) = Rig::without_memory().with_request_sent();
        let out = rig.step(Input::RunAnswered { request: run.request.clone(), end });
        assert_eq!((sent_run(&out), rig.node.activations().queued()), (None, queued));
        assert_eq!(out.contains(&Output::Indeterminate { activation: ActivationId(1) }), queued == 0);
    }
}

#[test]
fn an_idle_stream_is_cut_and_leaves_its_container_and_the_run_time_as_they_were() {
    let (mut rig, spec, container, run) = Rig::new().with_stream(2);
    let run_us = rig.node.estimates().service(&spec.action);
    assert_eq!(cuts(&rig.pass(5 * MINUTE)), []);
    assert_eq!(cuts(&rig.pass(SECOND)), [Cut::Idle]);
    rig.finish(container, run, RunEnd::Answered);
    assert_eq!((rig.free(container), rig.node.estimates().service(&spec.action)), (2, run_us));
}

#[test]
fn a_stream_that_moves_lasts_until_its_greatest_age() {
    let (mut rig, _, container, run) = Rig::new().with_stream(2);
    for _ in 0..59 {
        assert_eq!(cuts(&rig.pass(MINUTE)), []);
        rig.step(Input::Streamed(StreamId::Local { container, run }));
    }
    assert_eq!(cuts(&rig.pass(MINUTE)), [Cut::Age]);
}

#[test]
fn a_stream_that_has_ended_leaves_nothing_behind() {
    let (mut rig, _, container, run) = Rig::new().with_stream(2);
    rig.finish(container, run, RunEnd::Answered);
    rig.step(Input::Streamed(StreamId::Local { container, run }));
    assert_eq!(rig.node.streams.ids().count(), 0);
    assert!(!rig.node.timers.iter().any(|(_, timer)| matches!(timer, Timer::Stream(_))));
}

#[test]
fn no_request_waits_for_the_slot_of_a_stream_and_an_old_stream_makes_no_wait_look_long() {
    let (mut rig, spec, ..) = Rig::new().with_stream(1);
    assert_eq!(starts(&rig.invoke(2, &spec)), 1);

    let (mut rig, spec, ..) = Rig::new().with_stream(2);
    rig.pass(MINUTE);
    assert!(ran(&rig.invoke(2, &spec)).is_some());
    assert_eq!(starts(&rig.invoke(3, &spec)), 0);
}

#[test]
fn a_holder_counts_neither_on_the_slot_nor_on_the_duration_of_a_stream() {
    let (mut rig, spec, run) = Rig::without_memory().with_request_sent();
    let supply = |rig: &Rig| rig.node.queues().supply(&rig.node.actions[&spec.action]);
    let before = supply(&rig);
    rig.step(Input::Streamed(StreamId::Leased { request: run.request.number }));
    rig.pass(3 * SECOND);
    assert_eq!((before.slots, supply(&rig).slots, supply(&rig).service_us), (1, 0, before.service_us));
    rig.run_ended(&run.request, 0);
    assert_eq!((supply(&rig).slots, supply(&rig).service_us), (1, before.service_us));
}

#[test]
fn an_update_cuts_streams_in_the_second_half_of_the_grace_and_requests_outwait_it() {
    let (mut rig, spec, container, run) = with_room_for_one().with_stream(2);
    rig.invoke(2, &newer(&spec));
    let (first, second) = (rig.pass(10 * SECOND), rig.pass(10 * SECOND));
    assert_eq!((cuts(&first), cuts(&second), rig.node.activations().queued()), (vec![], vec![Cut::Grace], 1));
    rig.finish(container, run, RunEnd::Answered);
    assert_eq!(starts(&rig.step(Input::RemoveEnded { container })), 1);
}

#[test]
fn a_drain_cuts_streams_at_peers_before_its_deadline_unless_it_is_called_off() {
    for is_called_off in [false, true] {
        let (mut rig, _, run) = Rig::without_memory().with_request_sent();
        rig.step(Input::Streamed(StreamId::Leased { request: run.request.number }));
        rig.step(Input::DrainRequested { deadline_us: 6 * SECOND, force: false });
        if is_called_off {
            rig.step(Input::UndrainRequested);
        }
        assert_eq!(cuts(&rig.pass(4 * SECOND)).is_empty(), is_called_off);
    }
}

#[test]
fn without_a_peer_a_drain_or_a_stop_serves_the_requests_that_wait_and_refuses_new_ones() {
    for ending in endings() {
        let (mut rig, spec, container) = Rig::new().with_start(service(1));
        assert_eq!(refused(&rig.step(ending)), []);
        assert_eq!(refused(&rig.invoke(2, &spec)), [(2, Refusal::Draining)]);
        let (_, run) = ran(&rig.comes_up(container)).unwrap();
        assert!(removes(&rig.finish(container, run, RunEnd::Answered), container));
        assert_eq!(drained(&rig.step(Input::RemoveEnded { container })), Some(vec![]));
    }
}

#[test]
fn a_draining_node_forwards_new_requests_and_waits_for_them_only_if_its_process_ends() {
    for (ending, waits) in endings().into_iter().zip([false, true, true]) {
        let (rig, spec, container, run) = Rig::new().with_run(service(1));
        let (mut rig, spec) = rig.beside(spec, FREE);
        rig.step(ending);
        let reserve = reserved(&rig.invoke(2, &spec)).unwrap();
        let sent = sent_run(&rig.step(granted_by("n2", &reserve, Fence { epoch: Epoch(1), counter: 1 }, 1))).unwrap();
        rig.finish(container, run, RunEnd::Answered);
        assert_eq!(drained(&rig.step(Input::RemoveEnded { container })).is_none(), waits);
        assert_eq!(drained(&rig.run_ended(&sent.request, 0)).is_some(), waits);
        let out = rig.invoke(3, &spec);
        assert_eq!((sent_run(&out).is_none(), refused(&out).len(), starts(&out)), (waits, waits.into(), 0));
    }
}

#[test]
fn a_paused_service_is_thawed_for_its_exit_only_with_memory_that_is_charged_to_it() {
    let mut rig = Rig::with(Config { memory_mb: 400, idle_services: IdleServices::Remove, ..Config::default() });
    let both = ["a", "b"].map(|name| {
        let container = rig.warm(&Arc::new(ActionSpec { action: ActionId::new("ns", name), ..(*service(1)).clone() }));
        rig.pause_idle(container, 20);
        container
    });
    let out = rig.step(Input::DrainRequested { deadline_us: MINUTE, force: false });
    assert_eq!(both.into_iter().filter(|container| removal_of(&out, *container).unwrap().may_thaw).count(), 1);
    assert_eq!(rig.node.pool.charged_mb(), 276);
    let counted_for_namespace =
        both.map(|number| rig.node.pool[number].amount_freed_by(IntentKind::Pause, rig.node.now).held);
    assert_eq!(counted_for_namespace, [20, 20]);
}

#[test]
fn a_drained_node_refuses_the_requests_that_wait_when_its_last_peer_drains_too() {
    let (mut rig, spec) = Rig::new().beside(service(1), FREE);
    rig.step(Input::DrainRequested { deadline_us: MINUTE, force: false });
    assert_eq!(refused(&rig.invoke(1, &spec)), []);
    let mut out =
        rig.step(Input::PeerFacts { peer: NodeId::new("n2"), epoch: Epoch(1), draining: true, room: Room::free(0) });
    out.extend(rig.pass(SECOND));
    assert_eq!(refused(&out), [(1, Refusal::Draining)]);
}

#[test]
fn the_deadline_of_a_drain_that_has_ended_shortens_no_grace() {
    let mut rig = Rig::new();
    rig.step(Input::DrainRequested { deadline_us: SECOND, force: false });
    let (mut rig, _, run) = rig.with_request_sent();
    rig.step(Input::Streamed(StreamId::Leased { request: run.request.number }));
    assert_eq!([10, 10].map(|seconds| cuts(&rig.pass(seconds * SECOND)).len()), [0, 1]);
}

#[test]
fn streams_give_way_only_to_another_namespace() {
    for (namespace, gives_way) in [("ns", false), ("other", true)] {
        let (mut rig, _, container, run) = with_room_for_one().with_stream(2);
        rig.invoke(2, &named(namespace, "b", 1));
        let out = rig.pass(22 * SECOND);
        assert_eq!((cuts(&out).len(), refused(&out).is_empty()), (gives_way.into(), gives_way));
        let out = rig.finish(container, run, RunEnd::Answered);
        assert!(!gives_way || out.contains(&Output::PauseContainer { container }));
    }
}

#[test]
fn an_update_does_not_extend_the_grace_of_a_container_that_gives_way() {
    let (mut rig, spec, ..) = with_room_for_one().with_stream(2);
    rig.invoke(2, &named("other", "b", 1));
    rig.pass(10 * SECOND);
    let before = rig.node.streams.clone();
    rig.step(Input::ActionChanged { spec: newer(&spec) });
    assert_eq!((before.ids().count(), &rig.node.streams), (1, &before));
}

#[test]
fn a_container_that_gave_way_in_vain_keeps_its_streams() {
    let (mut rig, _, container, _) = with_room_for_one().with_stream(2);
    rig.invoke(2, &named("other", "b", 1));
    rig.pass(2 * SECOND);
    assert_eq!(rig.free(container), 0);
    rig.step(Input::InvokeCancelled { activation: ActivationId(2) });
    assert_eq!((cuts(&rig.pass(MINUTE)), rig.free(container)), (vec![], 1));
}

#[test]
fn a_service_that_never_pauses_is_removed_for_idleness_or_for_memory() {
    for needs_memory in [false, true] {
        let mut spec = (*service(2)).clone();
        spec.constraints.never_pauses = true;
        let (mut rig, _, container) =
            Rig::with(Config { memory_mb: 256, idle_services: IdleServices::Remove, ..Config::default() })
                .with_warm(spec.into());
        rig.pass(2 * MINUTE);
        assert_eq!(rig.state(container), Some(Lifecycle::Warm));
        if needs_memory {
            rig.invoke(1, &named("ns", "b", 1));
        } else {
            rig.pass(rig.node.cfg().longest_idle_us);
        }
        assert_eq!(rig.state(container), Some(Lifecycle::Removing));
    }
}

#[test]
fn a_service_that_never_pauses_is_evicted_after_the_paused_containers() {
    let (mut rig, mut spec) = (Rig::with(Config { memory_mb: 512, ..Config::default() }), (*service(2)).clone());
    spec.constraints.never_pauses = true;
    let [awake, paused] = [spec.into(), named("ns", "b", 1)].map(|spec| rig.warm(&spec));
    rig.pause_idle(paused, 90);
    rig.invoke(1, &named("ns", "c", 1));
    assert_eq!([awake, paused].map(|number| rig.state(number)), [Lifecycle::Warm, Lifecycle::Removing].map(Some));
}

#[test]
fn a_service_that_is_slow_to_exit_holds_up_no_pause() {
    let mut rig = Rig::with(Config { memory_mb: 600, parallel_starts: 1, ..Config::default() });
    let [exiting, idle] = [service(2), named("ns", "b", 1)].map(|spec| rig.warm(&spec));
    rig.step(Input::ActionChanged { spec: newer(&service(2)) });
    rig.invoke(1, &named("other", "c", 1));
    rig.pass(2 * SECOND);
    assert_eq!([exiting, idle].map(|number| rig.state(number)), [Lifecycle::Removing, Lifecycle::Pausing].map(Some));
}

#[test]
fn a_claim_outwaits_only_a_grace_that_frees_enough_for_it() {
    for (memory_mb, refusals) in [(256, 0), (512, 1)] {
        let (mut rig, ..) = Rig::with(Config { memory_mb: 512, ..Config::default() }).with_run(named("ns", "b", 1));
        rig.warm(&service(2));
        rig.step(Input::ActionChanged { spec: newer(&service(2)) });
        rig.invoke(2, &Arc::new(ActionSpec { memory_mb, ..(*named("ns", "c", 1)).clone() }));
        assert_eq!(refused(&rig.pass(12 * SECOND)).len(), refusals);
    }
}

/// Updates a service under a transfer, and returns the seconds until its cut. It moves for `moves_s`.
fn transfer_lasts_s(rig: Rig, moves_s: u64) -> u64 {
    let (mut rig, spec, container, run) = rig.with_run(service(2));
    let moved = Input::Transferred(StreamId::Local { container, run });
    rig.step(moved.clone());
    rig.step(Input::ActionChanged { spec: newer(&spec) });
    rig.invoke(2, &newer(&spec));
    let is_cut = |second: &u64| {
        if *second <= moves_s {
            rig.step(moved.clone());
        }
        !cuts(&rig.pass(SECOND)).is_empty()
    };
    (1..10_000).find(is_cut).unwrap()
}

#[test]
fn a_transfer_outlasts_an_update_while_it_moves_but_not_the_greatest_age() {
    assert!((160..=181).contains(&transfer_lasts_s(Rig::new(), 101)));
    assert_eq!(transfer_lasts_s(Rig::new(), u64::MAX), 3_600);
}

#[test]
fn a_transfer_whose_memory_is_needed_gets_one_grace() {
    assert!((10..=20).contains(&transfer_lasts_s(with_room_for_one(), u64::MAX)));
}

#[test]
fn a_restart_cuts_a_transfer_at_once_that_has_stalled_for_a_grace() {
    let cuts_after = [10, 30].map(|stalled_s| {
        let (mut rig, _, container, run) = Rig::new().with_run(service(2));
        rig.step(Input::Transferred(StreamId::Local { container, run }));
        rig.pass(stalled_s * SECOND);
        cuts(&rig.step(Input::HandOverRequested { deadline_us: 5 * MINUTE, with_services: true }))
    });
    assert_eq!(cuts_after, [vec![], vec![Cut::Grace]]);
}

#[test]
fn after_a_link_has_broken_under_a_request_the_next_one_starts_a_container_and_probes_are_large() {
    let (mut rig, spec, first) = Rig::new().with_request_sent();
    rig.run_ended(&first.request, 0);
    rig.pass(100 * MS);
    let run = sent_run(&rig.invoke(2, &spec)).unwrap();
    rig.step(Input::LinkBroke { request: run.request.clone() });
    rig.step(Input::RunAnswered { request: run.request.clone(), end: RemoteEnd::Unknown });
    let mut out = rig.invoke(3, &spec);
    out.extend(rig.pass(SECOND));
    assert_eq!((reserved(&out), starts(&out)), (None, 1));
    let out = rig.step(Input::PeriodBegan);
    assert_eq!(Vec::from_iter(pick!(out, Output::SendProbe { is_large, .. } => *is_large)), [true]);
}
