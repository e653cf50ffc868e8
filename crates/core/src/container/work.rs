//! What a service's program does between its requests.

use super::Container;
use crate::config::Config;
use crate::container::Lifecycle;
use crate::policy::VetoReason;
use crate::time::{Micros, SECOND, Time};

/// An overruled program stays paused for at least this long, so that two which need the same memory take turns.
pub(crate) const LEAST_PAUSE_US: Micros = 5 * SECOND;
/// A container that naps is paused for its silence divided by this.
const NAP_DIVISOR: u64 = 8;
/// Processor time earns so many times as much credit, which runs down with the clock. So it grows above 1 % of a processor.
const CREDIT_FACTOR: u64 = 100;
/// A program with so much credit is working. It takes 100 ms of processor time, so a timer or a small collection is no work.
const WORKING_CREDIT_US: Micros = 10 * SECOND;
/// A program may then rest for 30 s between two bursts.
const MOST_CREDIT_US: Micros = 40 * SECOND;

#[derive(Debug, Clone, Default)]
pub(crate) struct Work {
    /// Its open connections to `$EMBERMESH_BUSY`, and one more while it `is_serving`.
    pub(crate) jobs: u32,
    /// It is a TCP service whose clients talk to it, or wait for it.
    pub(crate) is_serving: bool,
    /// When bytes last moved on one of its connections, other than for a run.
    pub(crate) talked_at: Time,
    /// When its last pause began.
    pub(crate) paused_at: Time,
    /// Why it is paused no longer than it takes to find the memory.
    pub(crate) call: Option<Call>,
    credit_us: Micros,
    /// When its last run ended or a connection called for it, or else its start began.
    pub(crate) asked_at: Time,
    /// Its last veto holds until then.
    pub(crate) held_until: Time,
    /// The part of its grace that a pause for memory has cut off.
    pub(crate) owed_us: Micros,
    /// An operator has paused it, so only a request resumes it.
    pub(crate) is_halted: bool,
    /// It is paused, and claims memory to go on.
    pub(crate) wants_resume: bool,
    /// It retires, and its jobs keep it until then.
    pub(crate) ends_at: Option<Time>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Call {
    /// It may hold others up, so it runs for a moment.
    Nap,
    /// Bytes wait for it.
    Bytes,
}

impl Work {
    pub(super) fn new(now: Time) -> Self {
        Self { asked_at: now, ..Self::default() }
    }

    /// From then on, its work counts no more.
    pub(crate) fn bound(&self, cfg: &Config) -> Time {
        self.asked_at + cfg.max_work_us
    }
}

impl Container {
    /// Why its program objects to a pause or a removal.
    pub(crate) fn veto(&self, now: Time, cfg: &Config) -> Option<VetoReason> {
        let work = &self.work.0;
        if now >= work.bound(cfg) {
            None
        } else if work.jobs > 0 {
            Some(VetoReason::Busy)
        } else {
            (work.credit_us >= WORKING_CREDIT_US).then_some(VetoReason::Working)
        }
    }

    /// A period with requests says nothing of other work.
    pub(crate) fn note_processor_use(&mut self, percent: u32, period_us: Micros, now: Time) {
        let is_unasked = self.runs().is_empty() && now.since(self.work.0.asked_at.max(self.since)) >= period_us;
        let work = &mut self.work.0;
        let earned_us = if is_unasked { CREDIT_FACTOR * (period_us * u64::from(percent) / 100) } else { 0 };
        work.credit_us = (work.credit_us + earned_us).saturating_sub(period_us).min(MOST_CREDIT_US);
        // A server that computes an answer may take any time.
        if work.is_serving && work.credit_us >= WORKING_CREDIT_US && earned_us > period_us {
            work.asked_at = now;
        }
    }

    pub(crate) fn may_nap(&self, now: Time) -> bool {
        let work = &self.work.0;
        let silence_us = now.since(work.talked_at.max(work.asked_at));
        self.state() == Lifecycle::Paused
            && !work.is_halted
            && now.since(self.since) >= (silence_us / NAP_DIVISOR).max(LEAST_PAUSE_US)
    }

    pub(crate) fn is_finishing_work(&self, now: Time) -> bool {
        self.work.0.jobs > 0 && self.work.0.ends_at.is_some_and(|at| now < at)
    }

    pub(crate) fn may_work(&self, now: Time, cfg: &Config) -> bool {
        self.is_service() && self.takes_work() && now < self.work.0.bound(cfg)
    }
}
