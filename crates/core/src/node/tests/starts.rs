//! Starts: permits, memory and eviction, with an engine whose pauses save no memory.

use std::assert_matches;

use super::*;
use crate::output::{IntentKind, Refusal};

fn begun(out: &[Output]) -> Vec<String> {
    pick!(out, Output::StartContainer { action, .. } => action.namespace().to_owned()).collect()
}

fn evicted(out: &[Output]) -> Vec<u64> {
    pick!(out, Output::Event(Event::Evicting { container, .. }) => *container).collect()
}

fn actions(namespace: &str, count: usize) -> Vec<Arc<ActionSpec>> {
    (0..count).map(|n| named(namespace, &format!("a{n}"), 1)).collect()
}

/// Two paused containers that fill the memory; the second has served more.
fn full() -> (Rig, [u64; 2]) {
    let mut rig = Rig::with(Config { memory_mb: 512, pause_grace_us: 2 * SECOND, ..Config::default() });
    let (first, second) = (named("ns", "first", 1), named("ns", "second", 1));
    let a = rig.warm(&first);
    let b = rig.warm(&second);
    for id in 100..110 {
        let (_, run) = ran(&rig.invoke(id, &second)).unwrap();
        rig.finish(b, run, RunEnd::Answered);
    }
    rig.pass(4 * SECOND);
    for container in [a, b] {
        rig.step(paused(container));
        assert_eq!(rig.state(container), Some(Lifecycle::Paused));
    }
    (rig, [a, b])
}

/// Makes `n2` a live peer that has asked for both actions, and so is told of intents.
fn with_asker((mut rig, containers): (Rig, [u64; 2])) -> (Rig, [u64; 2]) {
    rig.peer("n2");
    for (number, name) in [(1, "first"), (2, "second")] {
        rig.reserve(&named("ns", name, 1), Ask { number, ..ASK });
    }
    (rig, containers)
}

/// Calls an action that has no container, and lets its home agree to a start.
fn invoke_new(rig: &mut Rig) -> Vec<Output> {
    let new = named("ns", "new", 1);
    let advice = Input::NoticeAnswered { hash: new.action_hash(), advice: crate::input::Advice::Start };
    [rig.invoke(1, &new), rig.step(advice)].concat()
}

#[test]
fn no_more_starts_run_at_once_than_there_are_permits() {
    let mut rig = Rig::with(Config { parallel_starts: 2, ..Config::default() });
    let mut out = Vec::new();
    for (id, spec) in actions("ns", 3).iter().enumerate() {
        out.extend(rig.invoke(id as u128, spec));
    }
    assert_eq!(starts(&out), 2);
    let out = rig.step(Input::ContainerCreated { container: started(&out).unwrap() });
    assert_eq!(starts(&out), 1, "the permit is for the engine's work alone");
}

#[test]
fn starts_never_take_more_memory_than_the_limit() {
    let mut rig = Rig::with(Config { memory_mb: 600, ..Config::default() });
    for (id, spec) in actions("ns", 5).iter().enumerate() {
        rig.invoke(id as u128, spec);
    }
    assert_eq!(rig.node.memory().used_mb(), 512);
}

#[test]
fn an_action_larger_than_the_node_is_refused_at_once_where_there_never_was_a_peer() {
    let mut rig = Rig::with(Config { memory_mb: 64, alone: true, ..Config::default() });
    let spec = spec(1);
    let out = rig.invoke(1, &spec);
    let needs_mb = spec.memory_mb;
    assert_eq!((starts(&out), refused(&out)), (0, vec![(1, Refusal::TooLarge { needs_mb })]));
}

#[test]
fn an_action_larger_than_the_node_waits_for_a_peer_that_is_away() {
    let alone = Config { memory_mb: 64, alone: true, ..Config::default() };
    for (config, was_there) in [(alone, true), (Config { memory_mb: 64, ..Config::default() }, false)] {
        let (mut rig, spec) = (Rig::with(config), spec(1));
        if was_there {
            rig.peer("n2");
            rig.step(Input::PeerDown { peer: NodeId::new("n2"), epoch: Epoch(1) });
        }
        let mut out = rig.invoke(1, &spec);
        out.extend(rig.pass(30 * SECOND));
        assert_eq!((starts(&out), refused(&out)), (0, Vec::new()));
        rig.peer("n2");
        assert!(reserved(&rig.advert("n2", &spec, FREE)).is_some());
    }
}

#[test]
fn namespaces_take_turns_at_the_permits() {
    let mut rig = Rig::with(Config { parallel_starts: 1, ..Config::default() });
    let mut out = Vec::new();
    for (id, spec) in actions("greedy", 6).iter().enumerate() {
        out.extend(rig.invoke(id as u128, spec));
    }
    out.extend(rig.invoke(50, &named("modest", "a", 1)));
    let mut order = begun(&out);
    let mut last = started(&out);
    while let Some(container) = last {
        let out = rig.step(Input::ContainerCreated { container });
        order.extend(begun(&out));
        last = started(&out);
    }
    let turn = order.iter().position(|namespace| namespace == "modest").unwrap();
    assert!(turn <= 2, "{order:?}");
}

#[test]
fn a_start_that_is_no_longer_needed_is_not_made() {
    let mut rig = Rig::with(Config { parallel_starts: 1, ..Config::default() });
    let first = started(&rig.invoke(1, &named("ns", "a", 1))).unwrap();
    rig.invoke(2, &named("ns", "b", 1));
    rig.step(Input::InvokeCancelled { activation: ActivationId(2) });
    assert_eq!(starts(&rig.step(Input::ContainerCreated { container: first })), 0);
}

#[test]
fn an_activation_whose_start_finds_no_memory_in_time_is_refused() {
    let mut rig = Rig::with(Config { memory_mb: 256, ..Config::default() });
    rig.warm(&named("ns", "busy", 1));
    rig.invoke(1, &named("ns", "busy", 1));
    rig.invoke(2, &named("ns", "late", 1));
    assert!(refused(&rig.pass(10 * SECOND - 1)).is_empty());
    let out = rig.pass(1);
    assert_matches!(refused(&out)[..], [(2, Refusal::NoCapacity { .. })], "{out:?}");
}

#[test]
fn when_memory_is_short_the_container_worth_least_is_asked_for_by_an_urgent_intent() {
    let (mut rig, [unused, used]) = with_asker(full());
    let out = invoke_new(&mut rig);
    assert_eq!(evicted(&out), [unused], "not {used}, which served more");
    let urgent = pick!(out, Output::SendIntent { notice, gossip, .. } => (notice.clone(), *gossip)).next();
    let (notice, gossip) = urgent.unwrap();
    assert!(notice.urgent && gossip);
    assert_eq!((notice.window_us, notice.kind), (100 * MS, IntentKind::Remove));
    assert!(removes(&rig.pass(100 * MS), unused));
    assert_eq!(starts(&rig.step(Input::RemoveEnded { container: unused })), 1);
}

#[test]
fn calls_that_one_container_will_serve_evict_no_more_than_one_needs() {
    let (mut rig, [unused, _]) = full();
    let new = named("ns", "new", 1);
    let mut out: Vec<Output> = (1..=5).flat_map(|id| rig.invoke(id, &new)).collect();
    out.extend(rig.pass(100 * MS));
    out.extend(rig.step(Input::RemoveEnded { container: unused }));
    assert_eq!((evicted(&out), starts(&out)), (vec![unused], 1));
}

#[test]
fn a_container_that_was_used_much_long_ago_makes_way_for_what_is_used_now() {
    let (mut rig, [_, used]) = full();
    let mut victims = Vec::new();
    for n in 1..=6 {
        let new = named("ns", &format!("new-{n}"), 1);
        let mut out = rig.invoke(1_000 * n, &new);
        out.extend(rig.pass(100 * MS));
        let victim = evicted(&out)[0];
        victims.push(victim);
        let container = started(&rig.step(Input::RemoveEnded { container: victim })).unwrap();
        rig.pass(300 * MS);
        let mut out = rig.comes_up(container);
        for id in 1..=5 {
            let (_, run) = ran(&out).unwrap();
            rig.finish(container, run, RunEnd::Answered);
            out = if id < 5 { rig.invoke(1_000 * n + id, &new) } else { Vec::new() };
        }
        rig.pass(4 * SECOND);
        rig.step(paused(container));
    }
    assert!(victims.contains(&used), "{used} is not in {victims:?}");
}

#[test]
fn an_urgent_eviction_that_is_vetoed_takes_its_next_victim() {
    let (mut rig, [first, second]) = with_asker(full());
    invoke_new(&mut rig);
    let round = rig.node.inventory().intents().iter().find(|i| i.notice.urgent).unwrap().notice.round;
    let from = NodeId::new("n2");
    rig.step(Input::VetoReceived {
        from,
        container: own(first),
        round,
        hold_us: 30 * SECOND,
        reason: VetoReason::Operator,
    });
    let out = rig.pass(300 * MS);
    assert_eq!(evicted(&out), [second]);
    assert!(removes(&out, second));
    assert_eq!(rig.state(first), Some(Lifecycle::Paused));
}

#[test]
fn a_used_container_is_no_victim() {
    let (mut rig, [first, second]) = full();
    rig.invoke(1, &named("ns", "first", 1));
    rig.step(Input::ResumeEnded { container: first, ok: true });
    rig.reserve(&named("ns", "second", 1), Ask { wait_us: SECOND, ..ASK });
    rig.step(Input::ResumeEnded { container: second, ok: true });
    assert_eq!((rig.node.inventory().running(), rig.node.inventory().granted_leases().count()), (1, 1));
    let mut out = rig.invoke(2, &named("ns", "new", 1));
    out.extend(rig.pass(5 * SECOND));
    assert_eq!(evicted(&out), []);
}

#[test]
fn a_failed_start_gives_its_memory_back_when_the_engine_has_removed_it() {
    let mut rig = Rig::new();
    let container = started(&rig.invoke(1, &spec(1))).unwrap();
    rig.step(Input::InvokeCancelled { activation: ActivationId(1) });
    let failure = crate::input::StartFailure::Engine;
    let out = rig.step(Input::ContainerFailed { container, failure });
    assert!(removes(&out, container));
    assert_eq!(rig.node.memory().used_mb(), 256);
    rig.step(Input::RemoveEnded { container });
    assert_eq!(rig.node.memory().used_mb(), 0);
}

#[test]
fn a_removal_that_was_not_asked_for_changes_nothing() {
    let (mut rig, _, container) = Rig::new().with_warm(spec(1));
    let before = rig.node.clone();
    rig.step(Input::RemoveEnded { container });
    assert_eq!(rig.node, before);
}

#[test]
fn a_start_that_waits_for_room_that_does_not_come_holds_up_no_other_that_fits() {
    let mut rig = Rig::with(Config { memory_mb: 896, ..Config::default() });
    let busy = named("busy", "a", 1);
    let container = started(&rig.invoke(1, &busy)).unwrap();
    ran(&rig.comes_up(container)).unwrap();
    let large = Arc::new(ActionSpec { memory_mb: 768, ..(*named("large", "a", 1)).clone() });
    assert_eq!(starts(&rig.invoke(2, &large)), 0);
    rig.pass(6 * SECOND);
    assert_eq!(begun(&rig.invoke(3, &named("large", "small", 1))), ["large"]);
    assert_eq!(begun(&rig.invoke(4, &named("small", "a", 1))), ["small"]);
}

#[test]
fn each_start_that_waits_for_a_permit_is_given_up_in_its_own_time() {
    let mut rig = Rig::with(Config { parallel_starts: 1, ..Config::default() });
    started(&rig.invoke(1, &named("ns", "slow", 1))).unwrap();
    rig.invoke(2, &named("ns", "early", 1));
    rig.pass(5 * SECOND);
    rig.invoke(3, &named("ns", "late", 1));
    let ids = |out: &[Output]| refused(out).into_iter().map(|(id, _)| id).collect::<Vec<_>>();
    assert_eq!(ids(&rig.pass(5 * SECOND)), [2]);
    assert_eq!(ids(&rig.pass(5 * SECOND)), [3]);
}

#[test]
fn a_container_that_nobody_needed_in_the_end_is_a_victim_too() {
    let mut rig = Rig::with(Config { memory_mb: 256, ..Config::default() });
    let container = started(&rig.invoke(1, &named("ns", "given-up", 1))).unwrap();
    rig.created(container);
    rig.step(Input::InvokeCancelled { activation: ActivationId(1) });
    rig.ready(container);
    rig.pass(12 * SECOND);
    rig.step(paused(container));
    assert_eq!(rig.state(container), Some(Lifecycle::Paused));
    assert_eq!(evicted(&rig.invoke(2, &named("ns", "other", 1))), [container]);
}

#[test]
fn only_those_who_waited_too_long_for_memory_are_refused() {
    let mut rig = Rig::with(Config { memory_mb: 256, ..Config::default() });
    let container = started(&rig.invoke(1, &named("busy", "a", 1))).unwrap();
    ran(&rig.comes_up(container)).unwrap();
    let waits = named("waits", "a", 1);
    rig.invoke(2, &waits);
    let mut out = rig.pass(9 * SECOND);
    rig.invoke(3, &waits);
    out.extend(rig.pass(3 * SECOND));
    let ids: Vec<u128> = refused(&out).into_iter().map(|(id, _)| id).collect();
    assert_eq!(ids, [2]);
}

#[test]
fn who_is_waited_for_at_a_peer_is_not_refused_for_want_of_memory_here() {
    let mut rig = Rig::with(Config {
        memory_mb: 256,
        ttl_us: 25 * SECOND,
        max_wait_us: 12 * SECOND,
        grace_us: SECOND,
        ..Config::default()
    });
    let busy = named("busy", "a", 1);
    let container = started(&rig.invoke(1, &busy)).unwrap();
    ran(&rig.comes_up(container)).unwrap();
    let waits = named("waits", "a", 1);
    rig.invoke(2, &waits);
    rig.peer("n2");
    rig.pass(9 * SECOND);
    let reserve = reserved(&rig.advert(
        "n2",
        &waits,
        Advert { warm: 0, paused: 1, starting: 0, free_bucket: 0, ..Advert::EMPTY },
    ))
    .unwrap();
    assert_eq!(refused(&rig.pass(SECOND + 100 * MS)), []);
    rig.grant_held(&reserve, 1);
    assert_eq!((rig.node.activations().queued(), rig.node.inventory().running()), (0, 1));
}
