//! Keeps an action's `min_warm` containers. Every node deals them out to the same nodes (`Hosts::warm_shares`), so none
//! has to ask another.

use crate::aside::Aside;
use crate::config::Config;
use crate::ids::ActionId;
use crate::node::services::workers::Upkeep;
use crate::node::{Action, Node, Timer};
use crate::parts::pool::ContainerPool;
use crate::parts::warming::Place;
use crate::time::{Micros, SECOND, Time};

/// The pause before a lost container is replaced doubles up to this, so that failing code or a full node costs little.
const MAX_BACKOFF_US: Micros = 60 * SECOND;
/// A crash counts for so long beyond its backoff. By then the next container has shown whether it lasts.
const CRASH_COUNTS_US: Micros = 30 * SECOND;

/// This node's part in keeping an action warm.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct Warmth {
    pub(in crate::node) share: u32,
    backoff: Option<Backoff>,
    /// When a container last crashed or failed to start, and whether the crash before still counted then.
    crash: Aside<Option<(Time, bool)>>,
    pub(in crate::node) is_armed: bool,
    asked: Option<Wanted>,
    pub(in crate::node) upkeep: Upkeep,
    /// A start on request has failed, so no other is made before then.
    pub(in crate::node) declines_until: Option<Time>,
}

/// The latest pause before a lost container is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Backoff {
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

    /// Whether containers keep crashing here. One crash may be chance.
    pub(in crate::node) fn is_losing(&self, now: Time) -> bool {
        self.crash.0.is_some_and(|(at, is_repeated)| is_repeated && self.counts_crash(at, now))
    }

    pub(in crate::node) fn note_crash(&mut self, now: Time) {
        let is_repeated = self.crash.0.is_some_and(|(at, _)| self.counts_crash(at, now));
        self.crash.0 = Some((now, is_repeated));
    }

    fn counts_crash(&self, at: Time, now: Time) -> bool {
        now.since(at) < CRASH_COUNTS_US + self.backoff.map_or(0, |backoff| backoff.length_us)
    }

    pub(in crate::node) fn start_failed(&mut self, now: Time, cfg: &Config) {
        if self.asked.take().is_some_and(|wanted| now.since(wanted.until) < cfg.max_hold_us) {
            self.declines_until = Some(now + cfg.max_hold_us);
        }
    }

    pub(in crate::node) fn forget_failures(&mut self) {
        (self.backoff, self.declines_until) = (None, None);
    }

    /// Asks for so many containers once, unless such a start has lately failed.
    fn ask(&mut self, containers: u32, now: Time, cfg: &Config) {
        if self.declines_until.is_none_or(|until| until <= now) {
            self.asked =
                Some(Wanted { containers: containers.max(self.asked(now)), until: now + cfg.max_memory_wait_us });
        }
    }

    /// One of the containers that are kept warm begins to end. Its replacement waits out a backoff.
    pub(in crate::node) fn note_loss(&mut self, is_trial: bool, now: Time, cfg: &Config) {
        // A trial has a deadline, and may need many starts while its code arrives.
        let longest_us = if is_trial { SECOND } else { MAX_BACKOFF_US };
        let recent = self.backoff.filter(|backoff| now.since(backoff.until) < MAX_BACKOFF_US);
        if recent.is_none_or(|backoff| backoff.until <= now) {
            let length_us = recent.map_or(cfg.decide_interval_us, |backoff| (2 * backoff.length_us).min(longest_us));
            self.backoff = Some(Backoff { until: now + length_us, length_us });
        }
    }
}

impl Node {
    /// Starts containers until the node has so many. They are not kept any longer than others.
    pub(in crate::node) fn want_containers(&mut self, name: &ActionId, containers: u32) {
        if let Some(action) = self.actions.get_mut(name).filter(|action| !action.deleted) {
            let fitting = self.env.cfg.memory_mb / action.spec.memory_mb.max(1);
            action.warmth.ask(u64::from(containers).min(fitting) as u32, self.now, &self.env.cfg);
        }
        self.actions.change(name, |action| action.note_wanted(&self.pool, self.now));
        self.keep_warm(name);
        self.touch(name);
    }

    pub(in crate::node) fn share_out_warmth(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        let share = if action.trial.is_some() {
            1
        } else if action.spec.constraints.workload.stays_on() {
            let mut upkeep = action.warmth.upkeep;
            let share = upkeep.share(action, self.starts());
            self.actions.change(name, |action| action.warmth.upkeep = upkeep);
            share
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
        let backoff_until = action.warmth.backoff.map(|backoff| backoff.until).filter(|until| self.now < *until);
        if backoff_until.is_none()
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
            self.timers.arm(backoff_until.unwrap_or(self.now + SECOND), Timer::KeepWarm(name.clone()));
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
            let is_busy = |it: &Action| self.starts().is_claiming(it) && it.lacks_warmth(&self.pool, self.now);
            if is_overdue || !self.actions.get(name).is_some_and(is_busy) {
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
}

impl Action {
    /// Ends the request for containers once they all exist.
    pub(in crate::node) fn note_wanted(&mut self, pool: &ContainerPool, now: Time) {
        if (1..=self.staying(pool).count() as u32).contains(&self.warmth.asked(now)) {
            self.warmth.asked = Some(Wanted { containers: 0, until: now });
        }
    }
}
