//! Charges, and how room is made.

use std::assert_matches;

use super::pool::{HELD_MB, Pool, functions};
use super::*;
use crate::cause::Lack;
use crate::container::Lifecycle::{Paused, Warm};
use crate::output::{IntentKind, Refusal};

fn removed(out: &[Output]) -> usize {
    out.iter().filter(|o| matches!(o, Output::RemoveContainer { .. })).count()
}

#[test]
fn a_paused_container_is_charged_what_it_holds_and_takes_its_limit_back_before_it_resumes() {
    let (mut pool, [f]) = (Pool::of(1024), functions());
    pool.run(&f);
    pool.pass(12 * SECOND);
    assert_eq!((pool.states_of(&f), pool.rig.node.memory().used_mb()), (vec![Paused], HELD_MB));
    let out = pool.rig.invoke(9, &f);
    assert_eq!((resumes(&out, 1), pool.rig.node.memory().used_mb()), (true, 256));
}

#[test]
fn the_least_recently_used_idle_container_is_paused_for_a_call_at_once_whatever_its_grace() {
    for concurrency in [1, 4] {
        let mut pool = Pool::of(600);
        let [a, b, c] = ["a", "b", "c"].map(|name| named("ns", name, concurrency));
        [&a, &b, &a].into_iter().for_each(|spec| drop(pool.run(spec)));
        let out = pool.call(&c);
        assert_eq!((pool.runs_of(&c), removed(&out)), (1, 0));
        assert_eq!([pool.states_of(&a), pool.states_of(&b)], [[Warm], [Paused]]);
    }
}

#[test]
fn a_gib_keeps_64_small_functions_resumable() {
    let (mut pool, all) = (Pool::of(1024), functions::<64>());
    let mut round = || all.iter().flat_map(|spec| [pool.run(spec), pool.pass(50 * MS)].concat()).collect::<Vec<_>>();
    assert_eq!([round(), round()].map(|out| (starts(&out), removed(&out))), [(64, 0), (0, 0)]);
}

#[test]
fn after_a_shortage_room_is_made_ahead_so_that_the_next_call_finds_it() {
    let (mut pool, all) = (Pool::of(1024), functions::<100>());
    for (n, spec) in all.iter().enumerate() {
        assert!(
            n == 4 || pool.rig.node.memory().free_mb() >= 256,
            "call {n} finds {} MB",
            pool.rig.node.memory().free_mb()
        );
        pool.run(spec);
        // The oldest are no longer in use when the pool is full.
        pool.pass(500 * MS);
    }
}

#[test]
fn containers_that_all_fit_are_left_alone_soon_after_a_shortage() {
    let (mut pool, [a, b, once]) = (Pool::of(600), functions());
    [&a, &b, &once].into_iter().for_each(|spec| drop(pool.run(spec)));
    let mut pauses_in_ten_seconds = || {
        let calls = (0..200).flat_map(|n| [pool.run([&a, &b][n % 2]), pool.pass(49 * MS)].concat());
        calls.filter(|output| matches!(output, Output::PauseContainer { .. })).count()
    };
    assert!(pauses_in_ten_seconds() > 0);
    pauses_in_ten_seconds();
    assert_eq!(pauses_in_ten_seconds(), 0);
}

#[test]
fn an_idle_lease_is_taken_back_for_memory_and_its_holder_gets_a_short_window() {
    let (mut pool, [lent, new]) = (Pool::of(300), functions());
    pool.run(&lent);
    pool.lend(&lent);
    let out = pool.call(&new);
    assert!(out.iter().any(|o| matches!(o, Output::SendRecall { .. })), "{out:?}");
    let told =
        out.iter().find_map(|o| if let Output::SendIntent { to, notice, .. } = o { Some((to, notice)) } else { None });
    assert_eq!(told.map(|(to, notice)| (to.len(), notice.urgent, notice.window_us)), Some((1, true, 10 * MS)));
    pool.pass(10 * MS);
    assert_eq!(pool.runs_of(&new), 1);
}

#[test]
fn a_veto_moves_the_choice_to_another_container() {
    let (mut pool, [vetoed, other, new]) = (Pool::of(600), functions());
    pool.run(&vetoed);
    pool.lend(&vetoed);
    pool.pass(MS);
    pool.run(&other);
    pool.call(&new);
    pool.veto();
    pool.pass(10 * MS);
    assert_eq!((pool.states_of(&vetoed), pool.states_of(&other), pool.runs_of(&new)), (vec![Warm], vec![Paused], 1));
}

#[test]
fn a_waiting_call_overrules_vetoes_when_no_other_container_is_left() {
    let (mut pool, [vetoed, new]) = (Pool::of(256), functions());
    pool.run(&vetoed);
    pool.lend(&vetoed);
    pool.call(&new);
    pool.veto();
    pool.pass(10 * MS);
    assert_eq!((pool.states_of(&vetoed), pool.runs_of(&new)), (vec![], 1));
}

#[test]
fn a_call_that_has_waited_long_still_evicts_a_vetoed_container_last() {
    let (mut pool, [vetoed, other, new]) = (Pool::of(300), functions());
    [&vetoed, &other, &other].into_iter().for_each(|spec| drop(pool.run(spec)));
    pool.pass(12 * SECOND);
    pool.step(Input::IntentRequested { container: 1, kind: IntentKind::Remove, force: false });
    pool.veto();
    pool.pass(2 * SECOND);
    pool.run(&named("ns", "slow to pause", 1));
    let new = Arc::new(ActionSpec { memory_mb: 260, ..ActionSpec::clone(&new) });
    pool.rig.invoke(99, &new);
    pool.rig.pass(3 * SECOND);
    pool.step(Input::PauseEnded { container: 3, charge_mb: Some(20) });
    assert_eq!((pool.states_of(&vetoed), pool.runs_of(&new)), (vec![Paused], 1));
}

#[test]
fn a_call_does_not_wait_for_the_window_of_an_idle_intent() {
    let (mut pool, [old, new]) = (Pool::of(300), functions());
    pool.run(&old);
    pool.pass(10 * SECOND + MS);
    assert_eq!(pool.rig.node.inventory().intents().len(), 1);
    pool.call(&new);
    assert_eq!(pool.runs_of(&new), 1);
}

/// Forty paused containers, and room for two running ones beside them.
fn crowded() -> (Pool, [Arc<ActionSpec>; 40]) {
    let (mut pool, all) = (Pool::of(1024), functions());
    all.iter().for_each(|spec| drop(pool.run(spec)));
    pool.pass(12 * SECOND);
    (pool, all)
}

#[test]
fn a_call_waits_for_a_run_that_is_about_to_end_rather_than_evict_twenty_containers() {
    let (mut pool, all) = crowded();
    let mut out: Vec<_> = all[..3].iter().flat_map(|spec| pool.call(spec)).collect();
    out.extend(pool.pass(50 * MS));
    out.extend(pool.end(&all[0]));
    assert_eq!((pool.runs_of(&all[2]), removed(&out)), (1, 0));
}

#[test]
fn calls_that_queue_for_memory_use_it_one_after_the_other_and_evict_nothing() {
    let (mut pool, all) = crowded();
    let mut out: Vec<_> = all[..6].iter().flat_map(|spec| pool.call(spec)).collect();
    for spec in &all[..6] {
        out.extend(pool.pass(20 * MS));
        out.extend(pool.end(spec));
    }
    assert_eq!(removed(&out), 0);
}

#[test]
fn containers_in_use_are_evicted_when_a_call_has_waited_five_seconds_for_runs() {
    let (mut pool, all) = crowded();
    all[..3].iter().for_each(|spec| drop(pool.call(spec)));
    assert_eq!(removed(&pool.pass(4 * SECOND)), 0);
    pool.pass(1_100 * MS);
    assert_eq!(pool.runs_of(&all[2]), 1);
}

#[test]
fn containers_that_are_not_in_use_are_evicted_when_the_runs_last() {
    let (mut pool, all) = crowded();
    pool.pass(20 * SECOND);
    all[..2].iter().for_each(|spec| drop(pool.call(spec)));
    pool.pass(SECOND);
    let out = pool.call(&all[2]);
    assert_eq!((pool.runs_of(&all[2]), starts(&out)), (1, 0));
    assert!((16..=18).contains(&removed(&out)), "{}", removed(&out));
}

#[test]
fn nothing_is_evicted_for_a_call_that_would_not_fit_even_then() {
    let (mut pool, all) = crowded();
    pool.call(&all[0]);
    let mut out = pool.call(&Arc::new(ActionSpec { memory_mb: 1000, ..(*named("ns", "large", 1)).clone() }));
    out.extend(pool.pass(9 * SECOND));
    assert_eq!(removed(&out), 0);
}

#[test]
fn a_peer_that_asks_for_a_start_gets_idle_memory_but_not_that_of_long_runs() {
    let (mut pool, [own, first, second]) = (Pool::of(256), functions());
    let ask = |number| Ask { number, start: true, wait_us: SECOND, run: Some(number.into()), ..ASK };
    pool.run(&own);
    let out = pool.rig.reserve_out("n2", &first, ask(8));
    assert_matches!(answered(&pool.settle(out)), Some(ReserveAnswer::Granted { .. }));
    pool.pass(2 * SECOND);
    assert_eq!(denial(pool.rig.reserve(&second, ask(9))), Some(Denial::NoRoom));
}

/// Where a node whose paused containers have been idle for 12 s asks for a start, beside peers with that room.
fn placed(rooms: &[Room]) -> Option<String> {
    let (mut pool, all) = (Pool::of(512), functions::<24>());
    all.iter().for_each(|spec| drop(pool.run(spec)));
    pool.pass(12 * SECOND);
    for (n, room) in rooms.iter().enumerate() {
        pool.rig.peer(&format!("p{n}"));
        pool.step(facts(&format!("p{n}"), *room));
    }
    reserved(&pool.call(&spec(1))).filter(|reserve| reserve.start).map(|reserve| reserve.to.to_string())
}

#[test]
fn a_start_goes_where_it_displaces_nothing_or_else_what_has_been_idle_longest() {
    let full = |idle_s| Room { ready_mb: 0, unused_mb: 512, total_mb: 512, idle_s, ..Room::default() };
    assert_eq!(placed(&[full(64), Room::free(256)]).as_deref(), Some("p1"));
    assert_eq!(placed(&[full(64), full(16)]).as_deref(), Some("p0"));
    assert_eq!(placed(&[full(8), Room { unused_mb: 0, ..full(64) }]), None);
}

#[test]
fn a_call_for_which_a_container_is_resumed_here_starts_none_at_a_peer_that_has_more_room() {
    let (mut rig, slow) = (Rig::with(Config { memory_mb: 300, ..Config::default() }), spec(1));
    let container = rig.warm(&slow);
    let (_, run) = ran(&rig.invoke(1, &slow)).unwrap();
    rig.pass(8 * SECOND);
    rig.finish(container, run, RunEnd::Answered);
    rig.pass(12 * SECOND);
    rig.step(Input::PauseEnded { container, charge_mb: Some(HELD_MB) });
    rig.peer("n2");
    rig.step(facts("n2", Room::free(1024)));
    let out = rig.invoke(2, &slow);
    assert_eq!((resumes(&out, container), reserved(&out)), (true, None));
}

#[test]
fn paused_containers_are_adopted_at_their_charge() {
    let mut rig = Rig::with(Config { memory_mb: 512, ..Config::default() });
    for (found, spec) in (1..).zip(functions::<30>()) {
        rig.step(Input::ContainerFound { found, number: 0, spec, paused_mb: Some(HELD_MB), swap_mb: 0 });
        rig.step(Input::ContainerAdopted { container: found, paused: found > 1, was_running: false });
    }
    assert_eq!((rig.state(1), rig.state(30)), (Some(Lifecycle::Removing), Some(Paused)), "the first was not paused");
    assert_eq!(rig.node.memory().used_mb(), 30 * HELD_MB);
}

#[test]
fn a_call_that_waits_for_memory_saves_its_paused_container_from_an_open_removal() {
    let (mut pool, [wanted, idle]) = (Pool::of(300), functions());
    pool.run(&wanted);
    pool.run(&idle);
    pool.step(Input::IntentRequested { container: 1, kind: crate::output::IntentKind::Remove, force: false });
    pool.pass(Config::default().window_us - MS);
    pool.lend(&idle);
    let out = [pool.call(&wanted), pool.pass(100 * MS)].concat();
    assert_eq!((pool.runs_of(&wanted), starts(&out), removed(&out)), (1, 0, 0));
}

#[test]
fn a_call_that_makes_room_here_asks_no_peer_to_start_as_well_however_quick_starts_are() {
    let (mut pool, [old, new]) = (Pool::of(256), functions());
    pool.rig.node = pool.rig.node.clone().with_prices(Prices::fixed(25 * MS));
    pool.run(&old);
    pool.pass(12 * SECOND);
    pool.rig.peer("n2");
    let room = Room { ready_mb: 0, unused_mb: 256, total_mb: 256, idle_s: 0, ..Room::default() };
    pool.step(facts("n2", room));
    let out = [pool.call(&new), pool.pass(200 * MS)].concat();
    assert_eq!((pool.runs_of(&new), reserved(&out)), (1, None));
}

#[test]
fn a_start_waits_for_another_rather_than_evict_a_container_in_use() {
    let mut rig = Rig::with(Config { memory_mb: 520, ..Config::default() });
    let [in_use, first, second] = functions();
    let kept = rig.warm_slowly(&in_use);
    rig.pause_idle(kept, 40);
    let starting = started(&rig.invoke(1, &first)).unwrap();
    rig.created(starting);
    let out = [rig.invoke(2, &second), rig.pass(SLOW_US)].concat();
    assert_eq!((removed(&out), refused(&out)), (0, Vec::new()));
    let (_, run) = ran(&rig.ready(starting)).unwrap();
    rig.finish(starting, run, RunEnd::Answered);
    assert_eq!(starts(&rig.step(Input::PauseEnded { container: starting, charge_mb: Some(40) })), 1);
    assert_eq!(rig.state(kept), Some(Paused));
}

#[test]
fn a_call_that_waits_behind_a_start_in_vain_is_told_so() {
    let (mut rig, _, starting) = Rig::with(Config { memory_mb: 256, ..Config::default() }).with_start(spec(1));
    rig.created(starting);
    rig.invoke(2, &named("ns", "other", 1));
    assert_eq!(refused(&rig.pass(60 * SECOND)), []);
    let refusal = Refusal::NoCapacity { retry_after_us: SECOND, lack: Lack::OtherStarts };
    assert_eq!(refused(&rig.pass(6 * SECOND)), [(2, refusal)]);
}
