//! What holders believe in at a moment, by their own clocks: what L1b and L3 look at.

use crate::history::{Glance, Ledger};
use crate::ids::{ContainerId, Fence};

#[derive(Debug)]
pub(super) struct Belief {
    pub(super) container: ContainerId,
    pub(super) fence: Fence,
    pub(super) slots: u32,
}

/// Leases that holders would use now, with or without a step in between. Excludes leases of which slots were taken
/// back, because the recall may still be in flight.
pub(super) fn beliefs<'a>(ledger: &'a Ledger, glance: &'a Glance<'_>) -> impl Iterator<Item = Belief> + 'a {
    let believed = glance.nodes.iter().flat_map(|(node, clock)| {
        let unexpired = node.held_leases().filter(move |lease| *clock < node.now() + lease.expires_in_us);
        unexpired.map(|lease| Belief { container: lease.container, fence: lease.fence, slots: lease.slots })
    });
    believed.filter(|belief| {
        let life = ledger.lives.get(&belief.container.owner).filter(|life| life.epoch == belief.container.epoch);
        let container = life.and_then(|life| life.containers.get(&belief.container.number));
        !container.is_some_and(|container| container.taken_back.0.contains_key(&belief.fence))
    })
}
