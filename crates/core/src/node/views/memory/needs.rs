//! How much has to be free for a claim: its charge, and the reserve for growth.

use super::{Memory, Survey, Usage};
use crate::container::{Allowance, Container};
use crate::node::action::Action;
use crate::parts::claims::Claim;

/// A container of an action that has never been measured begins with its limit divided by this.
const FIRST_ALLOWANCE_DIVISOR: u64 = 4;

/// What a start or a resume leaves free: the most that one running container may still grow. One system call can take
/// that much before the engine stalls it.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::node) struct GrowthReserve {
    pub(in crate::node) now_mb: u64,
    /// When all idle containers are paused.
    pub(in crate::node) ready_mb: u64,
    /// When all containers but the busy ones are removed.
    pub(in crate::node) unused_mb: u64,
}

#[derive(Debug, Clone, Copy, Default)]
pub(in crate::node) struct Need {
    /// The container that the claim resumes, and its charge so far.
    pub(in crate::node) paused: Option<u64>,
    pub(in crate::node) held_mb: u64,
    /// See [`Claim::charge_mb`].
    pub(in crate::node) charge_mb: u64,
    /// By how much the container may then still grow.
    pub(in crate::node) gap_mb: u64,
    /// A growth has none to leave, since the reserve is there for it.
    pub(in crate::node) reserve: GrowthReserve,
}

impl GrowthReserve {
    pub(super) fn add(&mut self, container: &Container, usage: Usage) {
        self.now_mb = self.now_mb.max(container.gap_mb());
        if matches!(usage, Usage::Busy | Usage::Paused) {
            self.ready_mb = self.ready_mb.max(container.gap_mb());
        }
        if usage == Usage::Busy {
            self.unused_mb = self.unused_mb.max(container.gap_mb());
        }
    }
}

impl Need {
    /// What has to be free, if other containers need that reserve.
    pub(in crate::node) fn free_mb(&self, reserve_mb: u64) -> u64 {
        self.charge_mb - self.held_mb + self.gap_mb.max(reserve_mb)
    }
}

impl Memory<'_> {
    /// The need of a claim that has `nth` starts and resumes of its action ahead of it.
    pub(in crate::node) fn need_of(&self, claim: &Claim, nth: usize, survey: &Survey) -> Need {
        if let Some(stalled) = claim.grows.and_then(|number| self.pool.get(number)) {
            let charge_mb = stalled.growth_mb();
            return Need { charge_mb, gap_mb: stalled.gap_mb().saturating_sub(charge_mb), ..Need::default() };
        }
        let action = self.actions.get(&claim.action);
        let paused = action.and_then(|action| self.resumable(action).nth(nth));
        let charge_mb = match paused {
            Some((_, container)) => container.resumed_mb(),
            None => action.map_or(claim.memory_mb, |action| self.first_allowance_mb(action)),
        };
        Need {
            paused: paused.map(|(number, _)| number),
            held_mb: paused.map_or(0, |(_, container)| container.charge_mb),
            charge_mb,
            gap_mb: claim.memory_mb.saturating_sub(charge_mb),
            reserve: survey.reserve,
        }
    }

    /// The allowance of a new container.
    pub(in crate::node) fn first_allowance_mb(&self, action: &Action) -> u64 {
        let limit_mb = action.spec.memory_mb;
        match self.costs.prices.get(action.price_key) {
            _ if !self.cfg.charges_use => limit_mb,
            Some(price) if price.held_mb > 0 => Allowance::with_headroom(price.held_mb).min(limit_mb),
            _ => limit_mb.div_ceil(FIRST_ALLOWANCE_DIVISOR),
        }
    }
}
