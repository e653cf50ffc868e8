//! Each action's own price, and what is kept for it.

use super::*;
use crate::gossiped;
use crate::price::{MOST_START_US, Sample};

fn start_of(rig: &Rig, spec: &ActionSpec) -> Option<Micros> {
    rig.node.prices().get(spec.action.price_key()).map(|price| price.start_us)
}

#[test]
fn one_actions_start_never_changes_anothers_price() {
    let (mut rig, [slow, quick, new]) = (Rig::new(), ["slow", "quick", "new"].map(|name| named("ns", name, 1)));
    rig.warm_slowly(&slow);
    rig.warm(&quick);
    assert_eq!([slow, quick, new].map(|spec| start_of(&rig, &spec)), [Some(SLOW_US), Some(300 * MS), None]);
}

#[test]
fn a_node_that_never_ran_an_action_learns_its_price_and_gossips_it_once_its_source_is_gone() {
    let (mut source, mut other, spec) = (Rig::new(), Rig::new(), spec(1));
    let container = source.warm_slowly(&spec);
    source.pause_idle(container, 90);
    let key = spec.action.price_key();
    let quotes = gossiped::prices(&gossiped::prices_text(source.node.prices().page(key.page()))).unwrap();
    other.peer("n2");
    other.step(Input::PricesReceived { peer: NodeId::new("n2"), quotes: quotes.clone() });
    assert_eq!(
        other.node.prices().get(key),
        Some(Price { start_us: SLOW_US, resume_us: 0, run_us: 200 * MS, held_mb: 90, capacity: 0 })
    );
    assert_eq!(other.node.prices().page(key.page()), []);
    let out = other.step(Input::PeerDown { peer: NodeId::new("n2"), epoch: Epoch(1) });
    assert!(out.contains(&Output::PublishPrices { page: key.page() }));
    assert_eq!(other.node.prices().page(key.page()), quotes);
}

#[test]
fn one_slow_start_raises_a_price_little_a_new_revision_replaces_it_and_it_is_capped() {
    let (mut prices, key) = (Prices::default(), ActionHash(1));
    let mut after = |took_us, revision| {
        prices.add(key, Sample::Start { took_us, revision: ActionHash(revision) });
        prices.get(key).unwrap().start_us
    };
    assert_eq!(
        [after(80 * MS, 1), after(SLOW_US, 1), after(SLOW_US, 2), after(MS, 2)],
        [80 * MS, 150 * MS, SLOW_US, MS]
    );
    assert_eq!(after(600 * SECOND, 3), MOST_START_US);
}

#[test]
fn a_full_page_of_prices_keeps_the_dearest_and_fits_one_gossip_value() {
    let mut prices = Prices::default();
    for n in 1..=1_000 {
        prices.add(ActionHash(n), Sample::Start { took_us: n * MS, revision: ActionHash(1) });
    }
    let text = gossiped::prices_text(prices.page(0));
    assert!(text.len() <= 1_024 && prices.page(0).len() == 256);
    assert_eq!(gossiped::prices(&text).unwrap()[0].price.start_us, SECOND);
}

#[test]
fn a_slow_last_copy_stays_for_a_thousand_starts_unless_the_user_has_set_the_timeout() {
    for (longest_idle_us, stays_us) in
        [(Config::default().longest_idle_us, 1_000 * SLOW_US), (600 * SECOND, 600 * SECOND)]
    {
        let mut rig = Rig::with(Config { longest_idle_us, ..Config::default() });
        let container = rig.warm_slowly(&spec(1));
        rig.pause_idle(container, 90);
        rig.pass(stays_us - SECOND);
        assert_eq!(rig.state(container), Some(Lifecycle::Paused));
        rig.pass(2 * SECOND);
        assert_eq!(rig.state(container), Some(Lifecycle::Removing));
    }
}

/// Which of a slow container of 90 MB and a quick one of 30 MB makes way for another quick one.
fn evicted(slow_namespace: &str) -> [bool; 2] {
    let mut rig = Rig::with(Config { memory_mb: 360, ..Config::default() });
    let slow = rig.warm_slowly(&named(slow_namespace, "slow", 1));
    rig.pause_idle(slow, 90);
    let quick = rig.warm(&named("ns", "quick", 1));
    rig.pause_idle(quick, 30);
    rig.invoke(1, &named("ns", "next", 1));
    [slow, quick].map(|container| rig.state(container) == Some(Lifecycle::Removing))
}

#[test]
fn a_full_pool_evicts_what_saves_least_waiting_for_each_mb() {
    assert_eq!(evicted("ns"), [false, true]);
}

#[test]
fn a_slow_import_buys_no_more_than_its_namespaces_share() {
    assert_eq!(evicted("greedy"), [true, false]);
}

#[test]
fn a_container_in_use_outlasts_another_namespaces_unused_one_beyond_its_share_too() {
    let mut rig = Rig::with(Config { memory_mb: 360, ..Config::default() });
    let unused = rig.warm(&named("ns", "unused", 1));
    rig.pause_idle(unused, 30);
    rig.pass(60 * SECOND);
    let in_use = rig.warm_slowly(&named("team", "slow", 1));
    rig.pause_idle(in_use, 90);
    rig.invoke(1, &named("ns", "next", 1));
    assert_eq!([rig.state(in_use), rig.state(unused)], [Some(Lifecycle::Paused), Some(Lifecycle::Removing)]);
}
