//! Which idle slot a call takes: an own one, and else the nearest leased one. Only where processor time is scarce do the
//! containers take turns.

use crate::capacity::SHORTEST_US;
use crate::container::Container;
use crate::ids::{ActionId, ActivationId};
use crate::node::views::Costs;
use crate::node::{Action, Node};
use crate::parts::held_leases::LeaseKey;
use crate::parts::pool::ContainerPool;
use crate::pressure::Processors;

pub(super) enum Slot {
    Own(u64),
    Leased(LeaseKey),
}

impl Node {
    /// An open slot that can take a call now.
    pub(super) fn idle_slot(&self, name: &ActionId) -> Option<Slot> {
        let action = self.actions.get(name)?;
        let own = action.idle_container(&self.pool, |_| true);
        if action.held.is_empty() {
            return own.map(Slot::Own);
        }
        let leases =
            || self.held.usable(&action.held, &action.spec.revision, self.now, |owner| self.peers.is_live(owner));
        let rtt_us = |key: &&LeaseKey| self.env.estimates.rtt(&key.owner);
        if action.takes_turns(self.costs(), &self.env.processors) {
            let run_us = self.costs().run_us(action);
            let near = leases().filter(|key| rtt_us(key) < run_us);
            let next = near.filter_map(|key| Some((self.held.get(key)?.used_at(self.now), key))).min();
            let own_used_at = own.map(|number| self.pool[number].used_at(self.now));
            if let Some((_, key)) = next.filter(|(used_at, _)| own_used_at.is_none_or(|own_at| *used_at < own_at)) {
                return Some(Slot::Leased(key.clone()));
            }
        }
        own.map(Slot::Own).or_else(|| leases().min_by_key(rtt_us).cloned().map(Slot::Leased))
    }

    pub(super) fn bind(&mut self, id: ActivationId, slot: Slot) {
        match slot {
            Slot::Own(number) => self.bind_local(id, number),
            Slot::Leased(key) => self.bind_leased(id, key),
        }
    }
}

impl Action {
    /// A host with a quota runs one request at full speed, and then stands still for the rest of its period, with its agent.
    /// So the slot that has rested longest is the quickest, unless the hop to it counts.
    pub(in crate::node) fn takes_turns(&self, costs: Costs<'_>, processors: &Processors) -> bool {
        processors.is_less_than_one() && costs.run_us(self) >= SHORTEST_US
    }

    /// An own warm container of the newest revision with an open slot on which nothing runs: the fullest, so that others may go
    /// idle, and one whose slots are all leased only if there is no other.
    fn idle_container(&self, pool: &ContainerPool, suits: impl Fn(&Container) -> bool) -> Option<u64> {
        let idle = pool
            .of(&self.containers)
            .filter(|(_, c)| c.open_idle() > 0 && c.revision == self.spec.revision && suits(c));
        idle.min_by_key(|(number, c)| (c.open_free() == 0, c.open_free(), *number)).map(|(number, _)| number)
    }

    /// Like `idle_container`, for a lease.
    pub(in crate::node) fn grantable(&self, pool: &ContainerPool) -> Option<u64> {
        self.idle_container(pool, Container::may_lend)
    }
}
