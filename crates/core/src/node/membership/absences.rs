//! Requests to a service wait for a peer whose agent has just gone, where no other node would serve them as well.
//!
//! | the agent | these requests wait |
//! | --- | --- |
//! | stops | those that no other node may run |
//! | falls silent | those too that have a session in one of its containers |
//! | restarts | those too for which another node would have to start a container |
//!
//! A restart is quicker than its gossip. So an agent that fails to answer counts as restarting, for as long as news takes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::config::Config;
use crate::gossiped::LIST_PAGES;
use crate::ids::{ActionHash, Epoch, NodeId};
use crate::node::Action;
use crate::node::action::Actions;
use crate::output::Denial;
use crate::parts::peer_view::PeerView;
use crate::parts::requests::OutReserve;
use crate::placement::Profile;
use crate::time::{Micros, SECOND, Time};

/// How long an agent may take to come back.
const RETURN_US: Micros = 10 * SECOND;
/// How long one that has announced its end may take to go.
const DRAIN_US: Micros = 30 * SECOND;

/// How an agent has gone.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Exit {
    /// It has crashed, or its host is lost. In the first case its containers wait for the next agent.
    Silent,
    /// It ends its containers.
    Stop,
    /// It keeps its containers, which are of these actions.
    Restart(BTreeSet<ActionHash>),
    /// It no longer answers, or another has its place. News of a restart that keeps these actions may be on its way.
    Untold(BTreeSet<ActionHash>),
}

impl Exit {
    /// The actions whose containers the next agent may have.
    fn kept(&self) -> Option<&BTreeSet<ActionHash>> {
        match self {
            Self::Restart(actions) | Self::Untold(actions) => Some(actions),
            Self::Silent | Self::Stop => None,
        }
    }
}

#[derive(Debug, Clone)]
struct Absence {
    exit: Exit,
    /// Of the agent that has gone.
    epoch: Epoch,
    /// The next epoch's profile comes only some time after that is up.
    profile: Option<Arc<Profile>>,
    until: Time,
}

/// The peers whose agents have just gone, and may be back in a moment.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct Absences(BTreeMap<NodeId, Absence>);

impl Absences {
    pub(in crate::node) fn on_peer_goes(
        &mut self,
        name: &NodeId,
        epoch: Epoch,
        restarts: bool,
        peers: &PeerView,
        actions: &Actions,
        now: Time,
    ) {
        let is_told =
            |absence: &Absence| absence.epoch == epoch && matches!(absence.exit, Exit::Stop | Exit::Restart(_));
        if self.get(name, now).is_some_and(is_told) || !peers.is_heard(name, epoch) {
            return;
        }
        let exit = if restarts { Exit::Restart(self.actions_at(name, peers, actions, now)) } else { Exit::Stop };
        self.begin(name, exit, now + DRAIN_US + RETURN_US, peers, now);
    }

    /// A peer has denied a Reserve, or (`None`) has not answered it.
    pub(in crate::node) fn note_refusal(
        &mut self,
        reserve: &OutReserve,
        denial: Option<Denial>,
        peers: &PeerView,
        actions: &Actions,
        now: Time,
        cfg: &Config,
    ) {
        let name = &reserve.send.to;
        let epoch = reserve.send.owner_epoch;
        match denial {
            Some(Denial::Restarting) => self.on_peer_goes(name, epoch, true, peers, actions, now),
            None | Some(Denial::WrongEpoch) if peers.is_heard(name, epoch) => {
                // A lost host fails to answer again and again, until it counts as down.
                let last = self.get(name, now - RETURN_US);
                if last.is_none_or(|absence| absence.epoch != epoch) {
                    let exit = Exit::Untold(self.actions_at(name, peers, actions, now));
                    self.begin(name, exit, reserve.sent_at + cfg.news_within_us(), peers, now);
                }
            }
            _ => {}
        }
    }

    /// Its profile and its adverts are still on their way.
    pub(in crate::node) fn note_restart(
        &mut self,
        name: &NodeId,
        peers: &PeerView,
        actions: &Actions,
        now: Time,
        cfg: &Config,
    ) {
        let until = now + cfg.news_within_us();
        match self.get(name, now) {
            Some(_) => self.set_end(name, now, until),
            None => self.begin(name, Exit::Untold(self.actions_at(name, peers, actions, now)), until, peers, now),
        }
    }

    /// A peer that was live no longer is.
    pub(in crate::node) fn note_loss(&mut self, name: &NodeId, peers: &PeerView, now: Time) {
        if self.get(name, now).is_some_and(|absence| !matches!(absence.exit, Exit::Untold(_))) {
            self.set_end(name, now, now + RETURN_US);
        } else if !peers.get(name).is_some_and(|peer| peer.draining) {
            self.begin(name, Exit::Silent, now + RETURN_US, peers, now);
        }
    }

    pub(in crate::node) fn end(&mut self, name: &NodeId, now: Time) {
        self.set_end(name, now, now);
    }

    /// Whether the peer's containers may be waiting for its next agent.
    pub(in crate::node) fn may_adopt(&self, name: &NodeId, now: Time) -> bool {
        self.get(name, now).is_some_and(|absence| absence.exit != Exit::Stop)
    }

    /// The actions of which the peer has a container, as far as this node knows.
    fn actions_at(&self, name: &NodeId, peers: &PeerView, actions: &Actions, now: Time) -> BTreeSet<ActionHash> {
        let advertised = peers.adverts_of(name).map(|(hash, _)| hash);
        let listed = (0..LIST_PAGES).flat_map(|page| peers.page(name, page)).copied();
        let is_led = |action: &&Action| action.lead.as_ref().is_some_and(|lead| lead.owner == *name);
        let led = actions.values().filter(is_led).map(|action| action.hash);
        // It may go again before its adverts have come.
        let before = self.get(name, now).and_then(|absence| absence.exit.kept()).into_iter().flatten().copied();
        advertised.chain(listed).chain(led).chain(before).collect()
    }

    fn begin(&mut self, name: &NodeId, exit: Exit, until: Time, peers: &PeerView, now: Time) {
        let Some(peer) = peers.get(name) else { return };
        let profile = peer.profile.clone().or_else(|| self.get(name, now)?.profile.clone());
        self.0.retain(|_, other| now < other.until);
        self.0.insert(name.clone(), Absence { exit, epoch: peer.epoch, profile, until });
    }

    pub(in crate::node) fn keeps_container(&self, hash: ActionHash, now: Time) -> bool {
        self.all(now).any(|absence| absence.exit.kept().is_some_and(|all| all.contains(&hash)))
    }

    pub(in crate::node) fn profiles(&self, now: Time) -> impl Iterator<Item = &Profile> {
        self.all(now).filter_map(|absence| absence.profile.as_deref())
    }

    fn get(&self, peer: &NodeId, now: Time) -> Option<&Absence> {
        self.0.get(peer).filter(|absence| now < absence.until)
    }

    fn all(&self, now: Time) -> impl Iterator<Item = &Absence> {
        self.0.values().filter(move |absence| now < absence.until)
    }

    /// An absence that is over stays so.
    fn set_end(&mut self, peer: &NodeId, now: Time, until: Time) {
        if let Some(absence) = self.0.get_mut(peer).filter(|absence| now < absence.until) {
            absence.until = until;
        }
    }
}
