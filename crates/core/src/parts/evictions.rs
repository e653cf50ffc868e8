//! Which actions lost their last container to a need for memory. It explains cold starts, and decides nothing.

use std::collections::BTreeMap;

use crate::cause::ColdCause;
use crate::container::Container;
use crate::ids::{ActionHash, ActionId, NodeId};
use crate::output::{IntentKind, IntentNotice};
use crate::time::Time;

/// Actions whose last eviction is remembered.
const MOST_EVICTIONS: usize = 8192;

#[derive(Debug, Clone, Default)]
pub(crate) struct Evictions(BTreeMap<ActionHash, Eviction>);

/// An urgent intent to remove a container, own or heard of.
#[derive(Debug, Clone)]
struct Eviction {
    owner: NodeId,
    at: Time,
    for_action: Option<ActionId>,
}

impl Evictions {
    pub(crate) fn cause(&self, hash: ActionHash, now: Time) -> Option<ColdCause> {
        self.0.get(&hash).map(|eviction| ColdCause::Evicted {
            at: eviction.owner.clone(),
            ago_us: now.since(eviction.at),
            for_action: eviction.for_action.clone(),
        })
    }

    pub(crate) fn made_room_for(&self, container: &Container) -> Option<ActionId> {
        self.0.get(&ActionHash::of(&container.action, &container.revision))?.for_action.clone()
    }

    /// A removal that is not urgent replaces an earlier eviction too.
    pub(crate) fn note(&mut self, notice: &IntentNotice, for_action: Option<&ActionId>, now: Time) {
        if notice.kind != IntentKind::Remove {
            return;
        }
        self.forget(notice.hash);
        if notice.urgent {
            if self.0.len() >= MOST_EVICTIONS {
                self.0.pop_first();
            }
            let owner = notice.container.owner.clone();
            self.0.insert(notice.hash, Eviction { owner, at: now, for_action: for_action.cloned() });
        }
    }

    pub(crate) fn forget(&mut self, hash: ActionHash) {
        self.0.remove(&hash);
    }
}
