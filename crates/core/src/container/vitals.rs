//! Whether a service's container answers, as its requests and its readiness checks show.
//!
//! Callers can make a container *fail*, which only costs it requests. Only its checks can make it *unready*.

use super::Container;
use crate::input::{Readiness, RunFailure};
use crate::mutations::{Mutation, on};
use crate::time::{MS, Micros, SECOND, Time};

/// The failed requests in a row that make it fail, as in Envoy, and the failed checks that make it unready, as in HAProxy.
const MOST_FAILED_RUNS: u32 = 5;
const MOST_FAILED_CHECKS: u32 = 3;
/// How long a failing container gets no requests. Each further failure doubles this time.
const BASE_EJECTION_US: Micros = 2 * SECOND;
/// Limits an ejection to 16 s.
const MAX_EJECTION_DOUBLINGS: u32 = 3;
/// An answer is overdue after so many times its slowest recent run, and no sooner than this.
const OVERDUE_FACTOR: u64 = 2;
const LEAST_OVERDUE_US: Micros = 40 * MS;
/// The same, before it has shown its run times.
const FIRST_OVERDUE_US: Micros = 2 * SECOND;

#[derive(Debug, Clone, Default)]
pub(crate) struct Vitals {
    pub(crate) standing: Standing,
    failed_runs: u32,
    failed_at: Time,
    /// When it last answered a request or a check.
    heard_at: Time,
    /// The start of the first request that has ended without an answer since then.
    ignored_at: Option<Time>,
    pub(crate) streamed_at: Time,
    /// When its last check began.
    pub(crate) checked_at: Time,
    pub(crate) is_being_checked: bool,
    /// When the last check that it passed began.
    pub(crate) passed_at: Time,
    /// The latest such time of its service's containers here, as its last check began.
    pub(crate) others_passed_at: Time,
    pub(crate) failed_checks: Option<FailedChecks>,
}

/// The checks in a row that a container has not passed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FailedChecks {
    /// When the first of them ended.
    pub(crate) since: Time,
    refusals: u32,
    /// It answered nothing during the last one.
    pub(crate) is_mute: bool,
    pub(crate) successor_asked_at: Option<Time>,
    /// When it last served a request all the same.
    pub(crate) served_at: Option<Time>,
}

/// Which new requests a container gets, while others can take them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Standing {
    #[default]
    Well,
    /// One at a time.
    OnProbation,
    /// Those that have waited too long. Its answers are overdue, and its check is still open.
    Doubted,
    /// None.
    Ejected,
}

impl Container {
    pub(crate) fn is_unready(&self) -> bool {
        self.vitals.0.failed_checks.is_some_and(|checks| checks.is_mute || checks.refusals >= MOST_FAILED_CHECKS)
            && !on(Mutation::BrokenServerUnnoticed)
    }

    /// Whether it is unready, and not perhaps just busy with the requests that still wait in it.
    pub(crate) fn is_down(&self) -> bool {
        let vitals = &self.vitals.0;
        let may_be_busy =
            vitals.failed_checks.is_some_and(|it| it.is_mute) && vitals.ignored_at.is_none() && self.crowd() > 0;
        self.is_unready() && !may_be_busy
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.is_unready() || self.vitals.0.failed_runs >= MOST_FAILED_RUNS
    }

    /// Its standing if another container can take its requests.
    pub(crate) fn deserved_standing(&self, now: Time) -> Standing {
        let Vitals { failed_runs, failed_at, is_being_checked, .. } = *self.vitals.0;
        let ejection_us = BASE_EJECTION_US << failed_runs.saturating_sub(MOST_FAILED_RUNS).min(MAX_EJECTION_DOUBLINGS);
        if self.is_unready() || (self.is_failing() && now < failed_at + ejection_us) {
            Standing::Ejected
        } else if is_being_checked && self.is_overdue(now) {
            Standing::Doubted
        } else if self.is_failing() {
            Standing::OnProbation
        } else {
            Standing::Well
        }
    }

    /// Whether something has happened that only a check can explain.
    pub(crate) fn is_suspect(&self, now: Time) -> bool {
        let vitals = &self.vitals.0;
        let has_failed = vitals.failed_runs > 0 && vitals.failed_at >= vitals.checked_at;
        has_failed || vitals.failed_checks.is_some() || self.is_overdue(now)
    }

    /// Whether it has owed an answer for far longer than its runs take.
    pub(crate) fn is_overdue(&self, now: Time) -> bool {
        if self.unheard_us(now) < LEAST_OVERDUE_US {
            return false;
        }
        // A run that has outlasted a passed check is merely long.
        let open = self.runs().values().find(|run| !run.is_stream && run.started_at >= self.vitals.0.passed_at);
        let asked_at = open.map(|run| run.started_at).into_iter().chain(self.vitals.0.ignored_at).min();
        let Some(asked_at) = asked_at else { return false };
        let latest = &self.pace.0.latest;
        let slowest_us = latest.iter().max().filter(|_| latest.is_telling());
        let patience_us = slowest_us.map_or(FIRST_OVERDUE_US, |us| LEAST_OVERDUE_US.max(OVERDUE_FACTOR * us));
        now.since(asked_at).min(self.unheard_us(now)) >= patience_us
    }

    /// For how long it has been awake without answering anything.
    pub(crate) fn unheard_us(&self, now: Time) -> Micros {
        now.since(self.vitals.0.heard_at.max(self.since))
    }

    pub(crate) fn note_heard(&mut self, now: Time) {
        let vitals = &mut self.vitals.0;
        vitals.heard_at = now;
        vitals.ignored_at = None;
        vitals.failed_checks.take_if(|checks| checks.refusals == 0);
        vitals.failed_checks.iter_mut().for_each(|checks| checks.is_mute = false);
    }

    pub(crate) fn note_served(&mut self, now: Time) {
        self.vitals.0.failed_runs = 0;
        if let Some(checks) = &mut self.vitals.0.failed_checks {
            checks.served_at = Some(now);
        }
        self.note_heard(now);
    }

    pub(super) fn note_failure(&mut self, failure: RunFailure, started_at: Time, now: Time) {
        if matches!(failure, RunFailure::Error | RunFailure::NoAnswer) {
            self.vitals.0.failed_runs = self.vitals.0.failed_runs.saturating_add(1);
            self.vitals.0.failed_at = now;
        }
        match failure {
            RunFailure::Error | RunFailure::Throttled => self.note_heard(now),
            RunFailure::NoAnswer | RunFailure::Abandoned => _ = self.vitals.0.ignored_at.get_or_insert(started_at),
        }
    }

    pub(crate) fn begin_check(&mut self, now: Time, others_passed_at: Time) {
        self.vitals.0.is_being_checked = true;
        self.vitals.0.checked_at = now;
        self.vitals.0.others_passed_at = others_passed_at;
    }

    pub(crate) fn note_check(&mut self, outcome: Readiness, now: Time) {
        match outcome {
            Readiness::Ready => {
                self.note_heard(now);
                self.vitals.0.passed_at = self.vitals.0.checked_at;
                self.vitals.0.failed_checks = None;
            }
            Readiness::Refused => {
                self.note_heard(now);
                let checks = self.failed_checks(now);
                checks.refusals = checks.refusals.saturating_add(1);
            }
            Readiness::Unknown => {}
            Readiness::Silent if self.may_have_queued_check() => {}
            Readiness::Silent => self.failed_checks(now).is_mute = true,
        }
    }

    /// A server with one worker answers no check while it works on other requests, or on a single long one.
    fn may_have_queued_check(&self) -> bool {
        let vitals = &self.vitals.0;
        let has_one_run = self.crowd() == 1 && vitals.ignored_at.is_none();
        vitals.heard_at.max(vitals.streamed_at) > vitals.checked_at || has_one_run
    }

    fn failed_checks(&mut self, now: Time) -> &mut FailedChecks {
        self.vitals.0.failed_checks.get_or_insert(FailedChecks {
            since: now,
            refusals: 0,
            is_mute: false,
            successor_asked_at: None,
            served_at: None,
        })
    }

    pub(crate) fn note_successor_asked(&mut self, now: Time) {
        if let Some(checks) = &mut self.vitals.0.failed_checks {
            checks.successor_asked_at.get_or_insert(now);
        }
    }
}
