//! A node without swap keeps the apps whose use fits, whatever their limits, and further copies take none that is in use.

use super::pool::Pool;
use super::*;
use crate::output::EndCause;
use crate::pressure::ProcessorUse;

/// A node of 1 GiB, whose apps hold 100 MB and take 2 s to start.
fn node() -> Pool {
    let mut pool = Pool::with(Config { memory_mb: 1024, charges_use: true, ..Config::default() });
    pool.rig.node = pool.rig.node.with_prices(Prices::fixed(2 * SECOND)).with_estimates(Estimates::default());
    pool.held_mb = 100;
    pool
}

fn apps<const N: usize>(workload: WorkloadKind, memory_mb: u64) -> [Arc<ActionSpec>; N] {
    std::array::from_fn(|n| {
        let mut spec = ActionSpec { memory_mb, ..ActionSpec::clone(&named("ns", &format!("app{n}"), 1)) };
        spec.constraints.workload = workload;
        Arc::new(spec)
    })
}

/// Each app gets a call, which has to run within three seconds.
fn call_each(pool: &mut Pool, all: &[Arc<ActionSpec>]) -> Vec<Output> {
    let mut out = Vec::new();
    for spec in all {
        out.extend([pool.call(spec), pool.pass(3 * SECOND)].concat());
        assert_eq!(pool.runs_of(spec), 1, "{}", spec.action);
    }
    out
}

fn visit_each(pool: &mut Pool, all: &[Arc<ActionSpec>]) -> Vec<Output> {
    all.chunks(1).flat_map(|one| [call_each(pool, one), pool.end(&one[0])].concat()).collect()
}

/// The container takes what it is allowed, unless it holds `most_mb`. Returns whether it does.
fn grows_to(pool: &mut Pool, container: u64, most_mb: u64) -> bool {
    let held_mb = pool.rig.node.pool[container].allowance.mb.min(most_mb);
    pool.step(Input::MemoryHeld { container, held_mb });
    held_mb == most_mb
}

#[test]
fn nine_apps_of_100_mb_stay_in_a_gib_although_each_may_take_all_of_it() {
    for workload in [WorkloadKind::Function, WorkloadKind::OnDemand] {
        let (mut pool, all) = (node(), apps::<9>(workload, 1024));
        assert_eq!([0; 2].map(|_| starts(&visit_each(&mut pool, &all))), [9, 0]);
    }
}

#[test]
fn servers_run_together_although_each_may_take_the_whole_node() {
    let (mut pool, all) = (node(), apps::<8>(WorkloadKind::OnDemand, 1024));
    call_each(&mut pool, &all);
    assert!(all.iter().all(|spec| pool.runs_of(spec) == 1));
}

#[test]
fn a_function_that_may_take_the_whole_node_grows_beside_a_server_that_became_busy_after_it() {
    let mut pool = node();
    let ([function], [_, server]) = (apps(WorkloadKind::Function, 1024), apps(WorkloadKind::OnDemand, 256));
    call_each(&mut pool, &[function, server]);
    assert!((0..10).any(|_| grows_to(&mut pool, 1, 600)));
}

#[test]
fn paused_containers_go_only_as_far_as_another_really_grows() {
    let (mut pool, all) = (node(), apps::<9>(WorkloadKind::Function, 1024));
    visit_each(&mut pool, &all);
    call_each(&mut pool, &all[..1]);
    for _ in 0..10 {
        grows_to(&mut pool, 1, 300);
        pool.pass(200 * MS);
    }
    assert!(grows_to(&mut pool, 1, 300));
    assert_eq!(pool.rig.node.pool.containers().count(), 8);
}

#[test]
fn servers_that_outgrow_the_node_together_all_answer_one_after_the_other() {
    let (mut pool, all) = (node(), apps::<5>(WorkloadKind::OnDemand, 450));
    call_each(&mut pool, &all);
    pool.held_mb = 400;
    let mut left = Vec::from_iter((1..).zip(&all));
    for _ in 0..100 {
        left.retain(|(number, spec)| {
            let has_grown = grows_to(&mut pool, *number, 400);
            if has_grown {
                pool.end(spec);
            }
            !has_grown
        });
        pool.pass(50 * MS);
    }
    assert!(left.is_empty(), "{} wait for each other", left.len());
}

#[test]
fn of_two_servers_that_wait_for_each_others_memory_one_is_evicted() {
    let (mut pool, all) = (node(), apps::<2>(WorkloadKind::OnDemand, 1024));
    call_each(&mut pool, &all);
    let mut out = Vec::new();
    for container in [1, 2].repeat(20) {
        grows_to(&mut pool, container, 1000);
        // Neither counts as growing any more when the other goes on.
        out.extend(pool.pass(3 * SECOND));
        if pool.rig.node.pool.containers().count() == 1 {
            break;
        }
    }
    assert_eq!(
        Vec::from_iter(pick!(out, Output::RemoveContainer { removal, .. } => removal.cause)),
        [EndCause::Evicted]
    );
    assert!(pool.rig.node.pool.containers().all(|container| !container.is_stalled()));
}

#[test]
fn further_copies_take_the_memory_of_idle_apps_and_not_of_those_in_use() {
    for (idle_us, kept, copies) in [(0, 5, 4), (400 * SECOND, 0, 9)] {
        let (mut pool, all) = (node(), apps::<6>(WorkloadKind::OnDemand, 256));
        visit_each(&mut pool, &all);
        pool.pass(idle_us);
        (0..40).for_each(|_| drop(pool.call(&all[0])));
        pool.pass(25 * SECOND);
        let others = all[1..].iter().filter(|spec| !pool.states_of(spec).is_empty());
        assert_eq!((others.count(), pool.runs_of(&all[0])), (kept, copies));
    }
}

#[test]
fn a_start_on_a_full_node_waits_for_another_only_if_that_saturates_the_processor() {
    for (busy_percent, at_once) in [(20, 3), (100, 1)] {
        let (mut pool, all) = (node(), apps::<12>(WorkloadKind::OnDemand, 256));
        visit_each(&mut pool, &all);
        let evicted = Vec::from_iter(all.iter().filter(|spec| pool.states_of(spec).is_empty()));
        pool.ends_starts = false;
        pool.step(Input::ProcessorsUsed(ProcessorUse { busy_percent, available_percent: 100, containers: Vec::new() }));
        let out = Vec::from_iter(evicted.iter().flat_map(|spec| [pool.call(spec), pool.pass(500 * MS)].concat()));
        assert_eq!((evicted.len(), starts(&out)), (3, at_once));
    }
}

#[test]
fn a_functions_room_pauses_idle_functions_and_no_service() {
    let mut pool = node();
    let ([large, idle], [_, _, server]) = (apps(WorkloadKind::Function, 1024), apps(WorkloadKind::OnDemand, 256));
    visit_each(&mut pool, &[server.clone(), idle.clone()]);
    call_each(&mut pool, &[large]);
    assert_eq!([server, idle].map(|spec| pool.states_of(&spec)), [[Lifecycle::Warm], [Lifecycle::Paused]]);
}

#[test]
fn a_popular_server_outlasts_a_lull_in_which_others_have_one_visit_each() {
    let (mut pool, all) = (node(), apps::<12>(WorkloadKind::OnDemand, 256));
    for _ in 0..30 {
        visit_each(&mut pool, &all[..1]);
    }
    pool.pass(90 * SECOND);
    visit_each(&mut pool, &all[1..]);
    assert!(pool.rig.node.pool.containers().count() < all.len());
    assert_eq!(starts(&visit_each(&mut pool, &all[..1])), 0);
}

#[test]
fn requests_of_long_ago_keep_no_server_in_use() {
    let (mut pool, all) = (node(), apps::<1>(WorkloadKind::OnDemand, 256));
    let mut in_use_after = |visits| {
        (0..visits).for_each(|_| drop(visit_each(&mut pool, &all)));
        pool.pass(90 * SECOND);
        pool.step(Input::PeriodBegan);
        let is_in_use = pool.rig.node.pool[1].worth.earned.0.0 > pool.rig.now;
        pool.pass(300 * SECOND);
        is_in_use
    };
    assert_eq!([30, 1].map(&mut in_use_after), [true, false]);
}
