//! Whether a container of an action may start here, what that needs and costs, and whether one is on its way.

use crate::config::Config;
use crate::container::{Container, Lifecycle};
use crate::ids::ActionId;
use crate::node::Action;
use crate::node::action::Actions;
use crate::node::membership::drain::Drain;
use crate::node::placement::ahead::copy_us;
use crate::node::placement::home::HomeStep;
use crate::node::views::{Copies, Costs, Hosts, Memory};
use crate::output::Fit;
use crate::parts::backlog::Backlog;
use crate::parts::claims::Claims;
use crate::parts::pool::ContainerPool;
use crate::quota::{Need, Quotas};
use crate::time::{Micros, SECOND, Time};

/// An action gets no new start while this many of its removals, begun within `STUCK_LATELY_US`, are stuck.
const MOST_STUCK: usize = 2;
const STUCK_LATELY_US: Micros = 60 * SECOND;

#[derive(Clone, Copy)]
pub(in crate::node) struct Starts<'n> {
    pub(in crate::node) now: Time,
    pub(in crate::node) cfg: &'n Config,
    pub(in crate::node) pool: &'n ContainerPool,
    pub(in crate::node) actions: &'n Actions,
    pub(in crate::node) claims: &'n Claims,
    pub(in crate::node) quotas: &'n Quotas,
    pub(in crate::node) costs: Costs<'n>,
    pub(in crate::node) hosts: Hosts<'n>,
    pub(in crate::node) memory: Memory<'n>,
    pub(in crate::node) copies: Copies<'n>,
    pub(in crate::node) drain: &'n Drain,
    pub(in crate::node) backlog: &'n Backlog,
}

impl Starts<'_> {
    /// Whether a container of the action could ever be started here.
    pub(in crate::node) fn may_start(&self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let rests = action.starts_rest_until.is_some_and(|until| self.now < until);
        // Containers that a hung engine can't remove keep their memory, so limit the rate of new starts.
        let lately = |c: &&Container| c.is_stuck(self.now) && self.now.since(c.since) < STUCK_LATELY_US;
        let stuck = self.pool.of(&action.containers).map(|(_, c)| c).filter(lately);
        let rests = rests || stuck.count() >= MOST_STUCK;
        !rests
            && !self.actions.awaits_switch(action)
            && !action.awaits_own_exit(self.pool)
            && !self.copies.has_local_data(action)
            && self.hosts.belongs_here(&action.spec)
            && !self.drain.drains(name, self.backlog, self.copies)
            && !self.is_unfit(name)
    }

    /// Whether a service's starts rest for a moment, which its requests wait out.
    pub(in crate::node) fn restarts_soon(&self, name: &ActionId) -> bool {
        let rests = |action: &Action| action.starts_rest_until.is_some_and(|until| self.now < until);
        self.actions.get(name).is_some_and(|action| action.spec.is_service() && rests(action))
    }

    /// Whether this host lacks what the action needs, as its last start here has shown, or is too sick for it.
    pub(in crate::node) fn is_unfit(&self, name: &ActionId) -> bool {
        self.actions.get(name).is_some_and(|action| {
            action.unfit_until.is_some_and(|until| self.now < until) || self.hosts.shuns(self.hosts.id, &action.spec)
        })
    }

    /// How well another container of the action would fit into this node.
    pub(in crate::node) fn own_fit(&self, action: &Action) -> Fit {
        if self.may_start(&action.spec.action) {
            self.memory.room_for(Some(action.spec.memory_mb)).fit(action.spec.memory_mb)
        } else {
            Fit::TooSmall
        }
    }

    /// The reason for a claim may have gone: another slot came first, or is on its way.
    pub(in crate::node) fn is_short_of_slots(&self, action: &Action) -> bool {
        let coming = action.current(self.pool).filter(|(_, container)| self.costs.is_under_way(container));
        action.queue.len() + action.waiting.len() > coming.count() * self.costs.slots(action) as usize
            || action.lacks_warmth(self.pool, self.now)
            || self.memory.awaited_paused(action) > 0
    }

    /// Whether a claim of the action is of use, and can be met.
    pub(in crate::node) fn may_claim(&self, action: &Action) -> bool {
        self.is_short_of_slots(action)
            && (self.may_start(&action.spec.action) || self.memory.resumable(action).next().is_some())
    }

    /// While one claim depends on the end of a run, a second would gain nothing.
    pub(in crate::node) fn may_claim_again(&self, action: &Action) -> bool {
        let name = &action.spec.action;
        self.claims.of(name, &action.claims).all(|claim| claim.outlook.is_coming()) && !self.is_held_back(name)
    }

    pub(in crate::node) fn is_claiming(&self, action: &Action) -> bool {
        action.claims.count() > 0 || self.is_held_back(&action.spec.action)
    }

    /// Whether a claim of the action waits for a permit, or for memory outside a dedicated share.
    pub(in crate::node) fn is_held_back(&self, name: &ActionId) -> bool {
        self.quotas.wanted_since(name).is_some() || self.claims.outside_share().iter().any(|claim| claim.adds_to(name))
    }

    /// Whether a permit was asked for so lately that it can be expected.
    pub(in crate::node) fn expects_permit(&self, name: &ActionId) -> bool {
        let is_recent = |since| self.now.since(since) < self.cfg.decide_interval_us;
        self.quotas.wanted_since(name).is_some_and(is_recent) && self.quotas.obstacle(name).is_none()
    }

    /// The permit that the action's next claim needs, if any.
    pub(in crate::node) fn needed_permit(&self, action: &Action) -> Option<Need> {
        let is_called = self.actions.calls_waiting(&action.spec.action) > 0 || self.memory.awaited_paused(action) > 0;
        let starts = !is_called || !self.memory.has_unclaimed_paused(action);
        let memory_mb = action.spec.memory_mb;
        let instances = action.spec.constraints.instances;
        let is_counted = self.quotas.counts_memory(&action.spec)
            || (starts && self.quotas.counts_containers(&action.spec) && !self.actions.inherits_permit(action));
        is_counted.then(|| Need { memory_mb, starts, starves: self.starves(action), instances, was_held: false })
    }

    pub(in crate::node) fn may_ask_for_permit(&self, action: &Action, need: Need) -> bool {
        let may_start = || self.may_start(&action.spec.action) && !self.copies.has_all_instances(action);
        self.may_claim(action) && (!need.starts || may_start())
    }

    /// Whether calls wait for an action of which no container is known to serve, or visitors for a resume.
    pub(in crate::node) fn starves(&self, action: &Action) -> bool {
        let serves = |c: &Container| c.takes_work() || (self.costs.is_under_way(c) && c.state() != Lifecycle::Pausing);
        let here = action.claims.count() > 0 || action.current(self.pool).any(|(_, container)| serves(container));
        (self.actions.calls_waiting(&action.spec.action) > 0 && !here && !self.copies.runs_at_peers(action))
            || (self.memory.awaited_paused(action) > action.claims.count() as usize
                && !action.current(self.pool).all(|(_, container)| container.wakes_gently()))
    }

    /// Whether a container of the action is there, full ones included, or on its way.
    pub(in crate::node) fn worth_waiting(&self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let is_usable = |c: &Container| {
            !matches!(c.state(), Lifecycle::Adopting | Lifecycle::Retiring | Lifecycle::Failed | Lifecycle::Removing)
        };
        action.switch.is_some()
            || action.claims.count() > 0
            || matches!(action.home, HomeStep::Asked { .. })
            || self.expects_permit(name)
            || self.pool.of(&action.containers).any(|(_, c)| c.is_adopted_soon())
            || action.current(self.pool).any(|(_, c)| c.may_lend() && is_usable(c))
    }

    /// Whether a slot is free or on its way; a full container is neither.
    pub(in crate::node) fn slot_comes(&self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let is_coming =
            |c: &Container| c.is_starting() || matches!(c.state(), Lifecycle::Pausing | Lifecycle::Resuming);
        action.claims.count() > 0 || action.current(self.pool).any(|(_, c)| is_coming(c) || c.open_idle() > 0)
    }

    /// The cost of a start here, behind those ahead of it. A start that displaces containers costs at least the window
    /// for that, and their slow starts. Those may never be needed, so they count for one own start at most.
    pub(in crate::node) fn start_cost(&self, action: &Action) -> Micros {
        let rounds = 1 + (self.pool.starting() + self.claims.queued().len()) / self.cfg.parallel_starts;
        let fit = self.own_fit(action);
        let start_us = self.costs.start_us(action);
        let eviction_us = if fit == Fit::Ready { 0 } else { self.cfg.urgent_window_us };
        let displaced_us = fit.loss_us().unwrap_or(0).min(start_us);
        let waits_us = self.memory.memory_wait_us(action).max(eviction_us) + self.hosts.own_fetch_us(action);
        start_us.saturating_mul(rounds as u64) + waits_us + displaced_us
    }

    pub(in crate::node) fn resume_cost(&self, action: &Action) -> Micros {
        let sleeper = self.memory.resumable(action).nth(action.claims.count() as usize).filter(|(_, c)| c.is_asleep());
        self.memory.memory_wait_us(action)
            + sleeper.map_or_else(|| self.costs.resume_us(action), |(_, c)| self.costs.wake_us(c.swap_mb))
    }

    /// The time that calls must have lost for one more container here.
    pub(in crate::node) fn own_copy_us(&self, action: &Action) -> Micros {
        if !self.hosts.suits_best(action) {
            return Micros::MAX;
        }
        copy_us(self.costs.start_us(action) + self.hosts.own_fetch_us(action), self.own_fit(action))
    }

    /// Those that are here, claimed or wanted.
    pub(in crate::node) fn own_containers(&self, action: &Action) -> u32 {
        let resumes = self.memory.resumable(action).count() as u32;
        let starts = action.claims.count().saturating_sub(resumes);
        (action.staying(self.pool).count() as u32 + starts).max(action.warmth.asked(self.now))
    }
}
