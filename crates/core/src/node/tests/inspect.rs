//! What a node shows of itself.

use super::*;

fn unfinished(rig: &Rig, ids: std::ops::RangeInclusive<u128>, most: usize) -> Vec<(u128, Option<String>)> {
    let ids = ActivationId(*ids.start())..=ActivationId(*ids.end());
    let shown = rig.node.activations().unfinished(ids, most, |action| action.name() == "a");
    shown.into_iter().map(|view| (view.id.0, view.runs_at.map(|node| node.to_string()))).collect()
}

#[test]
fn activations_that_have_not_ended_are_shown_the_last_first_with_the_node_that_runs_them() {
    let (mut rig, spec, container, run) = Rig::new().with_run(spec(1));
    rig.invoke(2, &spec);
    rig.invoke(3, &named("ns", "b", 1));
    rig.step(Input::BodyKept { activation: ActivationId(4), action: spec.action.clone(), bytes: 100 });
    let here = Some("n1".to_owned());
    assert_eq!(unfinished(&rig, 0..=u128::MAX, 9), [(4, None), (2, None), (1, here.clone())]);
    assert_eq!(unfinished(&rig, 1..=3, 1), [(2, None)]);
    rig.finish(container, run, RunEnd::Answered);
    assert_eq!(unfinished(&rig, 1..=3, 9), [(2, here)], "the slot is its own now");
    assert!(
        rig.node.activations().owes_record(ActivationId(4)) && !rig.node.activations().owes_record(ActivationId(1))
    );
}

#[test]
fn an_activation_whose_body_is_at_a_peer_waits_until_the_peer_has_a_slot_for_it() {
    let (mut rig, _, reserve) = Rig::without_memory().with_reserve_sent(spec(1));
    assert_eq!(unfinished(&rig, 1..=1, 9), [(1, None)]);
    rig.grant_held(&reserve, 1);
    assert_eq!(unfinished(&rig, 1..=1, 9), [(1, Some("n2".to_owned()))]);
}
