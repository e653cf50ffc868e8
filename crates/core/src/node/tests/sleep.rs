//! A node with swap keeps what memory and swap hold together, and what a swap that fails costs.

use std::assert_matches;

use super::pool::{Pool, functions};
use super::*;
use crate::node::PageOut;
use crate::output::{Event, Fit, IntentKind};

const HOUR: Micros = 3_600 * SECOND;

/// A node of 1 GiB, whose actions hold 200 MB and take 5 s to start.
fn with_swap(swap_mb: u64) -> Pool {
    with(Config { swap_mb, swap_writes_mb: 240 * swap_mb, ..Config::default() })
}

fn with(config: Config) -> Pool {
    let mut pool = Pool::with(Config { memory_mb: 1024, charges_use: true, ..config });
    pool.rig.node = pool.rig.node.with_prices(Prices::fixed(5 * SECOND)).with_estimates(Estimates::default());
    pool.held_mb = 200;
    pool
}

/// Calls each action once. Each call has to run within ten seconds.
fn round(pool: &mut Pool, all: &[Arc<ActionSpec>]) -> Vec<Output> {
    let mut out = Vec::new();
    for spec in all {
        out.extend(pool.call(spec));
        for _ in 0..100 {
            if pool.runs_of(spec) == 0 {
                out.extend(pool.pass(100 * MS));
            }
        }
        out.extend([pool.end(spec), pool.pass(SECOND)].concat());
    }
    out
}

fn kept(pool: &Pool) -> usize {
    pool.rig.node.pool.containers().count()
}

fn has_event(out: &[Output], is_it: fn(&Event) -> bool) -> bool {
    out.iter().any(|output| matches!(output, Output::Event(event) if is_it(event)))
}

#[test]
fn a_gib_keeps_as_many_large_functions_as_its_swap_holds_and_only_four_without() {
    for (swap_mb, starts_again) in [(4096, 0), (0, 20)] {
        let (mut pool, all) = (with_swap(swap_mb), functions::<20>());
        assert_eq!([0; 2].map(|_| starts(&round(&mut pool, &all))), [20, starts_again]);
    }
}

#[test]
fn containers_of_four_times_the_memory_resume_together_without_a_wait_or_a_removal() {
    let (mut pool, all) = (with_swap(8192), functions::<20>());
    round(&mut pool, &all);
    pool.pass(HOUR);
    all.iter().for_each(|spec| drop(pool.call(spec)));
    assert!(all.iter().all(|spec| pool.runs_of(spec) == 1));
    assert_eq!((kept(&pool), pool.rig.node.memory().used_mb()), (20, 1024));
}

#[test]
fn a_paused_container_is_asleep_once_most_of_it_is_in_swap_and_its_resume_is_a_wake() {
    let (mut pool, [f]) = (with_swap(4096), functions());
    pool.run(&f);
    pool.pass(HOUR);
    let falls_asleep = [90, 110, 197].map(|swap_mb| {
        let out = pool.step(Input::SwapMeasured { container: 1, swap_mb });
        has_event(&out, |event| matches!(event, Event::ContainerAsleep { .. }))
    });
    assert_eq!(falls_asleep, [false, true, false]);
    assert_eq!((pool.rig.node.memory().sleep_view().sleepers, pool.rig.node.memory().used_mb()), (1, 3));
    assert!(pool.call(&f).contains(&Output::ResumeContainer { container: 1, is_wake: true }));
}

#[test]
fn a_sleeping_service_that_exits_counts_for_quotas_with_what_it_had_in_memory() {
    let mut pool = with_swap(4096);
    let constraints = crate::placement::Constraints { workload: WorkloadKind::OnDemand, ..Default::default() };
    let service = Arc::new(ActionSpec { constraints, ..(*spec(1)).clone() });
    pool.run(&service);
    pool.step(Input::IntentRequested { container: 1, kind: IntentKind::Pause, force: true });
    pool.pass(HOUR);
    pool.step(Input::SwapMeasured { container: 1, swap_mb: 190 });
    pool.rig.step(Input::IntentRequested { container: 1, kind: IntentKind::Remove, force: true });
    assert_eq!(pool.rig.node.pool[1].amount_freed_by(IntentKind::Pause, pool.rig.node.now).held, 10);
}

#[test]
fn a_last_copy_goes_only_after_the_longest_idle_time() {
    let (mut pool, [f]) = (with_swap(4096), functions());
    pool.run(&f);
    let kept_after = [7, 2].map(|hours| {
        pool.pass(hours * HOUR);
        kept(&pool)
    });
    assert_eq!(kept_after, [1, 0]);
}

#[test]
fn peers_are_told_that_a_paging_node_has_no_free_memory_and_would_lose_nothing() {
    let (mut pool, all) = (with_swap(8192), functions::<10>());
    round(&mut pool, &all);
    pool.pass(HOUR);
    let room = pool.rig.node.memory().room();
    assert_matches!(room.fit(256), Fit::Evicts { loss, .. } if loss.0 == 0, "{room:?}");
    assert_eq!(room.fit(2048), Fit::TooSmall);
}

#[test]
fn further_copies_of_an_action_get_the_memory_and_not_the_swap() {
    let (mut pool, [f]) = (with_swap(8192), functions());
    (0..40).for_each(|_| drop(pool.call(&f)));
    pool.pass(30 * SECOND);
    assert_eq!(pool.runs_of(&f), 4);
}

#[test]
fn a_further_copy_takes_the_memory_of_idle_apps_and_not_of_those_in_use() {
    for (idle_us, copies) in [(0, 1), (HOUR, 4)] {
        let (mut pool, all) = (with_swap(8192), functions::<21>());
        round(&mut pool, &all);
        pool.pass(idle_us);
        (0..40).for_each(|_| drop(pool.call(&all[0])));
        pool.pass(30 * SECOND);
        assert_eq!(pool.runs_of(&all[0]), copies);
    }
}

#[test]
fn a_team_whose_copies_fill_the_memory_gives_way_to_those_of_another() {
    let (mut pool, [ours]) = (with_swap(8192), functions());
    let theirs = named("other", "f", 1);
    for spec in [&ours, &theirs] {
        (0..40).for_each(|_| drop(pool.call(spec)));
        pool.pass(8 * SECOND);
    }
    for _ in 0..8 {
        pool.end(&ours);
        pool.pass(SECOND);
    }
    assert_eq!([&ours, &theirs].map(|spec| pool.runs_of(spec)), [2, 2]);
}

#[test]
fn a_swap_that_shrinks_costs_only_the_containers_that_no_longer_fit() {
    let (mut pool, all) = (with_swap(8192), functions::<20>());
    round(&mut pool, &all);
    pool.pass(HOUR);
    let kept_in = [8192, 2104, 0].map(|size_mb| {
        pool.step(Input::HostSwapMeasured { size_mb, written_mb: 0, faults: 0 });
        pool.pass(SECOND);
        kept(&pool)
    });
    assert_eq!(kept_in, [20, 15, 5]);
    assert!(refused(&round(&mut pool, &all)).is_empty());
}

#[test]
fn writes_beyond_their_budget_cost_containers_of_their_size_until_time_has_earned_them() {
    let mut pool = with(Config { swap_mb: 8192, swap_writes_mb: 6_000, ..Config::default() });
    let all = functions::<20>();
    round(&mut pool, &all);
    pool.pass(HOUR);
    let mut write = |written_mb, then_us| {
        pool.step(Input::HostSwapMeasured { size_mb: 8192, written_mb, faults: 0 });
        pool.pass(then_us);
        (kept(&pool), pool.rig.node.memory().sleep_view().lacks_writes)
    };
    assert_eq!(write(1_000, SECOND), (20, false), "a sixth of a day's");
    assert_eq!(write(400, SECOND), (18, true));
    assert_eq!(write(0, 2 * HOUR), (18, false));
    write(0, SECOND);
    assert_eq!((starts(&round(&mut pool, &all)), kept(&pool)), (2, 20));
}

#[test]
fn a_team_that_has_filled_the_swap_makes_way_for_another() {
    let mut pool = with_swap(1_620);
    round(&mut pool, &functions::<16>());
    pool.pass(HOUR);
    round(&mut pool, &std::array::from_fn::<_, 6, _>(|n| named("other", &format!("f{n}"), 1)));
    assert_eq!(pool.rig.node.pool.containers().filter(|c| c.action.namespace() == "other").count(), 6);
}

#[test]
fn a_sleeper_is_adopted_asleep() {
    let mut pool = with_swap(4096);
    pool.step(Input::ContainerFound { found: 0, number: 0, spec: spec(1), paused_mb: Some(200), swap_mb: 197 });
    pool.step(Input::ContainerAdopted { container: 1, paused: true, was_running: false });
    assert_eq!((pool.rig.node.memory().used_mb(), pool.rig.node.memory().sleep_view().sleepers), (3, 1));
}

#[test]
fn each_team_has_its_busy_containers_protected_up_to_its_share_while_another_is_busy_too() {
    let (mut pool, hogs) = (with_swap(8192), functions::<6>());
    let protections = |pool: &mut Pool| {
        let out = pool.step(Input::HostSwapMeasured { size_mb: 8192, written_mb: 0, faults: 0 });
        Vec::from_iter(pick!(out, Output::Protect { container, is_protected } => (*container, *is_protected)))
    };
    hogs.iter().for_each(|spec| drop(pool.call(spec)));
    assert_eq!(protections(&mut pool), []);
    let theirs = named("other", "f", 1);
    pool.run(&theirs);
    assert_eq!(protections(&mut pool), [(1, true), (7, true)]);
    pool.pass(10 * SECOND);
    assert_eq!(protections(&mut pool), [(1, false), (7, false)]);
}

/// Carries out all that the node asks for.
fn page_outs(pool: &mut Pool) -> Vec<(u64, PageOut)> {
    Vec::from_iter(std::iter::from_fn(|| {
        let (container, what) = pool.rig.node.pager().next(pool.rig.node.memory())?;
        pool.step(Input::PagedOut { container, what, has_more: false, blocked_us: 0 });
        Some((container, what))
    }))
}

/// Five containers whose starts are in zswap, and which have nothing more to compress.
fn with_compressed_starts(all: &[Arc<ActionSpec>]) -> Pool {
    let mut pool = with_swap(8192);
    round(&mut pool, &all[..5]);
    pool.pass(2 * SECOND);
    pool.step(Input::SwapMeasured { container: 1, swap_mb: 5 });
    pool.step(Input::ZswapMeasured { pool_mb: Some(0) });
    let each = |what| [1, 2, 3, 4, 5].map(|container| (container, what));
    assert_eq!(page_outs(&mut pool), [each(PageOut::StartToZswap), each(PageOut::Headroom)].concat());
    pool
}

#[test]
fn what_starts_have_left_is_paged_out_once_between_runs_and_only_when_the_kernel_has_to_page() {
    let (mut pool, all) = (with_swap(8192), functions::<5>());
    round(&mut pool, &all[..3]);
    pool.step(Input::SwapMeasured { container: 1, swap_mb: 5 });
    assert_eq!(page_outs(&mut pool), []);
    all[3..].iter().for_each(|spec| drop(pool.call(spec)));
    assert_eq!(page_outs(&mut pool), [1, 2, 3].map(|container| (container, PageOut::StartToDisk)));
    pool.end(&all[4]);
    assert_eq!(page_outs(&mut pool), [(5, PageOut::StartToDisk)]);
}

#[test]
fn a_database_gives_up_its_start_although_it_only_ever_gets_one_connection() {
    let (mut pool, mut all) = (with_swap(8192), functions::<5>());
    Arc::make_mut(&mut all[4]).constraints.workload = WorkloadKind::OnDemand;
    round(&mut pool, &all);
    pool.step(Input::SwapMeasured { container: 1, swap_mb: 5 });
    assert_eq!(page_outs(&mut pool), [1, 2, 3, 4].map(|container| (container, PageOut::StartToDisk)));
    pool.step(Input::ConnectionOpened { container: 5 });
    assert_eq!(page_outs(&mut pool), [(5, PageOut::StartToDisk)]);
}

#[test]
fn while_the_pool_is_large_compressed_starts_go_to_the_disk_and_that_with_the_most_runs_first() {
    let all = functions::<5>();
    let mut pool = with_compressed_starts(&all);
    round(&mut pool, &all[2..3]);
    pool.step(Input::ZswapMeasured { pool_mb: Some(700) });
    for has_more in [true, false] {
        assert_eq!(pool.rig.node.pager().next(pool.rig.node.memory()), Some((3, PageOut::ZswapToDisk)));
        pool.step(Input::PagedOut { container: 3, what: PageOut::ZswapToDisk, has_more, blocked_us: SECOND });
    }
    assert_eq!(pool.rig.node.pager().next(pool.rig.node.memory()), Some((5, PageOut::ZswapToDisk)));
    pool.step(Input::ZswapMeasured { pool_mb: Some(600) });
    assert_eq!(page_outs(&mut pool), []);
}

#[test]
fn a_move_that_finds_the_disk_saturated_puts_the_next_one_off_but_not_the_page_out_of_a_start() {
    let all = functions::<6>();
    let mut pool = with_compressed_starts(&all[..5]);
    pool.step(Input::ZswapMeasured { pool_mb: Some(700) });
    pool.step(Input::PagedOut { container: 1, what: PageOut::ZswapToDisk, has_more: true, blocked_us: 3 * SECOND });
    round(&mut pool, &all[5..]);
    assert_eq!(page_outs(&mut pool), [(6, PageOut::StartToDisk)]);
    pool.pass(60 * SECOND);
    assert_matches!(pool.rig.node.pager().next(pool.rig.node.memory()), Some((_, PageOut::ZswapToDisk)));
}

#[test]
fn beyond_three_times_the_memory_all_starts_go_to_the_disk_however_small_the_pool_is() {
    let all = functions::<16>();
    let mut pool = with_compressed_starts(&all);
    round(&mut pool, &all[5..]);
    let paged = page_outs(&mut pool);
    let count = |kind| paged.iter().filter(|(_, what)| *what == kind).count();
    assert_eq!((count(PageOut::StartToDisk), count(PageOut::ZswapToDisk), paged.len()), (11, 5, 16));
}

#[test]
fn headroom_comes_from_the_container_that_has_been_idle_longest_while_a_processor_has_no_run() {
    let all = functions::<5>();
    let mut pool = with_compressed_starts(&all);
    round(&mut pool, &all[3..4]);
    assert_eq!(page_outs(&mut pool), []);
    round(&mut pool, &all[1..2]);
    pool.pass(SECOND);
    pool.call(&all[0]);
    assert_eq!(page_outs(&mut pool), []);
    pool.end(&all[0]);
    assert_eq!(page_outs(&mut pool), [(4, PageOut::Headroom), (2, PageOut::Headroom)]);
}

#[test]
fn a_container_that_keeps_touching_its_pages_gives_only_its_size_for_headroom() {
    let all = functions::<5>();
    let mut pool = with_compressed_starts(&all);
    round(&mut pool, &all[..1]);
    pool.pass(2 * SECOND);
    let charge_mb = pool.rig.node.pool[1].charge_mb;
    let steps = (0..1000).map_while(|_| {
        let (container, what) = pool.rig.node.pager().next(pool.rig.node.memory())?;
        Some(pool.step(Input::PagedOut { container, what, has_more: true, blocked_us: 0 }))
    });
    assert_eq!(steps.count() as u64, charge_mb.div_ceil(PageOut::HEADROOM_MB));
}

#[test]
fn a_new_container_of_an_overfilled_node_is_protected_until_its_start_has_been_paged_out() {
    let (mut pool, all) = (with_swap(8192), functions::<7>());
    round(&mut pool, &all[..6]);
    pool.pass(HOUR);
    pool.step(Input::SwapMeasured { container: 1, swap_mb: 180 });
    let out = pool.run(&all[6]);
    assert!(out.contains(&Output::Protect { container: 7, is_protected: true }), "{out:?}");
    let out = pool.step(Input::PagedOut { container: 7, what: PageOut::StartToDisk, has_more: false, blocked_us: 0 });
    assert!(out.contains(&Output::Protect { container: 7, is_protected: false }), "{out:?}");
}

#[test]
fn a_container_is_protected_only_once_the_engine_has_made_it() {
    let (mut pool, [ours]) = (with_swap(8192), functions());
    pool.call(&ours);
    pool.rig.invoke(100, &named("other", "f", 1));
    let measured = Input::HostSwapMeasured { size_mb: 8192, written_mb: 0, faults: 0 };
    let protection = Output::Protect { container: 2, is_protected: true };
    assert!(!pool.rig.step(measured.clone()).contains(&protection));
    pool.rig.step(Input::ContainerCreated { container: 2 });
    assert!(pool.rig.step(measured).contains(&protection));
}
