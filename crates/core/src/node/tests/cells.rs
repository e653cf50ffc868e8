//! Stem cells: their number, their memory, and their price.

use super::pool::{HELD_MB, Pool};
use super::*;
use crate::placement::Constraints;

fn config(memory_mb: u64) -> Config {
    Config { memory_mb, cells_mb: 100, cell_runtimes: vec!["python", "nodejs"], alone: true, ..Config::default() }
}

fn of(runtime: &'static str, name: usize) -> Arc<ActionSpec> {
    let constraints = Constraints { runtime: Some(runtime), ..Constraints::default() };
    Arc::new(ActionSpec { constraints, memory_mb: 256, ..(*named("ns", &format!("{runtime}{name}"), 1)).clone() })
}

/// Returns the cell that begins to start.
fn create(rig: &mut Rig, spec: Arc<ActionSpec>) -> Option<u64> {
    rig.step(Input::ActionChanged { spec });
    pick!(rig.pass(1), Output::StartCell { cell, .. } => *cell).next()
}

fn with_cell(memory_mb: u64) -> (Rig, u64) {
    let mut rig = Rig::with(config(memory_mb));
    let cell = create(&mut rig, of("python", 0)).unwrap();
    rig.pass(90 * MS);
    rig.step(Input::CellReady { cell, held_mb: Some(HELD_MB) });
    (rig, cell)
}

fn bound(out: &[Output]) -> Option<u64> {
    pick!(out, Output::StartContainer { container, from_cell: true, .. } => *container).next()
}

#[test]
fn a_cell_is_bound_once_and_only_to_its_runtime_and_size() {
    let (mut rig, cell) = with_cell(4096);
    assert_eq!(create(&mut Rig::with(config(4096)), of("blackbox", 0)), None);
    assert_eq!(create(&mut Rig::with(config(128)), of("python", 0)), None);
    let larger = Arc::new(ActionSpec { memory_mb: 512, ..(*of("python", 1)).clone() });
    let calls = [(1, larger), (2, of("nodejs", 0)), (3, of("python", 2)), (4, of("python", 3))];
    assert_eq!(calls.map(|(id, spec)| bound(&rig.invoke(id, &spec))), [None, None, Some(cell), None]);
}

#[test]
fn the_ladder_pays_for_the_whole_start_and_the_event_tells_the_callers_part() {
    let (mut rig, cell) = with_cell(4096);
    rig.pass(5 * SECOND);
    rig.invoke(1, &of("python", 0));
    rig.pass(4 * MS);
    assert!(noted(&rig.comes_up(cell), |event| matches!(event, Event::ContainerWarm { cold_us: 4_000, .. })));
    assert_eq!(rig.node.prices().get(of("python", 0).action.price_key()).unwrap().start_us, 94 * MS);
}

#[test]
fn a_cell_that_still_starts_is_bound_and_replaced_only_after_that_start() {
    let mut rig = Rig::with(config(4096));
    let cell = create(&mut rig, of("python", 0)).unwrap();
    assert_eq!(bound(&rig.invoke(1, &of("python", 0))), Some(cell));
    rig.step(Input::CellReady { cell, held_mb: Some(HELD_MB) });
    rig.pass(SECOND);
    assert_eq!(rig.node.memory().cells(), (0, 0));
    rig.comes_up(cell);
    assert_eq!(pick!(rig.pass(SECOND), Output::StartCell { .. } => ()).count(), 1);
}

#[test]
fn cells_follow_the_first_calls_within_their_share_and_kinds_divide_it() {
    let mut pool = Pool::with(config(1 << 20));
    let mut after = |runtime, names: std::ops::Range<usize>, seconds| {
        names.for_each(|name| drop(pool.call(&of(runtime, name))));
        pool.pass(seconds * SECOND);
        ["python", "nodejs"].map(|runtime| pool.rig.node.cells.of(of(runtime, 0).cell_kind()).count())
    };
    assert_eq!(after("python", 0..0, 1), [0, 0]);
    assert_eq!(after("python", 0..3, 1), [3, 0]);
    assert_eq!(after("python", 3..13, 1), [8, 0]);
    assert_eq!(after("nodejs", 0..10, 5), [4, 4]);
    assert_eq!(after("python", 0..0, 500), [1, 1]);
    assert_eq!(after("python", 0..0, 100), [0, 0]);
}

#[test]
fn a_cell_counts_as_free_and_goes_before_its_memory_is_used() {
    let (mut rig, cell) = with_cell(256);
    assert_eq!(rig.node.memory().room(), Rig::with(config(256)).node.memory().room());
    let out = rig.invoke(1, &of("nodejs", 0));
    assert!(out.contains(&Output::RemoveCell { cell }) && starts(&out) == 0);
    assert_eq!(starts(&rig.step(Input::CellRemoved { cell })), 1);
    assert_eq!(bound(&with_cell(256).0.invoke(1, &of("python", 0))), Some(cell));
}

#[test]
fn room_is_made_beside_a_cell_that_the_engine_does_not_remove() {
    let (mut rig, _) = with_cell(512);
    let container = rig.warm(&of("other", 0));
    rig.invoke(7, &of("other", 1));
    assert!(rig.pass(3 * SECOND).contains(&Output::PauseContainer { container }));
}

#[test]
fn a_cell_that_fails_or_outgrows_the_share_is_not_started_again_and_again() {
    for end in [Input::ContainerDied { container: 1 }, Input::CellReady { cell: 1, held_mb: None }] {
        let mut rig = Rig::with(config(4096));
        create(&mut rig, of("python", 0));
        assert_eq!(rig.step(end), [Output::RemoveCell { cell: 1 }]);
        rig.step(Input::CellRemoved { cell: 1 });
        assert_eq!(rig.pass(60 * SECOND), []);
    }
}

#[test]
fn a_drain_waits_for_the_cells_and_starts_none() {
    let (mut rig, cell) = with_cell(4096);
    let out = rig.step(Input::DrainRequested { deadline_us: SECOND, force: false });
    assert!(out.contains(&Output::RemoveCell { cell }) && drained(&out).is_none());
    assert_eq!(drained(&rig.step(Input::CellRemoved { cell })), Some(Vec::new()));
    rig.pass(60 * SECOND);
    assert_eq!(create(&mut rig, of("python", 1)), None);
}
