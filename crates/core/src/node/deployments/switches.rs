//! A *switch* updates a service that must never run twice. Its trial starts only when the old container has gone.
//!
//! ```text
//! the old container retires ──► it has gone ──► the trial starts ─┬─► it is published, and takes the requests
//!                                                                 └─► it fails and has gone: the old revision starts
//! ```
//!
//! Meanwhile this node keeps the service's permit and advertises a start, so the requests of all nodes wait here. A node
//! without the old container first asks the home for that permit, since gossip may not show a peer's container yet.
//!
//! A *hold* is a switch without a trial. It lasts until the driver ends it, or the service belongs to another node.

use std::sync::Arc;

use crate::config::Config;
use crate::ids::{ActionId, ActionSpec};
use crate::mutations::{Mutation, on};
use crate::node::action::Actions;
use crate::node::deployments::trials::hold_us;
use crate::node::{Action, Node};
use crate::output::{EndCause, TrialLapse};
use crate::quota::{Limit, Need};
use crate::time::{Micros, SECOND, Time};

/// Nobody is served while the new container waits for its revision, which never comes if the trial's verdict is lost. The
/// code's copies were made before the switch.
const PUBLICATION_US: Micros = 10 * SECOND;
/// How long the old container may take to go, beside the timeout of its last requests and the grace of a busy program.
const EXIT_US: Micros = 30 * SECOND;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(in crate::node) struct Switch {
    /// `None` in a hold.
    trial: Option<ActionId>,
    had_container: bool,
    lacks_permit: bool,
    /// The trial lapses unless the old container has gone by then, and the permit has come.
    exit_by: Time,
}

impl Action {
    /// The permit that its switch waits for. The trial asks for its own memory.
    pub(in crate::node) fn need_of_switch(&self) -> Option<Need> {
        let need = Need { memory_mb: 0, starts: true, starves: true, instances: Some(1), was_held: false };
        self.switch.as_ref()?.lacks_permit.then_some(need)
    }

    pub(in crate::node) fn switch_holds_permit(&self) -> bool {
        self.spec.constraints.is_single() && self.switch.as_ref().is_some_and(|switch| !switch.lacks_permit)
    }
}

impl Node {
    /// Begins a switch where one is needed, whichever input the driver has chosen.
    pub(in crate::node) fn handle_deployment(
        &mut self,
        published: Option<Arc<ActionSpec>>,
        new: &ActionSpec,
        containers: u32,
    ) {
        match self.placement().switches_from(published, new) {
            Some(old) => self.handle_switch(old, new),
            None => self.begin_trial(new, containers, hold_us(new, containers)),
        }
    }

    fn handle_switch(&mut self, old: Arc<ActionSpec>, new: &ActionSpec) {
        let name = old.action.clone();
        let trial = name.on_trial(&new.revision);
        // A request may have started the old revision at a peer while the code was fetched.
        let is_misplaced = self.placement().owner_for_switch(&old, new).is_some_and(|owner| owner != self.id);
        self.learn_spec(old);
        self.touch(&name);
        self.begin_trial(new, 0, PUBLICATION_US);
        if is_misplaced || !self.begin_switch(&name, Some(trial.clone())) {
            self.lapse_trial(&trial, TrialLapse::Overtaken);
        }
        self.seek_switch_permit(&trial);
    }

    /// Asks for the permit that the trial's switch lacks, until it comes or gossip shows who has it.
    pub(super) fn seek_switch_permit(&mut self, trial: &ActionId) {
        let Some((old, _)) = self.actions.switch_of(trial) else { return };
        let Some((need, new)) = old.need_of_switch().zip(self.actions.get(trial)) else { return };
        let name = trial.published();
        if self.quotas.wanted_since(&name).is_none() {
            return self.quotas.want(&name, Some(need));
        }
        if !matches!(self.quotas.obstacle(&name), Some((Limit::Instances, _))) {
            return;
        }
        // The container of a draining peer goes by itself.
        let Some((owner, _)) = self.peers.owners(old.hash).find(|(peer, _)| self.peers.is_serving(peer)) else {
            return;
        };
        if self.placement().trial_nodes(&new.spec).contains(owner) {
            self.lapse_trial(trial, TrialLapse::Overtaken);
        } else {
            // That peer can't make the switch, and keeps its container until the new revision is published.
            self.permit_switch(&name);
        }
    }

    pub(in crate::node) fn permit_switch(&mut self, name: &ActionId) {
        let Some(switch) = self.actions.get_mut(name).and_then(|action| action.switch.as_mut()) else { return };
        switch.lacks_permit = false;
        self.quotas.want(name, None);
        self.recount(name);
        self.review_switch(name);
    }

    /// Returns false if another is under way.
    pub(in crate::node) fn begin_switch(&mut self, name: &ActionId, trial: Option<ActionId>) -> bool {
        let Some(action) = self.actions.get(name).filter(|action| action.switch.is_none()) else { return false };
        let exit_by = self.now + self.cfg().exit_patience_us(&action.spec);
        let cause = if trial.is_some() { EndCause::Outdated } else { EndCause::VolumeNeeded };
        let needs_permit = trial.is_some() && action.spec.constraints.is_single() && !on(Mutation::SwitchWithoutPermit);
        // A container that is stuck has given its permit back.
        let lacks_permit = needs_permit && self.pool.of(&action.containers).all(|(_, it)| it.is_stuck(self.now));
        let Some(action) = self.actions.get_mut(name) else { return false };
        action.switch = Some(Switch { trial, had_container: !action.containers.is_empty(), lacks_permit, exit_by });
        for number in Vec::from_iter(action.containers.iter().copied()) {
            self.note_end_cause(number, cause);
        }
        self.revoke_all(name, |_| true);
        self.recount(name);
        true
    }

    /// The service has been deleted, or has got another revision than that of the trial.
    pub(in crate::node) fn abandon_switch(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        let Some(switch) = &action.switch else { return };
        match switch.trial.clone() {
            Some(trial) if self.trials.has(&trial) => self.lapse_trial(&trial, TrialLapse::Overtaken),
            Some(trial) => self.end_trial(&trial),
            None if self.hosts().belongs_here(&action.spec) => {}
            None => self.actions.change(name, |action| action.switch = None),
        }
    }

    /// A container of the service or of its trial has gone, or the trial has ended.
    pub(in crate::node) fn review_switch(&mut self, name: &ActionId) {
        let name = name.published();
        let Some(Switch { trial: Some(trial), .. }) = self.actions.get(&name).and_then(|it| it.switch.clone()) else {
            return;
        };
        if self.actions.get(&trial).is_some_and(|it| !it.deleted || !it.containers.is_empty()) {
            return self.touch(&trial);
        }
        self.end_switch(&name);
    }

    pub(in crate::node) fn end_switch(&mut self, name: &ActionId) {
        let Some(switch) = self.actions.get_mut(name).and_then(|action| action.switch.take()) else { return };
        self.quotas.want(name, None);
        self.recount(name);
        self.want_containers(name, switch.had_container.into());
    }
}

impl Actions {
    /// Whether a switch keeps the action, or the trial, from starting a container.
    pub(in crate::node) fn awaits_switch(&self, action: &Action) -> bool {
        action.switch.is_some() || (action.trial.is_some() && self.awaited_exit(&action.spec.action).is_some())
    }

    /// Whether the action is a trial, for whose container a switch holds a permit.
    pub(in crate::node) fn inherits_permit(&self, action: &Action) -> bool {
        action.trial.is_some() && self.switch_of(&action.spec.action).is_some_and(|(old, _)| old.switch_holds_permit())
    }

    /// Until when the trial waits for the old container or its permit, if it still does, and how it lapses then.
    pub(in crate::node) fn awaited_exit(&self, trial: &ActionId) -> Option<(Time, TrialLapse)> {
        let (old, switch) = self.switch_of(trial)?;
        if !old.containers.is_empty() {
            return Some((switch.exit_by, TrialLapse::NoExit));
        }
        switch.lacks_permit.then_some((switch.exit_by, TrialLapse::NoPermit))
    }

    /// The service that switches to this trial.
    fn switch_of(&self, trial: &ActionId) -> Option<(&Action, &Switch)> {
        let old = self.get(&trial.published())?;
        old.switch.as_ref().filter(|switch| switch.trial.as_ref() == Some(trial)).map(|switch| (old, switch))
    }

    pub(in crate::node) fn is_held(&self, name: &ActionId) -> bool {
        self.get(name).and_then(|action| action.switch.as_ref()).is_some_and(|switch| switch.trial.is_none())
    }
}

impl Config {
    /// The longest that a switch waits for the container of that revision to go.
    pub fn exit_patience_us(&self, old: &ActionSpec) -> Micros {
        let stop_us = old.constraints.stop_timeout_us.unwrap_or(0);
        old.timeout_us.saturating_add(self.stream_grace_us + stop_us + EXIT_US)
    }
}
