//! Updates of a service that must never run twice.

use super::*;

fn version(counter: u64, instances: Option<u64>) -> Arc<ActionSpec> {
    let revision = Revision { counter, node: NodeId::new("n1") };
    let constraints = Constraints { instances, ..service(80).constraints.clone() };
    Arc::new(ActionSpec { revision, constraints, ..(*service(80)).clone() })
}

fn lapses(out: &[Output]) -> bool {
    out.iter().any(|output| matches!(output, Output::TrialLapsed { .. }))
}

/// Returns the trial's container, whose code loads.
fn switching() -> (Rig, u64) {
    let (mut rig, old, container) = Rig::new().with_warm(service(80));
    let out = rig.step(Input::SwitchBegan { old, new: version(90, Some(1)) });
    assert!(removes(&out, container));
    assert_eq!(starts(&out) + starts(&rig.pass(15 * SECOND)), 0);
    let container = started(&rig.step(Input::RemoveEnded { container })).unwrap();
    rig.step(Input::ContainerCreated { container });
    (rig, container)
}

#[test]
fn a_second_switch_lapses_and_starts_nothing() {
    let (mut rig, _) = switching();
    let out = rig.step(Input::SwitchBegan { old: service(80), new: version(91, Some(1)) });
    assert_eq!((lapses(&out), starts(&out)), (true, 0));
}

#[test]
fn a_forced_revision_ends_the_switch_and_starts_when_the_trial_has_gone() {
    let (mut rig, container) = switching();
    let out = rig.step(Input::ActionChanged { spec: version(91, None) });
    assert_eq!((lapses(&out), removes(&out, container), starts(&out)), (true, true, 0));
    assert_eq!(starts(&rig.step(Input::RemoveEnded { container })), 1);
}

#[test]
fn a_hold_outlasts_a_new_revision_and_its_end_brings_the_container_back() {
    let (mut rig, spec, container) = Rig::new().with_warm(service(80));
    assert!(removes(&rig.step(Input::HoldBegan { spec: spec.clone() }), container));
    assert_eq!(starts(&rig.step(Input::RemoveEnded { container })), 0);
    assert_eq!(starts(&rig.step(Input::ActionChanged { spec: version(91, None) })), 0);
    assert_eq!(starts(&rig.step(Input::HoldEnded { action: spec.action.clone() })), 1);
}

#[test]
fn a_hold_neither_begins_during_a_switch_nor_ends_it() {
    let (mut rig, container) = switching();
    let action = service(80).action.clone();
    assert!(!removes(&rig.step(Input::HoldBegan { spec: service(80) }), container) && !rig.node.holds(&action));
    assert_eq!(starts(&rig.step(Input::HoldEnded { action })), 0);
}

#[test]
fn a_plain_trial_of_a_single_instance_becomes_a_switch() {
    let (mut rig, _, container) = Rig::new().with_warm(service(80));
    let out = rig.step(Input::TrialBegan { spec: version(90, Some(1)), containers: 0 });
    assert_eq!((removes(&out, container), starts(&out)), (true, 0));
}
