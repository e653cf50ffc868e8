//! Membership and adverts: what gossip says, taken as hints. State of an older epoch never replaces that of a
//! newer one.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Node;
use crate::config::MOST_PEERS;
use crate::container::{Container, Lifecycle};
use crate::gossiped::{LIST_PAGES, PAGE_ACTIONS};
use crate::history::Fact;
use crate::ids::{ActionHash, ActionId, Epoch, NodeId};
use crate::mutations::{Mutation, on};
use crate::output::{Advert, Event, Fit, Room};
use crate::placement::Profile;

/// What is assumed of a listed action. The owner resumes its container only if no warm one is idle.
const LISTED: Advert = Advert { warm: 0, paused: 1, starting: 0, free_bucket: 0 };

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Peer {
    pub(super) epoch: Epoch,
    pub(super) live: bool,
    pub(super) draining: bool,
    pub(super) room: Room,
    pub(super) profile: Option<Arc<Profile>>,
    /// The action in each of its advert slots.
    slots: BTreeMap<usize, ActionHash>,
    /// The pages of its list that are not empty.
    pages: BTreeMap<usize, Arc<[ActionHash]>>,
}

impl Node {
    /// The adverts that this node has of a peer; none unless it takes that epoch for live.
    pub fn view_of(&self, name: &NodeId, epoch: Epoch) -> Option<impl Iterator<Item = (ActionHash, Advert)>> {
        self.peers.get(name).filter(|peer| peer.live && peer.epoch == epoch)?;
        Some(self.adverts.iter().filter_map(move |(hash, adverts)| Some((*hash, *adverts.get(name)?))))
    }

    /// A page of a peer's list as this node has it.
    pub fn page_of(&self, name: &NodeId, page: usize) -> &[ActionHash] {
        self.peers.get(name).and_then(|peer| peer.pages.get(&page)).map_or(&[], |hashes| hashes)
    }

    /// The peers whose adverts or lists name the action.
    pub(super) fn gossiped_owners(&self, hash: ActionHash) -> impl Iterator<Item = (&NodeId, Advert)> {
        let adverts = self.adverts.get(&hash);
        let listers = self.listed.get(&hash).into_iter().flatten();
        let only_listed = listers.filter(move |peer| adverts.is_none_or(|adverts| !adverts.contains_key(peer)));
        adverts
            .into_iter()
            .flatten()
            .map(|(peer, advert)| (peer, *advert))
            .chain(only_listed.map(|peer| (peer, LISTED)))
    }

    /// How many adverts this node has of all peers.
    pub fn gossiped_adverts(&self) -> usize {
        self.adverts.values().map(BTreeMap::len).sum()
    }

    pub(super) fn is_serving(&self, name: &NodeId) -> bool {
        self.peers.get(name).is_some_and(|peer| peer.live && !peer.draining)
    }

    pub(super) fn serving_peers(&self) -> impl Iterator<Item = (&NodeId, &Peer)> {
        self.peers.iter().filter(|(_, peer)| peer.live && !peer.draining)
    }

    pub(super) fn on_peer_up(&mut self, name: NodeId, epoch: Epoch) {
        match self.peers.get_mut(&name) {
            Some(peer) if peer.epoch > epoch && !on(Mutation::OldEpochBelieved) => return,
            Some(peer) if peer.epoch == epoch && peer.live => return,
            Some(peer) if peer.epoch == epoch => {
                peer.live = true;
                if let Some(profile) = peer.profile.clone() {
                    self.on_profile(&name, epoch, profile);
                }
            }
            Some(peer) => {
                (peer.epoch, peer.live, peer.draining, peer.room) = (epoch, true, false, Room::default());
                peer.profile = None;
                self.quotas.on_silent(&name);
                self.env.estimates.forget_peer(&name);
                self.void_held_of(&name, epoch);
                self.forget_containers_of(&name);
            }
            None if name == self.id => return,
            None => {
                if self.peers.len() >= MOST_PEERS {
                    let idle = self.peers.iter().find(|(name, peer)| !peer.live && !self.requests.is_open_at(name));
                    let Some(idle) = idle.map(|(name, _)| name.clone()) else { return };
                    self.forget_containers_of(&idle);
                    self.peers.remove(&idle);
                    self.requests.forget_peer(&idle);
                    self.env.estimates.forget_peer(&idle);
                }
                self.peers.insert(name.clone(), Peer { epoch, live: true, ..Peer::default() });
            }
        }
        self.note(Event::PeerUp { peer: name, epoch });
    }

    /// Gossip's verdict ends no lease: a lease expires, or its next run fails.
    pub(super) fn on_peer_down(&mut self, name: &NodeId, epoch: Epoch) {
        let Some(peer) = self.peers.get_mut(name).filter(|peer| peer.epoch == epoch && peer.live) else { return };
        peer.live = false;
        self.forget_containers_of(name);
        self.note(Event::PeerDown { peer: name.clone(), epoch });
        if self.quotas.on_silent(name) {
            self.record(|_| Fact::Suspects { peer: name.clone(), epoch });
            self.members_changed();
        }
        self.actions.with_queue(|_| true).iter().for_each(|action| self.touch(action));
    }

    pub(super) fn on_peer_left(&mut self, name: &NodeId, epoch: Option<Epoch>, for_good: bool) {
        let known = self.peers.get(name).filter(|peer| peer.live).map(|peer| peer.epoch);
        if known.is_none() || known == epoch {
            self.quotas.on_left(name, for_good);
            known.into_iter().for_each(|epoch| self.on_peer_down(name, epoch));
            self.members_changed();
        }
    }

    pub(super) fn on_peer_facts(&mut self, name: &NodeId, epoch: Epoch, draining: bool, room: Room) {
        let Some(peer) = self.peers.get_mut(name).filter(|peer| peer.epoch == epoch) else { return };
        let before = std::mem::replace(&mut peer.room, room);
        if std::mem::replace(&mut peer.draining, draining) != draining {
            self.members_changed();
        }
        if draining || self.backlog.is_idle() {
            return;
        }
        let fits_now = |needed_mb| before.fit(needed_mb) <= Fit::Busy && room.fit(needed_mb) > before.fit(needed_mb);
        for action in self.actions.with_queue(|action| fits_now(action.spec.memory_mb)) {
            self.end_backoff(&action, name);
            self.touch(&action);
        }
    }

    pub(super) fn on_list(&mut self, name: &NodeId, epoch: Epoch, page: usize, hashes: Arc<[ActionHash]>) {
        let Some(peer) = self.peers.get_mut(name).filter(|peer| peer.epoch == epoch) else { return };
        if page >= LIST_PAGES || hashes.len() > PAGE_ACTIONS || hashes.iter().any(|hash| hash.page() != page) {
            return;
        }
        let before = if hashes.is_empty() { peer.pages.remove(&page) } else { peer.pages.insert(page, hashes.clone()) };
        let before = before.unwrap_or_default();
        before.iter().filter(|hash| !hashes.contains(hash)).for_each(|hash| self.forget_listed(name, *hash));
        for hash in hashes.iter().filter(|hash| !before.contains(hash)) {
            let listers = self.listed.entry(*hash).or_default();
            if !listers.contains(name) {
                listers.push(name.clone());
            }
            self.forget_eviction(*hash);
            if let Some(action) = self.peer_copies_changed(*hash) {
                self.end_backoff(&action, name);
                self.touch(&action);
            }
        }
    }

    /// Returns the action, if it is in use here.
    fn peer_copies_changed(&mut self, hash: ActionHash) -> Option<ActionId> {
        let action = self.actions.with_hash(hash)?.spec.action.clone();
        self.copies_changed(&action);
        Some(action)
    }

    pub(super) fn on_advert(&mut self, name: NodeId, epoch: Epoch, slot: usize, hash: ActionHash, advert: Advert) {
        if on(Mutation::RevivedByGossip) {
            self.revive(hash);
        }
        let current = self.peers.get_mut(&name).filter(|peer| peer.epoch == epoch || on(Mutation::OldEpochBelieved));
        let Some(peer) = current.filter(|_| slot < self.env.cfg.adverts_per_peer) else { return };
        let replaced = if advert.is_empty() { peer.slots.remove(&slot) } else { peer.slots.insert(slot, hash) };
        // Gossip skips values, and an action may have moved: it is gone only when no slot has it.
        if let Some(gone) = replaced.filter(|old| !peer.slots.values().any(|hash| hash == old)) {
            self.forget_advert(&name, gone);
        }
        if advert.is_empty() {
            return;
        }
        self.record(|_| Fact::AdvertTaken { peer: name.clone(), epoch });
        let before = self.adverts.entry(hash).or_default().insert(name.clone(), advert);
        let had_copy = before.is_some_and(|before| before.has_copy());
        if advert.has_copy() && !had_copy {
            self.forget_eviction(hash);
        }
        let Some(action) = self.actions.with_hash(hash).map(|action| action.spec.action.clone()) else { return };
        let Some(state) = self.actions.get_mut(&action) else { return };
        state.lead.take_if(|lead| lead.owner == name && advert.has_copy());
        let has_backlog = !state.queue.is_empty();
        if advert.has_copy() != had_copy {
            self.copies_changed(&action);
        }
        if advert.free_bucket > 0 || advert.paused > 0 {
            self.end_backoff(&action, &name);
        }
        if has_backlog {
            self.touch(&action);
        }
    }

    /// Whether a container counts as the mesh's last copy: it is the oldest here, and this node comes first in
    /// rendezvous order among those that advertise one.
    pub(super) fn is_last_copy(&self, number: u64) -> bool {
        let Some(container) = self.pool.get(number) else { return false };
        let Some(action) = self.actions.get(&container.action) else { return true };
        let is_copy = |c: &Container| c.revision == container.revision && c.state().is_copy();
        let oldest = action.containers.iter().find(|n| self.pool.get(**n).is_some_and(is_copy));
        let hash = ActionHash::of(&container.action, &container.revision);
        let own = (hash.weight(&self.id), &self.id);
        let mut others = self.gossiped_owners(hash).filter(|(peer, advert)| advert.has_copy() && self.is_serving(peer));
        oldest.is_none_or(|oldest| *oldest == number)
            && others.all(|(peer, _)| (hash.weight(peer), peer) < own && !on(Mutation::AllAreSpare))
    }

    fn forget_containers_of(&mut self, name: &NodeId) {
        self.notices.retain(|_, start| start.notice.from != *name);
        let slots = self.peers.get_mut(name).map(|peer| std::mem::take(&mut peer.slots)).unwrap_or_default();
        slots.into_values().for_each(|hash| self.forget_advert(name, hash));
        let pages = self.peers.get_mut(name).map(|peer| std::mem::take(&mut peer.pages)).unwrap_or_default();
        pages.values().flat_map(|page| page.iter()).for_each(|hash| self.forget_listed(name, *hash));
    }

    fn forget_listed(&mut self, name: &NodeId, hash: ActionHash) {
        let Some(listers) = self.listed.get_mut(&hash) else { return };
        listers.retain(|lister| lister != name);
        if listers.is_empty() {
            self.listed.remove(&hash);
        }
        self.peer_copies_changed(hash);
    }

    fn forget_advert(&mut self, name: &NodeId, hash: ActionHash) {
        let Some(adverts) = self.adverts.get_mut(&hash) else { return };
        adverts.remove(name);
        if adverts.is_empty() {
            self.adverts.remove(&hash);
        }
        self.peer_copies_changed(hash);
    }

    /// A bug on purpose.
    fn revive(&mut self, hash: ActionHash) {
        let own = self.actions.with_hash(hash).into_iter().flat_map(|a| a.containers.iter().copied());
        let leaving = own.filter(|n| self.pool.get(*n).is_some_and(|c| c.state() == Lifecycle::Removing));
        for number in leaving.collect::<Vec<_>>() {
            self.moved(number, Lifecycle::Warm);
        }
    }
}
