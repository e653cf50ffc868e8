//! Gives closed slots to requests that have waited too long for an open one. So a wrong capacity costs little, and the runs
//! beyond it show whether it is wrong.

use crate::container::{Container, Standing};
use crate::ids::ActionId;
use crate::message::Reserve;
use crate::node::Action;
use crate::node::views::{Copies, Costs};
use crate::time::{Micros, SECOND};

/// A container takes up to so many times its capacity of requests that have waited for as long as they will in it.
const OVERFLOW_FACTOR: u32 = 2;
/// After so many start times, within these bounds, a request takes any slot. It waits longest while a container starts.
const STARTS_WAITED: u64 = 3;
const LEAST_PATIENCE_US: Micros = SECOND;
const MOST_PATIENCE_US: Micros = 30 * SECOND;

/// The most slots of one container that a request may take now.
pub(in crate::node) struct Opening {
    pub(in crate::node) container: u64,
    pub(in crate::node) slots: u32,
}

impl Opening {
    /// A container that has an open slot, or that a visitor has named.
    pub(in crate::node) fn unbounded(container: u64) -> Self {
        Self { container, slots: u32::MAX }
    }

    /// The Reserve, for no more slots than these.
    pub(in crate::node) fn limit(&self, reserve: Reserve) -> Reserve {
        Reserve { slots: self.slots.min(reserve.slots), ..reserve }
    }
}

/// The slots that have a run which is no stream, or await one.
fn taken(container: &Container) -> u32 {
    container.slots.saturating_sub(container.idle() + container.streams())
}

/// The container that would answer soonest, if a request that has waited so long should go there.
pub(in crate::node) fn overflow(name: &ActionId, waited_us: Micros, copies: Copies<'_>) -> Option<Opening> {
    let action = copies.actions.get(name)?;
    let is_overdue = || waited_us >= overflow_after_us(action, copies);
    let is_thinned = |c: &Container| c.pace.0.capacity.thinned_to(copies.now).is_some();
    let has_closed = |c: &Container| c.closed_slots() > 0 && c.idle() > 0 && (!is_thinned(c) || is_overdue());
    let is_trusted = |c: &Container| matches!(c.vitals.0.standing, Standing::Well | Standing::Doubted);
    let candidates = action.current(copies.pool).filter(|(_, c)| has_closed(c) && is_trusted(c) && c.may_lend());
    let (answer_us, number) = candidates.map(|(number, c)| (answer_us(action, c, copies.costs), number)).min()?;
    let container = &copies.pool[number];
    let slots = if is_overdue() {
        container.idle()
    } else if waited_us >= answer_us / 2 {
        let most = OVERFLOW_FACTOR * container.capacity().unwrap_or(container.slots);
        most.saturating_sub(taken(container)).min(container.idle().saturating_sub(container.visitors_slots()))
    } else {
        0
    };
    (slots > 0).then_some(Opening { container: number, slots })
}

fn overflow_after_us(action: &Action, copies: Copies<'_>) -> Micros {
    if action.spec.constraints.instances == Some(1) {
        0
    } else if action.current(copies.pool).any(|(_, c)| c.is_starting()) || copies.is_starting_at_peer(action) {
        MOST_PATIENCE_US
    } else if copies.is_capped(action) {
        LEAST_PATIENCE_US
    } else {
        (STARTS_WAITED * copies.costs.start_us(action)).clamp(LEAST_PATIENCE_US, MOST_PATIENCE_US)
    }
}

/// How long one more run would take in the container.
fn answer_us(action: &Action, container: &Container, costs: Costs<'_>) -> Micros {
    let run_us = container.pace.0.mean.value().unwrap_or_else(|| costs.run_us(action));
    let capacity = u64::from(container.capacity().unwrap_or(container.slots));
    run_us.max(container.silent_us(costs.now)) * (u64::from(taken(container)) + 1).max(capacity) / capacity
}
