//! More actions are kept warm than may claim at once.

use super::*;
use crate::parts::warming::MOST_WARMING;

fn keep_warm(rig: &mut Rig, namespace: &str, names: std::ops::Range<usize>, memory_mb: u64) -> Vec<Output> {
    let changed = |n: usize| {
        let mut spec = ActionSpec { memory_mb, ..(*named(namespace, &n.to_string(), 1)).clone() };
        spec.constraints.min_warm = 1;
        rig.step(Input::ActionChanged { spec: Arc::new(spec) })
    };
    names.flat_map(changed).collect()
}

/// A long run leaves 128 MB, and all places of `ns` are taken by actions that need more.
fn crowded() -> Rig {
    let (mut rig, ..) = Rig::with(Config { memory_mb: 384, ..Config::default() }).with_run(spec(1));
    rig.pass(6 * SECOND);
    assert_eq!(starts(&keep_warm(&mut rig, "ns", 0..MOST_WARMING, 256)), 0);
    rig
}

#[test]
fn many_actions_are_warmed_without_a_pause_and_with_few_claims_at_a_time() {
    let mut rig = Rig::new();
    let mut out = keep_warm(&mut rig, "ns", 0..100, 1);
    while let Some(output) = out.pop() {
        assert!(rig.node.claims.queued().len() <= MOST_WARMING);
        if let Output::StartContainer { container, .. } = output {
            out.extend(rig.step(Input::ContainerCreated { container }));
            out.extend(rig.ready(container));
        }
    }
    assert_eq!(rig.node.containers().count(), 100);
    assert!(rig.node.warming.is_empty());
}

#[test]
fn actions_that_find_no_memory_pass_their_places_on() {
    let mut rig = crowded();
    assert_eq!(starts(&keep_warm(&mut rig, "ns", 100..101, 128)), 0);
    assert_eq!(starts(&rig.pass(11 * SECOND)), 1);
}

#[test]
fn a_place_is_passed_over_actions_that_were_deleted_in_the_line() {
    let mut rig = crowded();
    keep_warm(&mut rig, "ns", 100..103, 128);
    let deleted = |name| rig.step(Input::ActionDeleted { action: ActionId::new("ns", name), revision: revision(2) });
    assert_eq!(["100", "101", "0"].map(deleted).map(|out| starts(&out)), [0, 0, 1]);
}

#[test]
fn other_namespaces_calls_and_trials_need_none_of_the_places() {
    let small = Arc::new(ActionSpec { memory_mb: 128, ..(*named("ns", "small", 1)).clone() });
    assert_eq!(starts(&keep_warm(&mut crowded(), "other", 0..1, 128)), 1);
    assert_eq!(starts(&crowded().invoke(2, &small)), 1);
    assert_eq!(starts(&crowded().step(Input::TrialBegan { spec: small, containers: 1 })), 1);
}
