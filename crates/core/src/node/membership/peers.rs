//! What follows from news of peers for own leases, containers and queues. Gossip is taken as a hint.

use std::sync::Arc;

use crate::container::Lifecycle;
use crate::history::Fact;
use crate::ids::{ActionHash, ActionId, Epoch, NodeId};
use crate::mutations::{Mutation, on};
use crate::node::Node;
use crate::node::placement::home::is_first_start_spare;
use crate::output::{Advert, Event, Fit, LocalData, Room};
use crate::parts::peer_view::{Replaced, Up};

impl Node {
    pub(in crate::node) fn on_peer_up(&mut self, name: NodeId, epoch: Epoch) {
        if name == self.id {
            return;
        }
        if self.peers.is_full_for(&name) {
            let idle = self.peers.iter().find(|(name, peer)| !peer.is_heard && !self.requests.is_open_at(name));
            let Some(idle) = idle.map(|(name, _)| name.clone()) else { return };
            self.forget_containers_of(&idle);
            self.peers.remove(&idle);
            self.requests.forget_peer(&idle);
            self.env.estimates.forget_peer(&idle);
        }
        let Some(up) = self.peers.on_up(&name, epoch) else { return };
        self.change_fitness(|fitness| fitness.forget(&name));
        match up {
            Up::New => {}
            Up::Back => {
                self.env.absences.end(&name, self.now);
                if let Some(profile) = self.peers.get(&name).and_then(|peer| peer.profile.clone()) {
                    self.on_profile(&name, epoch, profile);
                }
            }
            Up::Restarted => {
                self.quotas.on_silent(&name);
                self.env.estimates.forget_peer(&name);
                self.holder().void_earlier(&name, epoch);
                self.env.absences.note_restart(&name, &self.peers, &self.actions, self.now, &self.env.cfg);
                for action in Vec::from_iter(self.actions.keys().cloned()) {
                    if self.backlog.follow_restart(&action, &name, epoch, &mut self.actions) {
                        self.touch(&action);
                    }
                }
                self.forget_containers_of(&name);
            }
        }
        self.note(Event::PeerUp { peer: name, epoch });
    }

    /// Gossip's verdict ends no lease: a lease expires, or its next run fails.
    pub(in crate::node) fn on_peer_down(&mut self, name: &NodeId, epoch: Epoch) {
        let was_live = self.peers.is_live(name);
        if !self.peers.on_down(name, epoch) {
            return;
        }
        if was_live {
            self.env.absences.note_loss(name, &self.peers, self.now);
        }
        self.forget_containers_of(name);
        self.env.prices.on_peer_down(name, &self.id, &self.peers, &mut self.env.effects);
        self.note(Event::PeerDown { peer: name.clone(), epoch });
        if self.quotas.on_silent(name) {
            self.record(|_| Fact::Suspects { peer: name.clone(), epoch });
            self.members_changed();
        }
        self.change_fitness(|fitness| fitness.forget(name));
        self.actions.with_queue(|_| true).iter().for_each(|action| self.touch(action));
    }

    pub(in crate::node) fn on_peer_left(&mut self, name: &NodeId, epoch: Option<Epoch>, for_good: bool) {
        let known = self.peers.get(name).filter(|peer| peer.is_heard).map(|peer| peer.epoch);
        if known.is_none() || known == epoch {
            self.quotas.on_left(name, for_good);
            if let Some(epoch) = known {
                // An ejected peer has announced no stop.
                self.env.absences.on_peer_goes(name, epoch, false, &self.peers, &self.actions, self.now);
                self.on_peer_down(name, epoch);
            }
            if for_good {
                self.env.absences.end(name, self.now);
            }
            self.members_changed();
        }
    }

    pub(in crate::node) fn on_peer_facts(&mut self, name: &NodeId, epoch: Epoch, draining: bool, room: Room) {
        let Some((was_draining, before)) = self.peers.on_facts(name, epoch, draining, room) else { return };
        if was_draining != draining {
            self.members_changed();
        }
        if room.ready_mb > before.ready_mb {
            self.arm_offers();
        }
        if draining || self.backlog.is_idle() {
            return;
        }
        let fits_now = |needed_mb| before.fit(needed_mb) <= Fit::Busy && room.fit(needed_mb) > before.fit(needed_mb);
        for action in self.actions.with_queue(|action| fits_now(action.spec.memory_mb)) {
            self.actions.change(&action, |it| it.end_backoff(name, &mut self.backlog));
            self.touch(&action);
        }
    }

    pub(in crate::node) fn on_list(&mut self, name: &NodeId, epoch: Epoch, page: usize, hashes: Arc<[ActionHash]>) {
        let Some((gone, new)) = self.peers.on_page(name, epoch, page, hashes) else { return };
        for hash in gone {
            self.peer_copies_changed(hash);
        }
        for hash in new {
            self.env.evictions.forget(hash);
            if let Some(action) = self.peer_copies_changed(hash) {
                self.actions.change(&action, |it| it.end_backoff(name, &mut self.backlog));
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

    pub(in crate::node) fn on_advert(
        &mut self,
        name: NodeId,
        epoch: Epoch,
        slot: usize,
        hash: ActionHash,
        advert: Advert,
    ) {
        if on(Mutation::RevivedByGossip) {
            self.revive(hash);
        }
        let is_first = self.peers.owners(hash).next().is_none();
        let replaced = self.peers.on_advert(&name, epoch, slot, hash, advert, &self.env.cfg);
        let Some(Replaced { gone, had_copy }) = replaced else { return };
        if let Some(gone) = gone {
            self.peer_copies_changed(gone);
        }
        if advert.is_empty() {
            return;
        }
        self.record(|_| Fact::AdvertTaken { peer: name.clone(), epoch });
        if advert.has_copy() && !had_copy {
            self.env.evictions.forget(hash);
        }
        let Some(action) = self.actions.with_hash(hash).map(|action| action.spec.action.clone()) else { return };
        let Some(state) = self.actions.get_mut(&action) else { return };
        state.lead.take_if(|lead| lead.owner == name && advert.has_copy());
        let has_backlog = !state.queue.is_empty();
        if advert.has_copy() != had_copy {
            self.copies_changed(&action);
        }
        if advert.local_data != LocalData::None {
            self.retire_duplicates(&action);
        }
        if advert.free_bucket > 0 || advert.paused > 0 {
            self.actions.change(&action, |it| it.end_backoff(&name, &mut self.backlog));
        }
        if has_backlog {
            if is_first && self.actions.get(&action).is_some_and(|it| is_first_start_spare(it, self.copies())) {
                self.drop_claims_of(&action);
            }
            self.touch(&action);
        }
    }

    fn forget_containers_of(&mut self, name: &NodeId) {
        self.notices.forget_peer(name);
        for hash in self.peers.forget_adverts(name) {
            self.peer_copies_changed(hash);
        }
        for hash in self.peers.forget_list(name) {
            self.peer_copies_changed(hash);
        }
    }

    /// The planted bug `RevivedByGossip`: an advert brings back containers that are being removed.
    fn revive(&mut self, hash: ActionHash) {
        let own = self.actions.with_hash(hash).into_iter().flat_map(|a| a.containers.iter().copied());
        let leaving = own.filter(|n| self.pool.get(*n).is_some_and(|c| c.state() == Lifecycle::Removing));
        for number in leaving.collect::<Vec<_>>() {
            self.moved(number, Lifecycle::Warm);
        }
    }
}
