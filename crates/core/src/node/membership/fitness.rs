//! Which roles follow the verdicts of [`crate::fitness`]. They are hints, and replace no vote and no permit's expiry.

use crate::fitness::{Ailment, Fitness, Heard, Route};
use crate::history::Fact;
use crate::ids::{ActionId, NodeId, RequestId};
use crate::node::Node;
use crate::node::leases::reserve::Ask;
use crate::output::{Denial, Output};
use crate::parts::requests::OutRequest;

impl Node {
    pub(in crate::node) fn handle_period(&mut self) {
        let doubted = self.fitness.doubted();
        for (peer, ailments) in &self.fitness.verdicts().ailments {
            if ailments.contains(&Ailment::Starved) {
                self.peers.note_starved(peer, self.now);
            }
        }
        let (probes, checks) = self.fitness.begin_period(Heard { own: &self.id, peers: &self.peers.heard() });
        for probe in probes {
            if let Some(epoch) = self.peers.get(&probe.to).map(|peer| peer.epoch) {
                let is_large = doubted.contains(&probe.to);
                self.emit(Output::SendProbe { probe, epoch, is_large });
            }
        }
        checks.into_iter().for_each(|check| self.emit(Output::Check(check)));
        self.check_services();
        self.review_failed_starts();
        self.review_work();
        self.review_workers();
        self.review_revivals();
        self.review_spread();
        self.follow_fitness();
    }

    /// The link has broken under a request to a service. The next ones go to another container, which may have to start.
    pub(in crate::node) fn on_link_broken(&mut self, request: &RequestId) {
        let Some(OutRequest::Run(run)) = self.requests.get(request.number) else {
            return;
        };
        let owner = run.send.to.clone();
        let name = run.send.action.clone();
        let until = self.now + self.cfg().news_within_us();
        let asks = [Ask::FreeSlot, Ask::Wait, Ask::Start];
        self.actions.change(&name, |action| action.backoff.extend(asks.map(|ask| ((owner.clone(), ask), until))));
        let held = self.actions.get(&name).into_iter().flat_map(|action| action.held.iter());
        for key in Vec::from_iter(held.filter(|key| key.owner == owner).cloned()) {
            self.holder().release(&owner, key.fence);
        }
    }

    pub(in crate::node) fn change_fitness(&mut self, change: impl FnOnce(&mut Fitness)) {
        change(&mut self.fitness);
        self.follow_fitness();
    }

    pub(in crate::node) fn follow_fitness(&mut self) {
        if self.fitness.is_calm() {
            return;
        }
        let Some(before) = self.fitness.judge(Heard { own: &self.id, peers: &self.peers.heard() }) else { return };
        let now = self.verdicts().clone();
        if before.routes != now.routes {
            for peer in before.routes.keys().chain(now.routes.keys()) {
                let was_live = self.peers.is_live(peer);
                self.peers.set_reached(peer, now.routes.get(peer) != Some(&Route::None));
                if was_live && !self.peers.is_live(peer) {
                    self.env.absences.note_loss(peer, &self.peers, self.now);
                }
            }
            self.emit(Output::RoutesChanged);
        }
        before.lost.symmetric_difference(&now.lost).for_each(|peer| self.follow_loss(peer));
        self.quotas.set_aside(now.starved);
        self.members_changed();
        Vec::from_iter(self.actions.keys().cloned()).iter().for_each(|name| self.follow_verdicts(name));
    }

    fn follow_loss(&mut self, name: &NodeId) {
        let Some(epoch) = self.peers.get(name).filter(|peer| peer.is_heard && peer.profile.is_some()).map(|p| p.epoch)
        else {
            return;
        };
        if !self.verdicts().lost.contains(name) {
            self.record(|_| Fact::PeerUp { peer: name.clone(), epoch });
            self.quotas.on_live(name, epoch);
        } else if self.quotas.on_silent(name) {
            self.record(|_| Fact::Suspects { peer: name.clone(), epoch });
        }
    }

    fn follow_verdicts(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        let spec = action.spec.clone();
        let held =
            Vec::from_iter(action.held.iter().filter(|key| self.hosts().shuns_containers(&key.owner, &spec)).cloned());
        held.iter().for_each(|key| self.holder().release(&key.owner, key.fence));
        // Its permits go to nodes whose containers the mesh will use.
        if self.hosts().shuns_containers(&self.id, &spec) && self.quotas.is_limited(&spec) {
            self.revoke_all(name, |_| true);
            self.deny_all_waiting(name, Denial::NoCapacity);
        }
        self.copies_changed(name);
        self.touch(name);
    }
}
