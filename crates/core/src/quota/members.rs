//! The nodes that take part in limits.

use std::collections::{BTreeMap, BTreeSet};

use crate::config::MOST_PEERS;
use crate::copies::weight;
use crate::ids::{Epoch, NodeId};
use crate::time::{Micros, Time};

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Members {
    own: NodeId,
    live: BTreeMap<NodeId, Epoch>,
    /// The members that are neither live nor stopped, and since when.
    silent: BTreeMap<NodeId, Time>,
    /// The members that have said that they run nothing. They may come back, so a majority has to outnumber them too.
    stopped: BTreeSet<NodeId>,
    /// The members that are no home although they live.
    aside: BTreeSet<NodeId>,
    /// The same at nodes that take the same members for live.
    view: u64,
    began: Option<Time>,
}

impl Members {
    pub(super) fn new(own: NodeId) -> Self {
        Self {
            view: weight("", &own),
            own,
            live: BTreeMap::new(),
            silent: BTreeMap::new(),
            stopped: BTreeSet::new(),
            aside: BTreeSet::new(),
            began: None,
        }
    }

    pub(super) fn own(&self) -> &NodeId {
        &self.own
    }

    /// The live members, this node included.
    pub fn live(&self) -> impl Iterator<Item = &NodeId> {
        self.live.keys().chain([&self.own])
    }

    pub fn silent(&self) -> impl Iterator<Item = (&NodeId, Time)> {
        self.silent.iter().map(|(peer, since)| (peer, *since))
    }

    /// All members but this node.
    pub fn peers(&self) -> impl Iterator<Item = &NodeId> {
        self.live.keys().chain(self.silent.keys()).chain(&self.stopped)
    }

    pub fn is_live(&self, node: &NodeId) -> bool {
        *node == self.own || self.live.contains_key(node)
    }

    pub fn home(&self, namespace: &str) -> &NodeId {
        let rank = |node: &&NodeId| (!self.aside.contains(node), weight(namespace, node), (*node).clone());
        self.live().max_by_key(rank).unwrap_or(&self.own)
    }

    /// The same at nodes that choose the same homes.
    pub(super) fn view(&self) -> u64 {
        self.aside.iter().fold(self.view, |view, node| view ^ weight("aside", node))
    }

    pub(super) fn uptime_us(&self, now: Time) -> Micros {
        self.began.map_or(Micros::MAX, |began| now.since(began))
    }

    pub(super) fn recall(&mut self, mut members: Vec<NodeId>, now: Time) {
        self.began = Some(now);
        members.retain(|member| !self.is_live(member));
        self.silent.extend(members.into_iter().take(MOST_PEERS).map(|member| (member, now)));
    }

    /// This and the following return whether anything has changed.
    pub(super) fn set_live(&mut self, peer: &NodeId, epoch: Epoch) -> bool {
        let is_news = self.live.get(peer) != Some(&epoch);
        self.remove(peer);
        self.live.insert(peer.clone(), epoch);
        self.view ^= weight("", peer);
        is_news
    }

    pub(super) fn set_aside(&mut self, nodes: BTreeSet<NodeId>) -> bool {
        std::mem::replace(&mut self.aside, nodes) != self.aside
    }

    pub(super) fn set_silent(&mut self, peer: &NodeId, now: Time) -> bool {
        let was_live = self.live.contains_key(peer) && self.remove(peer);
        if was_live {
            let oldest = self.silent().min_by_key(|(_, since)| *since).map(|(oldest, _)| oldest.clone());
            oldest.filter(|_| self.silent.len() >= MOST_PEERS).map(|oldest| self.remove(&oldest));
            self.silent.insert(peer.clone(), now);
        }
        was_live
    }

    pub(super) fn set_stopped(&mut self, peer: &NodeId) -> bool {
        let was_member = self.remove(peer);
        if was_member && self.stopped.len() < MOST_PEERS {
            self.stopped.insert(peer.clone());
        }
        was_member
    }

    pub(super) fn remove(&mut self, peer: &NodeId) -> bool {
        let was_live = self.live.remove(peer).is_some();
        if was_live {
            self.view ^= weight("", peer);
        }
        self.silent.remove(peer).is_some() || self.stopped.remove(peer) || was_live
    }
}
