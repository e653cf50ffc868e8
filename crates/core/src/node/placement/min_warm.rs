//! Keeps an action's `min_warm` containers. Every node deals them out to the same nodes (`Hosts::warm_shares`), so none
//! has to ask another.

use crate::config::Config;
use crate::ids::ActionId;
use crate::node::{Action, Node, Timer};
use crate::parts::warming::Place;
use crate::time::{Micros, SECOND, Time};

/// The pause before a lost container is replaced doubles up to this, so that failing code or a full node costs little.
const LONGEST_REST_US: Micros = 60 * SECOND;

/// This node's part in keeping an action warm.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct Warmth {
    pub(in crate::node) share: u32,
    rest: Option<Rest>,
    is_armed: bool,
    asked: Option<Wanted>,
    /// How many instances of a worker the mesh lacks, and since when.
    missing: Option<(u32, Time)>,
    /// A start on request has failed, so no other is made before then.
    pub(in crate::node) declines_until: Option<Time>,
}

/// The latest pause before a lost container is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Rest {
    until: Time,
    length_us: Micros,
}

/// Containers that are wanted once, if they can begin to start before `until`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Wanted {
    containers: u32,
    until: Time,
}

impl Warmth {
    pub(in crate::node) fn asked(&self, now: Time) -> u32 {
        self.asked.filter(|wanted| now < wanted.until).map_or(0, |wanted| wanted.containers)
    }

    /// Returns since when that many have been missing.
    pub(in crate::node) fn note_missing(&mut self, missing: u32, now: Time) -> Time {
        self.missing.take_if(|(before, _)| *before != missing);
        self.missing.get_or_insert((missing, now)).1
    }

    pub(in crate::node) fn start_failed(&mut self, now: Time, cfg: &Config) {
        if self.asked.take().is_some_and(|wanted| now.since(wanted.until) < cfg.max_hold_us) {
            self.declines_until = Some(now + cfg.max_hold_us);
        }
    }
}

impl Node {
    /// Starts containers until the node has so many. They are not kept any longer than others.
    pub(in crate::node) fn want_containers(&mut self, name: &ActionId, containers: u32) {
        let now = self.now;
        let until = self.now + self.cfg().max_memory_wait_us;
        let fitting = self.actions.get(name).map_or(0, |action| self.cfg().memory_mb / action.spec.memory_mb.max(1));
        let containers = u64::from(containers).min(fitting) as u32;
        self.actions.change(name, |Action { warmth, deleted, .. }| {
            if !*deleted && warmth.declines_until.is_none_or(|until| until <= now) {
                warmth.asked = Some(Wanted { containers: containers.max(warmth.asked(now)), until });
            }
        });
        self.note_wanted(name);
        self.keep_warm(name);
        self.touch(name);
    }

    /// Ends the request for containers once they all exist.
    pub(in crate::node) fn note_wanted(&mut self, name: &ActionId) {
        let now = self.now;
        let is_met =
            |action: &Action| (1..=action.staying(&self.pool).count() as u32).contains(&action.warmth.asked(now));
        if self.actions.get(name).is_some_and(is_met) {
            self.actions.change(name, |action| action.warmth.asked = Some(Wanted { containers: 0, until: now }));
        }
    }

    pub(in crate::node) fn share_out_warmth(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        let share = if action.trial.is_some() {
            1
        } else if action.spec.constraints.workload.stays_on() {
            self.share_of_workers(name)
        } else {
            let shares = self.hosts().warm_shares(action, true);
            shares.iter().find(|(node, _)| **node == self.id).map_or(0, |(_, share)| *share)
        };
        if let Some(action) = self.actions.get(name).filter(|action| action.warmth.share != share) {
            let containers = action.containers.clone();
            self.actions.change(name, |action| action.warmth.share = share);
            containers.iter().for_each(|number| self.arm_idle(*number));
        }
    }

    /// Claims one of the containers that this node's share lacks, and looks again later.
    pub(in crate::node) fn keep_warm(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name).filter(|action| action.lacks_warmth(&self.pool, self.now)) else {
            return;
        };
        let rests_until = action.warmth.rest.map(|rest| rest.until).filter(|until| self.now < *until);
        if rests_until.is_none()
            && !self.starts().is_claiming(action)
            && self.starts().may_start(name)
            && !self.copies().has_all_instances(action)
        {
            // A user waits for a trial, and the driver bounds their number.
            if action.trial.is_none() && !self.warming.take_place(name, self.now) {
                return;
            }
            self.claim(name);
        }
        if self.actions.get_mut(name).is_some_and(|action| !std::mem::replace(&mut action.warmth.is_armed, true)) {
            self.timers.arm(rests_until.unwrap_or(self.now + SECOND), Timer::KeepWarm(name.clone()));
        }
    }

    /// Serves an action, and passes its place among those that warm up on if it is done with it.
    pub(in crate::node) fn serve_while_warming(&mut self, name: &ActionId) {
        if let Some(Place::Used { since }) = self.warming.place_of(name) {
            // A claim may wait for its permit for ever.
            let is_overdue =
                self.now.since(since) >= self.cfg().max_memory_wait_us && self.warming.has_line(name.namespace());
            if is_overdue && self.actions.calls_waiting(name) == 0 {
                self.drop_claims_of(name);
            }
            if is_overdue
                || !self
                    .actions
                    .get(name)
                    .is_some_and(|a| self.starts().is_claiming(a) && a.lacks_warmth(&self.pool, self.now))
            {
                self.pass_place_on(name);
            }
        }
        self.serve(name);
        if self.warming.place_of(name) == Some(Place::Offered) {
            self.pass_place_on(name);
        }
    }

    fn pass_place_on(&mut self, name: &ActionId) {
        if let Some(next) = self.warming.pass_on(name) {
            self.touch(&next);
        }
    }

    pub(in crate::node) fn keep_warm_due(&mut self, name: &ActionId) {
        self.actions.change(name, |action| action.warmth.is_armed = false);
        self.touch(name);
    }

    /// One of the containers that are kept warm begins to end.
    pub(in crate::node) fn warmth_lost(&mut self, name: &ActionId) {
        let now = self.now;
        let first_us = self.cfg().decide_interval_us;
        let Some(Action { warmth, trial, .. }) = self.actions.get_mut(name) else { return };
        // A trial has a deadline, and may need many starts while its code arrives.
        let longest_us = if trial.is_some() { SECOND } else { LONGEST_REST_US };
        let recent = warmth.rest.filter(|rest| now.since(rest.until) < LONGEST_REST_US);
        if recent.is_none_or(|rest| rest.until <= now) {
            let length_us = recent.map_or(first_us, |rest| (2 * rest.length_us).min(longest_us));
            warmth.rest = Some(Rest { until: now + length_us, length_us });
        }
    }
}
