//! Starts that are out of date.

use super::*;
use crate::input::StartFailure;

fn with_secret() -> Arc<ActionSpec> {
    let mut spec = service(80);
    Arc::make_mut(&mut spec).constraints.secrets = vec!["A".to_owned()];
    spec
}

fn secret_changes() -> Input {
    Input::SecretChanged { namespace: with_secret().action.namespace().to_owned(), secret: "A".to_owned() }
}

/// A request waits for the container, whose server is not ready.
fn loading() -> (Rig, u64) {
    let (mut rig, _, container) = Rig::new().with_start(with_secret());
    rig.created(container);
    (rig, container)
}

#[test]
fn a_start_gives_way_at_once_to_a_change_and_its_request_gets_the_next() {
    let spec = with_secret();
    for change in [
        secret_changes(),
        Input::VariablesChanged { action: spec.action.clone() },
        Input::ActionChanged { spec: newer(&spec) },
    ] {
        let (mut rig, container) = loading();
        let mut out = rig.step(change);
        assert!(removes(&out, container), "{out:?}");
        out.extend(rig.step(Input::ContainerFailed { container, failure: StartFailure::Init }));
        out.extend(rig.step(Input::RemoveEnded { container }));
        assert_eq!(refused(&out), []);
        assert!(ran(&rig.comes_up(started(&out).unwrap())).is_some());
    }
}

#[test]
fn a_start_gives_way_at_once_to_a_deletion() {
    let (mut rig, container) = loading();
    let spec = newer(&with_secret());
    let deletion = Input::ActionDeleted { action: spec.action.clone(), revision: spec.revision.clone() };
    assert!(removes(&rig.step(deletion), container));
}

#[test]
fn a_drain_lets_a_start_end() {
    let mut rig = Rig::new();
    let mut spec = with_secret();
    Arc::make_mut(&mut spec).constraints.min_warm = 1;
    let container = started(&[rig.step(Input::ActionChanged { spec }), rig.pass(SECOND)].concat()).unwrap();
    rig.created(container);
    assert!(!removes(&rig.step(Input::DrainRequested { deadline_us: 30 * SECOND, force: false }), container));
}

#[test]
fn a_changed_secret_lets_a_release_command_end_and_starts_the_trials_server_again() {
    let mut rig = Rig::new();
    let mut spec = with_secret();
    Arc::make_mut(&mut spec).constraints.release_us = Some(300 * SECOND);
    let container = started(&rig.step(Input::TrialBegan { spec, containers: 1 })).unwrap();
    rig.created(container);
    assert!(!removes(&rig.step(secret_changes()), container));
    rig.step(Input::Released { container, containers: 1 });

    let container = started(&rig.step(Input::RemoveEnded { container })).unwrap();
    rig.created(container);
    let out = rig.step(secret_changes());
    assert_eq!((removes(&out, container), starts(&out)), (true, 0));
    rig.step(Input::ContainerFailed { container, failure: StartFailure::Init });
    let out = [rig.step(Input::RemoveEnded { container }), rig.pass(5 * SECOND)].concat();
    assert!(rig.comes_up(started(&out).unwrap()).iter().any(|output| matches!(output, Output::TrialPassed { .. })));
}
