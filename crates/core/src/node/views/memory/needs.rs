//! How much a claim takes: its charge, and room to grow. Only the charge has to be free. The room may hold paused containers,
//! which stay until it is really needed.

use super::{Memory, Usage};
use crate::container::{Allowance, Container};
use crate::mutations::{Mutation, on};
use crate::node::action::Action;
use crate::parts::claims::{Claim, Outlook};
use crate::time::{Micros, SECOND};

/// A container of an action that has never been measured begins with its limit divided by this, up to `MOST_FIRST_MB`.
const FIRST_ALLOWANCE_DIVISOR: u64 = 4;
const MOST_FIRST_MB: u64 = 64;
/// A raise lets a stalled container go on only if it has some size.
const LEAST_STEP_MB: u64 = 12;
/// A busy container counts as growing for so long after a raise.
const GROWING_US: Micros = 2 * SECOND;

#[derive(Debug, Clone, Copy, Default)]
pub(in crate::node) struct Need {
    /// The container that the claim resumes, and its charge so far.
    pub(in crate::node) paused: Option<u64>,
    pub(in crate::node) held_mb: u64,
    /// See [`Claim::charge_mb`].
    pub(in crate::node) charge_mb: u64,
    /// The room that the container must then have to grow.
    pub(in crate::node) gap_mb: u64,
}

/// What the claims before one in the queue will take.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::node) struct Ahead {
    /// What they will add to the charges.
    pub(in crate::node) charged_mb: u64,
    /// The most room that one of them must have to grow.
    pub(in crate::node) gap_mb: u64,
    /// What the containers hold that they will resume.
    pub(in crate::node) pinned_mb: u64,
}

impl Need {
    /// What has to be free.
    pub(in crate::node) fn free_mb(&self, ahead: Ahead) -> u64 {
        ahead.charged_mb + self.charge_mb - self.held_mb
    }

    /// What has to be [spare](super::Survey::spare_mb).
    pub(in crate::node) fn spare_mb(&self, ahead: Ahead) -> u64 {
        ahead.charged_mb + ahead.pinned_mb + self.charge_mb + self.gap_mb.max(ahead.gap_mb)
    }
}

impl Memory<'_> {
    /// The need of a claim that has `nth` starts and resumes of its action ahead of it.
    pub(in crate::node) fn need_of(&self, claim: &Claim, nth: usize) -> Need {
        if let Some(number) = claim.grows {
            return self.need_to_grow(number);
        }
        let action = self.actions.get(&claim.action);
        let paused = action.and_then(|action| self.resumable(action).nth(nth));
        let charge_mb = match paused {
            Some((_, container)) => container.resumed_mb(),
            None => action.map_or(claim.memory_mb, |action| self.first_allowance_mb(action)),
        };
        let gap_mb = if action.is_some_and(|action| action.spec.is_service()) {
            0
        } else {
            // The functions that run keep their room too, or a long call would hold their growth up.
            let others = self.busy().filter(|(_, c)| !c.is_service()).map(|(_, c)| c.gap_mb());
            others.fold(claim.memory_mb.saturating_sub(charge_mb), u64::max)
        };
        Need {
            paused: paused.map(|(number, _)| number),
            held_mb: paused.map_or(0, |(_, container)| container.charge_mb),
            charge_mb,
            gap_mb,
        }
    }

    /// Unless another container grows, a service needs no room for its limit, and a function's room may hold busy services.
    pub(in crate::node) fn need_to_grow(&self, number: u64) -> Need {
        let Some(container) = self.pool.get(number) else { return Need::default() };
        // A shorter step spares a service the wait for the runs of others.
        let most_mb = if container.is_service() { self.survey().unused_mb.max(LEAST_STEP_MB) } else { u64::MAX };
        let charge_mb = container.growth_mb().min(most_mb);
        let rest_mb = container.gap_mb().saturating_sub(charge_mb);
        let gap_mb = if self.grows_before(number) {
            rest_mb
        } else if container.is_service() {
            0
        } else {
            rest_mb.saturating_sub(self.busy().filter(|(_, c)| c.is_service()).map(|(_, c)| c.lowered_mb()).sum())
        };
        Need { charge_mb, gap_mb, ..Need::default() }
    }

    /// What has to be spare for the claim, if no other is ahead of it.
    pub(in crate::node) fn needed_mb(&self, claim: &Claim) -> u64 {
        self.need_of(claim, 0).spare_mb(Ahead::default())
    }

    /// The allowance of a new container.
    pub(in crate::node) fn first_allowance_mb(&self, action: &Action) -> u64 {
        let limit_mb = action.spec.memory_mb;
        match self.costs.prices.get(action.price_key) {
            _ if !self.cfg.charges_use => limit_mb,
            Some(price) if price.held_mb > 0 => Allowance::with_headroom(price.held_mb).min(limit_mb),
            _ => limit_mb.div_ceil(FIRST_ALLOWANCE_DIVISOR).min(MOST_FIRST_MB),
        }
    }

    /// Whether another container is growing, or will be before this one.
    fn grows_before(&self, number: u64) -> bool {
        let is_recent = |until| self.now + self.cfg.pause_grace_us < until + GROWING_US;
        let is_growing = |c: &Container| {
            c.allowance.kept_until.is_some_and(is_recent) && !c.is_stalled() && self.usage(c) == Usage::Busy
        };
        let mut earlier = self.claims.queued().iter().take_while(|claim| claim.grows != Some(number));
        earlier.any(|claim| claim.grows.is_some() && claim.outlook != Outlook::Unknown)
            || self.pool.active().any(|(other, container)| other != number && is_growing(container))
    }

    pub(in crate::node) fn has_room_to_grow(&self, number: u64) -> bool {
        let need = self.need_to_grow(number);
        need.charge_mb <= self.vacant_mb(None)
            && (need.spare_mb(Ahead::default()) <= self.survey().spare_mb || on(Mutation::GrowsWithoutReserve))
    }

    /// If no stalled container could go on even without all the others: a stalled service whose end lets one go on. Of
    /// these, it is the furthest from its limit, unless that has local data.
    pub(in crate::node) fn deadlocked_service(&self) -> Option<u64> {
        let stalled = Vec::from_iter(self.claims.queued().iter().filter_map(|claim| claim.grows));
        let is_held = |c: &&Container| self.usage(c) == Usage::Busy && (c.is_starting() || !c.unused());
        let held_mb = |number: &u64| self.pool.get(*number).filter(is_held).map_or(0, |container| container.charge_mb);
        let rest_mb = self.capacity_mb().saturating_sub(stalled.iter().map(held_mb).sum());
        let needed_mb = |number: &u64| self.need_to_grow(*number).spare_mb(Ahead::default());
        if stalled.iter().any(|number| needed_mb(number) <= rest_mb) {
            return None;
        }
        let helps =
            |victim: &u64| stalled.iter().any(|other| other != victim && needed_mb(other) <= rest_mb + held_mb(victim));
        let victims = stalled.iter().copied().filter(|number| self.pool.get(*number).is_some_and(|c| c.is_service()));
        victims.filter(helps).max_by_key(|number| !self.pool[*number].has_local_data)
    }
}
