//! Updates of a service that must never run twice.

use super::*;
use crate::output::TrialLapse;
use crate::placement::Profile;
use crate::quota::{Allowance, Body, Grant, Message, Resource};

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
fn the_old_revision_returns_after_ten_seconds_if_the_verdict_is_lost() {
    let (mut rig, container) = switching();
    rig.step(Input::ContainerReady { container });
    assert!(!removes(&rig.pass(9 * SECOND), container));
    assert!(removes(&rig.pass(2 * SECOND), container));
    assert_eq!(starts(&rig.step(Input::RemoveEnded { container })), 1);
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
    assert!(
        !removes(&rig.step(Input::HoldBegan { spec: service(80) }), container) && !rig.node.inventory().holds(&action)
    );
    assert_eq!(starts(&rig.step(Input::HoldEnded { action })), 0);
}

#[test]
fn a_plain_trial_of_a_single_instance_becomes_a_switch() {
    let (mut rig, _, container) = Rig::new().with_warm(service(80));
    let out = rig.step(Input::TrialBegan { spec: version(90, Some(1)), containers: 0 });
    assert_eq!((removes(&out, container), starts(&out)), (true, 0));
}

/// A switch at a node that has no container of the service, and knows of none.
struct Unpermitted {
    rig: Rig,
    home: NodeId,
    report: u64,
}

impl Unpermitted {
    fn new() -> Self {
        let mut rig = Rig::new();
        // One of these peers is the home.
        for peer in ["n2", "n3", "n4", "n5"] {
            rig.peer(peer);
            rig.step(Input::PeerProfile { peer: NodeId::new(peer), epoch: Epoch(1), profile: Arc::default() });
        }
        let out = rig.step(Input::SwitchBegan { old: version(80, Some(1)), new: version(90, Some(1)) });
        assert_eq!(starts(&out), 0);
        let (home, message) = pick!(&out, Output::SendQuota { to, message } => (to.clone(), message)).last().unwrap();
        let Body::Report(report) = &message.body else { panic!("{message:?}") };
        Self { rig, home, report: report.number }
    }

    fn answer(&mut self, is_granted: bool) -> Vec<Output> {
        let service = service(80).action.clone();
        let allowance = Allowance { most: 1, total: 1, cap: 1, ..Allowance::default() };
        let body = Body::Grant(Grant {
            report: (Epoch(1), self.report),
            ttl_us: 10 * SECOND,
            allowances: [(Resource::Instances(service.name().into()), allowance)].into(),
            granted: Vec::from_iter(is_granted.then(|| service.name().into())),
            give_way: None,
            is_complete: true,
        });
        let message = Message { namespace: service.namespace().into(), from: self.home.clone(), epoch: Epoch(1), body };
        self.rig.step(Input::QuotaReceived(Box::new(message)))
    }

    /// The permit is taken, and then gossip shows the container at a peer with so much memory.
    fn finds_owner(mut self, memory_mb: u64) -> Vec<Output> {
        assert_eq!(starts(&self.answer(false)) + starts(&self.rig.pass(SECOND)), 0);
        let profile = Arc::new(Profile { memory_mb, ..Profile::default() });
        self.rig.step(Input::PeerProfile { peer: NodeId::new("n2"), epoch: Epoch(1), profile });
        self.rig.advert("n2", &version(80, Some(1)), FREE);
        self.rig.pass(SECOND)
    }
}

#[test]
fn a_switch_without_the_old_container_starts_once_the_home_lends_the_permit() {
    assert_eq!(starts(&Unpermitted::new().answer(true)), 1);
}

#[test]
fn a_switch_lapses_if_a_peer_turns_out_to_run_the_service() {
    let out = Unpermitted::new().finds_owner(4096);
    assert_eq!((lapses(&out), starts(&out)), (true, 0));
}

#[test]
fn a_service_can_leave_a_node_that_is_too_small_for_its_new_revision() {
    let out = Unpermitted::new().finds_owner(1);
    assert_eq!((lapses(&out), starts(&out)), (false, 1));
}

#[test]
fn a_switch_whose_permit_never_comes_lapses_and_says_so() {
    let mut rig = Unpermitted::new().rig;
    let out = rig.pass(rig.node.cfg().exit_patience_us(&service(80)) + SECOND);
    assert!(out.iter().any(|output| matches!(output, Output::TrialLapsed { lapse: TrialLapse::NoPermit, .. })));
    assert_eq!(starts(&out), 0);
}

#[test]
fn a_one_off_container_lasts_as_long_as_its_command_and_then_the_server_returns() {
    let (mut rig, old, server) = Rig::new().with_warm(service(80));
    let mut spec = ActionSpec::clone(&version(7, Some(1)));
    spec.constraints.is_one_off = true;
    let trial = spec.action.on_trial(&spec.revision);
    rig.step(Input::SwitchBegan { old, new: Arc::new(spec.clone()) });
    let container = started(&rig.step(Input::RemoveEnded { container: server })).unwrap();
    rig.step(Input::ContainerCreated { container });
    rig.step(Input::ContainerReady { container });
    let out = rig.invoke(1, &Arc::new(ActionSpec { action: trial.clone(), ..spec }));
    let run = pick!(&out, Output::RunLocal { run, .. } => *run).next().unwrap();
    for _ in 0..100 {
        rig.step(Input::CommandRuns(crate::ids::StreamId::Local { container, run }));
        let out = rig.pass(60 * SECOND);
        assert!(!removes(&out, container) && starts(&out) == 0);
        assert_eq!(pick!(&out, Output::CutStream { .. } => ()).count(), 0);
    }
    rig.step(Input::RunFinished { container, run, end: RunEnd::Answered });
    assert!(removes(&rig.step(Input::TrialCancelled { trial }), container));
    assert_eq!(starts(&rig.step(Input::RemoveEnded { container })), 1);
}

#[test]
fn a_one_off_container_ends_when_its_service_is_changed_or_deleted() {
    let newer = version(9, None);
    let deleted = Input::ActionDeleted { action: newer.action.clone(), revision: newer.revision.clone() };
    for change in [Input::ActionChanged { spec: newer.clone() }, deleted] {
        let mut rig = Rig::new();
        let mut spec = ActionSpec::clone(&version(7, None));
        spec.constraints.is_one_off = true;
        let trial = spec.action.on_trial(&spec.revision);
        let container = started(&rig.step(Input::TrialBegan { spec: Arc::new(spec.clone()), containers: 0 })).unwrap();
        rig.comes_up(container);
        let out = rig.invoke(1, &Arc::new(ActionSpec { action: trial, ..spec }));
        let run = pick!(&out, Output::RunLocal { run, .. } => *run).next().unwrap();
        rig.step(Input::CommandRuns(crate::ids::StreamId::Local { container, run }));
        rig.step(change);
        assert_eq!(pick!(&rig.pass(60 * SECOND), Output::CutStream { .. } => ()).count(), 1);
    }
}

#[test]
fn a_release_command_has_its_own_container_and_time_and_the_switch_holds_until_the_next() {
    let (mut rig, old, container) = Rig::new().with_warm(service(80));
    let mut new = version(90, Some(1));
    Arc::make_mut(&mut new).constraints.release_us = Some(900 * SECOND);
    rig.step(Input::SwitchBegan { old, new });
    let container = started(&rig.step(Input::RemoveEnded { container })).unwrap();
    rig.created(container);
    assert!(!lapses(&rig.pass(900 * SECOND)));
    let out = [rig.step(Input::Released { container, containers: 0 }), rig.pass(5 * SECOND)].concat();
    assert_eq!((removes(&out, container), starts(&out)), (true, 0));
    let out = rig.step(Input::RemoveEnded { container });
    assert_eq!(Vec::from_iter(pick!(out, Output::StartContainer { revision, .. } => revision.counter)), [90]);
}
