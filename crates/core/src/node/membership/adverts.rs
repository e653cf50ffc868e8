//! What this node says of each action's containers, and which action gets a free advert slot.

use crate::container::Lifecycle;
use crate::ids::{ActionHash, ActionId};
use crate::node::views::Costs;
use crate::node::{Action, Node, Timer};
use crate::output::{Advert, Output};
use crate::parts::own_adverts::{Published, Refresh};

impl Node {
    /// The content of each advert slot that was ever used.
    pub fn advert_slots(&self) -> &[(ActionHash, Advert)] {
        self.own_adverts.slots()
    }

    /// The adverts that peers should have of this node.
    pub fn published(&self) -> impl Iterator<Item = (ActionHash, Advert)> {
        self.own_adverts.published()
    }

    /// What peers should have on one page of this node's list.
    pub fn list_page(&self, page: usize) -> impl Iterator<Item = ActionHash> {
        self.own_adverts.page(page)
    }

    pub(in crate::node) fn refresh_advert(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        let hash = action.hash;
        let advert = action.advert(self.costs());
        let refresh = match self.own_adverts.refresh(action.published, advert, self.now, self.cfg()) {
            // A list can't tell peers whether a container is there already, which matters if its start is slow.
            Refresh::List if advert.containers() > advert.paused && self.costs().is_slow(action) => {
                self.vacate_advert_slot().map_or(Refresh::List, |slot| Refresh::Publish { slot })
            }
            refresh => refresh,
        };
        match refresh {
            Refresh::Unchanged => {}
            Refresh::Later(due) => self.timers.arm(due, Timer::Advert(hash)),
            Refresh::Publish { slot } => {
                self.set_listed(hash, false);
                let published = self.publish(slot, hash, advert);
                self.actions.change(name, |action| action.published = published);
            }
            Refresh::List => _ = self.set_listed(hash, true),
            Refresh::Unlist => {
                if self.set_listed(hash, false) {
                    self.offer_advert_slot();
                }
            }
        }
    }

    pub(in crate::node) fn advert_due(&mut self, hash: ActionHash) {
        if let Some(name) = self.actions.with_hash(hash).map(|a| a.spec.action.clone()) {
            self.touch(&name);
        }
    }

    /// Frees the slot of a revision that is no longer the newest.
    pub(in crate::node) fn withdraw_advert(&mut self, hash: ActionHash, published: Option<Published>) {
        self.set_listed(hash, false);
        if let Some(published) = published {
            self.publish(published.slot(), hash, Advert::default());
        }
    }

    /// Moves an action that is quick to start, or only paused, to the list. The caller fills its slot.
    fn vacate_advert_slot(&mut self) -> Option<usize> {
        let advertised = self.own_adverts.published().filter_map(|(hash, _)| self.actions.with_hash(hash));
        let is_awake =
            |action: &Action| action.current(&self.pool).any(|(_, container)| container.state() != Lifecycle::Paused);
        let action = advertised
            .filter(|action| !is_awake(action) || !self.costs().is_slow(action))
            .min_by_key(|action| is_awake(action))?;
        let name = action.spec.action.clone();
        let hash = action.hash;
        let slot = action.published?.slot();
        self.actions.change(&name, |action| action.published = None);
        self.set_listed(hash, true);
        self.touch(&name);
        Some(slot)
    }

    /// Puts a revision on the list or takes it off. Returns whether that changed the list.
    fn set_listed(&mut self, hash: ActionHash, is_listed: bool) -> bool {
        let changed = self.own_adverts.set_listed(hash, is_listed);
        if changed {
            self.emit(Output::PublishList { page: hash.page() });
        }
        changed
    }

    fn publish(&mut self, slot: usize, hash: ActionHash, advert: Advert) -> Option<Published> {
        let published = self.own_adverts.publish(slot, hash, advert, self.now);
        self.emit(Output::PublishAdvert { slot, hash, advert });
        self.offer_advert_slot();
        published
    }

    /// Offers a free slot to the most recently used of the actions that have none.
    fn offer_advert_slot(&mut self) {
        if self.own_adverts.free_slot(self.cfg()).is_none() {
            return;
        }
        let used = |action: &&Action| {
            action.current(&self.pool).map(|(_, c)| if c.unused() { c.idle_since } else { self.now }).max()
        };
        if let Some(next) = self.own_adverts.listed().filter_map(|hash| self.actions.with_hash(hash)).max_by_key(used) {
            self.touch(&next.spec.action.clone());
        }
    }
}

impl Action {
    pub(in crate::node) fn advert(&self, costs: Costs<'_>) -> Advert {
        let mut advert = Advert { starting: self.switch.is_some().into(), ..Advert::EMPTY };
        let mut free = 0;
        for (_, container) in self.current(costs.pool) {
            match container.state() {
                Lifecycle::Warm => advert.warm += 1,
                Lifecycle::Paused | Lifecycle::Pausing => advert.paused += 1,
                Lifecycle::Adopting if container.is_adopted_soon() => advert.paused += 1,
                Lifecycle::Starting | Lifecycle::Initializing | Lifecycle::Resuming => advert.starting += 1,
                _ => {}
            }
            if container.is_failing() && !container.is_ending() && container.state() != Lifecycle::Resuming {
                advert.failing += 1;
                advert.unready += u32::from(container.is_down() && container.state() == Lifecycle::Warm);
            }
            if !container.is_ending() {
                advert.local_data = advert.local_data.max(container.local_data());
            }
            // Counting the idle slots of all leases can't change the highest bucket.
            free += if Advert::bucket(container.open_free()) == Advert::MANY {
                container.open_free()
            } else {
                container.open_idle()
            };
        }
        if self.queue.is_empty() && self.waiting.is_empty() {
            advert.free_bucket = Advert::bucket(free);
        }
        if advert.warm > 0 {
            advert.run_ms = self.advertised_run_ms(costs.now, costs.pool);
            advert.cap = self.cap(costs);
        }
        advert
    }
}
