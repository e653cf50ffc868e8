//! Which sequences may begin.

use std::assert_matches;

use super::*;
use crate::output::Refusal;

/// Four places of 100 bytes.
fn rig() -> Rig {
    Rig::with(Config { queue_per_action: 4, queue_bytes: 1_600, ..Config::default() })
}

fn ask(rig: &mut Rig, id: u128, body_bytes: u64, promised: bool) -> Result<u64, Refusal> {
    let (activation, action) = (ActivationId(id), ActionId::new("ns", "sequence"));
    let out = rig.step(Input::SequenceRequested { activation, action, body_bytes, promised });
    pick!(out, Output::SequenceAnswer(answer) => *answer).next().unwrap()
}

#[test]
fn a_sequence_takes_places_by_its_size_and_frees_them_once() {
    let mut rig = rig();
    ask(&mut rig, 1, 201, false).unwrap();
    let number = ask(&mut rig, 2, 0, false).unwrap();
    assert_matches!(ask(&mut rig, 3, 0, true), Err(Refusal::QueueFull { .. }));
    assert!(!rig.node.activations().owes_record(ActivationId(3)));
    rig.step(Input::SequenceEnded { number });
    rig.step(Input::SequenceEnded { number });
    assert_eq!([4, 5].map(|id| ask(&mut rig, id, 100, false).is_ok()), [true, false]);
}

#[test]
fn a_sequence_that_is_larger_than_all_places_runs_alone() {
    let mut rig = rig();
    assert!(ask(&mut rig, 1, 1_000, false).is_ok());
    assert!(ask(&mut rig, 2, 0, false).is_err());
}

#[test]
fn a_drain_waits_for_admitted_sequences_and_admits_only_promised_ones() {
    let mut rig = rig();
    ask(&mut rig, 1, 10, false).unwrap();
    assert_eq!(drained(&rig.step(Input::DrainRequested { deadline_us: SECOND, force: false })), None);
    assert_eq!(ask(&mut rig, 2, 10, false), Err(Refusal::Draining));
    ask(&mut rig, 3, 10, true).unwrap();
    let dropped = |id| drained(&rig.step(Input::BodyDropped { activation: ActivationId(id) })).is_some();
    assert_eq!([1, 3].map(dropped), [false, true]);
}

#[test]
fn the_sequences_of_one_namespace_leave_places_for_another() {
    let mut rig = Rig::with(Config { queue_per_action: 16, ..Config::default() });
    assert_eq!((1..99).take_while(|id| ask(&mut rig, *id, 0, false).is_ok()).count(), 16);
    let action = ActionId::new("other", "sequence");
    let out =
        rig.step(Input::SequenceRequested { activation: ActivationId(99), action, body_bytes: 0, promised: false });
    assert!(pick!(out, Output::SequenceAnswer(answer) => *answer).next().unwrap().is_ok());
}
