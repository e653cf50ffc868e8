//! The verdicts on the workload's schedule.

use std::collections::BTreeSet;
use std::iter::successors;

use embermesh_core::schedule::{Interval, Tally, Timetable as _, tick_ms};

use super::Violations;
use crate::checks::Check;
use crate::counterexample::Story;
use crate::evidence::Evidence;
use crate::schedule::TICK;

impl Evidence {
    pub(super) fn ticks_fire_once(&self, story: &Story<'_>) -> Option<[Check; 2]> {
        let (work, mut ran) = (&self.scenario.workload, BTreeSet::new());
        let interval = Interval { period_ms: work.schedule?.as_ms(), phase_ms: 0 };
        let mut twice = Violations::new("T1_tick_at_most_once", "no tick of the schedule ran twice");
        let mut silent = Violations::new("T2_no_silent_miss", "each tick ran, or its schedule shows that it did not");
        if self.run.stage.lacks_notes(&self.scenario).is_some() || !work.actions.first()?.is_traceable() {
            return Some([twice, silent].map(|check| check.not_judged("its action writes no notes")));
        }
        for note in self.notes.iter().filter(|note| note.n == TICK && note.event != "end") {
            if !ran.insert(tick_ms(&note.activation_id)) {
                twice.add_of(
                    &note.activation_id,
                    story,
                    format!("tick {} ran again in {}", note.activation_id, note.container),
                );
            }
        }
        let twice = twice.resting_on(ran.len(), "a tick ran");
        let why_not = match &self.run.schedule[..] {
            _ if self.run.has_backlog => "ticks may have waited in the backlog",
            [_, end] if end.problem.is_some() => "the schedule shows that it is stopped",
            [_, end] if end.misses.len() == Tally::MOST_MISSES => {
                "the schedule lists only its latest misses: shorten the run"
            }
            [made, end] => {
                let due = successors(interval.after(made.since_ms), |ms| interval.after(*ms))
                    .take_while(|ms| *ms <= end.since_ms);
                let missed = Vec::from_iter(due.filter(|ms| !ran.contains(&Some(*ms))));
                for ms in missed.iter().filter(|ms| !end.shows_miss(**ms)) {
                    silent.add(format!(
                        "nothing is known of the tick {} ms after the schedule was made",
                        ms - made.since_ms
                    ));
                }
                return Some([twice, silent.resting_on(missed.len(), "a tick did not run")]);
            }
            _ => "the schedule could not be read at the end",
        };
        Some([twice, silent.not_judged(why_not)])
    }
}
