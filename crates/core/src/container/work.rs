//! What a service's program does between its requests.

use super::Container;
use crate::config::{Config, IdleServices};
use crate::container::{Cause, Lifecycle};
use crate::input::Wake;
use crate::placement::WorkloadKind;
use crate::policy::VetoReason;
use crate::time::{Micros, SECOND, Time};

/// A service that is paused against its will stays so for at least this long, so that two which need the same memory take turns.
pub(crate) const LEAST_PAUSE_US: Micros = 5 * SECOND;
/// A paused service runs its timers after this time at the latest.
const LONGEST_PAUSE_US: Micros = 60 * SECOND;
/// A container that is woken without a request runs for so long, and through the window of its next pause.
pub(crate) const MOMENT_US: Micros = SECOND;
/// Processor time earns so many times as much credit, which runs down with the clock. So it grows above 1 % of a processor.
const CREDIT_FACTOR: u64 = 100;
/// A program with so much credit is working. It takes 100 ms of processor time, so a timer or a small collection is no work.
const WORKING_CREDIT_US: Micros = 10 * SECOND;
/// A program may then rest for 30 s between two bursts.
const MOST_CREDIT_US: Micros = 40 * SECOND;

#[derive(Debug, Clone, Default)]
pub(crate) struct Work {
    /// Its open connections to `$EMBERMESH_BUSY`.
    pub(crate) jobs: u32,
    /// When bytes last moved on one of its connections, other than for a run.
    pub(crate) talked_at: Time,
    /// When its last pause began, and why.
    pub(crate) paused_at: Time,
    pub(crate) pause_cause: Cause,
    /// When the first pause after its last request ended.
    pub(crate) dormant_since: Time,
    /// Why it should run before its timers are due.
    pub(crate) wake: Option<Wake>,
    /// When the driver was last told that it rests.
    pub(crate) rested_at: Time,
    credit_us: Micros,
    /// When its last run ended or a client sent it bytes, or else its start began.
    pub(crate) asked_at: Time,
    /// Its last veto or its moment lasts until then.
    pub(crate) held_until: Time,
    /// It is paused, and claims memory to go on.
    pub(crate) wants_resume: bool,
    /// It retires, and its jobs keep it until then.
    pub(crate) ends_at: Option<Time>,
}

impl Work {
    pub(super) fn new(now: Time) -> Self {
        Self { asked_at: now, dormant_since: now, ..Self::default() }
    }

    /// An operator has paused it, so its timers wait.
    pub(crate) fn is_halted(&self) -> bool {
        matches!(self.pause_cause, Cause::Operator | Cause::Force)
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
            self.is_working().then_some(VetoReason::Working)
        }
    }

    /// Whether it has lately used the processor without a request.
    pub(crate) fn is_working(&self) -> bool {
        self.work.0.credit_us >= WORKING_CREDIT_US
    }

    /// A period with requests says nothing of other work.
    pub(crate) fn note_processor_use(&mut self, percent: u32, period_us: Micros, now: Time) {
        let is_unasked = self.runs().is_empty() && now.since(self.work.0.asked_at.max(self.since)) >= period_us;
        let work = &mut self.work.0;
        let earned_us = if is_unasked { CREDIT_FACTOR * (period_us * u64::from(percent) / 100) } else { 0 };
        work.credit_us = (work.credit_us + earned_us).saturating_sub(period_us).min(MOST_CREDIT_US);
        // A server that computes an answer may take any time.
        if self.connections > 0 && work.credit_us >= WORKING_CREDIT_US && earned_us > period_us {
            work.asked_at = now;
        }
    }

    /// A service that had bytes just before its pause may be in the middle of an exchange, so it runs again sooner.
    pub(crate) fn has_timers_due(&self, now: Time) -> bool {
        let work = &self.work.0;
        let silence_us =
            if work.talked_at > Time::default() { work.paused_at.since(work.talked_at) } else { Micros::MAX };
        work.wake.is_some() || now.since(self.since) >= silence_us.clamp(LEAST_PAUSE_US, LONGEST_PAUSE_US)
    }

    /// When it last had a request, or bytes on a connection.
    pub(crate) fn active_at(&self) -> Time {
        self.idle_since.max(self.work.0.talked_at)
    }

    /// Whether idleness is no reason to pause it.
    pub(crate) fn stays_awake(&self, cfg: &Config) -> bool {
        self.never_pauses || (self.is_service() && cfg.idle_services == IdleServices::Run)
    }

    /// Whether it runs, and has been used within its grace.
    pub(crate) fn is_lively(&self, now: Time, cfg: &Config) -> bool {
        let has_idled = self.workload == WorkloadKind::OnDemand
            && self.unused()
            && now.since(self.idle_since) >= cfg.pause_after_us(self.slots);
        self.state() != Lifecycle::Paused && !(has_idled && self.state() == Lifecycle::Warm)
    }

    pub(crate) fn is_finishing_work(&self, now: Time) -> bool {
        self.work.0.jobs > 0 && self.work.0.ends_at.is_some_and(|at| now < at)
    }

    /// An instance that stays on needs no request for its work, which keeps it from being moved.
    pub(crate) fn may_work(&self, now: Time, cfg: &Config) -> bool {
        self.is_service() && self.takes_work() && (self.workload.stays_on() || now < self.work.0.bound(cfg))
    }
}
