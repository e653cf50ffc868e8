//! Allowances, and growth towards the limit.

use super::pool::{Pool, functions};
use super::*;
use crate::container::Lifecycle::{Paused, Warm};
use crate::ids::StreamId;

/// Its containers hold 30 MB, and are allowed 42.
fn by_use(memory_mb: u64) -> Pool {
    let mut pool = Pool::with(Config { memory_mb, charges_use: true, ..Config::default() });
    pool.held_mb = 30;
    pool
}

/// Each function has a run, in the containers 1 to N.
fn running<const N: usize>(memory_mb: u64) -> (Pool, [Arc<ActionSpec>; N]) {
    let mut pool = by_use(memory_mb);
    let all = functions();
    for spec in &all {
        pool.call(spec);
        assert_eq!(pool.runs_of(spec), 1);
    }
    (pool, all)
}

/// Lets a container take memory until it is stalled. Returns whether it has reached its limit.
fn grows_to_limit(pool: &mut Pool, container: u64) -> bool {
    loop {
        let held_mb = pool.rig.node.pool[container].allowance.mb;
        pool.step(Input::MemoryHeld { container, held_mb });
        if pool.rig.node.pool[container].allowance.mb == held_mb {
            return held_mb == 256;
        }
    }
}

#[test]
fn a_gib_runs_eighteen_apps_of_30_mb_and_keeps_the_reserve_for_one_to_reach_its_limit() {
    let (mut pool, _) = running::<18>(1024);
    assert_eq!(pool.rig.node.memory().used_mb(), 18 * 42);
    assert_eq!(starts(&pool.call(&spec(1))), 0);
    assert!(grows_to_limit(&mut pool, 7));
}

#[test]
fn containers_that_all_grow_at_once_reach_their_limits_one_after_the_other() {
    let (mut pool, all) = running::<16>(1024);
    pool.held_mb = 256;
    let mut left = Vec::from_iter((1..).zip(&all));
    while !left.is_empty() {
        let (grown, stalled): (Vec<_>, _) =
            left.into_iter().partition(|(number, _)| grows_to_limit(&mut pool, *number));
        assert!(!grown.is_empty(), "{} containers wait for each other", stalled.len());
        grown.into_iter().for_each(|(_, spec)| drop(pool.end(spec)));
        pool.pass(2 * SECOND);
        left = stalled;
    }
}

#[test]
fn small_containers_leave_the_reserve_of_a_large_one_free_until_that_is_paused() {
    let mut pool = by_use(1024);
    let large = Arc::new(ActionSpec { memory_mb: 1000, ..(*spec(1)).clone() });
    let [small] = functions();
    pool.call(&large);
    assert_eq!(starts(&pool.call(&small)), 0);
    pool.end(&large);
    assert_eq!((pool.states_of(&large), pool.runs_of(&small)), (vec![Paused], 1));
}

#[test]
fn an_allowance_rises_before_it_is_used_up_and_falls_again_after_the_grace() {
    let (mut pool, _) = running::<1>(1024);
    pool.step(Input::MemoryHeld { container: 1, held_mb: 38 });
    pool.pass(9 * SECOND);
    assert_eq!(pool.rig.node.memory().used_mb(), 256);
    pool.pass(SECOND);
    assert_eq!(pool.rig.node.memory().used_mb(), 50);
}

#[test]
fn a_claim_takes_a_needless_allowance_back_at_once() {
    let (mut pool, _) = running::<1>(400);
    assert!(grows_to_limit(&mut pool, 1));
    pool.step(Input::MemoryHeld { container: 1, held_mb: 30 });
    assert_eq!(starts(&pool.call(&spec(1))), 1);
}

#[test]
fn a_charge_stays_if_the_container_has_outgrown_the_lower_allowance_meanwhile() {
    let (mut pool, _) = running::<1>(1024);
    let out = pool.rig.step(Input::MemoryHeld { container: 1, held_mb: 8 });
    assert_eq!(out, [Output::Allow { container: 1, allowance_mb: 20 }]);
    assert_eq!(pool.rig.node.memory().used_mb(), 42);
    assert_eq!(pool.rig.step(Input::AllowEnded { container: 1, allowance_mb: Some(42) }), []);
    assert_eq!(pool.rig.node.memory().used_mb(), 42);
}

#[test]
fn a_container_that_stays_stalled_takes_no_further_run_and_keeps_the_one_it_has() {
    let (mut pool, [first, second]) = running(320);
    assert!(grows_to_limit(&mut pool, 1));
    assert!(!grows_to_limit(&mut pool, 2));
    pool.pass(11 * SECOND);
    assert_eq!((pool.states_of(&second), pool.rig.node.pool[2].takes_work()), (vec![Warm], false));
    pool.end(&first);
    assert!(grows_to_limit(&mut pool, 2));
    assert!(pool.rig.node.pool[2].takes_work());
}

#[test]
fn a_stream_is_cut_for_a_stalled_call_that_nothing_else_makes_room_for() {
    let (mut pool, _) = running::<2>(320);
    let stream = StreamId::Local { container: 1, run: RunId(1) };
    pool.step(Input::Streamed(stream));
    assert!(grows_to_limit(&mut pool, 1));
    assert!(!grows_to_limit(&mut pool, 2));
    let out = pool.pass(26 * SECOND);
    assert_eq!(Vec::from_iter(pick!(out, Output::CutStream { stream, .. } => *stream)), [stream]);
}

#[test]
fn usage_counts_the_limit_of_a_running_container() {
    let (mut pool, [f]) = running(1024);
    pool.pass(SECOND);
    let out = pool.step(Input::UsageRequested);
    assert_eq!(pick!(out, Output::Usage(usage) => usage.actions[&f.action].running_mb_us).next(), Some(256 * SECOND));
}

#[test]
fn a_stalled_call_evicts_at_once_if_the_end_of_other_runs_would_free_only_headroom() {
    let (mut pool, [idle, ..]) = running::<3>(362);
    pool.end(&idle);
    pool.step(Input::MemoryHeld { container: 2, held_mb: 64 });
    pool.pass(12 * SECOND);
    assert_eq!(pool.states_of(&idle), [Paused]);
    assert!(grows_to_limit(&mut pool, 3));
    assert_eq!(pool.states_of(&idle), []);
}

#[test]
fn a_container_is_adopted_although_the_engine_has_measured_it_meanwhile() {
    let mut pool = by_use(1024);
    pool.step(Input::ContainerFound { found: 7, number: 0, spec: spec(1), paused_mb: None, swap_mb: 0 });
    pool.step(Input::MemoryHeld { container: 1, held_mb: 30 });
    pool.step(Input::ContainerAdopted { container: 1, paused: false, was_running: false });
    assert_eq!(pool.states_of(&spec(1)), [Warm]);
    pool.step(Input::MemoryHeld { container: 1, held_mb: 30 });
    assert_eq!(pool.rig.node.memory().used_mb(), 42);
}

#[test]
fn an_origin_waits_for_the_stalls_that_the_owner_may_add_to_a_timeout() {
    for (charges_use, extension_us) in [(true, 30 * SECOND), (false, 0)] {
        let owner = Rig::with(Config { charges_use, ..Config::default() });
        let profile = Arc::new(owner.node.profile().clone());
        let mut rig = Rig::without_memory();
        rig.peer("n2");
        rig.step(Input::PeerProfile { peer: NodeId::new("n2"), epoch: Epoch(1), profile });
        rig.advert("n2", &spec(1), FREE);
        let timeout_us = reserved(&rig.invoke(1, &spec(1))).unwrap().timeout_us;
        assert_eq!(timeout_us, spec(1).timeout_us + extension_us);
    }
}
