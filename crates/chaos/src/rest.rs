//! Decides how long a run waits, after its last call, for the work that the nodes still have.

use std::iter::Sum;

use crate::evidence::Run;
use crate::scenario::Scenario;

/// Work that makes progress is awaited for so long.
const LONGEST_WAIT_MS: u64 = 300_000;
/// Covers the longest run of a built-in action.
const LEAST_PATIENCE_MS: u64 = 30_000;

/// What one node, or all of them, have not finished.
#[derive(Debug, Clone, Default)]
pub struct Work {
    pub waiting: u64,
    pub running: u64,
    /// The 202s without a record.
    pub owed: u64,
    pub takes_slots: bool,
    /// The same in words. Empty at rest.
    pub says: Vec<String>,
}

#[derive(Debug)]
pub struct Wait {
    patience_ms: u64,
    calls: u64,
    progressed_ms: u64,
}

impl Wait {
    pub fn new(scenario: &Scenario, run: &Run) -> Self {
        Self { patience_ms: patience_ms(scenario), calls: 0, progressed_ms: run.calls_ended_ms }
    }

    /// Notes the nodes' work in `run`, and returns whether to look again.
    pub fn goes_on(&mut self, now_ms: u64, work: Work, run: &mut Run) -> bool {
        let calls = work.waiting + work.running + work.owed;
        if calls != self.calls {
            self.calls = calls;
            self.progressed_ms = now_ms;
        }
        let is_at_rest = work.says.is_empty();
        let is_stuck = now_ms > self.progressed_ms + self.patience_ms;
        // Calls may wait for long, such as for a permit. That shows no leak while all slots are free.
        let only_waits = work.waiting > 0 && work.running == 0 && !work.takes_slots;
        run.has_backlog = !is_at_rest && (!is_stuck || only_waits);
        // A 202 that neither waits nor runs has been forgotten.
        run.owed = if is_stuck { work.owed.min(work.waiting + work.running) } else { work.owed };
        run.at_rest_ms = is_at_rest.then_some(now_ms);
        run.waited_until_ms = now_ms;
        run.not_at_rest = work.says;
        !is_at_rest && !is_stuck && now_ms < run.calls_ended_ms + LONGEST_WAIT_MS
    }
}

/// How long a sound mesh may show no progress: for a start, a run, and the expiry of its lease.
pub(crate) fn patience_ms(scenario: &Scenario) -> u64 {
    let protocol = scenario.agent_config().unwrap_or_default().protocol;
    let slowest_ms = scenario.workload.actions.iter().map(|action| match action.file {
        Some(_) => action.timeout.as_ms(),
        None => action.load_ms.unwrap_or(0).into(),
    });
    LEAST_PATIENCE_MS + slowest_ms.max().unwrap_or(0) + (protocol.ttl + protocol.grace).as_millis() as u64
}

impl Sum for Work {
    fn sum<I: Iterator<Item = Self>>(nodes: I) -> Self {
        nodes.fold(Self::default(), |all, node| Self {
            waiting: all.waiting + node.waiting,
            running: all.running + node.running,
            owed: all.owed + node.owed,
            takes_slots: all.takes_slots || node.takes_slots,
            says: [all.says, node.says].concat(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::Span;

    fn after_waiting_for(work_at_second: impl Fn(u64) -> Work) -> Run {
        let mut run = Run::default();
        let mut wait = Wait::new(&Scenario::calm(Span::ms(1000), 0), &run);
        assert!((0..1000).any(|second| !wait.goes_on(second * 1000, work_at_second(second), &mut run)));
        run
    }

    fn jobs(count: u64) -> Work {
        let running = count.min(1);
        let says = vec!["a job".to_owned(); count as usize];
        Work { waiting: count - running, running, owed: count, takes_slots: count > 0, says }
    }

    #[test]
    fn jobs_that_end_one_after_the_other_are_awaited() {
        let run = after_waiting_for(|second| jobs(5 - second / 20));
        assert_eq!((run.at_rest_ms, run.has_backlog, run.owed), (Some(100_000), false, 0));
    }

    #[test]
    fn jobs_that_outlast_the_longest_wait_are_a_backlog() {
        let run = after_waiting_for(|second| jobs(50 - second / 20));
        assert_eq!((run.at_rest_ms, run.has_backlog, run.owed), (None, true, 35));
    }

    #[test]
    fn a_slot_that_stays_taken_without_progress_is_no_backlog() {
        let run = after_waiting_for(|_| jobs(3));
        assert_eq!((run.at_rest_ms, run.has_backlog, run.waited_until_ms), (None, false, 32_000));
    }

    #[test]
    fn a_202_that_neither_waits_nor_runs_is_not_excused() {
        let run = after_waiting_for(|_| Work { running: 0, takes_slots: false, ..jobs(1) });
        assert_eq!((run.has_backlog, run.owed), (false, 0));
    }
}
