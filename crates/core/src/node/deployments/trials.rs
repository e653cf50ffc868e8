//! Trials: a container of a revision is started before that revision is published, while the older one serves.
//!
//! A trial is an action of its own that keeps one container warm, so it claims memory and permits like any other. No call
//! can name it. When its revision is published, the container moves to the real action.
//!
//! With a *release command*, the trial's first container runs only that. The next starts when it has gone.
//!
//! A *one-off* trial is never published. Its container has no server, and lasts as long as the one run that its driver gives it.

use std::sync::Arc;

use crate::config::Config;
use crate::container::{Container, Lifecycle};
use crate::ids::{ActionId, ActionSpec};
use crate::input::{Advice, StartFailure};
use crate::node::services::workers::is_on_probation;
use crate::node::views::Starts;
use crate::node::{Action, Node, Timer};
use crate::output::{EndCause, Output, TrialLapse};
use crate::parts::backlog::Backlog;
use crate::parts::pool::ContainerPool;
use crate::time::{MS, Micros, SECOND};

/// The time for a start, beside the timeout for loading its code.
const START_US: Micros = 60 * SECOND;
/// Whether a trial holds calls up depends on queues, claims and adverts, so it is looked at again and again.
const LOOK_EVERY_US: Micros = 100 * MS;
/// How long a container waits for its revision to be published. The code's copies are made meanwhile.
const HOLD_US: Micros = 40 * SECOND;
/// The container waits longer for the copy of a bundle, as if that went at this rate.
const COPY_BYTES_PER_US: u64 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::node) enum Trial {
    /// Its release command has yet to end.
    Releasing,
    Open,
    /// The trial's container has started, and is not replaced.
    Passed,
}

impl Node {
    /// Once the trial has passed, its containers wait `hold_us` for their revision to be published.
    pub(super) fn begin_trial(&mut self, spec: &ActionSpec, containers: u32, hold_us: Micros) {
        let trial = spec.action.on_trial(&spec.revision);
        let mut spec = ActionSpec { action: trial.clone(), ..spec.clone() };
        spec.constraints.min_warm = 1;
        spec.constraints.instances = None;
        spec.constraints.tried_on = None;
        let release_us = spec.constraints.release_us;
        // Its container loads the code too, and is still starting while the command runs.
        spec.start_timeout_us += release_us.map_or(0, |us| us + spec.start_timeout_us);
        self.trials.begin(trial.clone(), self.env.cfg.trial_patience_us(spec.start_timeout_us), hold_us, self.now);
        self.timers.arm(self.now + LOOK_EVERY_US, Timer::Trial(trial.clone()));
        self.learn_spec(Arc::new(spec));
        let stage = if release_us.is_some() { Trial::Releasing } else { Trial::Open };
        self.actions.change(&trial, |action| action.trial = Some(stage));
        self.share_out_warmth(&trial);
        if containers > 1 && release_us.is_none() {
            self.want_containers(&trial, containers);
        }
    }

    pub(in crate::node) fn handle_released(&mut self, number: u64, containers: u32) {
        let Some(trial) = self.pool.get(number).map(|container| container.action.clone()) else { return };
        self.note_end_cause(number, EndCause::Released);
        if self.moved(number, Lifecycle::Failed) {
            self.actions.change(&trial, |action| action.trial = Some(Trial::Open));
            self.begin_removal(number);
            self.want_containers(&trial, containers);
        }
    }

    /// Ends a trial whose container has failed to start, unless another start may yet show that its code loads.
    pub(in crate::node) fn fail_trial(&mut self, trial: &ActionId, container: u64, failure: StartFailure) {
        let has_sibling = self.actions.get(trial).is_some_and(|action| action.staying(&self.pool).next().is_some());
        let is_decisive = match failure {
            StartFailure::Init => true,
            StartFailure::Busy => false,
            StartFailure::Engine | StartFailure::Away | StartFailure::Unfit => !has_sibling,
        };
        if is_decisive && self.trials.has(trial) {
            self.emit(Output::TrialFailed { trial: trial.clone(), container });
            self.end_trial(trial);
        }
    }

    /// Ends a trial's wait once its code has loaded, and none of its containers is still starting.
    pub(in crate::node) fn pass_trial(&mut self, trial: &ActionId) {
        let is_done = |a: &Action| {
            a.trial == Some(Trial::Passed)
                && !a.staying(&self.pool).any(|(_, c)| c.is_starting() || is_on_probation(c, self.now))
                && !self.claims.of(trial, &a.claims).any(|claim| claim.outlook.is_coming())
        };
        if let Some(hold_us) = self.trials.hold_us(trial)
            && self.actions.get(trial).is_some_and(is_done)
        {
            self.trials.end(trial);
            self.timers.arm(self.now + hold_us, Timer::TrialHold(trial.clone()));
            self.emit(Output::TrialPassed { trial: trial.clone() });
        }
    }

    pub(in crate::node) fn trial_due(&mut self, trial: &ActionId) {
        self.pass_trial(trial);
        self.seek_switch_permit(trial);
        if !self.trials.has(trial) {
            return;
        }
        let lapse = if let Some((exit_by, lapse)) = self.actions.awaited_exit(trial) {
            self.trials.renew(trial, self.now);
            (self.now >= exit_by).then_some(lapse)
        } else if is_held_up(trial, &self.backlog, self.starts()) {
            Some(TrialLapse::RoomNeeded)
        } else {
            if self.pool.starting() >= self.cfg().parallel_starts {
                self.trials.excuse_wait(trial, self.now);
            }
            self.trials.missed(trial, self.now, self.cfg())
        };
        match lapse {
            Some(lapse) => self.lapse_trial(trial, lapse),
            None => self.timers.arm(self.now + LOOK_EVERY_US, Timer::Trial(trial.clone())),
        }
    }

    pub(in crate::node) fn trial_hold_due(&mut self, trial: &ActionId) {
        let is_used = |it: &Container| !it.runs().is_empty() || it.work.0.jobs > 0;
        let is_running = |action: &Action| self.pool.of(&action.containers).any(|(_, it)| is_used(it));
        if self.actions.get(trial).is_some_and(is_running) {
            self.timers.arm(self.now + SECOND, Timer::TrialHold(trial.clone()));
        } else {
            self.end_trial(trial);
        }
    }

    /// A one-off container has the code, the secrets and the rights of a revision that is no more.
    pub(in crate::node) fn end_one_offs(&mut self, service: &ActionId) {
        let own = self.actions.iter().filter(|(name, action)| {
            action.spec.constraints.is_one_off && !action.deleted && name.published() == *service
        });
        for trial in Vec::from_iter(own.map(|(name, _)| name.clone())) {
            self.lapse_trial(&trial, TrialLapse::Overtaken);
            self.end_trial(&trial);
        }
    }

    /// Ends a trial that has not shown whether its code loads.
    pub(in crate::node) fn lapse_trial(&mut self, trial: &ActionId, lapse: TrialLapse) {
        if self.trials.has(trial) {
            self.emit(Output::TrialLapsed { trial: trial.clone(), lapse });
            self.end_trial(trial);
        }
    }

    /// Ends a trial and its containers. Code that still loads is not waited for.
    pub(in crate::node) fn end_trial(&mut self, trial: &ActionId) {
        self.trials.end(trial);
        self.timers.disarm_all(&Timer::TrialHold(trial.clone()));
        self.end_action(trial);
        let containers = self.actions.get(trial).into_iter().flat_map(|action| action.current(&self.pool));
        let loading = containers.filter(|(_, container)| container.state() == Lifecycle::Initializing);
        for number in Vec::from_iter(loading.map(|(number, _)| number)) {
            self.fail_container(number);
        }
        self.review_switch(trial);
        self.emit(Output::TrialEnded { trial: trial.clone() });
    }

    /// Gives an action the containers in which this node has tried its newest revision.
    pub(in crate::node) fn promote_trial(&mut self, name: &ActionId) {
        let Some(spec) = self.actions.get(name).map(|action| &action.spec) else { return };
        if spec.constraints.tried_on.is_none() {
            return;
        }
        let trial = name.on_trial(&spec.revision);
        let state = if keeps_trial(spec) { self.actions.get(&trial) } else { None };
        for number in
            Vec::from_iter(state.into_iter().flat_map(|state| state.staying(&self.pool)).map(|(number, _)| number))
        {
            self.pool.promote(number, name, &mut self.actions);
            // It takes the place of an instance that would have run on.
            if let Some(outdated) = self.actions.get(name).and_then(|action| action.outdated(&self.pool).next()) {
                self.revoke(outdated);
            }
            self.recount(&trial);
            self.reassess(number);
            self.arm_idle(number);
        }
        self.end_action(&trial);
        self.retire_duplicates(name);
        self.recount(name);
        self.review_switch(name);
    }

    /// Sends the first calls to the peer that has tried the revision, because its advert arrives after the revision.
    pub(in crate::node) fn follow_trial(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        let Some(node) = action.spec.constraints.tried_on.clone() else { return };
        let is_news = self.peers.owners(action.hash).next().is_none();
        if is_news
            && keeps_trial(&action.spec)
            && let Some(peer) = self.peers.get(&node)
        {
            self.take_advice(name, Advice::ReserveAt { epoch: peer.epoch, peer: node });
        } else {
            self.touch(name);
        }
    }
}

/// A trial's container has no permit as one of several `instances`. A switch holds the only one for it. A service whose instances
/// all run may have one more for a moment.
fn keeps_trial(spec: &ActionSpec) -> bool {
    spec.constraints.instances.is_none() || spec.constraints.is_single() || spec.constraints.keeps_several()
}

impl Action {
    /// Whether a trial waits for a container to go, since it hands its volume and its permit from one to the next.
    pub(in crate::node) fn awaits_own_exit(&self, pool: &ContainerPool) -> bool {
        let has_release = self.spec.constraints.release_us.is_some();
        let is_awaited = |it: &Container| it.has_given_way() || (has_release && it.is_ending());
        self.trial.is_some() && pool.of(&self.containers).any(|(_, container)| is_awaited(container))
    }
}

/// Whether a trial should give its place back: calls of its action have waited for it for half of their patience, and no
/// container is in sight for them.
fn is_held_up(trial: &ActionId, backlog: &Backlog, starts: Starts<'_>) -> bool {
    // A migration must not be cut off.
    let yields = starts.actions.get(trial).filter(|action| action.spec.constraints.release_us.is_none());
    let Some((_, tried)) = yields.and_then(|action| action.staying(starts.pool).next()) else {
        return false;
    };
    let Some(action) = starts.actions.get(&trial.published()).filter(|it| it.switch.is_none()) else { return false };
    let queued = backlog.first_in(&action.queue).map(|first| first.waits_since);
    let since = starts.claims.of(&action.spec.action, &action.claims).map(|claim| claim.asked_at).chain(queued).min();
    let serves = action
        .current(starts.pool)
        .any(|(_, container)| container.takes_work() || starts.costs.is_under_way(container));
    since.is_some_and(|since| {
        starts.now.since(since.max(tried.start.began_at + tried.start.head_start_us.0))
            >= starts.cfg.max_memory_wait_us / 2
    }) && !serves
        && !starts.copies.runs_at_peers(action)
}

impl Config {
    /// How long the container of a trial may take to come up, for an action with that start timeout.
    pub fn trial_patience_us(&self, timeout_us: Micros) -> Micros {
        (self.max_memory_wait_us + START_US).saturating_add(timeout_us)
    }
}

/// How long the containers of a trial that has passed wait for their revision to be published.
pub(super) fn hold_us(spec: &ActionSpec, containers: u32) -> Micros {
    let copy_us = spec.constraints.bundles.iter().map(|bundle| bundle.bytes / COPY_BYTES_PER_US).sum::<u64>();
    (HOLD_US + copy_us).saturating_add(if containers > 0 { spec.start_timeout_us } else { 0 })
}
