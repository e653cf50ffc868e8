//! What gossip says of the peers: who lives, their room and labels, and which actions have containers there. State of
//! an older epoch never replaces that of a newer one.
//!
//! The indexes are too large to check after each step, so a debug build checks each entry that changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::aside::Aside;
use crate::config::{Config, MOST_PEERS};
use crate::gossiped::{LIST_PAGES, PAGE_ACTIONS};
use crate::ids::{ActionHash, Epoch, NodeId};
use crate::mutations::{Mutation, on};
use crate::output::{Advert, Room};
use crate::placement::Profile;
use crate::time::Time;

/// What is assumed of a listed action. The owner resumes its container only if no warm one is idle.
const LISTED: Advert = Advert { warm: 0, paused: 1, starting: 0, free_bucket: 0, ..Advert::EMPTY };

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct PeerView {
    peers: BTreeMap<NodeId, Peer>,
    /// The content of the peers' advert slots, by action.
    adverts: BTreeMap<ActionHash, BTreeMap<NodeId, Advert>>,
    /// Index of the peers' lists.
    listed: BTreeMap<ActionHash, Vec<NodeId>>,
    /// Some peer has or had a dedicated share.
    knows_dedicated: bool,
}

/// Only [`PeerView`] changes a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Peer {
    pub(crate) epoch: Epoch,
    /// Gossip shows it.
    pub(crate) is_heard: bool,
    /// It is heard, and this node has a route to it.
    pub(crate) live: bool,
    pub(crate) draining: bool,
    pub(crate) room: Room,
    pub(crate) profile: Option<Arc<Profile>>,
    /// When it was last known to be starved. Such a node falls silent again and again.
    pub(crate) starved_at: Aside<Option<Time>>,
    /// The action in each of its advert slots.
    slots: BTreeMap<usize, ActionHash>,
    /// The pages of its list that are not empty.
    pages: BTreeMap<usize, Arc<[ActionHash]>>,
}

/// How a peer has come up.
pub(crate) enum Up {
    New,
    /// In the epoch that was taken for dead.
    Back,
    Restarted,
}

/// What an advert has replaced.
pub(crate) struct Replaced {
    /// The action that the peer no longer advertises.
    pub(crate) gone: Option<ActionHash>,
    /// The peer's last advert of the same action showed a copy.
    pub(crate) had_copy: bool,
}

impl Peer {
    /// Assumed until its profile says otherwise.
    pub(crate) fn takes_offers(&self) -> bool {
        self.profile.as_ref().is_none_or(|profile| profile.takes_offers)
    }
}

impl PeerView {
    pub(crate) fn get(&self, name: &NodeId) -> Option<&Peer> {
        self.peers.get(name)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&NodeId, &Peer)> {
        self.peers.iter()
    }

    pub(crate) fn live(&self) -> impl Iterator<Item = (&NodeId, &Peer)> {
        self.iter().filter(|(_, peer)| peer.live)
    }

    pub(crate) fn heard(&self) -> Vec<NodeId> {
        self.iter().filter(|(_, peer)| peer.is_heard).map(|(name, _)| name.clone()).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    /// Whether another peer has to be removed before this one can come up.
    pub(crate) fn is_full_for(&self, name: &NodeId) -> bool {
        self.peers.len() >= MOST_PEERS && !self.peers.contains_key(name)
    }

    pub(crate) fn knows_dedicated(&self) -> bool {
        self.knows_dedicated
    }

    /// The peers whose adverts or lists name the action.
    pub(crate) fn owners(&self, hash: ActionHash) -> impl Iterator<Item = (&NodeId, Advert)> {
        let adverts = self.adverts.get(&hash);
        let listers = self.listed.get(&hash).into_iter().flatten();
        let only_listed = listers.filter(move |peer| adverts.is_none_or(|adverts| !adverts.contains_key(peer)));
        adverts
            .into_iter()
            .flatten()
            .map(|(peer, advert)| (peer, *advert))
            .chain(only_listed.map(|peer| (peer, LISTED)))
    }

    pub(crate) fn is_serving(&self, name: &NodeId) -> bool {
        self.peers.get(name).is_some_and(|peer| peer.live && !peer.draining)
    }

    pub(crate) fn serving(&self) -> impl Iterator<Item = (&NodeId, &Peer)> {
        self.peers.iter().filter(|(_, peer)| peer.live && !peer.draining)
    }

    pub(crate) fn is_live(&self, peer: &NodeId) -> bool {
        self.peers.get(peer).is_some_and(|peer| peer.live)
    }

    pub(crate) fn is_heard(&self, peer: &NodeId, epoch: Epoch) -> bool {
        self.peers.get(peer).is_some_and(|peer| peer.is_heard && peer.epoch == epoch)
    }

    pub(crate) fn advert(&self, name: &NodeId, hash: ActionHash) -> Option<Advert> {
        self.adverts.get(&hash)?.get(name).copied()
    }

    pub(crate) fn adverts_of(&self, name: &NodeId) -> impl Iterator<Item = (ActionHash, Advert)> {
        self.adverts.iter().filter_map(move |(hash, adverts)| Some((*hash, *adverts.get(name)?)))
    }

    pub fn advert_count(&self) -> usize {
        self.adverts.values().map(BTreeMap::len).sum()
    }

    /// A page of a peer's list as this node has it.
    pub fn page(&self, name: &NodeId, page: usize) -> &[ActionHash] {
        self.get(name).and_then(|peer| peer.pages.get(&page)).map_or(&[], |hashes| hashes)
    }

    #[cfg(test)]
    pub(crate) fn has_lists(&self) -> bool {
        !self.listed.is_empty()
    }

    /// Returns `None` if that is no news, or there is no room for the peer.
    pub(crate) fn on_up(&mut self, name: &NodeId, epoch: Epoch) -> Option<Up> {
        if self.is_full_for(name) {
            return None;
        }
        match self.peers.get_mut(name) {
            Some(peer) if peer.epoch > epoch && !on(Mutation::OldEpochBelieved) => None,
            Some(peer) if peer.epoch == epoch && peer.is_heard => None,
            Some(peer) if peer.epoch == epoch => {
                (peer.is_heard, peer.live) = (true, true);
                Some(Up::Back)
            }
            Some(peer) => {
                (peer.epoch, peer.is_heard, peer.live) = (epoch, true, true);
                (peer.draining, peer.room) = (false, Room::default());
                peer.profile = None;
                Some(Up::Restarted)
            }
            None => {
                self.peers.insert(name.clone(), Peer { epoch, is_heard: true, live: true, ..Peer::default() });
                Some(Up::New)
            }
        }
    }

    /// Returns whether that is news.
    pub(crate) fn on_down(&mut self, name: &NodeId, epoch: Epoch) -> bool {
        let Some(peer) = self.in_epoch(name, epoch) else { return false };
        peer.live = false;
        std::mem::take(&mut peer.is_heard)
    }

    pub(crate) fn note_starved(&mut self, name: &NodeId, now: Time) {
        if let Some(peer) = self.peers.get_mut(name) {
            peer.starved_at.0 = Some(now);
        }
    }

    pub(crate) fn set_reached(&mut self, name: &NodeId, is_reached: bool) {
        if let Some(peer) = self.peers.get_mut(name) {
            peer.live = peer.is_heard && is_reached;
        }
    }

    /// Returns the facts before.
    pub(crate) fn on_facts(&mut self, name: &NodeId, epoch: Epoch, draining: bool, room: Room) -> Option<(bool, Room)> {
        let peer = self.in_epoch(name, epoch)?;
        Some((std::mem::replace(&mut peer.draining, draining), std::mem::replace(&mut peer.room, room)))
    }

    /// Returns whether it is the profile of a peer that is heard.
    pub(crate) fn on_profile(&mut self, name: &NodeId, epoch: Epoch, profile: Arc<Profile>) -> bool {
        let Some(peer) = self.peers.get_mut(name).filter(|peer| peer.epoch == epoch) else { return false };
        self.knows_dedicated |= profile.dedication.is_some();
        peer.profile = Some(profile);
        peer.is_heard
    }

    /// Replaces a page of a peer's list, if it is valid. Returns the actions that have left it, and those that are new.
    pub(crate) fn on_page(
        &mut self,
        name: &NodeId,
        epoch: Epoch,
        page: usize,
        hashes: Arc<[ActionHash]>,
    ) -> Option<(Vec<ActionHash>, Vec<ActionHash>)> {
        let peer = self.in_epoch(name, epoch)?;
        if page >= LIST_PAGES || hashes.len() > PAGE_ACTIONS || hashes.iter().any(|hash| hash.page() != page) {
            return None;
        }
        let before = if hashes.is_empty() { peer.pages.remove(&page) } else { peer.pages.insert(page, hashes.clone()) };
        let before = before.unwrap_or_default();
        let gone: Vec<_> = before.iter().copied().filter(|hash| !hashes.contains(hash)).collect();
        let new: Vec<_> = hashes.iter().copied().filter(|hash| !before.contains(hash)).collect();
        gone.iter().for_each(|hash| self.drop_listed(name, *hash));
        for hash in &new {
            let listers = self.listed.entry(*hash).or_default();
            if !listers.contains(name) {
                listers.push(name.clone());
            }
            debug_assert!(self.is_indexed(name, *hash));
        }
        Some((gone, new))
    }

    /// Fills one of a peer's advert slots, or frees it with an empty advert. Returns `None` if the advert is ignored.
    pub(crate) fn on_advert(
        &mut self,
        name: &NodeId,
        epoch: Epoch,
        slot: usize,
        hash: ActionHash,
        advert: Advert,
        cfg: &Config,
    ) -> Option<Replaced> {
        let current = self.peers.get_mut(name).filter(|peer| peer.epoch == epoch || on(Mutation::OldEpochBelieved));
        let peer = current.filter(|_| slot < cfg.adverts_per_peer)?;
        let replaced = if advert.is_empty() { peer.slots.remove(&slot) } else { peer.slots.insert(slot, hash) };
        // Gossip skips values, and an action may have moved: it is gone only when no slot has it.
        let gone = replaced.filter(|old| !peer.slots.values().any(|hash| hash == old));
        gone.into_iter().for_each(|gone| self.drop_advert(name, gone));
        let before =
            if advert.is_empty() { None } else { self.adverts.entry(hash).or_default().insert(name.clone(), advert) };
        debug_assert!(self.is_indexed(name, hash));
        Some(Replaced { gone, had_copy: before.is_some_and(|before| before.has_copy()) })
    }

    /// Returns the actions that the peer advertised.
    pub(crate) fn forget_adverts(&mut self, name: &NodeId) -> Vec<ActionHash> {
        let slots = self.peers.get_mut(name).map(|peer| std::mem::take(&mut peer.slots)).unwrap_or_default();
        slots.values().for_each(|hash| self.drop_advert(name, *hash));
        slots.into_values().collect()
    }

    /// Returns the actions that the peer listed.
    pub(crate) fn forget_list(&mut self, name: &NodeId) -> Vec<ActionHash> {
        let pages = self.peers.get_mut(name).map(|peer| std::mem::take(&mut peer.pages)).unwrap_or_default();
        let hashes: Vec<_> = pages.values().flat_map(|page| page.iter().copied()).collect();
        hashes.iter().for_each(|hash| self.drop_listed(name, *hash));
        hashes
    }

    pub(crate) fn remove(&mut self, name: &NodeId) {
        self.forget_adverts(name);
        self.forget_list(name);
        self.peers.remove(name);
    }

    fn in_epoch(&mut self, name: &NodeId, epoch: Epoch) -> Option<&mut Peer> {
        self.peers.get_mut(name).filter(|peer| peer.epoch == epoch)
    }

    fn drop_listed(&mut self, name: &NodeId, hash: ActionHash) {
        let Some(listers) = self.listed.get_mut(&hash) else { return };
        listers.retain(|lister| lister != name);
        if listers.is_empty() {
            self.listed.remove(&hash);
        }
        debug_assert!(self.is_indexed(name, hash));
    }

    fn drop_advert(&mut self, name: &NodeId, hash: ActionHash) {
        let Some(adverts) = self.adverts.get_mut(&hash) else { return };
        adverts.remove(name);
        if adverts.is_empty() {
            self.adverts.remove(&hash);
        }
        debug_assert!(self.is_indexed(name, hash));
    }

    /// Whether both indexes say of the action what the peer's slots and pages say.
    fn is_indexed(&self, name: &NodeId, hash: ActionHash) -> bool {
        let has_slot = self.get(name).is_some_and(|peer| peer.slots.values().any(|own| *own == hash));
        let is_listed = self.listed.get(&hash).is_some_and(|listers| listers.contains(name));
        has_slot == self.advert(name, hash).is_some() && is_listed == self.page(name, hash.page()).contains(&hash)
    }

    /// The adverts that this node has of a peer; none unless it takes that epoch for live.
    pub fn view_of(&self, name: &NodeId, epoch: Epoch) -> Option<impl Iterator<Item = (ActionHash, Advert)>> {
        self.is_heard(name, epoch).then(|| self.adverts_of(name))
    }

    pub fn live_count(&self) -> usize {
        self.live().count()
    }
}
