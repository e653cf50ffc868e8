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
        self.cursor.take_booked(&self.cursor.clone()).into_iter().map(minutes).collect()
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

/// How many seconds a search lasts, with a takeover after 10 s and a timeout of 100 s. The last finding repeats.
fn search_seconds(findings: &[Finding], is_next_due: bool) -> u64 {
    let (mut search, mut at_us) = (Search::new(10 * SECOND, 90 * SECOND), 0);
    for finding in findings.iter().chain(findings.last().into_iter().cycle()) {
        let Some(pause_us) = search.pause_after(*finding, at_us, is_next_due) else { break };
        at_us += pause_us;
    }
    at_us / SECOND
}

#[test]
fn a_search_ends_soon_if_nobody_knows_the_tick_later_if_a_peer_is_slow_and_else_after_a_day() {
    assert_eq!([Finding::Unknown, Finding::Unanswered].map(|finding| search_seconds(&[finding], true)), [1, 51]);
    for finding in [Finding::Pending, Finding::Running] {
        assert_eq!(search_seconds(&[finding], true).div_ceil(3_600), 24);
    }
}

#[test]
fn a_tick_that_a_silent_node_may_have_is_given_up_for_the_next_one_or_after_its_timeout() {
    assert_eq!([true, false].map(|is_next_due| search_seconds(&[Finding::Silent], is_next_due)), [23, 103]);
    let after = |finding| search_seconds(&[&[finding; 10][..], &[Finding::Silent]].concat(), true);
    assert_eq!([after(Finding::Pending), after(Finding::Running)], [51, 39], "only its origin shows that it is there");
}

#[test]
fn a_stray_run_yields_shortly_before_the_next_tick_unless_ticks_may_overlap() {
    let stray = Stray { at_ms: 0, next_ms: Some(60), overlap: Overlap::Skip, retried_after_ms: None };
    let yields = [(54, 5), (55, 4), (55, 5)].map(|(now, unconfirmed)| stray.has_to_yield(now, unconfirmed, 5));
    assert_eq!(yields, [false, false, true]);
    for other in [Stray { overlap: Overlap::Run, ..stray }, Stray { next_ms: None, ..stray }] {
        assert!(!other.has_to_yield(99, 99, 5));
    }
}

#[test]
fn a_stray_run_yields_before_an_heir_retries_it_although_no_tick_is_due() {
    let stray = Stray { at_ms: 0, next_ms: None, overlap: Overlap::Skip, retried_after_ms: Some(30) };
    assert_eq!([29, 30].map(|unconfirmed| stray.has_to_yield(99, unconfirmed, 5)), [false, true]);
    let retried = [None, Some(130), Some(129)].map(|next_ms| Stray { next_ms, ..stray }.has_time_for_retry(99));
    assert_eq!(retried, [true, true, false]);
}

#[test]
fn a_recovered_tick_runs_if_its_cursor_waits_for_it_or_no_other_is_in_its_way() {
    let (mut rig, at) = (Rig::new(Missed::Latest, Overlap::Skip), |minute| START + minute * MINUTE);
    let stray = Stray { at_ms: at(10), next_ms: Some(at(20)), overlap: Overlap::Skip, retried_after_ms: None };
    let resumes = |firing: Option<&Cursor>| [19, 21].map(|until| stray.may_resume(firing, at(until)));
    rig.begin(10);
    assert_eq!([resumes(Some(&rig.cursor)), resumes(None)], [[true, true], [true, false]]);
    rig.end(10);
    assert_eq!(resumes(Some(&rig.cursor)), [true, false]);
    rig.begin(20);
    assert_eq!(resumes(Some(&rig.cursor)), [false, false]);
    assert!(Stray { overlap: Overlap::Run, ..stray }.may_resume(Some(&rig.cursor), at(21)));
}

#[test]
fn a_recovered_tick_waits_for_a_firing_node_and_its_handler_waits_longer() {
    use Resumption::{Drop, Run, Wait};
    let stray = Stray { at_ms: 0, next_ms: Some(50), overlap: Overlap::Skip, retried_after_ms: None };
    let ticks = [(9, 49), (10, 49), (10, 50)].map(|(waited, until)| stray.resume(&Firing::Unknown, waited, 5, until));
    assert_eq!(ticks, [Wait, Run, Drop]);
    assert_eq!([59, 60].map(|waited| stray.resume_handler(&Firing::Unknown, waited, 5)), [Wait, Run]);
}
