//! Requests to a service wait for a peer whose agent has just gone, where no other node would serve them as well.
//!
//! | the agent | these requests wait |
//! | --- | --- |
//! | stops | those that no other node may run |
//! | falls silent | those too that have a session in one of its containers |
//! | restarts | those too for which another node would have to start a container |

use std::collections::BTreeSet;

use crate::gossiped::LIST_PAGES;
use crate::ids::{Epoch, NodeId};
use crate::node::{Action, Node};
use crate::parts::absences::{Absence, Exit};
use crate::time::{Micros, SECOND};

/// How long an agent may take to come back.
const RETURN_US: Micros = 10 * SECOND;
/// How long one that has announced its end may take to go.
const DRAIN_US: Micros = 30 * SECOND;

impl Node {
    pub(in crate::node) fn on_peer_goes(&mut self, name: &NodeId, epoch: Epoch, restarts: bool) {
        let is_known = self.absence(name).is_some_and(|absence| absence.epoch == epoch && absence.exit != Exit::Silent);
        if is_known || !self.peers.is_heard(name, epoch) {
            return;
        }
        let listed = (0..LIST_PAGES).flat_map(|page| self.peers.page(name, page)).copied();
        let mut actions = BTreeSet::from_iter(self.peers.adverts_of(name).map(|(hash, _)| hash).chain(listed));
        // It may go again before its adverts have come.
        if let Some(Absence { exit: Exit::Restart(before), .. }) = self.absence(name) {
            actions.extend(before);
        }
        let exit = if restarts { Exit::Restart(actions) } else { Exit::Stop };
        self.begin_absence(name, exit, DRAIN_US + RETURN_US);
    }

    /// A peer that was live no longer is.
    pub(in crate::node) fn note_peer_lost(&mut self, name: &NodeId) {
        if self.absence(name).is_some() {
            self.env.absences.set_end(name, self.now, self.now + RETURN_US);
        } else if !self.peers.get(name).is_some_and(|peer| peer.draining) {
            self.begin_absence(name, Exit::Silent, RETURN_US);
        }
    }

    /// Its profile and its adverts are still on their way.
    pub(in crate::node) fn note_peer_restarted(&mut self, name: &NodeId, epoch: Epoch) {
        self.env.absences.set_end(name, self.now, self.now + self.cfg().news_within_us());
        for action in Vec::from_iter(self.actions.keys().cloned()) {
            if self.backlog.follow_restart(&action, name, epoch, &mut self.actions) {
                self.touch(&action);
            }
        }
    }

    pub(in crate::node) fn end_absence(&mut self, name: &NodeId) {
        self.env.absences.set_end(name, self.now, self.now);
    }

    /// Whether the peer's containers may be waiting for its next agent.
    pub(in crate::node) fn may_adopt(&self, name: &NodeId) -> bool {
        self.absence(name).is_some_and(|absence| absence.exit != Exit::Stop)
    }

    /// Whether an absent peer could run the service.
    pub(in crate::node) fn awaits_host(&self, action: &Action) -> bool {
        let fits = |absence: &Absence| absence.profile.as_ref().is_some_and(|it| it.fits(self.wishes(&action.spec)));
        action.spec.constraints.is_service && self.env.absences.all(self.now).any(fits)
    }

    /// Whether a peer that restarts has a container of the service.
    pub(in crate::node) fn awaits_container(&self, action: &Action) -> bool {
        let has_it = |absence: &Absence| matches!(&absence.exit, Exit::Restart(all) if all.contains(&action.hash));
        action.spec.constraints.is_service && self.env.absences.all(self.now).any(has_it)
    }

    fn absence(&self, name: &NodeId) -> Option<&Absence> {
        self.env.absences.get(name, self.now)
    }

    fn begin_absence(&mut self, name: &NodeId, exit: Exit, for_us: Micros) {
        let Some(peer) = self.peers.get(name) else { return };
        let profile = peer.profile.clone().or_else(|| self.absence(name)?.profile.clone());
        let absence = Absence { exit, epoch: peer.epoch, profile, until: self.now + for_us };
        self.env.absences.begin(name, absence, self.now);
    }
}
