//! Which peers are told of an action's intents directly, since gossip may be too slow.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{ActionHash, NodeId};
use crate::parts::peer_view::PeerView;
use crate::time::{Micros, SECOND, Time};

/// Askers remembered for one action.
const MOST_ASKERS: usize = 16;
/// The peers that are told of a slow action's removal directly.
const MOST_TOLD: usize = 16;
/// A peer is told of an action's intents directly for this long after its last Reserve.
const RECENT_ASKER_US: Micros = 60 * SECOND;

/// The peers that have sent a Reserve for one action, with the time of their last one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct Askers(BTreeMap<NodeId, Time>);

impl Askers {
    pub(in crate::node) fn note(&mut self, peer: &NodeId, now: Time) {
        if self.0.len() >= MOST_ASKERS
            && !self.0.contains_key(peer)
            && let Some((oldest, _)) = self.0.iter().min_by_key(|(_, at)| **at)
        {
            self.0.remove(&oldest.clone());
        }
        self.0.insert(peer.clone(), now);
    }

    /// Forgets when the peer asked, not that it did.
    pub(in crate::node) fn forget_time(&mut self, peer: &NodeId) {
        if let Some(at) = self.0.get_mut(peer) {
            *at = Time::FAR;
        }
    }

    pub(super) fn recent(&self, peers: &PeerView, now: Time) -> Vec<NodeId> {
        let recent = self.0.iter().filter(|(peer, at)| now.since(**at) < RECENT_ASKER_US && peers.is_live(peer));
        recent.map(|(peer, _)| peer.clone()).collect()
    }

    /// Any peer may have a schedule of the action. In a large mesh, those that have asked for it or own a copy come first.
    pub(super) fn all_concerned(&self, hash: ActionHash, peers: &PeerView) -> Vec<NodeId> {
        let known = self.0.keys().chain(peers.owners(hash).map(|(peer, _)| peer));
        let mut seen = BTreeSet::new();
        let all = known.chain(peers.live().map(|(peer, _)| peer));
        all.filter(|peer| peers.is_live(peer) && seen.insert(*peer)).take(MOST_TOLD).cloned().collect()
    }
}
