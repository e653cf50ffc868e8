//! A *switch* updates a service that must never run twice. Its trial starts only when the old container has gone.
//!
//! ```text
//! the old container retires ──► it has gone ──► the trial starts ─┬─► it is published, and takes the requests
//!                                                                 └─► it fails and has gone: the old revision starts
//! ```
//!
//! Meanwhile this node keeps the service's permit and advertises a start, so the requests of all nodes wait here.

use std::sync::Arc;

use super::{Action, Node};
use crate::container::Lifecycle;
use crate::ids::{ActionId, ActionSpec};
use crate::output::{EndCause, TrialLapse};
use crate::time::{Micros, SECOND, Time};

/// How long the old container may take to go, beside the timeout of its last requests and the grace of a busy program.
const EXIT_US: Micros = 30 * SECOND;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Switch {
    trial: ActionId,
    had_container: bool,
    /// The trial lapses unless the old container has gone by then.
    exit_by: Time,
}

impl Node {
    /// The longest that a switch waits for the container of that revision to go.
    pub fn exit_patience_us(&self, old: &ActionSpec) -> Micros {
        old.timeout_us.saturating_add(self.cfg().stream_grace_us + EXIT_US)
    }

    pub(super) fn handle_switch(&mut self, old: Arc<ActionSpec>, new: &ActionSpec) {
        let name = old.action.clone();
        let trial = name.on_trial(&new.revision);
        let exit_by = self.now + self.exit_patience_us(&old);
        self.learn_spec(old);
        self.touch(&name);
        self.handle_trial(new, 0);
        let Some(action) = self.actions.get_mut(&name).filter(|action| action.switch.is_none()) else {
            return self.lapse_trial(&trial, TrialLapse::OtherSwitch);
        };
        action.switch = Some(Switch { trial, had_container: !action.containers.is_empty(), exit_by });
        for number in Vec::from_iter(action.containers.iter().copied()) {
            self.note_end_cause(number, EndCause::Outdated);
            // This may be the start that hangs, and that the update mends.
            if self.pool[number].state() == Lifecycle::Initializing {
                self.fail_container(number);
            }
        }
        self.revoke_all(&name, |_| true);
        self.recount(&name);
    }

    /// Whether a switch keeps the action, or the trial, from starting a container.
    pub(super) fn awaits_switch(&self, action: &Action) -> bool {
        action.switch.is_some() || (action.trial.is_some() && self.awaited_exit(&action.spec.action).is_some())
    }

    /// Until when the trial waits for the old container, if it still does.
    pub(super) fn awaited_exit(&self, trial: &ActionId) -> Option<Time> {
        let old = self.actions.get(&trial.published()).filter(|old| !old.containers.is_empty())?;
        old.switch.as_ref().filter(|switch| switch.trial == *trial).map(|switch| switch.exit_by)
    }

    /// A container of the service or of its trial has gone, or the trial has ended.
    pub(super) fn review_switch(&mut self, name: &ActionId) {
        let name = name.published();
        let Some(Switch { trial, had_container, .. }) = self.actions.get(&name).and_then(|it| it.switch.clone()) else {
            return;
        };
        if self.actions.get(&trial).is_some_and(|it| !it.deleted || !it.containers.is_empty()) {
            return self.touch(&trial);
        }
        self.actions.change(&name, |action| action.switch = None);
        self.recount(&name);
        self.want_containers(&name, had_container.into());
    }
}
