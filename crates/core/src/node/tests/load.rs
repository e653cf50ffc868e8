//! Open and closed slots, outliers, saturated hosts, and the home's sum. The simulation plays whole loads.

use super::*;
use crate::input::RunFailure;
use crate::message::Demand;
use crate::output::IntentKind;
use crate::pressure::{Pressure, ProcessorUse};

const RUN_US: Micros = 200 * MS;

impl Rig {
    /// The node's only container has shown that it has one worker.
    fn with_one_worker() -> (Self, Arc<ActionSpec>, u64) {
        let (mut rig, spec, container) =
            Rig::with(Config { memory_mb: 256, ..Config::default() }).with_warm(service(80));
        for run in Vec::from_iter((101..=108).map(|id| ran(&rig.invoke(id, &spec)).unwrap().1)) {
            rig.pass(RUN_US);
            rig.finish(container, run, RunEnd::Answered);
        }
        (rig, spec, container)
    }

    fn answer_in_turn(&mut self, spec: &Arc<ActionSpec>, container: u64, fails: bool) {
        for id in 101..=104 {
            let (_, run) = ran(&self.invoke(id, spec)).unwrap();
            self.pass(RUN_US);
            if fails {
                self.step(Input::RunFailed { container, run, failure: RunFailure::Error });
            }
            self.finish(container, run, RunEnd::Answered);
        }
    }

    /// Two measurements show that the host's one processor is busy.
    fn saturate(&mut self, containers: &[(u64, u32)]) -> Vec<Output> {
        let used = ProcessorUse { busy_percent: 100, available_percent: 100, containers: containers.to_vec() };
        self.step(Input::ProcessorsUsed(used.clone()));
        self.pass(SECOND);
        self.step(Input::ProcessorsUsed(used))
    }

    fn idle_peer(&mut self) {
        self.peer("n2");
        self.step(facts("n2", Room { pressure: Pressure::Idle, ..Room::free(4_096) }));
    }

    /// The answer to a node at which so many calls of a second have just begun to wait. A start takes two.
    fn hear_demand(&mut self, from: &str, waiting: u32, cap: Option<u32>) -> u32 {
        let out = self.step(Input::DemandReceived(Demand {
            from: NodeId::new(from),
            hash: spec(1).action_hash(),
            waiting,
            ages_us: vec![100 * MS],
            containers: 0,
            coming: 0,
            slots: 1,
            run_us: SECOND,
            start_us: 2 * SECOND,
            copy_us: 4 * SECOND,
            cap,
        }));
        pick!(out, Output::AnswerDemand { more, .. } => *more).sum()
    }
}

#[test]
fn requests_beyond_the_capacity_wait_in_the_mesh_until_no_other_container_is_to_be_expected() {
    let (mut rig, spec, _) = Rig::with_one_worker();
    (1..=5).for_each(|id| drop(rig.invoke(id, &spec)));
    assert_eq!((rig.node.inventory().running(), rig.node.activations().queued()), (1, 4));
    rig.pass(2 * RUN_US);
    assert_eq!(rig.node.inventory().running(), 2);
    rig.pass(SECOND);
    assert_eq!(rig.node.inventory().running(), 5);
}

#[test]
fn a_busy_neighbour_hides_a_short_queue_only_on_a_small_host() {
    for (available_percent, running) in [(200, 5), (3_200, 1)] {
        let (mut rig, spec, container) =
            Rig::with(Config { memory_mb: 512, ..Config::default() }).with_warm(service(80));
        let neighbour = named("ns", "neighbour", 1);
        let other = rig.warm(&neighbour);
        rig.step(Input::ProcessorsUsed(ProcessorUse { available_percent, ..ProcessorUse::default() }));
        let runs = Vec::from_iter((101..=108).map(|id| ran(&rig.invoke(id, &spec)).unwrap().1));
        for id in 1_000..1_500 {
            let (_, run) = ran(&rig.invoke(id, &neighbour)).unwrap();
            rig.finish(other, run, RunEnd::Answered);
        }
        for run in runs {
            rig.pass(20 * MS);
            rig.finish(container, run, RunEnd::Answered);
        }
        (1..=5).for_each(|id| drop(rig.invoke(id, &spec)));
        assert_eq!(rig.node.inventory().running(), running);
    }
}

#[test]
fn a_peer_gets_no_more_slots_than_the_capacity() {
    let (mut rig, spec, container) = Rig::with_one_worker();
    rig.granted(&spec, Ask { slots: 10, ..ASK });
    assert_eq!(rig.free(container), 79);
}

#[test]
fn a_container_with_closed_slots_that_retires_under_an_idle_lease_is_removed() {
    let (mut rig, spec, container) = Rig::with_one_worker();
    let (_, run) = granted_with_run(rig.reserve(&spec, Ask { run: Some(1), ..ASK }));
    rig.finish(container, run, RunEnd::Answered);
    rig.step(Input::IntentRequested { container, kind: IntentKind::Remove, force: true });
    rig.invoke(2, &spec);
    assert!(removes(&rig.pass(6 * SECOND), container));
}

#[test]
fn a_stream_takes_nothing_of_the_capacity() {
    let (mut rig, spec, container) = Rig::with_one_worker();
    let (_, run) = ran(&rig.invoke(1, &spec)).unwrap();
    rig.step(Input::Streamed(StreamId::Local { container, run }));
    assert!(ran(&rig.invoke(2, &spec)).is_some());
}

#[test]
fn a_visitor_does_not_wait_for_an_open_slot() {
    let (mut rig, spec, container) = Rig::with_one_worker();
    rig.invoke(1, &spec);
    assert!(ran(&rig.visit(2, &spec, own(container))).is_some());
}

#[test]
fn a_new_revision_begins_with_all_slots_open() {
    let (mut rig, spec, old) = Rig::with_one_worker();
    (1..=5).for_each(|id| drop(rig.invoke(id, &newer(&spec))));
    let new = started(&rig.step(Input::RemoveEnded { container: old })).unwrap();
    rig.comes_up(new);
    assert_eq!(rig.node.inventory().running(), 5);
}

#[test]
fn a_container_that_is_far_slower_than_a_peers_rests_and_is_then_tried_again() {
    let (rig, spec, container) = Rig::new().with_warm(service(80));
    let (mut rig, spec) = rig.beside(spec, Advert { run_ms: 32, ..FREE });
    rig.answer_in_turn(&spec, container, false);
    assert!(reserved(&rig.invoke(1, &spec)).is_some());
    rig.step(Input::InvokeCancelled { activation: ActivationId(1) });
    rig.pass(6 * SECOND);
    assert!(ran(&rig.invoke(2, &spec)).is_some());
}

#[test]
fn only_runs_that_succeed_tell_peers_how_quick_a_container_is() {
    for (fails, run_ms) in [(false, 256), (true, 0)] {
        let (mut rig, spec, container) = Rig::new().with_warm(service(80));
        rig.answer_in_turn(&spec, container, fails);
        rig.pass(10 * SECOND);
        assert_eq!(rig.published(&spec).run_ms, run_ms);
    }
}

#[test]
fn a_saturated_host_leaves_a_first_start_to_an_idle_one() {
    let mut rig = Rig::new();
    rig.idle_peer();
    rig.saturate(&[]);
    assert!(reserved(&rig.invoke(1, &spec(1))).unwrap().start);
}

#[test]
fn a_saturated_host_moves_a_busy_containers_requests_once_an_idle_one_has_a_copy() {
    let (mut rig, spec, container) = Rig::new().with_warm(service(80));
    rig.idle_peer();
    assert_eq!(pick!(rig.saturate(&[(container, 10)]), Output::SendStartAhead { .. } => ()).count(), 1);
    rig.answer_in_turn(&spec, container, false);
    rig.advert("n2", &spec, FREE);
    rig.saturate(&[(container, 10)]);
    assert!(reserved(&rig.invoke(1, &spec)).is_some());
}

#[test]
fn an_action_that_uses_over_half_of_a_small_quota_gets_one_copy_at_an_idle_peer() {
    for (available_percent, percent, starts) in [(20, 12, 1), (20, 8, 0), (100, 60, 0)] {
        let (mut rig, spec, container) = Rig::new().with_warm(service(80));
        rig.idle_peer();
        rig.answer_in_turn(&spec, container, false);
        let used = ProcessorUse { busy_percent: 60, available_percent, containers: vec![(container, percent)] };
        let mut out = rig.step(Input::ProcessorsUsed(used.clone()));
        rig.advert("n2", &spec, FREE);
        out.extend(rig.step(Input::ProcessorsUsed(used)));
        assert_eq!(pick!(out, Output::SendStartAhead { .. } => ()).count(), starts);
    }
}

#[test]
fn own_and_leased_slots_take_turns_only_on_a_host_with_less_than_a_processor() {
    for (available_percent, expected) in [(20, [false, true, false, true]), (100, [true; 4])] {
        let (mut rig, spec, container) = Rig::with_one_worker();
        let (_, run) = ran(&rig.invoke(1, &spec)).unwrap();
        rig.peer("n2");
        rig.advert("n2", &spec, FREE);
        let reserve = reserved(&rig.invoke(2, &spec)).unwrap();
        let out = rig.step(granted_by("n2", &reserve, Fence { epoch: Epoch(1), counter: 1 }, 1));
        rig.pass(RUN_US);
        rig.run_ended(&sent_run(&out).unwrap().message.request, 0);
        rig.finish(container, run, RunEnd::Answered);
        rig.step(Input::ProcessorsUsed(ProcessorUse { available_percent, ..ProcessorUse::default() }));
        let ran_here = [3, 4, 5, 6].map(|id| {
            rig.pass(MS);
            let out = rig.invoke(id, &spec);
            rig.pass(RUN_US);
            match ran(&out) {
                Some((_, run)) => rig.finish(container, run, RunEnd::Answered),
                None => rig.run_ended(&sent_run(&out).unwrap().message.request, 0),
            };
            ran(&out).is_some()
        });
        assert_eq!(ran_here, expected);
    }
}

#[test]
fn a_lease_with_a_run_gets_no_turn_before_an_idle_own_container() {
    let (mut rig, spec, container) = Rig::with_one_worker();
    let (_, run) = ran(&rig.invoke(1, &spec)).unwrap();
    rig.peer("n2");
    rig.advert("n2", &spec, FREE);
    let reserve = reserved(&rig.invoke(2, &spec)).unwrap();
    rig.grant_held(&reserve, 4);
    rig.step(Input::ProcessorsUsed(ProcessorUse { available_percent: 20, ..ProcessorUse::default() }));
    rig.pass(RUN_US);
    rig.finish(container, run, RunEnd::Answered);
    rig.pass(MS);
    assert!(ran(&rig.invoke(3, &spec)).is_some());
}

#[test]
fn a_busy_neighbour_does_not_split_an_app_with_sessions() {
    let (mut rig, _, container) = Rig::new().with_warm(service(80));
    rig.step(Input::SessionBegan { container });
    rig.idle_peer();
    assert_eq!(pick!(rig.saturate(&[(container, 10)]), Output::SendStartAhead { .. } => ()).count(), 0);
}

#[test]
fn an_action_that_saturates_its_host_gets_another_container_only_when_no_run_ends() {
    let (mut rig, spec, container, _) = Rig::new().with_run(spec(1));
    rig.saturate(&[(container, 95)]);
    assert_eq!(starts(&rig.invoke(2, &spec)), 0);
    assert_eq!(rig.node.copies().bottlenecks(), [(spec.action.clone(), Bottleneck::Processors)]);
    assert_eq!(starts(&rig.pass(3 * SECOND)), 1);
}

#[test]
fn the_home_adds_up_what_is_too_little_at_each_node_and_grants_it_once() {
    let (mut rig, ..) = Rig::new().with_warm(spec(1));
    assert_eq!(["n2", "n3", "n2", "n3"].map(|from| rig.hear_demand(from, 2, None)), [0, 1, 0, 0]);
}

#[test]
fn the_home_adds_a_container_when_short_waits_have_cost_as_much() {
    let (mut rig, ..) = Rig::new().with_warm(spec(1));
    let tenths = (1..100).find(|_| {
        rig.pass(100 * MS);
        rig.hear_demand("n2", 1, None) > 0
    });
    assert_eq!(tenths, Some(46));
}

#[test]
fn the_home_grants_nothing_beyond_a_cap() {
    let (mut rig, ..) = Rig::new().with_warm(spec(1));
    assert_eq!(["n2", "n3"].map(|from| rig.hear_demand(from, 100, Some(3))), [2, 0]);
}

#[test]
fn a_peer_in_the_line_gets_no_more_closed_slots_than_the_own_queue_would() {
    let (mut rig, spec, _) = Rig::with_one_worker();
    (1..=2).for_each(|id| drop(rig.invoke(id, &spec)));
    let mut out = rig.reserve_out("n2", &spec, Ask { slots: 64, wait_us: 2 * SECOND, ..ASK });
    out.extend(rig.pass(2 * RUN_US));
    let slots =
        pick!(out, Output::AnswerReserve { answer: ReserveAnswer::Granted { granted, .. }, .. } => granted.slots);
    assert_eq!(slots.sum::<u32>(), 1);
}

#[test]
fn a_capacity_that_a_peers_quote_has_left_out_is_published_again() {
    let (mut rig, spec, container) = Rig::with_one_worker();
    let key = spec.action.price_key();
    let capacity = |rig: &Rig| rig.node.prices().get(key).map(|price| price.capacity);
    let price = Price { start_us: SECOND, run_us: RUN_US, ..Price::default() };
    let quotes = vec![Quote { key, version: 100, revision: spec.action_hash().0 as u16, price }];
    rig.peer("n2");
    rig.step(Input::PricesReceived { peer: NodeId::new("n2"), quotes });
    assert_eq!(capacity(&rig), Some(0));
    rig.answer_in_turn(&spec, container, false);
    assert_eq!(capacity(&rig), Some(1));
}

#[test]
fn no_container_is_resumed_beyond_the_cap() {
    for (cap, is_resumed) in [(1, false), (2, true)] {
        let (mut rig, spec, container) = Rig::with_idle_services(IdleServices::Remove).with_warm(service(1));
        rig.pause_idle(container, 16);
        rig.peer("n2");
        rig.advert("n2", &spec, Advert { warm: 1, cap, ..Advert::EMPTY });
        let mut out = rig.invoke(1, &spec);
        while let Some(reserve) = reserved(&out) {
            out = rig.step(denied(&reserve.request, Denial::NoCapacity));
        }
        assert_eq!(resumes(&out, container), is_resumed);
    }
}
