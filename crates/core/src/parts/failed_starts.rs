//! The revisions of services that have failed to start, here and at peers.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::gossiped::PAGE_ACTIONS;
use crate::ids::{ActionHash, Epoch, NodeId};
use crate::time::{Micros, SECOND, Time};

/// A failure says little after so long without another try.
const REMEMBERED_US: Micros = 600 * SECOND;

#[derive(Debug, Clone, Default)]
pub(crate) struct FailedStarts {
    /// With the time of the last failure. They have to fit one gossip value.
    own: BTreeMap<ActionHash, Time>,
    of_peers: BTreeMap<NodeId, (Epoch, Arc<[ActionHash]>)>,
}

impl FailedStarts {
    pub(crate) fn own(&self) -> impl Iterator<Item = ActionHash> {
        self.own.keys().copied()
    }

    pub(crate) fn has(&self, hash: ActionHash) -> bool {
        self.own.contains_key(&hash) || self.of_peers.values().any(|(_, hashes)| hashes.contains(&hash))
    }

    pub(crate) fn note(&mut self, hash: ActionHash, now: Time) {
        self.own.insert(hash, now);
        if self.own.len() > PAGE_ACTIONS
            && let Some((&oldest, _)) = self.own.iter().min_by_key(|(_, at)| **at)
        {
            self.own.remove(&oldest);
        }
    }

    pub(crate) fn forget(&mut self, hash: ActionHash) {
        self.own.remove(&hash);
    }

    pub(crate) fn on_report(&mut self, peer: NodeId, epoch: Epoch, hashes: Arc<[ActionHash]>) {
        if hashes.is_empty() {
            self.of_peers.remove(&peer);
        } else {
            self.of_peers.insert(peer, (epoch, hashes));
        }
    }

    /// Drops old failures, and the reports of peers that are no longer heard.
    pub(crate) fn expire(&mut self, now: Time, is_heard: impl Fn(&NodeId, Epoch) -> bool) {
        self.own.retain(|_, at| now.since(*at) < REMEMBERED_US);
        self.of_peers.retain(|peer, (epoch, _)| is_heard(peer, *epoch));
    }
}
