//! Finds out why a start is needed, and what a refused activation lacked.

use std::sync::Arc;

use super::{Action, Node};
use crate::cause::{ColdCause, Lack};
use crate::container::{Container, Lifecycle};
use crate::ids::{ActionHash, ActionId, NodeId};
use crate::output::{IntentKind, IntentNotice, Refusal};
use crate::quota::Limit;
use crate::time::{SECOND, Time};

/// Actions whose last eviction is remembered.
const MOST_EVICTIONS: usize = 8192;

/// An urgent intent to remove a container, own or heard of.
#[derive(Debug, Clone)]
pub(super) struct Eviction {
    owner: NodeId,
    at: Time,
    for_action: Option<ActionId>,
}

impl Node {
    pub(super) fn cold_cause(&self, action: &Action) -> Arc<ColdCause> {
        let head = self.backlog.first_in(&action.queue);
        let serves_here = self.current(action).any(|(_, c)| c.state().is_copy() || self.is_under_way(c));
        let evicted = self.env.evictions.get(&action.hash).map(|eviction| ColdCause::Evicted {
            at: eviction.owner.clone(),
            ago_us: self.now.since(eviction.at),
            for_action: eviction.for_action.clone(),
        });
        Arc::new(match head.and_then(|head| head.search.setback.0.clone()) {
            _ if serves_here || !action.held.is_empty() => ColdCause::AllBusy,
            Some(ColdCause::StaleAdvert) => evicted.unwrap_or(ColdCause::StaleAdvert),
            Some(setback) => setback,
            None if self.owners(action).next().is_some() => ColdCause::AllBusy,
            None => evicted.unwrap_or(ColdCause::NoCopy),
        })
    }

    /// Remembers whether the last removal of one of the action's containers was for memory.
    pub(super) fn note_removal(&mut self, notice: &IntentNotice) {
        if notice.kind != IntentKind::Remove {
            return;
        }
        self.forget_eviction(notice.hash);
        if notice.urgent {
            if self.env.evictions.len() >= MOST_EVICTIONS {
                self.env.evictions.pop_first();
            }
            let owner = notice.container.owner.clone();
            let for_action = self.claims.room_for().filter(|_| owner == self.id).cloned();
            self.env.evictions.insert(notice.hash, Eviction { owner, at: self.now, for_action });
        }
    }

    pub(super) fn evicted_for(&self, container: &Container) -> Option<ActionId> {
        self.env.evictions.get(&ActionHash::of(&container.action, &container.revision))?.for_action.clone()
    }

    pub(super) fn forget_eviction(&mut self, hash: ActionHash) {
        self.env.evictions.remove(&hash);
    }

    /// The refusal of an activation that has waited in vain.
    pub(super) fn no_capacity(&self, name: &ActionId) -> Refusal {
        let lack = self.actions.get(name).map_or(Lack::Slot, |action| self.lack_of(action));
        Refusal::NoCapacity { retry_after_us: SECOND, lack }
    }

    fn lack_of(&self, action: &Action) -> Lack {
        let (name, needed_mb) = (&action.spec.action, action.spec.memory_mb);
        let is_warm = self.current(action).any(|(_, c)| c.state() == Lifecycle::Warm);
        let instances = action.spec.constraints.instances.filter(|_| self.has_all_instances(action));
        if let Some(Refusal::NoCapacity { lack, .. }) = self.hopeless(action) {
            lack
        } else if let Some((limit, most)) =
            instances.map(|most| (Limit::Instances, most)).or(self.quotas.obstacle(name))
        {
            Lack::Limit { limit, most }
        } else if self.quotas.wanted_since(name).is_some() {
            Lack::Permit
        } else if is_warm || !action.held.is_empty() || self.owners(action).any(|(_, advert)| advert.warm > 0) {
            Lack::Slot
        } else if self.is_too_large(name) && self.peers.serving().all(|(_, peer)| peer.room.total_mb < needed_mb) {
            Lack::LargeNode
        } else if self.current(action).any(|(_, c)| self.is_under_way(c))
            || (self.may_start(name) && self.outlook_for(action).is_coming())
        {
            Lack::Engine
        } else {
            Lack::Memory
        }
    }
}
