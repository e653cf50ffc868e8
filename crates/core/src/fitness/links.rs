//! Probes the peers in turn, and finds the route to each.
//!
//! ```text
//! direct ──(five probes unanswered)──► through a peer that has relayed a probe, or else none
//!    ▲                                                  │
//!    └──────────────(five probes answered)──────────────┘
//! ```
//!
//! A probe counts as unanswered when the next one is due. So a stall of this node costs each link one probe at most.

use std::collections::{BTreeMap, BTreeSet};

use super::Heard;
use super::streak::Streak;
use crate::aside::Aside;
use crate::config::MOST_PEERS;
use crate::ids::NodeId;
use crate::mutations::{Mutation, on};

/// Longer than gossip needs to notice a crash, which until then looks like a broken link.
const BREAKS_AFTER: u8 = 5;
const RECOVERS_AFTER: u8 = 5;
/// The unanswered probes after which another relay is tried.
const RELAY_TRIES: u8 = 2;
/// The most peers that are probed in one period. While all is well, it is one.
const MOST_PROBED: usize = 8;

/// A question on a new connection: does the peer answer, and does it hear this node's gossip?
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Probe {
    pub to: NodeId,
    pub via: Option<NodeId>,
}

/// How this node's connections reach a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub enum Route {
    #[default]
    Direct,
    Via(NodeId),
    None,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Links {
    links: BTreeMap<NodeId, Link>,
    /// To any peer. It shows an isolated node in time, however many peers it has.
    any: Path,
    suspects: Aside<BTreeSet<NodeId>>,
    /// The peer whose turn it was last.
    turn: Option<NodeId>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Link {
    direct: Path,
    /// Direct or relayed.
    either: Path,
    relay: Option<Relay>,
    /// The periods since its last probe.
    waited: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Relay {
    node: NodeId,
    has_answered: bool,
    unanswered: u8,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Path {
    streak: Streak,
    awaits_answer: bool,
}

impl Route {
    pub fn via(&self) -> Option<&NodeId> {
        if let Self::Via(relay) = self { Some(relay) } else { None }
    }
}

impl Links {
    pub(super) fn is_isolated(&self) -> bool {
        self.any.streak.is_broken()
    }

    pub(super) fn is_any_broken(&self) -> bool {
        self.is_isolated() || self.links.values().any(|link| link.route() != Route::Direct)
    }

    pub(super) fn route(&self, peer: &NodeId) -> Route {
        match self.links.get(peer) {
            _ if self.is_isolated() => Route::None,
            link => link.map_or(Route::Direct, Link::route),
        }
    }

    pub(super) fn suspect(&mut self, peer: &NodeId) {
        if self.suspects.0.len() < MOST_PEERS {
            self.suspects.0.insert(peer.clone());
        }
    }

    /// The peers to which a request or a probe has lately failed.
    pub(super) fn doubted(&self) -> BTreeSet<NodeId> {
        self.links.keys().chain(&self.suspects.0).cloned().collect()
    }

    pub(super) fn forget(&mut self, peer: &NodeId) {
        self.links.remove(peer);
        self.any = Path::default();
        for link in self.links.values_mut() {
            link.relay.take_if(|relay| relay.node == *peer);
        }
    }

    pub(super) fn begin_period(
        &mut self,
        heard: Heard<'_>,
        may_relay: impl Fn(&NodeId, &NodeId) -> bool,
    ) -> Vec<Probe> {
        self.links.values_mut().for_each(|link| link.waited = link.waited.saturating_add(1));
        let mut probes = Vec::new();
        for to in self.choose(heard) {
            let mut link = self.links.remove(&to).unwrap_or_default();
            link.direct.on_probe();
            link.either.on_probe();
            link.waited = 0;
            let is_sound = |relay: &NodeId| self.links.get(relay).is_none_or(|link| !link.is_in_doubt());
            let relays = heard.peers.iter().filter(|relay| **relay != to && is_sound(relay) && may_relay(relay, &to));
            probes.extend(link.next_relay(relays, heard.own).map(|via| Probe { to: to.clone(), via: Some(via) }));
            probes.push(Probe { to: to.clone(), via: None });
            self.links.insert(to, link);
        }
        if !probes.is_empty() {
            self.any.on_probe();
        }
        probes
    }

    pub(super) fn on_answer(&mut self, Probe { to, via }: &Probe) {
        let Some(link) = self.links.get_mut(to) else { return };
        self.any.on_answer();
        link.either.on_answer();
        match via.clone() {
            Some(node) => link.relay = Some(Relay { node, has_answered: true, unanswered: 0 }),
            None => link.direct.on_answer(),
        }
        if link.direct == Path::default() && link.either == Path::default() {
            self.links.remove(to);
        }
    }

    /// The links in doubt, the suspects, and the next peers in turn. A new doubt may be this node's own fault, so it then
    /// asks as many peers as it may.
    fn choose(&mut self, heard: Heard<'_>) -> BTreeSet<NodeId> {
        let mut open =
            Vec::from_iter(self.links.iter().filter(|(_, link)| link.direct.awaits_answer || link.is_in_doubt()));
        open.sort_by_key(|(_, link)| (link.direct.streak.is_broken(), std::cmp::Reverse(link.waited)));
        let is_new = open.first().is_some_and(|(_, link)| !link.direct.streak.is_broken());
        self.suspects.0.retain(|suspect| heard.peers.binary_search(suspect).is_ok());
        // Any caller who leaves makes a suspect, so links that have missed a probe go first.
        let failing = open.iter().filter(|(_, link)| !link.direct.streak.is_broken()).map(|(peer, _)| *peer);
        let urgent = failing.chain(&self.suspects.0).chain(open.iter().map(|(peer, _)| *peer));
        let mut chosen = BTreeSet::new();
        for peer in urgent {
            chosen.insert(peer.clone());
            if chosen.len() == MOST_PROBED - 1 {
                break;
            }
        }
        self.suspects.0.retain(|suspect| !chosen.contains(suspect));
        let turns = if is_new { MOST_PROBED - chosen.len() } else { 1 };
        let rest = after(heard.peers.iter(), self.turn.as_ref().unwrap_or(heard.own)).filter(|p| !chosen.contains(p));
        let next = Vec::from_iter(rest.take(turns).cloned());
        self.turn = next.last().cloned().or(self.turn.take());
        chosen.extend(next);
        chosen
    }
}

impl Link {
    fn is_in_doubt(&self) -> bool {
        self.direct.streak.is_failing() || self.direct.streak.is_broken() || self.either.streak.is_broken()
    }

    fn route(&self) -> Route {
        match &self.relay {
            _ if self.either.streak.is_broken() => Route::None,
            Some(relay) if relay.has_answered && self.direct.streak.is_broken() => Route::Via(relay.node.clone()),
            _ => Route::Direct,
        }
    }

    /// The relay for this period's second probe. It is sought from the first doubt on, so that it is there when the link breaks.
    fn next_relay<'a>(&mut self, relays: impl Iterator<Item = &'a NodeId> + Clone, own: &'a NodeId) -> Option<NodeId> {
        if !self.is_in_doubt() || on(Mutation::NeverRelays) {
            self.relay = None;
            return None;
        }
        if self.relay.as_ref().is_none_or(|relay| relay.unanswered >= RELAY_TRIES) {
            let last = self.relay.take().map_or(own.clone(), |relay| relay.node);
            let node = after(relays, &last).next()?.clone();
            self.relay = Some(Relay { node, has_answered: false, unanswered: 0 });
        }
        let relay = self.relay.as_mut()?;
        relay.unanswered += 1;
        Some(relay.node.clone())
    }
}

impl Path {
    fn on_probe(&mut self) {
        if std::mem::replace(&mut self.awaits_answer, true) && !on(Mutation::HeartbeatIsEnough) {
            self.streak.fail(BREAKS_AFTER);
        }
    }

    /// Answers count once a period, however many arrive.
    fn on_answer(&mut self) {
        if std::mem::take(&mut self.awaits_answer) {
            self.streak.pass(RECOVERS_AFTER);
        }
    }
}

/// Sorted nodes as a ring, from the one after `last`. Each node begins behind its own name, which spreads the load.
fn after<'a>(nodes: impl Iterator<Item = &'a NodeId> + Clone, last: &NodeId) -> impl Iterator<Item = &'a NodeId> {
    nodes.clone().filter(move |node| *node > last).chain(nodes.filter(move |node| *node <= last))
}
