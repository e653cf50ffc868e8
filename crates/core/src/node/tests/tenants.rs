//! Weights, limits, placement and usage at one node. `crates/sim` tests the limits of whole meshes.

use std::assert_matches;

use super::pool::{HELD_MB, Pool, functions};
use super::*;
use crate::cause::Lack;
use crate::output::Refusal;
use crate::placement::{CONCURRENT, Constraints, Dedication, Profile};
use crate::quota::{Limit, Limits};

fn limit(namespace: &str, limit: Limit, most: u64) -> Input {
    let limits = Limits::of([(limit, most)]);
    Input::LimitsChanged { namespace: namespace.into(), limits: Arc::new(limits) }
}

fn constrained(constraints: Constraints) -> Arc<ActionSpec> {
    Arc::new(ActionSpec { constraints, ..(*spec(1)).clone() })
}

fn pool(config: Config) -> Pool {
    let mut pool = Pool::of(config.memory_mb);
    pool.rig = Rig::with(Config { alone: true, ..config });
    pool
}

/// A peer with room. Without a label it has gossiped no profile yet.
fn labelled(rig: &mut Rig, peer: &str, label: Option<&str>) {
    rig.peer(peer);
    rig.step(facts(peer, Room::free(4096)));
    if let Some(label) = label {
        let profile = Arc::new(Profile {
            memory_mb: 4096,
            labels: [label.to_owned()].into(),
            dedication: None,
            takes_offers: true,
            call_extension_us: 0,
        });
        rig.step(Input::PeerProfile { peer: NodeId::new(peer), epoch: Epoch(1), profile });
    }
}

#[test]
fn namespaces_share_a_full_node_by_their_weights() {
    let (mut pool, both) = (Pool::of(4 * 256 + 100), ["light", "heavy"].map(|namespace| named(namespace, "a", 1)));
    pool.step(limit("heavy", Limit::Weight, 3));
    both.iter().for_each(|spec| (0..60).for_each(|_| drop(pool.call(spec))));
    for _ in 0..20 {
        pool.pass(SECOND);
        both.iter().for_each(|spec| (0..pool.runs_of(spec).min(1)).for_each(|_| drop(pool.end(spec))));
    }
    assert_eq!(both.map(|spec| pool.runs_of(&spec)), [1, 3]);
}

#[test]
fn at_a_limit_a_backlog_gives_way_to_an_action_that_runs_nowhere() {
    for (which, most) in [(Limit::Containers, 1), (Limit::Memory, 256)] {
        let (mut pool, [flood, other]) = (pool(Config::default()), functions());
        pool.step(limit(flood.action.namespace(), which, most));
        (0..20).for_each(|_| drop(pool.call(&flood)));
        pool.call(&other);
        pool.pass(2 * SECOND);
        assert_eq!([pool.runs_of(&flood), pool.runs_of(&other)], [1, 0]);
        pool.end(&flood);
        pool.pass(500 * MS);
        assert_eq!([pool.runs_of(&flood), pool.runs_of(&other)], [0, 1], "{which:?}");
    }
}

#[test]
fn a_dedicated_share_stays_free_for_concurrent_actions() {
    let dedication = Some(Dedication { label: CONCURRENT.to_owned(), percent: 50 });
    let mut pool = pool(Config { memory_mb: 1024, dedication, ..Config::default() });
    for (spec, runs) in [(named("ns", "single", 1), 2), (named("ns", "shared", 3), 6)] {
        (0..20).for_each(|_| drop(pool.call(&spec)));
        pool.pass(3 * SECOND);
        assert_eq!(pool.runs_of(&spec), runs);
    }
}

#[test]
fn an_owner_in_the_callers_zone_is_asked_first() {
    for near in ["n2", "n3", "n4"] {
        let mut rig = Rig::with(Config { labels: ["zone=a".to_owned()].into(), ..Config::default() });
        for peer in ["n2", "n3", "n4"] {
            labelled(&mut rig, peer, Some(if peer == near { "zone=a" } else { "zone=b" }));
            rig.advert(peer, &spec(1), FREE);
        }
        assert_eq!(reserved(&rig.invoke(1, &spec(1))).unwrap().to, NodeId::new(near));
    }
}

#[test]
fn an_executable_goes_only_to_a_node_with_its_processor() {
    let (mut rig, spec) =
        (Rig::new(), constrained(Constraints { arch: Some("arch=arm".into()), ..Constraints::default() }));
    labelled(&mut rig, "n2", Some("arch=x86"));
    assert_matches!(refused(&rig.invoke(1, &spec))[..], [(1, Refusal::NoCapacity { lack: Lack::Placement, .. })]);
    labelled(&mut rig, "n3", Some("arch=arm"));
    let mut out = rig.invoke(2, &spec);
    out.extend(rig.pass(SECOND));
    assert_eq!((reserved(&out).unwrap().to, starts(&out)), (NodeId::new("n3"), 0));
}

#[test]
fn a_node_whose_profile_is_unknown_is_not_asked_to_start_a_limited_action() {
    for (instances, is_asked) in [(None, true), (Some(1), false)] {
        let mut rig = Rig::without_memory();
        labelled(&mut rig, "n2", None);
        let mut out = rig.invoke(1, &constrained(Constraints { instances, ..Constraints::default() }));
        out.extend(rig.pass(SECOND));
        assert_eq!(reserved(&out).is_some(), is_asked);
    }
}

#[test]
fn min_warm_containers_never_idle_out() {
    let (mut pool, spec) =
        (pool(Config::default()), constrained(Constraints { min_warm: 2, ..Constraints::default() }));
    let mut out = pool.call(&spec);
    out.extend(pool.end(&spec));
    out.extend(pool.pass(3600 * SECOND));
    assert_eq!((starts(&out), pool.rig.node.containers().count()), (2, 2));
}

#[test]
fn usage_is_the_limit_while_a_container_runs_and_the_charge_while_it_is_paused() {
    let (mut pool, spec) = (pool(Config::default()), spec(4));
    let used = |pool: &mut Pool| match &pool.step(Input::UsageRequested)[..] {
        [Output::Usage(usage)] => usage.actions[&spec.action],
        other => panic!("{other:?}"),
    };
    (0..2).for_each(|_| drop(pool.call(&spec)));
    pool.pass(3 * SECOND);
    (0..2).for_each(|_| drop(pool.end(&spec)));
    pool.pass(100 * SECOND);
    let first = used(&mut pool);
    assert_eq!((first.calls, first.running_mb_us), (2, 256 * 3 * SECOND));
    pool.pass(5 * SECOND);
    assert_eq!(used(&mut pool), crate::usage::Used { warm_mb_us: HELD_MB * 5 * SECOND, ..Default::default() });
}

#[test]
fn a_member_that_has_only_stopped_still_counts_against_a_majority() {
    let mut rig = Rig::new();
    labelled(&mut rig, "n2", Some("any"));
    let majorities = [false, true, false].map(|for_good| {
        rig.step(Input::PeerLeft { peer: NodeId::new("n2"), epoch: Some(Epoch(1)), for_good });
        rig.node.hosts().has_majority()
    });
    assert_eq!(majorities, [false, true, true]);
}

#[test]
fn a_container_that_was_found_paused_waits_for_the_majority_that_its_action_needs() {
    for (others_join, expected) in [(true, Lifecycle::Paused), (false, Lifecycle::Removing)] {
        let mut rig = Rig::new();
        labelled(&mut rig, "n2", Some("any"));
        rig.step(Input::PeerLeft { peer: NodeId::new("n2"), epoch: Some(Epoch(1)), for_good: false });
        let spec = constrained(Constraints { needs_majority: true, ..Constraints::default() });
        let out = rig.step(Input::ContainerFound { found: 7, number: 0, spec, paused_mb: Some(8), swap_mb: 0 });
        let container = pick!(out, Output::AdoptContainer { container, .. } => *container).next().unwrap();
        rig.step(Input::ContainerAdopted { container, paused: true, was_running: false });
        labelled(&mut rig, "n3", Some("any"));
        rig.step(Input::PeerLeft { peer: NodeId::new("n3"), epoch: Some(Epoch(1)), for_good: false });
        assert_eq!(rig.state(container), Some(Lifecycle::Adopting));
        if others_join {
            ["n4", "n5"].into_iter().for_each(|peer| labelled(&mut rig, peer, Some("any")));
        }
        let config = Config::default();
        rig.pass(config.wait_out_us() + config.permit_ttl_us + config.decide_interval_us);
        assert_eq!(rig.state(container), Some(expected));
    }
}

#[test]
fn a_removal_that_hangs_gives_its_permit_back() {
    let (mut pool, spec) =
        (pool(Config::default()), constrained(Constraints { instances: Some(1), ..Constraints::default() }));
    pool.call(&spec);
    pool.end(&spec);
    assert_eq!(starts(&pool.rig.invoke(9, &newer(&spec))), 0);
    assert_eq!([9, 2].map(|seconds| starts(&pool.rig.pass(seconds * SECOND))), [0, 1]);
}

#[test]
fn a_call_waits_for_its_only_node_to_end_a_drain_and_is_then_told_that_cause() {
    let mut rig = Rig::new();
    let spec = constrained(Constraints { require: vec!["gpu".into()], ..Constraints::default() });
    labelled(&mut rig, "n2", Some("gpu"));
    rig.step(Input::PeerFacts { peer: NodeId::new("n2"), epoch: Epoch(1), draining: true, room: Room::free(0) });
    assert_eq!(refused(&rig.invoke(1, &spec)), []);
    assert_matches!(refused(&rig.pass(90 * SECOND))[..], [(1, Refusal::NoCapacity { lack: Lack::Placement, .. })]);
}
