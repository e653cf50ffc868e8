//! What holders believe of their leases, which L1b and L3 look at.
//!
//! Records need no common clock for this, only their order. Any record that a holder makes before a lease's end, by its
//! own clock, proves that it still relied on the lease at that place in the history.

use std::collections::{BTreeMap, BTreeSet};

use super::{Fact, Glance, Ledger, Record};
use crate::container::Lifecycle;
use crate::ids::{ContainerId, Epoch, Fence, LeaseId, NodeId};
use crate::time::Time;

/// The leases that a holder or an owner still has, except those from which slots were taken back.
#[derive(Debug, Clone, Default)]
pub(super) struct Beliefs {
    position: u64,
    /// The nodes whose beliefs the history has.
    believers: BTreeSet<NodeId>,
    leases: BTreeMap<(NodeId, Fence), Believed>,
}

#[derive(Debug, Clone)]
pub(super) struct Believed {
    pub(super) container: ContainerId,
    holder: (NodeId, Epoch),
    pub(super) slots: u32,
    /// By the holder's clock. `None` until the grant arrives.
    pub(super) until: Option<Time>,
    /// The positions between which the holder provably relied on it.
    proven: (u64, u64),
    pub(super) has_expired: bool,
    fence: Fence,
}

impl Beliefs {
    pub(super) fn get(&self, owner: &NodeId, fence: Fence) -> Option<&Believed> {
        self.leases.get(&(owner.clone(), fence))
    }

    /// Whether the lease's grant has not reached its holder.
    pub(super) fn is_unheard(&self, owner: &NodeId, fence: Fence) -> bool {
        self.get(owner, fence).is_some_and(|lease| lease.until.is_none() && self.believers.contains(&lease.holder.0))
    }

    /// The leases on which the record's node relies as it makes the record.
    pub(super) fn proven_by(&self, record: &Record) -> impl Iterator<Item = &Believed> {
        self.leases.values().filter(|lease| lease.is_proven_by(record))
    }

    pub(super) fn slots_by_container(&self) -> BTreeMap<&ContainerId, u32> {
        let mut slots = BTreeMap::new();
        for lease in self.leases.values() {
            *slots.entry(&lease.container).or_default() += lease.slots;
        }
        slots
    }

    /// The other leases of its container that holders relied on at one moment together with `own`, with most slots.
    pub(super) fn beside<'a>(&'a self, own: &'a Believed) -> Vec<&'a Believed> {
        let others =
            || self.leases.values().filter(|other| other.container == own.container && other.fence != own.fence);
        let at =
            |moment| others().filter(|other| (other.proven.0..=other.proven.1).contains(&moment)).collect::<Vec<_>>();
        let moments = others().map(|other| other.proven.1).filter(|moment| *moment >= own.proven.0);
        moments.map(at).max_by_key(|all| all.iter().map(|other| other.slots).sum::<u32>()).unwrap_or_default()
    }

    pub(super) fn apply(&mut self, record: &Record) {
        self.position += 1;
        let node = &record.node;
        match &record.what {
            Fact::Began(_) => self.leases.retain(|(owner, _), lease| owner != node && lease.holder.0 != *node),
            // A failed container ends its leases early, and its holders learn that by a refusal.
            Fact::Gone { container } | Fact::Moved { container, to: Lifecycle::Failed } => {
                self.leases.retain(|(owner, _), lease| owner != node || lease.container.number != *container)
            }
            &Fact::Granted { ref request, container: number, fence, slots, .. } => {
                let container = ContainerId { owner: node.clone(), epoch: record.epoch, number };
                let holder = (request.holder.clone(), request.epoch);
                let lease =
                    Believed { container, holder, slots, until: None, proven: (0, 0), has_expired: false, fence };
                self.leases.insert((node.clone(), fence), lease);
            }
            Fact::Believes { container, fence, slots, until } => {
                let position = self.position;
                self.believers.insert(node.clone());
                self.change(&container.owner, *fence, |lease| {
                    if !lease.is_proven_by(record) && record.at < *until {
                        lease.proven = (position, position);
                    }
                    (lease.slots, lease.until) = (lease.slots.min(*slots), Some(*until));
                });
            }
            Fact::RunBegan { lease: Some(shown), .. } => {
                self.change(node, shown.fence, |lease| lease.slots = lease.slots.min(shown.keep))
            }
            Fact::TakenBack { fence, .. } | Fact::Released { fence, slots: 0, .. } => {
                drop(self.leases.remove(&(node.clone(), *fence)))
            }
            Fact::Released { fence, slots, .. } => {
                self.change(node, *fence, |lease| lease.slots = lease.slots.min(*slots))
            }
            Fact::Expired { fence, .. } => self.change(node, *fence, |lease| lease.has_expired = true),
            _ => {}
        }
        for lease in self.leases.values_mut().filter(|lease| lease.is_proven_by(record)) {
            lease.proven.1 = self.position;
        }
    }

    pub(super) fn forget(&mut self, holder: &NodeId) {
        self.leases.retain(|_, lease| lease.holder.0 != *holder);
    }

    fn change(&mut self, owner: &NodeId, fence: Fence, change: impl FnOnce(&mut Believed)) {
        let key = (owner.clone(), fence);
        let Some(lease) = self.leases.get_mut(&key) else { return };
        change(lease);
        if lease.has_expired && lease.slots == 0 {
            self.leases.remove(&key);
        }
    }
}

impl Believed {
    pub(super) fn id(&self) -> LeaseId {
        LeaseId { owner: self.container.owner.clone(), fence: self.fence }
    }

    fn is_proven_by(&self, record: &Record) -> bool {
        self.slots > 0
            && self.until.is_some_and(|until| record.at < until)
            && (&self.holder.0, self.holder.1) == (&record.node, record.epoch)
    }
}

/// A lease in its holder's own table.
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
        let unexpired = node.inventory().held_leases().filter(move |lease| *clock < node.now() + lease.expires_in_us);
        unexpired.map(|lease| Belief { container: lease.container, fence: lease.fence, slots: lease.slots })
    });
    believed.filter(|belief| {
        let life = ledger.lives.get(&belief.container.owner).filter(|life| life.epoch == belief.container.epoch);
        let container = life.and_then(|life| life.containers.get(&belief.container.number));
        !container.is_some_and(|container| container.taken_back.0.contains_key(&belief.fence))
    })
}
