//! A model of gossip: each node receives its peers' membership, facts and adverts after a delay.

use std::sync::Arc;

use embermesh_core::output::Advert;
use embermesh_core::time::MS;
use embermesh_core::{Epoch, Input};

use super::world::{Event, World};

/// Mean time between two exchanges of one pair.
const INTERVAL: u64 = 60 * MS;

impl World {
    pub(crate) fn pull(&mut self, to: usize, from: usize) {
        let next = INTERVAL / 2 + self.random.below(INTERVAL);
        self.after(next, Event::Pull { to, from });
        if self.is_cut(to, from) || self.hosts[to].node.is_none() {
            return;
        }
        let peer = self.hosts[from].id.clone();
        if let Some(node) = &self.hosts[from].node {
            let state = self.hosts[from].gossip_state();
            let profile = self.limited.then(|| Input::PeerProfile {
                peer: peer.clone(),
                epoch: state.epoch,
                profile: Arc::new(node.profile().clone()),
            });
            for input in self.hosts[to].receive_gossip(from, peer, state).into_iter().chain(profile) {
                self.deliver(to, input);
            }
        } else if let Some(known) = self.hosts[to].peers.get(&from) {
            self.deliver(to, Input::PeerDown { peer, epoch: known.epoch });
        }
    }

    /// Makes `observer` wrongly declare `peer` dead. The next exchange corrects that.
    pub(crate) fn suspect(&mut self, observer: usize, peer: usize) {
        if observer == peer {
            return;
        }
        let epoch = self.hosts[peer].epoch;
        let peer_id = self.hosts[peer].id.clone();
        self.hosts[observer].peers.remove(&peer);
        self.deliver(observer, Input::PeerDown { peer: peer_id, epoch });
    }

    pub(crate) fn stale_gossip(&mut self, observer: usize, peer: usize) {
        if observer == peer {
            return;
        }
        let epoch = Epoch(self.hosts[peer].epoch.0 - 1);
        let hash = self.registries[peer][0].action_hash();
        let peer = self.hosts[peer].id.clone();
        let advert = Advert { warm: 1, paused: 0, starting: 0, free_bucket: 3, ..Advert::EMPTY };
        self.deliver(observer, Input::PeerUp { peer: peer.clone(), epoch });
        self.deliver(observer, Input::AdvertReceived { peer: peer.clone(), epoch, slot: 0, hash, advert });
        self.deliver(observer, Input::PeerDown { peer, epoch });
    }
}
