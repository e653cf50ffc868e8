//! The ticks of one cursor. `embermesh-sim` has the model of several nodes.

use super::*;
use crate::time::SECOND;

const MINUTE: u64 = 60_000;
const START: u64 = 1_000 * MINUTE;

/// A schedule that ticks every ten minutes. Times are minutes since its creation.
struct Rig {
    cursor: Cursor,
    plan: Plan<Interval>,
    has_jumped: bool,
}

impl Rig {
    fn new(missed: Missed, overlap: Overlap) -> Self {
        let timetable = Some(Interval { period_ms: 10 * MINUTE, phase_ms: 0 });
        let plan = Plan { timetable, since_ms: START, policy: Policy { missed, catch_up: 3, overlap } };
        let mut rig = Self { cursor: Cursor::default(), plan, has_jumped: false };
        assert!(rig.begin(0).is_empty());
        rig
    }

    fn begin(&mut self, now: u64) -> Vec<u64> {
        self.cursor.advance(&self.plan, START + now * MINUTE, std::mem::take(&mut self.has_jumped));
        self.cursor.take_claimed(&self.cursor.clone()).into_iter().map(minutes).collect()
    }

    fn end(&mut self, tick: u64) {
        self.cursor.end(START + tick * MINUTE, Fate::Success, "");
    }

    /// Runs the ticks at each of these times to their ends. They must come one by one.
    fn run(&mut self, times: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let mut ran = Vec::new();
        for now in times {
            while let [tick] = self.begin(now)[..] {
                self.end(tick);
                ran.push(tick);
            }
        }
        ran
    }

    fn misses(&self) -> Vec<(Fate, u64, u64, u64)> {
        self.cursor.tally.misses.iter().map(|m| (m.fate, minutes(m.first_ms), minutes(m.last_ms), m.ticks)).collect()
    }
}

fn minutes(ms: u64) -> u64 {
    (ms - START) / MINUTE
}

#[test]
fn after_a_downtime_the_chosen_ticks_fire_in_order_and_the_others_are_shown() {
    for (missed, now, fired, last_skipped) in [
        (Missed::Skip, 55, &[][..], 50),
        (Missed::Skip, 51, &[50], 40),
        (Missed::Latest, 55, &[50], 40),
        (Missed::All, 55, &[30, 40, 50], 20),
    ] {
        let mut rig = Rig::new(missed, Overlap::Run);
        assert_eq!(rig.run([now]), fired);
        assert_eq!(rig.misses(), [(Fate::Late, 10, last_skipped, last_skipped / 10)]);
        assert_eq!(rig.run([60]), [60]);
    }
}

#[test]
fn a_tick_whose_predecessor_runs_is_skipped_queued_or_run() {
    let play = |overlap| {
        let mut rig = Rig::new(Missed::Latest, overlap);
        let beside = [10, 20, 30].map(|now| rig.begin(now)).concat();
        rig.end(10);
        (beside, rig.run([31]), rig.misses())
    };
    assert_eq!(play(Overlap::Skip), (vec![10], vec![], vec![(Fate::Overlap, 20, 30, 2)]));
    assert_eq!(play(Overlap::Queue), (vec![10], vec![20, 30], vec![]));
    assert_eq!(play(Overlap::Run), (vec![10, 20, 30], vec![], vec![]));
}

#[test]
fn ticks_that_never_end_fill_no_memory() {
    for (overlap, skipped) in [(Overlap::Queue, 99), (Overlap::Run, 100)] {
        let mut rig = Rig::new(Missed::Latest, overlap);
        (1..=200).for_each(|tick| drop(rig.begin(10 * tick)));
        assert_eq!(rig.cursor.tally.counts, [(Fate::Overlap, skipped)].into());
    }
}

#[test]
fn a_clock_that_jumps_a_year_ahead_fires_one_tick_and_its_correction_silences_nothing() {
    let mut rig = Rig { has_jumped: true, ..Rig::new(Missed::All, Overlap::Run) };
    assert_eq!(rig.run([525_600]), [525_600]);
    assert_eq!(rig.misses(), [(Fate::Clock, 10, 525_590, 52_559)]);
    assert_eq!(rig.run(5..=30), [10, 20, 30]);
    assert!(!rig.run([525_600]).contains(&525_600));
}

#[test]
fn a_corrected_clock_leaves_only_the_misses_that_are_past() {
    for (now, misses) in [(5, vec![]), (25, vec![(Fate::Clock, 10, 20, 2)])] {
        let mut rig = Rig { has_jumped: true, ..Rig::new(Missed::Latest, Overlap::Skip) };
        rig.run([1_000, now]);
        assert_eq!(rig.cursor.tally.counts.get(&Fate::Clock), misses.first().map(|miss| &miss.3));
        assert_eq!(rig.misses(), misses);
    }
}

#[test]
fn a_clock_that_goes_back_over_fired_ticks_gets_new_ones_at_half_the_pace() {
    let mut rig = Rig::new(Missed::Latest, Overlap::Skip);
    rig.run(0..=40);
    assert_eq!(rig.run(0..=40), [50, 60]);
    assert_eq!((rig.run(41..=100), rig.misses()), (vec![70, 80, 90, 100], vec![]));
}

#[test]
fn whatever_the_clock_does_no_tick_fires_twice() {
    for step in 1..200 {
        let mut rig = Rig::new(Missed::All, Overlap::Queue);
        let mut fired = rig.run((0..200).map(|turn| turn * turn * step % 4_999));
        fired.sort_unstable();
        assert!(fired.len() > 20 && fired.is_sorted_by(|a, b| a < b), "{step}: {fired:?}");
    }
}

#[test]
fn a_pause_misses_nothing_but_the_ticks_that_were_due_before_it() {
    let mut rig = Rig::new(Missed::All, Overlap::Skip);
    let timetable = rig.plan.timetable.take();
    rig.plan.since_ms = START + 15 * MINUTE;
    assert!(rig.run(16..55).is_empty());
    (rig.plan.timetable, rig.plan.since_ms) = (timetable, START + 55 * MINUTE);
    assert_eq!((rig.run(55..=60), rig.misses()), (vec![60], vec![(Fate::Changed, 10, 15, 1)]));
}

#[test]
fn an_inherited_tick_is_sought_once_and_its_successor_waits_for_the_news() {
    let mut rig = Rig::new(Missed::Latest, Overlap::Skip);
    rig.begin(10);
    rig.cursor = rig.cursor.inherited();
    assert!(rig.begin(20).is_empty());
    assert_eq!([(); 2].map(|()| rig.cursor.take_inherited().len()), [1, 0]);
    rig.end(10);
    assert_eq!(rig.run([21]), [20]);
}

#[test]
fn a_tick_that_a_stopping_node_puts_back_fires_at_its_successor() {
    let mut rig = Rig::new(Missed::Skip, Overlap::Skip);
    rig.begin(10);
    rig.cursor.put_back(START + 10 * MINUTE);
    rig.cursor = rig.cursor.inherited();
    assert_eq!(rig.run([11]), [10]);
}

#[test]
fn cursors_that_change_all_the_time_keep_no_other_from_its_backup() {
    let (mut custody, last) = (Custody::default(), ActivationId(1_000));
    custody.insert(last, Cursor::default());
    assert!((0..2).any(|_| {
        (0..last.0).for_each(|id| custody.insert(ActivationId(id), Cursor::default()));
        custody.take_batch().changes.iter().any(|(id, _)| *id == last)
    }));
}

#[test]
fn a_clock_that_was_set_has_jumped_and_one_that_was_read_late_has_not() {
    let after_a_minute = |now_ms| Jump::between(START, now_ms, MINUTE);
    assert_eq!(
        [START, START + MINUTE + 500, START + 2 * MINUTE].map(after_a_minute),
        [Some(Jump::Back), None, Some(Jump::Ahead)]
    );
}

#[test]
fn a_search_ends_soon_if_nobody_knows_the_tick_later_if_a_peer_is_silent_and_else_after_a_day() {
    let seconds = |findings: &[Finding]| {
        let mut search = Search::new(SECOND);
        findings.iter().cycle().map_while(|finding| search.pause_after(*finding)).sum::<u64>() / SECOND
    };
    assert_eq!((seconds(&[Finding::Unknown]), seconds(&[Finding::Unanswered])), (1, 51));
    assert_eq!(seconds(&[Finding::Unknown, Finding::Pending]).div_ceil(3_600), 24);
}
