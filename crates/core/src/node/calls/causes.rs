//! Finds out why a start is needed, and what a refused activation lacked.

use std::sync::Arc;

use crate::cause::{ColdCause, Lack};
use crate::container::Lifecycle;
use crate::ids::ActionId;
use crate::node::{Action, Node};
use crate::output::{IntentNotice, Refusal};
use crate::quota::Limit;
use crate::time::SECOND;

impl Node {
    pub(in crate::node) fn cold_cause(&self, action: &Action) -> Arc<ColdCause> {
        let head = self.backlog.first_in(&action.queue);
        let serves_here = action.current(&self.pool).any(|(_, c)| c.state().is_copy() || self.costs().is_under_way(c));
        let evicted = self.env.evictions.cause(action.hash, self.now);
        if serves_here || !action.held.is_empty() {
            return Arc::new(ColdCause::AllBusy);
        }
        Arc::new(match head.and_then(|head| head.search.setback.0.clone()) {
            Some(ColdCause::StaleAdvert) => evicted.unwrap_or(ColdCause::StaleAdvert),
            Some(setback) => setback,
            None if self.owners(action).next().is_some() => ColdCause::AllBusy,
            None => evicted.unwrap_or(ColdCause::NoCopy),
        })
    }

    /// Remembers whether the last removal of one of the action's containers was for memory.
    pub(in crate::node) fn note_removal(&mut self, notice: &IntentNotice) {
        let for_action = if notice.container.owner == self.id { self.claims.room_for() } else { None };
        self.env.evictions.note(notice, for_action, self.now);
    }

    /// The refusal of an activation that has waited in vain.
    pub(in crate::node) fn no_capacity(&self, name: &ActionId) -> Refusal {
        let lack = self.actions.get(name).map_or(Lack::Slot, |action| self.lack_of(action));
        Refusal::NoCapacity { retry_after_us: SECOND, lack }
    }

    fn lack_of(&self, action: &Action) -> Lack {
        let name = &action.spec.action;
        let needed_mb = action.spec.memory_mb;
        let is_warm = action.current(&self.pool).any(|(_, c)| c.state() == Lifecycle::Warm);
        let instances = if self.has_all_instances(action) { action.spec.constraints.instances } else { None };
        if let Some(Refusal::NoCapacity { lack, .. }) = self.hopeless(action) {
            lack
        } else if self.hosts().are_all_drained(action) {
            Lack::Placement
        } else if let Some((limit, most)) =
            instances.map(|most| (Limit::Instances, most)).or(self.quotas.obstacle(name))
        {
            Lack::Limit { limit, most }
        } else if self.quotas.wanted_since(name).is_some() {
            Lack::Permit
        } else if is_warm || !action.held.is_empty() || self.owners(action).any(|(_, advert)| advert.warm > 0) {
            Lack::Slot
        } else if self.actions.is_too_large(name, self.cfg())
            && self.peers.serving().all(|(_, peer)| peer.room.total_mb < needed_mb)
        {
            Lack::LargeNode
        } else if action.current(&self.pool).any(|(_, c)| self.costs().is_under_way(c))
            || (self.may_start(name) && self.memory().outlook_for(action).is_coming())
        {
            Lack::Engine
        } else if self.memory().is_mostly_starting() {
            Lack::OtherStarts
        } else {
            Lack::Memory
        }
    }
}
