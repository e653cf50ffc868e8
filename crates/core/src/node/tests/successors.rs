//! A drain and a deployment start the successor first.

use super::*;
use crate::ids::IntentId;
use crate::input::StartFailure;
use crate::message::StartAhead;

/// A node with a slow container in use begins to drain beside two empty peers.
fn draining(force: bool) -> (Rig, u64, Vec<Output>) {
    let mut rig = Rig::new();
    let container = rig.warm_slowly(&spec(1));
    for peer in ["n2", "n3"] {
        rig.peer(peer);
        rig.step(facts(peer, Room::free(4_096)));
    }
    let out = rig.step(Input::DrainRequested { deadline_us: 30 * SECOND, force });
    (rig, container, out)
}

fn asked(out: &[Output]) -> Vec<(NodeId, IntentId)> {
    pick!(out, Output::SendStartAhead { to, message } => (to.clone(), message.succeeds.clone().unwrap())).collect()
}

/// The heir vetoes each round for so many seconds.
fn vetoing(rig: &mut Rig, mut out: Vec<Output>, seconds: u64) {
    for _ in 0..10 * seconds {
        for (from, IntentId { container, round }) in asked(&out) {
            rig.step(Input::VetoReceived { from, container, round, hold_us: 0, reason: VetoReason::Successor });
        }
        out = rig.pass(100 * MS);
    }
}

fn ask_heir(rig: &mut Rig, owner: &str, round: u32) -> (usize, Option<VetoReason>) {
    let (spec, container) = (spec(1), ContainerId { owner: NodeId::new(owner), ..own(7) });
    let message = StartAhead {
        action: spec.action.clone(),
        revision: revision(1),
        containers: 1,
        succeeds: Some(IntentId { container, round }),
        is_offer: false,
    };
    let out = rig.step(Input::StartAheadReceived { message: Box::new(message), spec: Some(spec) });
    (starts(&out), pick!(out, Output::SendVeto { reason, .. } => *reason).next())
}

#[test]
fn a_draining_container_serves_peers_until_its_successor_is_warm_and_runs_cancel_no_round() {
    let (mut rig, container, out) = draining(false);
    let heir = asked(&out)[0].0.clone();
    let (_, run) = granted_with_run(rig.reserve(&spec(1), Ask { run: Some(1), ..ASK }));
    rig.finish(container, run, RunEnd::Answered);
    assert_eq!(rig.node.inventory().intents().len(), 1);
    vetoing(&mut rig, out, 20);
    assert_eq!(rig.state(container), Some(Lifecycle::Warm));
    rig.advert(heir.as_str(), &spec(1), FREE);
    rig.pass(2 * SECOND);
    assert_eq!(drained(&rig.step(Input::RemoveEnded { container })), Some(vec![]));
}

#[test]
fn a_drain_keeps_its_deadline_however_long_an_heir_vetoes() {
    let (mut rig, container, out) = draining(false);
    vetoing(&mut rig, out, 29);
    assert_eq!(rig.state(container), Some(Lifecycle::Removing));
}

#[test]
fn a_silent_heir_is_replaced_and_without_another_the_container_retires() {
    let (mut rig, container, out) = draining(false);
    let later = asked(&rig.pass(5 * SECOND));
    assert_eq!(Vec::from_iter(later.iter().map(|(heir, _)| *heir == asked(&out)[0].0)), [true, false, false]);
    assert_eq!(rig.state(container), Some(Lifecycle::Removing));
}

#[test]
fn a_forced_drain_waits_for_no_successor() {
    let (rig, container, out) = draining(true);
    assert_eq!((asked(&out), rig.state(container)), (vec![], Some(Lifecycle::Removing)));
}

#[test]
fn after_an_undrain_the_container_stays_and_is_paused_as_usual() {
    let (mut rig, container, out) = draining(false);
    vetoing(&mut rig, out, 5);
    rig.step(Input::UndrainRequested);
    rig.pause_idle(container, 90);
}

#[test]
fn an_heir_starts_one_successor_and_vetoes_until_it_is_warm_or_has_failed() {
    for end in
        [Input::ContainerReady { container: 1 }, Input::ContainerFailed { container: 1, failure: StartFailure::Init }]
    {
        let mut rig = Rig::new();
        assert_eq!(
            [1, 2].map(|round| ask_heir(&mut rig, "n2", round)),
            [1, 0].map(|starts| (starts, Some(VetoReason::Successor)))
        );
        rig.created(1);
        rig.step(end);
        assert_eq!(ask_heir(&mut rig, "n2", 3), (0, None));
    }
}

#[test]
fn owners_that_drain_together_get_a_successor_each() {
    let (mut rig, veto) = (Rig::new(), Some(VetoReason::Successor));
    assert_eq!(["n2", "n3"].map(|owner| ask_heir(&mut rig, owner, 1)), [(1, veto); 2]);
    rig.comes_up(1);
    assert_eq!(["n3", "n2"].map(|owner| ask_heir(&mut rig, owner, 2)), [(0, veto), (0, None)]);
}

#[test]
fn an_idle_last_copy_gets_a_successor_only_if_it_is_expensive() {
    for (start_us, successors) in [(4 * SECOND, 0), (5 * SECOND, 1)] {
        let mut rig = Rig::new();
        rig.node = rig.node.with_prices(Prices::fixed(start_us));
        let container = rig.warm(&spec(1));
        rig.pause_idle(container, 90);
        rig.pass(100 * SECOND);
        rig.peer("n2");
        rig.step(facts("n2", Room::free(4_096)));
        assert_eq!(
            asked(&rig.step(Input::DrainRequested { deadline_us: 30 * SECOND, force: false })).len(),
            successors
        );
    }
}

#[test]
fn a_deployment_plans_a_successor_for_each_container_in_use_as_far_as_there_is_room() {
    for (memory_mb, planned) in [(4_096, 3), (512, 2)] {
        let rig = Rig::with(Config { memory_mb, ..Config::default() });
        let (mut rig, old) = rig.beside(spec(1), Advert { warm: 3, paused: 2, ..FREE });
        rig.hear_price(&old);
        let plan = rig.node.placement().trial_plan(Some(&old), &newer(&old), &NodeId::new("n1"));
        assert_eq!(plan.values().sum::<u32>(), planned);
    }
}

#[test]
fn a_trial_of_several_containers_passes_with_the_last_and_all_move_to_the_published_revision() {
    let (mut rig, mut spec) = (Rig::new(), ActionSpec::clone(&spec(1)));
    assert_eq!(starts(&rig.step(Input::TrialBegan { spec: Arc::new(spec.clone()), containers: 2 })), 2);
    assert_eq!(
        [1, 2].map(|container| pick!(rig.comes_up(container), Output::TrialPassed { .. } => ()).count()),
        [0, 1]
    );
    spec.constraints.tried_on = Some(NodeId::new("n2"));
    rig.step(Input::ActionChanged { spec: Arc::new(spec.clone()) });
    assert_eq!(rig.published(&spec).warm, 2);
}
