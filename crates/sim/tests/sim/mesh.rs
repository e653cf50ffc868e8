//! Ring 1: the property test of the protocol.

use embermesh_sim::mesh::plan::{self, Fate, Op, Plan, Setting};
use embermesh_sim::mesh::run;
use proptest::prelude::*;
use proptest::strategy::ValueTree;

proptest! {
    #![proptest_config(plan::config())]

    #[test]
    fn every_invariant_holds_over_an_unreliable_network(plan in plan::plans()) {
        let violation = run(&plan).violation;
        prop_assert!(violation.is_none(), "{}", violation.unwrap());
    }

    #[test]
    fn every_invariant_holds_with_sleepers(plan in plan::swap_plans()) {
        let violation = run(&plan).violation;
        prop_assert!(violation.is_none(), "{}", violation.unwrap());
    }

    #[test]
    fn every_invariant_holds_with_growth(plan in plan::growth_plans()) {
        let violation = run(&plan).violation;
        prop_assert!(violation.is_none(), "{}", violation.unwrap());
    }

    #[test]
    fn every_invariant_holds_with_offers(plan in plan::offer_plans()) {
        let violation = run(&plan).violation;
        prop_assert!(violation.is_none(), "{}", violation.unwrap());
    }

    #[test]
    fn every_invariant_holds_with_local_data(plan in plan::data_plans()) {
        let violation = run(&plan).violation;
        prop_assert!(violation.is_none(), "{}", violation.unwrap());
    }

    #[test]
    fn every_invariant_holds_with_streams(plan in plan::stream_plans()) {
        let violation = run(&plan).violation;
        prop_assert!(violation.is_none(), "{}", violation.unwrap());
    }
}

/// Each way of being served, refused and ended must occur. Otherwise the cases could pass and prove nothing.
#[test]
fn the_cases_reach_every_part_of_the_protocol() {
    let expected = [
        "answered here",
        "answered by a peer",
        "refused",
        "indeterminate",
        "grant",
        "grant with a run",
        "the same grant again",
        "denied",
        "run on a held lease",
        "run joined",
        "run refused",
        "lease expired",
        "lease released",
        "lease taken back",
        "recall",
        "veto counted",
        "veto ignored",
        "round Committed",
        "round Vetoed",
        "round Used",
        "round Late",
        "urgent",
        "urgent pause",
        "listed",
        "home asked",
        "successor asked",
        "container died",
        "restart",
        "over its time-out",
        "never started",
        "withdrawn",
    ];
    expect_to_reach(plan::plans(), &expected);
}

#[test]
fn the_cases_with_streams_reach_each_of_their_ends() {
    let expected = [
        "stream on a lease",
        "stream given up",
        "stream's origin went down",
        "stream gave way",
        "stream cut in a retiring container",
        "stream cut by its origin",
        "idle stream cut",
        "old stream cut",
        "program vetoed",
        "program overruled",
    ];
    expect_to_reach(plan::stream_plans(), &expected);
}

#[test]
fn the_cases_with_local_data_retire_duplicates_and_evict_data() {
    expect_to_reach(plan::data_plans(), &["duplicate retired", "data evicted"]);
}

#[test]
fn the_cases_with_swap_have_sleepers_and_wakes() {
    expect_to_reach(plan::swap_plans(), &["asleep", "woken"]);
}

#[test]
fn the_cases_with_growth_have_stalls_that_end_and_lowerings_that_come_too_late() {
    expect_to_reach(plan::growth_plans(), &["grew after a stall", "lower allowance outgrown"]);
}

#[test]
fn the_cases_with_a_large_node_have_offers_that_end_with_a_successor() {
    expect_to_reach(plan::offer_plans(), &["offered", "offer taken", "round Replaced"]);
}

fn expect_to_reach(plans: impl Strategy<Value = Plan>, expected: &[&str]) {
    let mut seen = std::collections::BTreeMap::new();
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    for _ in 0..80 {
        let plan = plans.new_tree(&mut runner).unwrap().current();
        let outcome = run(&plan);
        assert_eq!(outcome.violation, None);
        for (what, times) in outcome.seen {
            *seen.entry(what).or_insert(0) += times;
        }
    }
    let missing: Vec<_> = expected.iter().filter(|what| !seen.contains_key(**what)).collect();
    assert!(missing.is_empty(), "never happened: {missing:?}; happened: {seen:?}");
}

#[test]
fn ten_nodes_that_want_the_same_action_at_once_make_about_one_cold_start() {
    let invoke = |node| Op::Invoke { node, action: 0, large: false, service_ms: 2, fate: Fate::Answer };
    let ops = std::iter::once(Op::Advance { ms: 1_000 }).chain((0..10).map(invoke)).collect();
    let outcome = run(&Plan { setting: Setting { nodes: 10, ..Setting::calm(7) }, ops });
    assert_eq!(outcome.violation, None);
    let times = |what: &str| outcome.seen.get(what).copied().unwrap_or(0);
    assert_eq!(times("answered here") + times("answered by a peer"), 10, "{:?}", outcome.seen);
    assert!((1..=2).contains(&times("start")), "{:?}", outcome.seen);
}
