//! What this node advertises. Gossip never forgets a key, so adverts share a fixed number of slots.
//! Actions that find no slot stand in a list, which says only that they have containers here.

use std::collections::BTreeSet;

use crate::config::Config;
use crate::gossiped::PAGE_ACTIONS;
use crate::ids::ActionHash;
use crate::output::Advert;
use crate::time::Time;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct OwnAdverts {
    /// What this node gossips, by slot. A slot with an advert of zeros is free.
    slots: Vec<(ActionHash, Advert)>,
    /// Index of the free slots.
    free: BTreeSet<usize>,
    /// The actions that have containers here and found no free slot.
    list: BTreeSet<ActionHash>,
}

/// Where and when an action was last advertised.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Published {
    slot: usize,
    at: Time,
}

/// What to do with an action's present advert.
pub(crate) enum Refresh {
    Unchanged,
    Later(Time),
    Publish { slot: usize },
    List,
    Unlist,
}

impl Published {
    pub(crate) fn slot(self) -> usize {
        self.slot
    }
}

impl OwnAdverts {
    /// The content of each advert slot that was ever used.
    pub fn slots(&self) -> &[(ActionHash, Advert)] {
        &self.slots
    }

    /// The adverts that peers should have of this node.
    pub fn published(&self) -> impl Iterator<Item = (ActionHash, Advert)> {
        self.slots.iter().copied().filter(|(_, advert)| !advert.is_empty())
    }

    pub(crate) fn listed(&self) -> impl Iterator<Item = ActionHash> {
        self.list.iter().copied()
    }

    /// What peers should have on one page of this node's list.
    pub fn page(&self, page: usize) -> impl Iterator<Item = ActionHash> {
        self.list.range(ActionHash::on_page(page)).take(PAGE_ACTIONS).copied()
    }

    pub(crate) fn free_slot(&self, cfg: &Config) -> Option<usize> {
        let lowest = self.free.first().copied().unwrap_or(self.slots.len());
        (lowest < cfg.adverts_per_peer).then_some(lowest)
    }

    /// A change is published at most every `advert_interval`, but the first free slots at once.
    pub(crate) fn refresh(&self, published: Option<Published>, advert: Advert, now: Time, cfg: &Config) -> Refresh {
        match published {
            Some(Published { slot, at }) => {
                let (last, due) = (self.slots[slot].1, at + cfg.advert_interval_us);
                if last == advert {
                    Refresh::Unchanged
                } else if now < due && (last.warm > 0 || advert.free_bucket == 0) {
                    Refresh::Later(due)
                } else {
                    Refresh::Publish { slot }
                }
            }
            None if advert.is_empty() => Refresh::Unlist,
            None => self.free_slot(cfg).map_or(Refresh::List, |slot| Refresh::Publish { slot }),
        }
    }

    /// Fills a slot, or frees it with an empty advert. The action keeps the result for its next refresh.
    pub(crate) fn publish(&mut self, slot: usize, hash: ActionHash, advert: Advert, now: Time) -> Option<Published> {
        match self.slots.get_mut(slot) {
            Some(content) => *content = (hash, advert),
            None => self.slots.push((hash, advert)),
        }
        if advert.is_empty() {
            self.free.insert(slot);
            return None;
        }
        self.free.remove(&slot);
        Some(Published { slot, at: now })
    }

    /// Returns whether that changed the list.
    pub(crate) fn set_listed(&mut self, hash: ActionHash, is_listed: bool) -> bool {
        if is_listed { self.list.insert(hash) } else { self.list.remove(&hash) }
    }

    pub(crate) fn check(&self, actions: impl Iterator<Item = Published>) -> Result<(), String> {
        let (advertised, used) = (actions.count(), self.published().count());
        if advertised != used {
            return Err(format!("{advertised} actions are advertised in {used} slots"));
        }
        let free = (0..self.slots.len()).filter(|slot| self.slots[*slot].1.is_empty());
        if !free.eq(self.free.iter().copied()) {
            return Err("the index of free advert slots is out of date".to_owned());
        }
        Ok(())
    }
}
