//! The trials whose container has yet to come up, and how long each may take.

use std::collections::BTreeMap;

use crate::config::Config;
use crate::ids::ActionId;
use crate::output::TrialLapse;
use crate::time::{Micros, Time};

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct TrialDeadlines(BTreeMap<ActionId, Deadline>);

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Deadline {
    began: Time,
    patience_us: Micros,
    hold_us: Micros,
    /// A start has begun, so there was room.
    has_started: bool,
}

impl TrialDeadlines {
    pub(crate) fn has(&self, trial: &ActionId) -> bool {
        self.0.contains_key(trial)
    }

    /// How long the trial's containers stay once it has passed.
    pub(crate) fn hold_us(&self, trial: &ActionId) -> Option<Micros> {
        Some(self.0.get(trial)?.hold_us)
    }

    /// The deadline that the trial has missed, if any.
    pub(crate) fn missed(&self, trial: &ActionId, now: Time, cfg: &Config) -> Option<TrialLapse> {
        let Deadline { began, patience_us, has_started, .. } = *self.0.get(trial)?;
        if !has_started && now.since(began) >= cfg.max_memory_wait_us {
            Some(TrialLapse::NoRoom { within_us: cfg.max_memory_wait_us })
        } else {
            (now.since(began) >= patience_us).then_some(TrialLapse::NoStart { within_us: patience_us })
        }
    }

    pub(crate) fn begin(&mut self, trial: ActionId, patience_us: Micros, hold_us: Micros, now: Time) {
        self.0.insert(trial, Deadline { began: now, patience_us, hold_us, has_started: false });
    }

    pub(crate) fn note_start(&mut self, name: &ActionId) {
        if let Some(deadline) = self.0.get_mut(name) {
            deadline.has_started = true;
        }
    }

    pub(crate) fn renew(&mut self, name: &ActionId, now: Time) {
        if let Some(deadline) = self.0.get_mut(name) {
            deadline.began = now;
        }
    }

    pub(crate) fn end(&mut self, name: &ActionId) {
        self.0.remove(name);
    }
}
