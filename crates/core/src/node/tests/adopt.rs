//! Containers of an earlier life: taken over, or let go. And those that are left for the next one.

use super::*;
use crate::output::{IntentKind, Served};

fn found(spec: &Arc<ActionSpec>) -> Input {
    Input::ContainerFound { found: 7, number: 0, spec: spec.clone(), paused_mb: None, swap_mb: 0 }
}

/// A node that has begun to take over a container of an action with that many slots.
fn adopting(concurrency: u32) -> (Rig, Arc<ActionSpec>, u64) {
    let (mut rig, spec) = (Rig::new(), spec(concurrency));
    let out = rig.step(found(&spec));
    let container = pick!(out, Output::AdoptContainer { found: 7, container } => *container).next().unwrap();
    (rig, spec, container)
}

fn adopted(container: u64, paused: bool) -> Input {
    Input::ContainerAdopted { container, paused, was_running: false }
}

fn ran_in(out: &[Output]) -> Option<u64> {
    pick!(out, Output::RunLocal { container, .. } => *container).next()
}

const DISCARDED: Output = Output::DiscardFound { found: 7 };
const HAND_OVER: Input = Input::HandOverRequested { deadline_us: 10 * SECOND, with_services: false };

#[test]
fn a_container_that_was_found_serves_once_it_is_quiet() {
    let (mut rig, spec, container) = adopting(2);
    assert_eq!((rig.state(container), rig.node.memory().used_mb()), (Some(Lifecycle::Adopting), spec.memory_mb));
    // Nothing is granted or run in it before.
    rig.reserve(&spec, ASK);
    assert_eq!(rig.node.inventory().granted_leases().count(), 0);
    rig.step(adopted(container, false));
    let out = rig.invoke(1, &spec);
    assert_eq!(ran_in(&out), Some(container));
    assert!(out.iter().any(|o| matches!(o, Output::RunLocal { served: Served::Local, .. })), "it paid for no start");
}

#[test]
fn a_call_that_waits_for_a_container_that_is_taken_over_gets_it() {
    let (mut rig, spec, container) = adopting(1);
    assert!(ran(&rig.invoke(1, &spec)).is_none());
    let out = rig.step(adopted(container, false));
    assert_eq!(ran_in(&out), Some(container));
}

#[test]
fn a_paused_one_is_taken_over_as_paused_and_resumed_when_it_is_needed() {
    let (mut rig, spec, container) = adopting(1);
    rig.step(adopted(container, true));
    assert_eq!(rig.state(container), Some(Lifecycle::Paused));
    assert!(resumes(&rig.invoke(1, &spec), container));
}

#[test]
fn one_that_dies_before_it_is_taken_over_goes() {
    let (mut rig, _, container) = adopting(1);
    let out = rig.step(Input::ContainerDied { container });
    assert!(removes(&out, container));
    assert!(rig.step(adopted(container, false)).is_empty(), "what the engine says later changes nothing");
}

#[test]
fn one_that_does_not_fit_or_is_outdated_is_let_go() {
    let mut rig = Rig::with(Config { memory_mb: 128, ..Config::default() });
    assert!(rig.step(found(&Arc::new(ActionSpec { memory_mb: 129, ..spec(1).as_ref().clone() }))).contains(&DISCARDED));
    let newer = Arc::new(ActionSpec { revision: revision(9), ..spec(1).as_ref().clone() });
    rig.invoke(1, &newer);
    assert!(rig.step(found(&spec(1))).contains(&DISCARDED));
    let mut rig = Rig::new();
    rig.step(HAND_OVER);
    assert!(rig.step(found(&spec(1))).contains(&DISCARDED), "a node that ends takes nothing over");
}

#[test]
fn one_whose_action_changes_while_it_is_taken_over_retires() {
    let (mut rig, _, container) = adopting(1);
    let newer = Arc::new(ActionSpec { revision: revision(9), ..spec(1).as_ref().clone() });
    rig.step(Input::ActionChanged { spec: newer });
    assert!(removes(&rig.step(adopted(container, false)), container));
}

#[test]
fn a_node_that_hands_over_keeps_its_idle_containers_and_takes_nothing_new() {
    let (mut rig, spec, container) = Rig::new().with_warm(spec(1));
    let out = rig.step(HAND_OVER);
    assert_eq!(drained(&out), Some(Vec::new()));
    assert!(!removes(&out, container));
    assert_eq!(rig.node.inventory().handed_over(), [container]);
    assert!(ran(&rig.invoke(1, &spec)).is_none());
    assert!(
        !rig.pass(3600 * SECOND).iter().any(|o| matches!(o, Output::RemoveContainer { .. })),
        "nor does it go idle"
    );
}

#[test]
fn a_node_that_hands_over_waits_for_runs_and_tells_of_those_that_do_not_end() {
    let (mut rig, _, container, run) = Rig::new().with_run(spec(1));
    assert_eq!(drained(&rig.step(HAND_OVER)), None);
    assert_eq!(drained(&rig.pass(11 * SECOND)), Some(vec![container]));
    assert!(rig.node.inventory().handed_over().is_empty());
    rig.finish(container, run, RunEnd::Answered);
    assert_eq!(rig.node.inventory().handed_over(), [container], "it may end later, and stays all the same");
}

#[test]
fn a_container_with_a_run_over_its_time_out_is_not_handed_over() {
    let (mut rig, _, container, run) = Rig::new().with_run(spec(2));
    rig.step(HAND_OVER);
    let out = rig.finish(container, run, RunEnd::TimedOut);
    assert!(removes(&out, container));
}

#[test]
fn a_container_that_takes_no_runs_any_more_is_not_handed_over() {
    for end in [RunEnd::Spoiled, RunEnd::NeverStarted] {
        let (mut rig, _, container, run) = Rig::new().with_run(spec(1));
        rig.step(HAND_OVER);
        assert!(removes(&rig.finish(container, run, end), container), "{end:?}");
    }
}

#[test]
fn a_paused_container_stays_paused_for_the_next_life() {
    let (mut rig, _, container) = Rig::new().with_warm(spec(1));
    rig.pass(11 * SECOND);
    rig.step(paused(container));
    let out = rig.step(HAND_OVER);
    assert_eq!((drained(&out), rig.node.inventory().handed_over()), (Some(Vec::new()), vec![container]));
    assert_eq!(rig.state(container), Some(Lifecycle::Paused));
}

#[test]
fn a_container_that_retires_for_another_reason_is_not_handed_over() {
    let (mut rig, _, container, run) = Rig::new().with_run(spec(1));
    rig.step(Input::IntentRequested { container, kind: IntentKind::Remove, force: true });
    rig.step(HAND_OVER);
    assert!(removes(&rig.finish(container, run, RunEnd::Answered), container));
}

#[test]
fn a_paused_container_can_be_removed_by_force_while_its_node_hands_over() {
    let (mut rig, _, container) = Rig::new().with_warm(spec(1));
    rig.pass(11 * SECOND);
    rig.step(paused(container));
    rig.step(HAND_OVER);
    let out = rig.step(Input::IntentRequested { container, kind: IntentKind::Remove, force: true });
    assert!(removes(&out, container));
}
