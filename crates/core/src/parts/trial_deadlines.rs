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
    /// Since when it has waited for room, and not behind other starts. `None` once its own has begun.
    lacks_room_since: Option<Time>,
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
        let Deadline { began, patience_us, lacks_room_since, .. } = *self.0.get(trial)?;
        if lacks_room_since.is_some_and(|since| now.since(since) >= cfg.max_memory_wait_us) {
            Some(TrialLapse::NoRoom { within_us: cfg.max_memory_wait_us })
        } else {
            (now.since(began) >= patience_us).then_some(TrialLapse::NoStart { within_us: patience_us })
        }
    }

    pub(crate) fn begin(&mut self, trial: ActionId, patience_us: Micros, hold_us: Micros, now: Time) {
        self.0.insert(trial, Deadline { began: now, patience_us, hold_us, lacks_room_since: Some(now) });
    }

    pub(crate) fn note_start(&mut self, name: &ActionId) {
        if let Some(deadline) = self.0.get_mut(name) {
            deadline.lacks_room_since = None;
        }
    }

    pub(crate) fn renew(&mut self, name: &ActionId, now: Time) {
        if let Some(deadline) = self.0.get_mut(name) {
            deadline.began = now;
        }
        self.excuse_wait(name, now);
    }

    /// The wait so far was for something else than room.
    pub(crate) fn excuse_wait(&mut self, name: &ActionId, now: Time) {
        if let Some(since) = self.0.get_mut(name).and_then(|deadline| deadline.lacks_room_since.as_mut()) {
            *since = now;
        }
    }

    pub(crate) fn end(&mut self, name: &ActionId) {
        self.0.remove(name);
    }
}
