//! Containers of services that fail or hang.

use std::assert_matches;

use super::*;
use crate::fitness::Check;
use crate::input::{Readiness, RunFailure, StartFailure};
use crate::node::Outage;
use crate::output::{EndCause, IntentKind, Refusal};

const PERIOD_US: Micros = 2 * SECOND;

/// A service that is kept warm, and has a path for checks.
fn checked() -> Arc<ActionSpec> {
    let constraints = Constraints { has_ready_path: true, never_pauses: true, ..service(80).constraints.clone() };
    Arc::new(ActionSpec { constraints, ..(*service(80)).clone() })
}

fn checks(out: &[Output]) -> Vec<u64> {
    pick!(out, Output::Check(Check::Readiness(container)) => *container).collect()
}

impl Rig {
    fn fail_requests(&mut self, spec: &Arc<ActionSpec>, container: u64, failure: RunFailure) {
        for id in 101..=105 {
            let (_, run) = ran(&self.invoke(id, spec)).unwrap();
            self.step(Input::RunFailed { container, run, failure });
            self.finish(container, run, RunEnd::Answered);
        }
    }

    /// Lets periods pass, in which `sick` has that outcome and other containers pass their checks.
    fn periods(&mut self, count: usize, sick: u64, outcome: Readiness) -> Vec<Output> {
        let mut out = Vec::new();
        for _ in 0..count {
            out.extend(self.pass(PERIOD_US));
            let begun = self.step(Input::PeriodBegan);
            for container in checks(&begun) {
                let outcome = if container == sick { outcome } else { Readiness::Ready };
                out.extend(self.step(Input::ReadinessChecked { container, outcome }));
            }
            for (probe, epoch) in pick!(begun, Output::SendProbe { probe, epoch, .. } => (probe.clone(), *epoch)) {
                self.step(Input::ProbeAnswered { probe, epoch });
            }
            out.extend(begun);
        }
        out
    }

    /// Five requests have failed in the node's only container.
    fn with_errors(self) -> (Self, Arc<ActionSpec>, u64) {
        let (mut rig, spec, container) = self.with_warm(checked());
        rig.fail_requests(&spec, container, RunFailure::Error);
        (rig, spec, container)
    }
}

#[test]
fn five_errors_send_requests_to_a_peer_unless_that_fails_too() {
    for failing in [0, 1] {
        let (mut rig, spec, container) = Rig::new().with_warm(checked());
        rig.peer("n2");
        rig.advert("n2", &spec, Advert { failing, ..FREE });
        rig.fail_requests(&spec, container, RunFailure::Error);
        assert_eq!(ran(&rig.invoke(1, &spec)).is_some(), failing == 1);
    }
}

#[test]
fn callers_who_leave_or_are_throttled_eject_nothing() {
    for failure in [RunFailure::Abandoned, RunFailure::Throttled] {
        let (mut rig, spec, container) = Rig::new().with_warm(checked());
        rig.peer("n2");
        rig.advert("n2", &spec, FREE);
        rig.fail_requests(&spec, container, failure);
        assert!(ran(&rig.invoke(1, &spec)).is_some());
    }
}

#[test]
fn a_container_that_passes_its_checks_is_never_replaced_and_gets_requests_again() {
    let (mut rig, spec, container) = Rig::new().with_errors();
    rig.peer("n2");
    rig.advert("n2", &spec, FREE);
    let out = rig.periods(30, container, Readiness::Ready);
    assert_eq!((starts(&out), rig.state(container)), (0, Some(Lifecycle::Warm)));
    assert!(ran(&rig.invoke(1, &spec)).is_some());
}

#[test]
fn an_unready_container_goes_once_its_successor_is_ready() {
    let (mut rig, spec, container) = Rig::new().with_errors();
    assert_eq!(starts(&rig.periods(2, container, Readiness::Refused)), 0);
    let successor = started(&rig.periods(1, container, Readiness::Refused)).unwrap();
    assert_eq!(rig.node.outage(&spec), Some(Outage::Unready));
    rig.comes_up(successor);
    assert_eq!(rig.node.outage(&spec), None);
    assert!(removes(&rig.periods(1, container, Readiness::Refused), container));
}

#[test]
fn a_container_that_recovers_together_with_its_successor_stays() {
    let (mut rig, _, container) = Rig::new().with_errors();
    let successor = started(&rig.periods(3, container, Readiness::Refused)).unwrap();
    rig.comes_up(successor);
    assert!(!removes(&rig.periods(5, container, Readiness::Ready), container));
}

#[test]
fn while_successors_fail_too_the_container_stays_and_starts_become_rare() {
    let (mut rig, _, container) = Rig::new().with_errors();
    let mut successors = 0;
    for _ in 0..150 {
        if let Some(successor) = started(&rig.periods(1, container, Readiness::Refused)) {
            successors += 1;
            rig.step(Input::ContainerFailed { container: successor, failure: StartFailure::Init });
            rig.step(Input::RemoveEnded { container: successor });
        }
    }
    assert!((2..=6).contains(&successors), "{successors} in five minutes");
    assert_eq!(rig.state(container), Some(Lifecycle::Warm));
}

#[test]
fn without_room_for_a_successor_an_unready_container_goes_after_half_a_minute() {
    let (mut rig, _, container) = Rig::with(Config { memory_mb: 256, ..Config::default() }).with_errors();
    assert!(!removes(&rig.periods(15, container, Readiness::Refused), container));
    assert!(removes(&rig.periods(1, container, Readiness::Refused), container));
}

#[test]
fn the_only_container_stays_while_it_serves_some_requests() {
    let (mut rig, spec, container) = Rig::with(Config { memory_mb: 256, ..Config::default() }).with_errors();
    rig.periods(3, container, Readiness::Refused);
    for id in 1..=4 {
        let (_, run) = ran(&rig.invoke(id, &spec)).unwrap();
        rig.finish(container, run, RunEnd::Answered);
        assert!(!removes(&rig.periods(100, container, Readiness::Refused), container));
    }
    assert!(removes(&rig.periods(201, container, Readiness::Refused), container));
}

#[test]
fn a_container_with_local_data_is_not_replaced_for_failing_its_checks() {
    for has_local_data in [false, true] {
        let (mut rig, _, container) = Rig::with(Config { memory_mb: 256, ..Config::default() }).with_errors();
        rig.step(Input::FilesSearched { container, has_local_data });
        let out = rig.periods(100, container, Readiness::Refused);
        assert_eq!(noted(&out, |event| matches!(event, Event::ContainerReplaced { .. })), !has_local_data);
    }
}

#[test]
fn a_hung_container_whose_callers_give_up_gets_a_successor_at_once_and_goes_after_its_timeout() {
    let (mut rig, spec, container) = Rig::new().with_warm(checked());
    rig.fail_requests(&spec, container, RunFailure::Abandoned);
    let successor = started(&rig.periods(1, container, Readiness::Silent)).unwrap();
    rig.comes_up(successor);
    assert!(!removes(&rig.periods(28, container, Readiness::Silent), container));
    assert_eq!(pick!(rig.invoke(1, &spec), Output::RunLocal { container, .. } => *container).next(), Some(successor));
    assert!(removes(&rig.periods(1, container, Readiness::Silent), container));
}

#[test]
fn one_long_request_excuses_the_checks_that_wait_behind_it() {
    let (mut rig, spec, container, _) = Rig::new().with_run(checked());
    assert_eq!(starts(&rig.periods(25, container, Readiness::Silent)), 0);
    assert_eq!(rig.node.outage(&spec), None);
}

#[test]
fn overdue_answers_turn_requests_away_until_a_check_is_answered() {
    let (mut rig, spec, container) = Rig::new().with_warm(checked());
    for id in 101..=104 {
        let (_, run) = ran(&rig.invoke(id, &spec)).unwrap();
        rig.finish(container, run, RunEnd::Answered);
    }
    rig.peer("n2");
    rig.advert("n2", &spec, FREE);
    rig.step(Input::PeriodBegan);
    rig.step(Input::ReadinessChecked { container, outcome: Readiness::Ready });
    rig.invoke(1, &spec);
    rig.pass(100 * MS);
    let out = rig.invoke(2, &spec);
    assert_eq!((checks(&out), ran(&out)), (vec![container], None));
    assert_eq!(ran(&rig.invoke(3, &spec)), None);
    assert!(ran(&rig.step(Input::ReadinessChecked { container, outcome: Readiness::Ready })).is_some());
}

#[test]
fn only_a_service_with_a_path_is_checked_while_all_is_well_and_only_in_use() {
    for (spec, count) in [(checked(), 1), (service(80), 0)] {
        let (mut rig, _, container) = Rig::new().with_warm(spec);
        assert_eq!(checks(&rig.step(Input::PeriodBegan)).len(), count);
        rig.step(Input::ReadinessChecked { container, outcome: Readiness::Ready });
        assert_eq!(checks(&rig.periods(3, container, Readiness::Ready)), []);
    }
}

#[test]
fn checks_keep_no_container_awake() {
    let (mut rig, spec, container) = Rig::with_idle_services(IdleServices::Pause).with_warm(service(80));
    rig.fail_requests(&spec, container, RunFailure::Error);
    rig.periods(31, container, Readiness::Refused);
    assert_eq!(rig.state(container), Some(Lifecycle::Pausing));
}

#[test]
fn after_a_failed_start_a_peers_request_waits_two_seconds_for_the_next_and_hears_of_its_failure() {
    let (mut rig, spec, first) = Rig::new().with_start(service(80));
    rig.step(Input::ContainerFailed { container: first, failure: StartFailure::Init });
    assert_eq!(rig.reserve(&spec, Ask { start: true, wait_us: SECOND, ..ASK }), None);
    let out = rig.pass(1_900 * MS);
    assert_eq!((starts(&out), denial(answered(&out))), (0, Some(Denial::StillComing)));
    assert_eq!(rig.reserve(&spec, Ask { number: 2, start: true, wait_us: SECOND, ..ASK }), None);
    let container = started(&rig.pass(200 * MS)).unwrap();
    let out = rig.step(Input::ContainerFailed { container, failure: StartFailure::Init });
    assert_eq!(denial(answered(&out)), Some(Denial::StartFailed));
}

#[test]
fn a_node_that_cannot_start_a_service_refuses_its_requests_when_the_peers_start_fails() {
    let (mut rig, spec) = Rig::without_memory().beside(service(80), Advert { starting: 1, ..Advert::EMPTY });
    let reserve = reserved(&rig.invoke(1, &spec)).unwrap();
    assert_eq!(refused(&rig.step(denied(&reserve.request, Denial::StartFailed))), [(1, Refusal::InitFailed)]);
    assert_matches!(rig.node.outage(&spec), Some(Outage::FailsToStart { .. }));
}

#[test]
fn a_hung_container_retires_instead_of_a_pause_that_comes_before_its_timeout() {
    let patient = Arc::new(ActionSpec { timeout_us: 600 * SECOND, ..(*service(80)).clone() });
    let (mut rig, spec, container) = Rig::with_idle_services(IdleServices::Remove).with_warm(patient);
    rig.fail_requests(&spec, container, RunFailure::Abandoned);
    let successor = started(&rig.periods(1, container, Readiness::Silent)).unwrap();
    rig.comes_up(successor);
    assert!(removes(&rig.periods(30, container, Readiness::Silent), container));
}

#[test]
fn without_room_an_unready_container_waits_two_minutes_if_a_peers_is_unready_too() {
    let (mut rig, spec, container) = Rig::with(Config { memory_mb: 256, ..Config::default() }).with_errors();
    rig.peer("n2");
    rig.advert("n2", &spec, Advert { failing: 1, unready: 1, ..FREE });
    assert!(!removes(&rig.periods(60, container, Readiness::Refused), container));
    assert!(removes(&rig.periods(1, container, Readiness::Refused), container));
}

#[test]
fn a_service_is_not_down_while_long_requests_may_explain_its_silence_or_its_checks_say_nothing() {
    for outcome in [Readiness::Silent, Readiness::Unknown] {
        let (mut rig, spec, container, _) = Rig::new().with_run(checked());
        rig.invoke(2, &spec);
        let out = rig.periods(10, container, outcome);
        assert_eq!(starts(&out), usize::from(outcome == Readiness::Silent));
        assert_eq!(rig.node.outage(&spec), None);
    }
}

#[test]
fn a_long_poll_is_checked_once() {
    let (mut rig, spec, container) = Rig::new().with_warm(service(80));
    rig.invoke(1, &spec);
    assert_eq!(checks(&rig.periods(10, container, Readiness::Ready)), [container]);
}

#[test]
fn a_stream_that_opens_ends_a_row_of_failures() {
    let (mut rig, spec, container) = Rig::new().with_errors();
    let (_, run) = ran(&rig.invoke(1, &spec)).unwrap();
    rig.step(Input::Streamed(StreamId::Local { container, run }));
    assert!(!rig.node.pool[container].is_failing());
}

#[test]
fn after_a_failed_start_requests_wait_only_briefly_for_one_that_hangs() {
    let (mut rig, spec, first) = Rig::new().with_start(service(80));
    assert_eq!(refused(&rig.pass(50 * SECOND)), []);
    rig.step(Input::ContainerFailed { container: first, failure: StartFailure::Init });
    rig.invoke(2, &spec);
    let second = started(&rig.pass(4 * SECOND)).unwrap();
    assert_eq!(refused(&rig.pass(2 * SECOND)), [(2, Refusal::InitFailed)]);
    rig.comes_up(second);
    assert_eq!((rig.node.outage(&spec), rig.node.failed_starts().count()), (None, 0));
}

#[test]
fn a_peers_failed_start_is_an_outage_until_some_node_has_a_container() {
    let (mut rig, spec) = (Rig::new(), service(80));
    rig.peer("n2");
    rig.peer("n3");
    let hashes = [spec.action_hash()].into();
    rig.step(Input::FailedStartsReceived { peer: NodeId::new("n2"), epoch: Epoch(1), hashes });
    assert_eq!(rig.node.outage(&spec), Some(Outage::FailsToStart { is_retry_due: true }));
    rig.advert("n3", &spec, Advert { starting: 1, ..Advert::EMPTY });
    assert_eq!(rig.node.outage(&spec), Some(Outage::FailsToStart { is_retry_due: false }));
    rig.advert("n3", &spec, FREE);
    assert_eq!(rig.node.outage(&spec), None);
}

#[test]
fn a_removal_tells_idleness_from_an_operator_and_an_eviction() {
    let cause = |end: fn(&mut Rig, u64) -> Vec<Output>| {
        let (mut rig, _, container) =
            Rig::with(Config { memory_mb: 256, idle_services: IdleServices::Remove, ..Config::default() })
                .with_warm(checked());
        let mut out = end(&mut rig, container);
        out.extend(rig.pass(3_600 * SECOND));
        pick!(out, Output::RemoveContainer { removal, .. } => removal.cause).next()
    };
    assert_eq!(cause(|_, _| Vec::new()), Some(EndCause::Idle));
    let by_operator =
        cause(|rig, container| rig.step(Input::IntentRequested { container, kind: IntentKind::Remove, force: true }));
    assert_eq!(by_operator, Some(EndCause::Operator));
    let for_neighbour = cause(|rig, _| {
        rig.invoke(1, &Arc::new(ActionSpec { action: ActionId::new("guest", "other"), ..(*service(80)).clone() }))
    });
    assert_eq!(for_neighbour, Some(EndCause::Evicted));
}

#[test]
fn a_container_whose_checks_fail_slowly_goes_although_its_successor_passes_newer_ones() {
    for outcome in [Readiness::Refused, Readiness::Silent] {
        let (mut rig, _, container) = Rig::new().with_errors();
        let successor = started(&rig.periods(3, container, outcome)).unwrap();
        rig.comes_up(successor);
        rig.pass(60 * SECOND);
        rig.step(Input::PeriodBegan);
        rig.step(Input::ReadinessChecked { container: successor, outcome: Readiness::Ready });
        assert!(removes(&rig.step(Input::ReadinessChecked { container, outcome }), container), "{outcome:?}");
    }
}
