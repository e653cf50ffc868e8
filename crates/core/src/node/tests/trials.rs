//! Revisions that are started before they are published, and changed secrets.

use super::*;
use crate::input::StartFailure;
use crate::output::{Served, TrialLapse};

fn tried_on(node: &NodeId, old: &ActionSpec) -> Arc<ActionSpec> {
    let mut new = newer(old);
    Arc::make_mut(&mut new).constraints.tried_on = Some(node.clone());
    new
}

/// Returns the newer revision and its warm container.
fn trial(rig: &mut Rig, old: &ActionSpec) -> (Arc<ActionSpec>, u64) {
    let container = started(&rig.step(Input::TrialBegan { spec: newer(old), containers: 1 })).unwrap();
    assert_eq!(ran(&rig.comes_up(container)), None);
    (tried_on(rig.node.id(), old), container)
}

fn ended(spec: &ActionSpec) -> Input {
    Input::TrialCancelled { trial: spec.action.on_trial(&spec.revision) }
}

fn runs_warm_in(out: &[Output], number: u64) -> bool {
    out.iter().any(|o| matches!(o, Output::RunLocal { container, served: Served::Local, .. } if *container == number))
}

#[test]
fn a_trial_takes_no_call_until_its_revision_is_published_and_then_the_first() {
    let (mut rig, old, serving) = Rig::new().with_warm(spec(1));
    let (new, container) = trial(&mut rig, &old);
    assert!(runs_warm_in(&rig.invoke(7, &old), serving));
    // A call may bring the news of the revision.
    assert!(runs_warm_in(&rig.invoke(8, &new), container));
    rig.step(ended(&new));
    rig.pass(SECOND);
    assert_eq!((rig.state(container), rig.node.actions.len()), (Some(Lifecycle::Warm), 1));
}

#[test]
fn a_trial_that_is_never_published_leaves_nothing() {
    let mut rig = Rig::new();
    let (new, container) = trial(&mut rig, &spec(1));
    assert!(removes(&rig.step(ended(&new)), container));
    rig.step(Input::RemoveEnded { container });
    assert_eq!((starts(&rig.pass(60 * SECOND)), rig.node.actions.len()), (0, 0));
}

#[test]
fn a_trials_container_does_not_become_an_instance_without_a_permit() {
    let mut rig = Rig::new();
    let (mut new, container) = trial(&mut rig, &spec(1));
    Arc::make_mut(&mut new).constraints.instances = Some(1);
    assert!(removes(&rig.step(Input::ActionChanged { spec: new }), container));
}

#[test]
fn a_first_call_goes_to_the_peer_that_tried_the_revision_before_any_advert() {
    let mut rig = Rig::new();
    rig.peer("n2");
    let new = tried_on(&NodeId::new("n2"), &spec(1));
    rig.step(Input::ActionChanged { spec: new.clone() });
    let out = rig.invoke(1, &new);
    assert_eq!((reserved(&out).unwrap().to.as_str(), starts(&out)), ("n2", 0));
}

#[test]
fn a_changed_secret_retires_a_container_that_is_still_starting_and_its_call_gets_another() {
    let mut spec = spec(1);
    Arc::make_mut(&mut spec).constraints.secrets = vec!["A".to_owned()];
    let (mut rig, spec, container) = Rig::new().with_start(spec);
    let changed = |namespace: &str, secret: &str| Input::SecretChanged {
        namespace: namespace.to_owned(),
        secret: secret.to_owned(),
    };
    let inputs = [changed(spec.action.namespace(), "A"), Input::ContainerCreated { container }];
    let out = [inputs.map(|input| rig.step(input)).concat(), rig.pass(SECOND)].concat();
    assert!(removes(&out, container) && ran(&out).is_none(), "{out:?}");
    rig.step(changed("other", "A"));
    rig.step(changed(spec.action.namespace(), "B"));
    assert!(ran(&rig.comes_up(started(&out).unwrap())).is_some());
}

#[test]
fn a_trial_that_ends_during_its_start_loads_no_code() {
    let mut rig = Rig::new();
    let container = started(&rig.step(Input::TrialBegan { spec: spec(1), containers: 1 })).unwrap();
    rig.step(ended(&spec(1)));
    assert!(removes(&rig.step(Input::ContainerCreated { container }), container));
}

fn lapses(out: &[Output]) -> Vec<TrialLapse> {
    pick!(out, Output::TrialLapsed { lapse, .. } => *lapse).collect()
}

#[test]
fn a_trial_that_finds_no_room_lapses_once() {
    let (mut rig, old, ..) = Rig::with(Config { memory_mb: 256, ..Config::default() }).with_run(spec(1));
    rig.step(Input::TrialBegan { spec: newer(&old), containers: 1 });
    assert_eq!(lapses(&rig.pass(10 * SECOND - 1)), []);
    assert_eq!(lapses(&rig.pass(1)), [TrialLapse::NoRoom { within_us: 10 * SECOND }]);
    assert_eq!((lapses(&rig.pass(200 * SECOND)), rig.node.actions.len()), (vec![], 1));
}

#[test]
fn a_trial_whose_code_never_loads_lapses_and_loses_its_container() {
    let mut rig = Rig::new();
    let container = started(&rig.step(Input::TrialBegan { spec: spec(1), containers: 1 })).unwrap();
    rig.created(container);
    assert_eq!(lapses(&rig.pass(190 * SECOND - 1)), []);
    let out = rig.pass(1);
    assert_eq!(lapses(&out)[0].to_string(), "the container did not start within 190s");
    assert!(removes(&out, container));
}

#[test]
fn a_trial_gives_its_memory_back_to_a_call_of_the_old_revision() {
    let mut rig = Rig::with(Config { memory_mb: 256, ..Config::default() });
    let container = started(&rig.step(Input::TrialBegan { spec: newer(&spec(1)), containers: 1 })).unwrap();
    rig.created(container);
    rig.invoke(1, &spec(1));
    assert_eq!(lapses(&rig.pass(5 * SECOND)), [TrialLapse::RoomNeeded]);
    assert_eq!(starts(&rig.step(Input::RemoveEnded { container })), 1);
}

#[test]
fn a_release_command_keeps_its_memory_against_a_call_of_the_old_revision() {
    let mut rig = Rig::with(Config { memory_mb: 256, ..Config::default() });
    let mut new = newer(&spec(1));
    Arc::make_mut(&mut new).constraints.release_us = Some(300 * SECOND);
    let container = started(&rig.step(Input::TrialBegan { spec: new, containers: 1 })).unwrap();
    rig.created(container);
    rig.invoke(1, &spec(1));
    assert_eq!(lapses(&rig.pass(60 * SECOND)), []);
    assert_eq!(rig.state(container), Some(Lifecycle::Initializing));
}

#[test]
fn a_trial_that_has_passed_does_not_lapse() {
    let mut rig = Rig::new();
    trial(&mut rig, &spec(1));
    assert_eq!(lapses(&rig.pass(200 * SECOND)), []);
}

#[test]
fn a_trial_whose_code_is_on_its_way_starts_again_within_seconds_each_time() {
    let mut rig = Rig::new();
    let mut out = rig.step(Input::TrialBegan { spec: spec(1), containers: 1 });
    for _ in 0..20 {
        let container = started(&out).unwrap();
        out = rig.step(Input::ContainerFailed { container, failure: crate::input::StartFailure::Busy });
        out.extend(rig.step(Input::RemoveEnded { container }));
        out.extend(rig.pass(2 * SECOND));
    }
}

fn has_ended(out: &[Output]) -> bool {
    pick!(out, Output::TrialEnded { .. } => ()).count() > 0
}

#[test]
fn a_trial_that_has_passed_ends_by_itself_if_its_revision_does_not_come() {
    let mut rig = Rig::new();
    let container = started(&rig.step(Input::TrialBegan { spec: spec(1), containers: 0 })).unwrap();
    rig.comes_up(container);
    assert!(!has_ended(&rig.pass(39 * SECOND)));
    let out = rig.pass(SECOND);
    assert!(has_ended(&out) && removes(&out, container), "{out:?}");
}

#[test]
fn a_failed_start_ends_its_trial_unless_another_may_show_that_the_code_loads() {
    for (containers, failure, ends) in [
        (1, StartFailure::Engine, true),
        (1, StartFailure::Busy, false),
        (2, StartFailure::Engine, false),
        (2, StartFailure::Init, true),
    ] {
        let mut rig = Rig::new();
        let container = started(&rig.step(Input::TrialBegan { spec: spec(1), containers })).unwrap();
        let out = rig.step(Input::ContainerFailed { container, failure });
        let blamed = pick!(out, Output::TrialFailed { container, .. } => *container).next();
        assert_eq!((blamed, has_ended(&out)), (ends.then_some(container), ends), "{failure:?} of {containers}");
    }
}

#[test]
fn a_forced_drain_gives_a_loading_trial_its_verdict_at_once() {
    let mut rig = Rig::new();
    let container = started(&rig.step(Input::TrialBegan { spec: spec(1), containers: 1 })).unwrap();
    rig.created(container);
    rig.step(Input::DrainRequested { deadline_us: SECOND, force: true });
    let out = rig.pass(SECOND);
    assert_eq!(Vec::from_iter(pick!(out, Output::TrialLapsed { lapse, .. } => *lapse)), [TrialLapse::NodeGoes]);
    assert!(has_ended(&out) && removes(&out, container), "{out:?}");
}

#[test]
fn a_cancelled_trial_ends_only_once() {
    let mut rig = Rig::new();
    let (new, _) = trial(&mut rig, &spec(1));
    assert!(has_ended(&rig.step(ended(&new))));
    assert!(!has_ended(&rig.pass(600 * SECOND)));
}

#[test]
fn in_a_full_mesh_a_trial_goes_to_the_preferred_node() {
    let (mut rig, ..) = Rig::with(Config { memory_mb: 256, ..Config::default() }).with_run(spec(1));
    let profile = Profile {
        memory_mb: 256,
        labels: ["ssd".to_owned()].into(),
        dedication: None,
        takes_offers: true,
        call_extension_us: 0,
    };
    rig.peer("n2");
    rig.step(Input::PeerProfile { peer: NodeId::new("n2"), epoch: Epoch(1), profile: Arc::new(profile) });
    rig.step(facts("n2", Room { total_mb: 256, ..Room::default() }));
    let mut new = newer(&spec(1));
    Arc::make_mut(&mut new).constraints.prefer = vec!["ssd".to_owned()];
    assert_eq!(rig.node.placement().trial_nodes(&new), ["n2", "n1"].map(NodeId::new));
}

#[test]
fn a_drain_gives_a_trial_that_waits_for_its_code_its_verdict() {
    let mut rig = Rig::new();
    let container = started(&rig.step(Input::TrialBegan { spec: spec(1), containers: 1 })).unwrap();
    rig.step(Input::DrainRequested { deadline_us: 30 * SECOND, force: false });
    let out = rig.step(Input::CodeAwaited { container });
    assert_eq!(Vec::from_iter(pick!(out, Output::TrialLapsed { lapse, .. } => *lapse)), [TrialLapse::NodeGoes]);
}

#[test]
fn a_trial_that_waits_behind_other_starts_lacks_no_room() {
    let (mut rig, old, other) = Rig::with(Config { parallel_starts: 1, ..Config::default() }).with_start(spec(1));
    rig.step(Input::TrialBegan { spec: newer(&old), containers: 1 });
    let mut out = rig.pass(15 * SECOND);
    out.extend(rig.step(Input::ContainerCreated { container: other }));
    out.extend(rig.pass(2 * SECOND));
    assert_eq!((lapses(&out), starts(&out)), (vec![], 1));
}
