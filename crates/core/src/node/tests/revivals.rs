//! Services that start again without a request.

use super::*;
use crate::output::IntentKind;

fn app(name: &str) -> Arc<ActionSpec> {
    Arc::new(ActionSpec { action: ActionId::new("ns", name), ..ActionSpec::clone(&service(80)) })
}

impl Rig {
    /// Lets some probe periods pass, and returns the services for which a container has started.
    fn revives(&mut self) -> Vec<String> {
        let out = (0..5).flat_map(|_| [self.pass(SECOND), self.step(Input::PeriodBegan)].concat());
        let out = Vec::from_iter(out);
        pick!(out, Output::StartContainer { action, .. } => action.name().to_owned()).collect()
    }

    fn recalled(memory_mb: u64, names: &[&str]) -> Self {
        let mut rig = Rig::with(Config { memory_mb, ..Config::default() });
        names.iter().for_each(|name| drop(rig.step(Input::ServiceRecalled { spec: app(name) })));
        rig
    }

    fn fails_starts(&mut self) {
        for container in Vec::from_iter(self.node.pool.numbers()) {
            self.step(Input::ContainerFailed { container, failure: crate::input::StartFailure::Init });
            self.step(Input::RemoveEnded { container });
        }
    }

    fn to_recall(&self) -> Vec<String> {
        self.node.inventory().services_to_recall().iter().map(|action| action.name().to_owned()).collect()
    }
}

#[test]
fn after_a_reboot_two_services_start_at_a_time_as_far_as_memory_is_free() {
    let mut rig = Rig::recalled(800, &["a", "b", "c", "d"]);
    assert_eq!(rig.revives(), ["a", "b"]);
    [1, 2].into_iter().for_each(|container| drop(rig.comes_up(container)));
    assert_eq!(rig.revives(), ["c"]);
    rig.comes_up(3);
    assert_eq!(rig.revives(), [""; 0]);
    assert_eq!([1, 2, 3].map(|container| rig.state(container)), [Some(Lifecycle::Warm); 3]);
    assert_eq!(rig.to_recall(), ["c", "a", "b", "d"]);
}

#[test]
fn a_start_that_fails_is_tried_eight_times_ever_more_rarely() {
    let mut rig = Rig::recalled(800, &["a"]);
    let tries = (0..300).filter(|_| {
        let has_started = !rig.revives().is_empty();
        rig.fails_starts();
        has_started
    });
    let tries = Vec::from_iter(tries);
    assert!(tries.len() == 8 && tries[7] > 100, "{tries:?}");
    assert_eq!(rig.to_recall(), [""; 0]);
}

#[test]
fn a_node_that_drains_has_a_peer_start_its_idle_service() {
    let (mut rig, _, container) = Rig::new().with_warm(app("a"));
    rig.peer("n2");
    let profile = Arc::new(rig.node.profile().clone());
    rig.step(Input::PeerProfile { peer: NodeId::new("n2"), epoch: Epoch(1), profile });
    rig.step(facts("n2", Room::free(1024)));
    rig.pass(3_600 * SECOND);
    rig.step(Input::DrainRequested { deadline_us: 30 * SECOND, force: false });
    let out = rig.step(Input::RemoveEnded { container });
    assert_eq!(Vec::from_iter(pick!(out, Output::SendStartAhead { to, .. } => to.as_str())), ["n2"]);
}

#[test]
fn a_service_that_runs_at_a_peer_or_is_deleted_is_not_started() {
    let mut rig = Rig::recalled(800, &["moved", "deleted"]);
    rig.peer("n2");
    rig.advert("n2", &app("moved"), FREE);
    rig.step(Input::ActionDeleted { action: app("deleted").action.clone(), revision: revision(2) });
    assert_eq!(rig.revives(), [""; 0]);
    assert_eq!(rig.to_recall(), [""; 0]);
}

#[test]
fn a_stop_leaves_its_services_to_the_next_life_and_the_last_used_comes_first() {
    let mut rig = Rig::new();
    let containers = [app("a"), app("b"), named("ns", "function", 1)].map(|spec| rig.warm(&spec));
    rig.step(Input::StopRequested { deadline_us: 30 * SECOND, force: false });
    containers.into_iter().for_each(|container| drop(rig.step(Input::RemoveEnded { container })));
    assert_eq!(rig.revives(), [""; 0]);
    assert_eq!(rig.to_recall(), ["b", "a"]);
}

#[test]
fn a_service_returns_after_a_change_or_a_late_crash_but_not_after_its_removal() {
    let container = 1;
    for (life_us, end, returns) in [
        (0, Input::VariablesChanged { action: app("a").action.clone() }, true),
        (60 * SECOND, Input::ContainerDied { container }, true),
        (50 * SECOND, Input::ContainerDied { container }, false),
        (60 * SECOND, Input::IntentRequested { container, kind: IntentKind::Remove, force: true }, false),
    ] {
        let (mut rig, ..) = Rig::new().with_warm(app("a"));
        rig.pass(life_us);
        rig.step(end);
        rig.step(Input::RemoveEnded { container });
        assert_eq!(rig.revives().len(), usize::from(returns));
    }
}

#[test]
fn with_an_idle_timeout_a_service_waits_for_its_next_request() {
    let (rig, ..) = Rig::with_idle_services(IdleServices::Remove).with_warm(app("a"));
    assert_eq!(rig.to_recall(), [""; 0]);
}

#[test]
fn a_service_whose_start_at_a_peer_fails_is_started_here() {
    let mut rig = Rig::recalled(800, &["a"]);
    rig.peer("n2");
    rig.advert("n2", &app("a"), Advert { starting: 1, ..Advert::EMPTY });
    assert_eq!(rig.revives(), [""; 0]);
    rig.advert("n2", &app("a"), Advert::EMPTY);
    assert_eq!(rig.revives(), ["a"]);
}

#[test]
fn a_service_that_crashes_just_after_a_restart_of_the_agent_returns() {
    let (mut rig, container) = (Rig::new(), 1);
    rig.step(Input::ContainerFound { found: 0, number: container, spec: app("a"), paused_mb: Some(50), swap_mb: 0 });
    rig.step(Input::ContainerAdopted { container, paused: true, was_running: true });
    rig.step(Input::ContainerDied { container });
    rig.step(Input::RemoveEnded { container });
    assert_eq!(rig.revives(), ["a"]);
}

#[test]
fn a_start_that_keeps_failing_is_tried_at_once_after_a_change_of_its_variables() {
    let (mut rig, mut tries) = (Rig::recalled(800, &["a"]), 0);
    while tries < 5 {
        tries += rig.revives().len();
        rig.fails_starts();
    }
    assert_eq!(rig.revives(), [""; 0]);
    rig.step(Input::VariablesChanged { action: app("a").action.clone() });
    assert_eq!(rig.revives(), ["a"]);
}
