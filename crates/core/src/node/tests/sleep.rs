//! Which paused containers go to swap, and what a swap that fails costs.

use super::pool::{Pool, functions};
use super::*;
use crate::output::{Event, IntentKind};

const HOUR: Micros = 3_600 * SECOND;

/// A node of 1 GiB, whose actions hold 200 MB and take 5 s to start.
fn with_swap(swap_mb: u64) -> Pool {
    with(Config { swap_mb, swap_writes_mb: 240 * swap_mb, ..Config::default() }, 5 * SECOND)
}

fn with(config: Config, start_us: Micros) -> Pool {
    let mut pool = Pool::with(Config { memory_mb: 1024, ..config });
    pool.rig.node = pool.rig.node.with_prices(Prices::fixed(start_us)).with_estimates(Estimates::default());
    (pool.held_mb, pool.paged) = (200, Some((Some(3), 197)));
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

fn page_outs(out: &[Output]) -> usize {
    out.iter().filter(|output| matches!(output, Output::PageOut { .. })).count()
}

fn sleepers(pool: &Pool) -> Vec<&ActionId> {
    pool.rig.node.pool.containers().filter(|c| c.is_asleep()).map(|c| &c.action).collect()
}

#[test]
fn a_gib_keeps_as_many_large_functions_as_its_swap_holds_and_only_four_without() {
    for (swap_mb, starts_again) in [(4096, 0), (0, 20)] {
        let (mut pool, all) = (with_swap(swap_mb), functions::<20>());
        assert_eq!([0; 2].map(|_| starts(&round(&mut pool, &all))), [20, starts_again]);
        assert_eq!(pool.rig.node.sleep_view().sleepers >= 16, swap_mb > 0);
    }
}

#[test]
fn a_container_sleeps_ahead_of_need_so_that_a_call_waits_for_no_page_out() {
    let (mut pool, all) = (with_swap(4096), functions::<12>());
    round(&mut pool, &all);
    for spec in &all {
        pool.paged = None;
        let out = pool.call(spec);
        assert_eq!(pool.runs_of(spec), 1);
        pool.paged = Some((Some(3), 197));
        pool.settle(out.into_iter().filter(|output| matches!(output, Output::PageOut { .. })).collect());
        pool.end(spec);
        pool.pass(SECOND);
    }
}

#[test]
fn a_quick_start_or_a_short_timeout_is_not_worth_a_sleep() {
    let mut quick = with(Config { swap_mb: 4096, swap_writes_mb: 1 << 30, ..Config::default() }, 300 * MS);
    let hasty = functions::<8>().map(|spec| Arc::new(ActionSpec { timeout_us: 3 * SECOND, ..(*spec).clone() }));
    assert_eq!(
        [round(&mut quick, &functions::<8>()), round(&mut with_swap(4096), &hasty)].map(|out| page_outs(&out)),
        [0, 0]
    );
}

#[test]
fn an_action_whose_wakes_cost_as_much_as_its_starts_sleeps_no_more() {
    let (mut pool, [f]) = (with_swap(4096), functions());
    for (first_run_us, sleeps) in [(0, 1), (4 * SECOND, 0)] {
        pool.call(&f);
        pool.pass(first_run_us);
        pool.end(&f);
        assert_eq!(page_outs(&pool.pass(2 * HOUR)), sleeps);
    }
}

#[test]
fn a_long_run_that_reads_little_back_is_no_slow_wake_and_its_container_sleeps_on() {
    let (mut pool, [f]) = (with_swap(4096), functions());
    pool.run(&f);
    pool.pass(2 * HOUR);
    pool.call(&f);
    pool.pass(30 * SECOND);
    (pool.held_mb, pool.unread_mb) = (5, 195);
    pool.end(&f);
    assert_eq!((page_outs(&pool.pass(12 * SECOND)), sleepers(&pool).len()), (0, 1));
    assert!(pool.rig.node.estimates().wake(&f.action).is_some_and(|wake_us| wake_us < SECOND));
}

#[test]
fn a_container_that_is_paused_with_most_of_it_still_in_swap_is_woken_again() {
    let (mut pool, [f]) = (with_swap(4096), functions());
    pool.run(&f);
    pool.pass(2 * HOUR);
    (pool.held_mb, pool.unread_mb) = (40, 160);
    pool.run(&f);
    pool.pass(12 * SECOND);
    assert!(pool.call(&f).iter().any(|output| matches!(output, Output::Event(Event::ContainerWaking { .. }))));
}

#[test]
fn after_a_wake_that_fails_the_call_gets_a_new_container_which_does_not_sleep() {
    let (mut pool, [f]) = (with_swap(4096), functions());
    pool.run(&f);
    pool.pass(2 * HOUR);
    assert!(pool.rig.invoke(2, &f).contains(&Output::ResumeContainer { container: 1, is_wake: true }));
    let out = pool.step(Input::ResumeEnded { container: 1, ok: false });
    assert!(pool.rig.node.sleep_view().is_slow);
    assert_eq!((starts(&[out, pool.pass(SECOND)].concat()), pool.runs_of(&f)), (1, 1));
    pool.end(&f);
    assert_eq!(page_outs(&pool.pass(2 * HOUR)), 0);
}

#[test]
fn an_idle_last_copy_sleeps_at_its_timeout_and_goes_after_the_longest_one() {
    let (mut pool, [f]) = (with_swap(4096), functions());
    pool.run(&f);
    pool.pass(7 * HOUR);
    assert_eq!((sleepers(&pool).len(), pool.rig.node.memory_used_mb()), (1, 3));
    pool.pass(2 * HOUR);
    assert_eq!((pool.states_of(&f).len(), pool.rig.node.sleep_view().swap_mb), (0, 0));
}

#[test]
fn a_veto_keeps_a_container_in_memory() {
    let (mut pool, [f]) = (with_swap(4096), functions());
    pool.run(&f);
    pool.lend(&f);
    while pool.rig.node.intents().iter().all(|intent| intent.notice.kind != IntentKind::Sleep) {
        pool.pass(500 * MS);
    }
    pool.veto();
    assert_eq!([20, 20].map(|seconds| page_outs(&pool.pass(seconds * SECOND))), [0, 1]);
}

#[test]
fn a_call_resumes_a_container_that_is_being_paged_out_and_the_late_report_lowers_no_charge() {
    let (mut pool, [f]) = (with_swap(4096), functions());
    pool.paged = None;
    pool.run(&f);
    assert_eq!(page_outs(&pool.pass(2 * HOUR)), 1);
    pool.run(&f);
    pool.pass(12 * SECOND);
    pool.step(Input::PagedOut { container: 1, charge_mb: Some(100), swap_mb: Some(100) });
    assert_eq!((pool.rig.node.memory_used_mb(), pool.rig.node.sleep_view().swap_mb), (200, 100));
}

#[test]
fn a_swap_that_refuses_fills_up_or_hangs_costs_warmth_and_no_call() {
    for paged in [Some((None, 0)), Some((Some(150), 50)), None] {
        let (mut pool, all) = (with_swap(4096), functions::<10>());
        pool.paged = paged;
        let out = round(&mut pool, &all);
        assert!(refused(&out).is_empty() && page_outs(&out) > 0, "{paged:?}");
        assert_eq!(pool.rig.node.sleep_view().is_slow, paged.is_none());
    }
}

#[test]
fn writes_stay_within_their_bound_and_resume_as_time_earns_them() {
    let mut pool = with(Config { swap_mb: 4096, swap_writes_mb: 6_000, ..Config::default() }, 5 * SECOND);
    let all = functions::<20>();
    assert_eq!(page_outs(&round(&mut pool, &all)), 5, "a sixth of a day's");
    assert!(pool.rig.node.sleep_view().lacks_writes);
    assert_eq!(page_outs(&[pool.pass(HOUR), round(&mut pool, &all[..4])].concat()), 1);
}

#[test]
fn a_team_that_has_filled_the_swap_makes_way_for_another_up_to_half() {
    let mut pool = with_swap(1_620);
    round(&mut pool, &functions::<16>());
    round(&mut pool, &std::array::from_fn::<_, 16, _>(|n| named("other", &format!("f{n}"), 1)));
    let teams = ["ns", "other"].map(|team| sleepers(&pool).iter().filter(|name| name.namespace() == team).count());
    assert_eq!(teams, [4, 4]);
}

#[test]
fn a_container_that_finds_no_room_in_the_swap_is_worth_its_start_again() {
    let (mut pool, [often, once]) = (with_swap(300), functions());
    (0..9).for_each(|_| drop(pool.run(&often)));
    pool.pass(2 * HOUR);
    pool.run(&once);
    pool.pass(12 * SECOND);
    assert_eq!((sleepers(&pool), pool.rig.node.memory().worth_awake(2)), (vec![&often.action], None));
}

#[test]
fn sleepers_that_are_called_together_wake_in_turns() {
    let config = Config { swap_mb: 4096, swap_writes_mb: 1 << 30, parallel_starts: 1, ..Config::default() };
    let (mut pool, all) = (with(config, 5 * SECOND), functions::<3>());
    round(&mut pool, &all);
    pool.pass(2 * HOUR);
    all.iter().for_each(|spec| drop(pool.call(spec)));
    let running = |pool: &Pool| all.each_ref().map(|spec| pool.runs_of(spec));
    assert_eq!(running(&pool), [1, 0, 0]);
    pool.end(&all[0]);
    assert_eq!(running(&pool), [0, 1, 0]);
    pool.pass(SECOND);
    assert_eq!(running(&pool), [0, 1, 1], "a long run keeps its turn no longer than a wake takes");
}

#[test]
fn a_call_waits_for_a_run_rather_than_take_the_little_memory_of_many_sleepers() {
    let (mut pool, all) = (with_swap(8192), functions::<24>());
    round(&mut pool, &all);
    all[..4].iter().for_each(|spec| drop([pool.call(spec), pool.pass(500 * MS)]));
    pool.pass(2 * SECOND);
    (pool.held_mb, pool.unread_mb) = (5, 195);
    pool.end(&all[0]);
    pool.pass(SECOND);
    assert_eq!((pool.runs_of(&all[3]), pool.rig.node.pool.containers().count()), (1, 24));
}

#[test]
fn a_sleeper_is_adopted_asleep_if_the_budget_holds_it_but_for_a_little() {
    for (budget_mb, figures) in [(4096, (3, 1)), (190, (10, 1)), (100, (0, 0)), (0, (0, 0))] {
        let mut pool = with_swap(budget_mb);
        pool.step(Input::ContainerFound { found: 0, spec: spec(1), paused_mb: Some(3), swap_mb: 197 });
        pool.step(Input::ContainerAdopted { container: 1, paused: true });
        assert_eq!((pool.rig.node.memory_used_mb(), sleepers(&pool).len()), figures);
    }
}
