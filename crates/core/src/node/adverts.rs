//! What this node advertises. Gossip never forgets a key, so adverts share a fixed number of slots.
//! Actions that find no slot stand in a list, which says only that they have containers here.

use super::{Action, Node, Timer};
use crate::container::Lifecycle;
use crate::gossiped::PAGE_ACTIONS;
use crate::ids::{ActionHash, ActionId};
use crate::output::{Advert, Output};
use crate::time::Time;

/// Where and when an action was last advertised.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Published {
    slot: usize,
    at: Time,
}

impl Node {
    /// The content of each advert slot that was ever used.
    pub fn advert_slots(&self) -> &[(ActionHash, Advert)] {
        &self.advert_slots
    }

    /// The adverts that peers should have of this node.
    pub fn published(&self) -> impl Iterator<Item = (ActionHash, Advert)> {
        self.advert_slots.iter().copied().filter(|(_, advert)| !advert.is_empty())
    }

    /// What peers should have on one page of this node's list.
    pub fn list_page(&self, page: usize) -> impl Iterator<Item = ActionHash> {
        self.list.range(ActionHash::on_page(page)).take(PAGE_ACTIONS).copied()
    }

    /// Publishes a change at most every `advert_interval`, but the first free slots at once.
    pub(super) fn refresh_advert(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        let (hash, advert) = (action.hash, self.advert_for(action));
        let slot = match action.published {
            Some(Published { slot, at }) => {
                let (last, due) = (self.advert_slots[slot].1, at + self.cfg().advert_interval_us);
                if last == advert {
                    return;
                } else if self.now < due && (last.warm > 0 || advert.free_bucket == 0) {
                    return self.arm(due, Timer::Advert(hash));
                }
                Some(slot)
            }
            None => self.free_advert_slot().filter(|_| !advert.is_empty()),
        };
        if slot.is_none() && !advert.is_empty() {
            self.set_listed(hash, true);
            return;
        }
        let waited = self.set_listed(hash, false);
        if let (Some(slot), Some(action)) = (slot, self.actions.get_mut(name)) {
            action.published = (!advert.is_empty()).then_some(Published { slot, at: self.now });
            self.publish(slot, hash, advert);
        } else if waited {
            self.offer_advert_slot();
        }
    }

    pub(super) fn advert_due(&mut self, hash: ActionHash) {
        if let Some(name) = self.actions.with_hash(hash).map(|a| a.spec.action.clone()) {
            self.touch(&name);
        }
    }

    /// Frees the slot of a revision that is no longer the newest.
    pub(super) fn withdraw_advert(&mut self, hash: ActionHash, published: Option<Published>) {
        self.set_listed(hash, false);
        if let Some(Published { slot, .. }) = published {
            self.publish(slot, hash, Advert::default());
        }
    }

    /// Returns whether that changed the list.
    fn set_listed(&mut self, hash: ActionHash, is_listed: bool) -> bool {
        let changed = if is_listed { self.list.insert(hash) } else { self.list.remove(&hash) };
        if changed {
            self.emit(Output::PublishList { page: hash.page() });
        }
        changed
    }

    fn advert_for(&self, action: &Action) -> Advert {
        let mut advert = Advert::default();
        let mut free = 0;
        for (_, container) in self.current(action) {
            match container.state() {
                Lifecycle::Warm => advert.warm += 1,
                Lifecycle::Paused | Lifecycle::Pausing => advert.paused += 1,
                Lifecycle::Starting | Lifecycle::Initializing | Lifecycle::Resuming => advert.starting += 1,
                _ => {}
            }
            // Counting the idle slots of all leases can't change the highest bucket.
            free += if Advert::bucket(container.free()) == Advert::MANY { container.free() } else { container.idle() };
        }
        if action.queue.is_empty() && action.waiting.is_empty() {
            advert.free_bucket = Advert::bucket(free);
        }
        advert
    }

    fn publish(&mut self, slot: usize, hash: ActionHash, advert: Advert) {
        match self.advert_slots.get_mut(slot) {
            Some(content) => *content = (hash, advert),
            None => self.advert_slots.push((hash, advert)),
        }
        if advert.is_empty() {
            self.free_advert_slots.insert(slot);
        } else {
            self.free_advert_slots.remove(&slot);
        }
        self.emit(Output::PublishAdvert { slot, hash, advert });
        self.offer_advert_slot();
    }

    fn free_advert_slot(&self) -> Option<usize> {
        let lowest = self.free_advert_slots.first().copied().unwrap_or(self.advert_slots.len());
        (lowest < self.cfg().adverts_per_peer).then_some(lowest)
    }

    /// Offers a free slot to the most recently used of the actions that have none.
    fn offer_advert_slot(&mut self) {
        if self.free_advert_slot().is_none() {
            return;
        }
        let used = |action: &&Action| {
            self.current(action).map(|(_, c)| if c.unused() { c.idle_since } else { self.now }).max()
        };
        if let Some(next) = self.list.iter().filter_map(|hash| self.actions.with_hash(*hash)).max_by_key(used) {
            self.touch(&next.spec.action.clone());
        }
    }
}
