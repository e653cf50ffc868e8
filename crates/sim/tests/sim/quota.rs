//! Limits in the whole mesh: their model, their calls, and cases of the property test with limits.

use embermesh_core::time::{MS, SECOND};
use embermesh_sim::mesh::plan::{self, Op, Plan, Setting};
use embermesh_sim::mesh::run;
use embermesh_sim::quota::{Model, calls};
use proptest::prelude::*;

fn check(nodes: usize, faults: u8) {
    for holds_us in [700 * MS, 60 * SECOND] {
        let model = Model { nodes, faults, holds_us };
        println!("{model:?}: {} schedules", model.check().unwrap());
    }
}

#[test]
fn no_schedule_of_faults_gives_two_nodes_the_one_permit_or_loses_it() {
    check(2, 2);
    check(4, 1);
}

#[test]
fn calls_reach_their_limits_and_no_more_and_none_is_throttled_below_them() {
    (0..48).try_for_each(calls).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: plan::config().cases / 2, ..plan::config() })]

    #[test]
    fn every_invariant_holds_with_limits(plan in plan::limited_plans()) {
        let violation = run(&plan).violation;
        prop_assert!(violation.is_none(), "{}", violation.unwrap());
    }
}

#[test]
fn three_actions_share_two_containers_without_a_refusal() {
    for action in [0, 2, 3] {
        let ops = vec![Op::Advance { ms: 500 }, Op::Traffic { action, ms: 10_000 }];
        let outcome = run(&Plan { setting: Setting { limited: true, ..Setting::calm(7) }, ops });
        assert_eq!((outcome.violation, outcome.seen.get("refused")), (None, None), "{:?}", outcome.seen);
        assert!(outcome.seen["start"] > 5 && outcome.seen["answered by a peer"] > 50, "{:?}", outcome.seen);
    }
}

mod long {
    #[test]
    #[ignore = "takes minutes: see CONTRIBUTING.md"]
    fn more_faults_and_seeds_break_no_limit() {
        super::check(3, 2);
        (48..500).try_for_each(super::calls).unwrap();
    }
}
