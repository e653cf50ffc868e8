//! What this node says of each action's containers, and which action gets a free advert slot.

use crate::config::Config;
use crate::container::{Container, Lifecycle};
use crate::ids::{ActionHash, ActionId};
use crate::node::action::Actions;
use crate::node::views::Costs;
use crate::node::{Action, Env, Node, Timer};
use crate::output::{Advert, Output};
use crate::parts::effects::Effects;
use crate::parts::own_adverts::{OwnAdverts, Published, Refresh};
use crate::parts::pool::ContainerPool;
use crate::time::Time;

/// Changes the advert slots and the list, and has the driver gossip each change.
pub(in crate::node) struct Advertiser<'n> {
    now: Time,
    cfg: &'n Config,
    pool: &'n ContainerPool,
    adverts: &'n mut OwnAdverts,
    actions: &'n mut Actions,
    effects: &'n mut Effects,
}

impl Node {
    pub(in crate::node) fn advertiser(&mut self) -> Advertiser<'_> {
        let Self { pool, own_adverts: adverts, actions, env: Env { cfg, effects, .. }, .. } = self;
        Advertiser { now: self.now, cfg, pool, adverts, actions, effects }
    }

    pub(in crate::node) fn refresh_advert(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        let hash = action.hash;
        let advert = action.advert(self.costs());
        match self.own_adverts.refresh(action.published, advert, self.now, self.cfg()) {
            Refresh::Unchanged => {}
            Refresh::Later(due) => self.timers.arm(due, Timer::Advert(hash)),
            Refresh::Publish { slot } => self.advertiser().advertise(name, slot, hash, advert),
            Refresh::List
                if action.current(&self.pool).any(|(_, it)| {
                    !it.is_ending() && it.state() != Lifecycle::Pausing && it.is_lively(self.now, self.cfg())
                }) && needs_slot(action, self.costs())
                    && let Some((other, slot)) = slot_to_vacate(&self.own_adverts, self.costs()) =>
            {
                self.advertiser().move_to_list(&other);
                self.advertiser().advertise(name, slot, hash, advert);
            }
            Refresh::List => _ = self.advertiser().set_listed(hash, true),
            Refresh::Unlist => {
                if self.advertiser().set_listed(hash, false) {
                    self.advertiser().offer_free_slot();
                }
            }
        }
    }
}

impl Advertiser<'_> {
    fn advertise(&mut self, name: &ActionId, slot: usize, hash: ActionHash, advert: Advert) {
        self.set_listed(hash, false);
        let published = self.publish(slot, hash, advert);
        self.actions.change(name, |action| action.published = published);
    }

    /// The caller fills the action's slot.
    fn move_to_list(&mut self, name: &ActionId) {
        self.actions.change(name, |action| action.published = None);
        self.set_listed(self.actions[name].hash, true);
        self.effects.touch(name);
    }

    /// Frees the slot of a revision that is no longer the newest.
    pub(in crate::node) fn withdraw(&mut self, hash: ActionHash, published: Option<Published>) {
        self.set_listed(hash, false);
        if let Some(published) = published {
            self.publish(published.slot(), hash, Advert::default());
        }
    }

    /// Puts a revision on the list or takes it off. Returns whether that changed the list.
    fn set_listed(&mut self, hash: ActionHash, is_listed: bool) -> bool {
        let changed = self.adverts.set_listed(hash, is_listed);
        if changed {
            self.effects.emit(Output::PublishList { page: hash.page() });
        }
        changed
    }

    fn publish(&mut self, slot: usize, hash: ActionHash, advert: Advert) -> Option<Published> {
        let published = self.adverts.publish(slot, hash, advert, self.now);
        self.effects.emit(Output::PublishAdvert { slot, hash, advert });
        self.offer_free_slot();
        published
    }

    /// Offers a free slot to the most recently used of the actions that have none.
    fn offer_free_slot(&mut self) {
        if self.adverts.free_slot(self.cfg).is_none() {
            return;
        }
        let used = |action: &&Action| {
            action.current(self.pool).map(|(_, c)| if c.unused() { c.idle_since } else { self.now }).max()
        };
        if let Some(next) = self.adverts.listed().filter_map(|hash| self.actions.with_hash(hash)).max_by_key(used) {
            self.effects.touch(&next.spec.action);
        }
    }
}

/// A list can't tell peers whether a container is there already, which matters if its start is slow. Nor does it count instances.
fn needs_slot(action: &Action, costs: Costs<'_>) -> bool {
    costs.is_slow(action) || action.has_crew()
}

/// An advertised action that needs no slot, or is only paused or idle, and its slot.
fn slot_to_vacate(adverts: &OwnAdverts, costs: Costs<'_>) -> Option<(ActionId, usize)> {
    let advertised = adverts.published().filter_map(|(hash, _)| costs.actions.with_hash(hash));
    let is_awake = |action: &Action| action.current(costs.pool).any(|(_, it)| it.is_lively(costs.now, costs.cfg));
    let action = advertised.filter(|it| !is_awake(it) || !needs_slot(it, costs)).min_by_key(|it| is_awake(it))?;
    Some((action.spec.action.clone(), action.published?.slot()))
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
        if self.has_crew() {
            let is_ending = |it: &Container| it.is_ending() && !it.is_starting() && !it.is_stuck(costs.now);
            advert.outdated = self.outdated(costs.pool).count() as u32;
            advert.ending = costs.pool.of(&self.containers).filter(|(_, it)| is_ending(it)).count() as u32;
            advert.is_losing = self.warmth.is_losing(costs.now);
        }
        if advert.warm > 0 {
            advert.run_ms = self.advertised_run_ms(costs.now, costs.pool);
            advert.cap = self.cap(costs);
        }
        advert
    }
}
