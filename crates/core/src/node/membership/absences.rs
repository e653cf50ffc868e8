//! Requests to a service wait for a peer whose agent has just gone, where no other node would serve them as well.
//!
//! | the agent | these requests wait |
//! | --- | --- |
//! | stops | those that no other node may run |
//! | falls silent | those too that have a session in one of its containers |
//! | restarts | those too for which another node would have to start a container |
//!
//! A restart is quicker than its gossip. So an agent that fails to answer counts as restarting, for as long as news takes.

use std::collections::BTreeSet;

use crate::gossiped::LIST_PAGES;
use crate::ids::{ActionHash, Epoch, NodeId};
use crate::node::{Action, Node};
use crate::output::Denial;
use crate::parts::absences::{Absence, Exit};
use crate::parts::requests::OutReserve;
use crate::time::{Micros, SECOND, Time};

/// How long an agent may take to come back.
const RETURN_US: Micros = 10 * SECOND;
/// How long one that has announced its end may take to go.
const DRAIN_US: Micros = 30 * SECOND;

impl Node {
    pub(in crate::node) fn on_peer_goes(&mut self, name: &NodeId, epoch: Epoch, restarts: bool) {
        let is_told =
            |absence: &Absence| absence.epoch == epoch && matches!(absence.exit, Exit::Stop | Exit::Restart(_));
        if self.absence(name).is_some_and(is_told) || !self.peers.is_heard(name, epoch) {
            return;
        }
        let exit = if restarts { Exit::Restart(self.actions_at(name)) } else { Exit::Stop };
        self.begin_absence(name, exit, self.now + DRAIN_US + RETURN_US);
    }

    /// A peer has denied a Reserve, or (`None`) has not answered it.
    pub(in crate::node) fn note_refusal(&mut self, reserve: &OutReserve, denial: Option<Denial>) {
        let (name, epoch) = (&reserve.send.to, reserve.send.owner_epoch);
        match denial {
            Some(Denial::Restarting) => self.on_peer_goes(name, epoch, true),
            None | Some(Denial::WrongEpoch) if self.peers.is_heard(name, epoch) => {
                // A lost host fails to answer again and again, until it counts as down.
                let last = self.env.absences.get(name, self.now - RETURN_US);
                if last.is_none_or(|absence| absence.epoch != epoch) {
                    let exit = Exit::Untold(self.actions_at(name));
                    self.begin_absence(name, exit, reserve.sent_at + self.cfg().news_within_us());
                }
            }
            _ => {}
        }
    }

    /// A peer that was live no longer is.
    pub(in crate::node) fn note_peer_lost(&mut self, name: &NodeId) {
        if self.absence(name).is_some_and(|absence| !matches!(absence.exit, Exit::Untold(_))) {
            self.env.absences.set_end(name, self.now, self.now + RETURN_US);
        } else if !self.peers.get(name).is_some_and(|peer| peer.draining) {
            self.begin_absence(name, Exit::Silent, self.now + RETURN_US);
        }
    }

    /// Its profile and its adverts are still on their way.
    pub(in crate::node) fn note_peer_restarted(&mut self, name: &NodeId, epoch: Epoch) {
        let until = self.now + self.cfg().news_within_us();
        match self.absence(name) {
            Some(_) => self.env.absences.set_end(name, self.now, until),
            None => self.begin_absence(name, Exit::Untold(self.actions_at(name)), until),
        }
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

    fn absence(&self, name: &NodeId) -> Option<&Absence> {
        self.env.absences.get(name, self.now)
    }

    /// The actions of which the peer has a container, as far as this node knows.
    fn actions_at(&self, name: &NodeId) -> BTreeSet<ActionHash> {
        let advertised = self.peers.adverts_of(name).map(|(hash, _)| hash);
        let listed = (0..LIST_PAGES).flat_map(|page| self.peers.page(name, page)).copied();
        let is_led = |action: &&Action| action.lead.as_ref().is_some_and(|lead| lead.owner == *name);
        let led = self.actions.values().filter(is_led).map(|action| action.hash);
        // It may go again before its adverts have come.
        let before = self.absence(name).and_then(|absence| absence.exit.kept()).into_iter().flatten().copied();
        advertised.chain(listed).chain(led).chain(before).collect()
    }

    fn begin_absence(&mut self, name: &NodeId, exit: Exit, until: Time) {
        let Some(peer) = self.peers.get(name) else { return };
        let profile = peer.profile.clone().or_else(|| self.absence(name)?.profile.clone());
        let absence = Absence { exit, epoch: peer.epoch, profile, until };
        self.env.absences.begin(name, absence, self.now);
    }
}
