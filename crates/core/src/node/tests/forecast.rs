//! Containers for calls whose time is known.

use super::*;

fn expect(rig: &mut Rig, spec: &Arc<ActionSpec>, seconds: u64) -> Vec<Output> {
    rig.step(Input::CallExpected { spec: spec.clone(), in_us: seconds * SECOND, reason: VetoReason::Tick })
}

fn opens_intent(out: &[Output]) -> bool {
    out.iter().any(|output| matches!(output, Output::SendIntent { .. }))
}

#[test]
fn a_container_is_started_just_before_an_expected_call() {
    let (mut rig, spec) = (Rig::new(), spec(1));
    assert_eq!(starts(&expect(&mut rig, &spec, 20)) + starts(&rig.pass(17 * SECOND)), 0);
    let container = started(&rig.pass(2 * SECOND)).unwrap();
    rig.comes_up(container);
    assert_eq!(starts(&rig.pass(SECOND)), 0);
    assert!(ran(&rig.invoke(1, &spec)).is_some());
}

#[test]
fn none_is_started_if_a_peer_has_one_and_nothing_is_left_of_a_call_that_never_comes() {
    let (mut rig, spec) = Rig::new().beside(spec(1), Advert { free_bucket: 1, ..Advert::default() });
    expect(&mut rig, &spec, 20);
    assert_eq!((starts(&rig.pass(30 * SECOND)), rig.node.actions.len()), (0, 0));
}

#[test]
fn an_own_container_is_held_only_while_that_is_cheaper_than_a_start() {
    for (start_us, is_held) in [(SECOND, true), (1_000, false)] {
        let (mut rig, spec, _) = Rig::new().with_warm(spec(1));
        rig.node.env.prices = Prices::fixed(start_us);
        expect(&mut rig, &spec, 30);
        assert_eq!(opens_intent(&rig.pass(25 * SECOND)), !is_held);
        assert!(!is_held || opens_intent(&rig.pass(10 * SECOND)));
    }
}
