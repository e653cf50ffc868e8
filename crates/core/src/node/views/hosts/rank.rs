//! Where does a container start? At the host with the greatest [`HostRank`]. A caller says which hosts it
//! considers, sets the fields that mean something else for its kind of start, and breaks ties.

use std::cmp::{Ordering, Reverse};

use super::Hosts;
use crate::ids::{ActionSpec, NodeId};
use crate::output::Fit;
use crate::placement::Profile;
use crate::pressure::{Paging, Pressure};
use crate::time::Micros;

/// A node counts as about as roomy as another that has up to this many times its room.
const ABOUT_AS_ROOMY: u64 = 2;

/// How well a node suits a new container. The order of the fields is the rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::node) struct HostRank {
    pub(in crate::node) has_runtime: bool,
    /// No run has to end before the container can start.
    pub(in crate::node) has_room: bool,
    /// How many of the action's `--prefer` labels the node has. They count only with room.
    pub(in crate::node) preference: usize,
    /// Whether the node is idle while this one is saturated, or the other way round. An idle one must evict nothing.
    pub(in crate::node) processors: Ordering,
    /// How long the node takes to fetch large code.
    pub(in crate::node) fetch_us: Reverse<Micros>,
    /// The node is close to whoever waits for the container. For calls, that is their zone.
    pub(in crate::node) is_near: bool,
    pub(in crate::node) fit: Fit,
    pub(in crate::node) paging: Reverse<Paging>,
    /// The rounds of other starts that go first.
    pub(in crate::node) rounds: Reverse<usize>,
    /// The node has about as much room as any that is its equal in all else. [`HostRank::compare_room`] sets it. A finer
    /// order would send all starts to one node until gossip shows them.
    pub(in crate::node) is_roomy: bool,
}

impl<'n> Hosts<'n> {
    /// Ranks this node or a peer for a container that this node's calls will use.
    pub(in crate::node) fn rank(&self, node: &NodeId, spec: &ActionSpec, fit: Fit) -> HostRank {
        let profile = self.profile_of(node);
        let has_room = fit > Fit::Busy;
        HostRank {
            has_runtime: profile.is_none_or(|profile| profile.has_runtime(spec)),
            has_room,
            preference: if has_room { profile.map_or(0, |profile| profile.preference(self.wishes(spec))) } else { 0 },
            processors: self.compare_processors(node, fit),
            fetch_us: Reverse(self.fetch_us(node, spec)),
            is_near: node == self.id || self.is_in_own_zone(node),
            fit,
            paging: Reverse(self.peers.get(node).map_or(self.paging, |peer| peer.room.paging)),
            rounds: Reverse(0),
            is_roomy: false,
        }
    }

    /// Whether the action prefers a peer into which it fits so to this node, for its labels or its processors.
    pub(in crate::node) fn prefers(&self, peer: &NodeId, spec: &ActionSpec, fit: Fit) -> bool {
        let own = self.profile.preference(self.wishes(spec));
        let profile = self.profile_of(peer);
        match profile.map_or(0, |it| it.preference(self.wishes(spec))).cmp(&own) {
            Ordering::Equal => {
                self.compare_processors(peer, fit).is_gt() && profile.is_none_or(|it| it.has_runtime(spec))
            }
            order => order.is_gt() && fit > Fit::Busy,
        }
    }

    fn compare_processors(&self, node: &NodeId, fit: Fit) -> Ordering {
        match (self.pressure, self.peers.get(node).map(|peer| peer.room.pressure)) {
            (Pressure::Saturated, Some(Pressure::Idle)) if fit == Fit::Ready => Ordering::Greater,
            (Pressure::Idle, Some(Pressure::Saturated)) => Ordering::Less,
            _ => Ordering::Equal,
        }
    }

    pub(in crate::node) fn profile_of(&self, node: &NodeId) -> Option<&'n Profile> {
        if node == self.id { Some(self.profile) } else { self.peers.get(node)?.profile.as_deref() }
    }
}

impl HostRank {
    /// Completes the ranks of all hosts that are considered for a start. Each comes with its `Room::ready_mb`.
    pub(in crate::node) fn compare_room<T>(
        hosts: impl Iterator<Item = (Self, u64, T)>,
    ) -> impl Iterator<Item = (Self, T)> {
        let hosts = Vec::from_iter(hosts);
        let most_mb = hosts.iter().map(|(rank, ready_mb, _)| (*rank, *ready_mb)).max().map_or(0, |(_, mb)| mb);
        hosts.into_iter().map(move |(rank, ready_mb, host)| {
            (Self { is_roomy: rank.fit == Fit::Ready && ready_mb >= most_mb / ABOUT_AS_ROOMY, ..rank }, host)
        })
    }

    /// Whether a node should leave its start to this peer. The own node is always the nearest and often has the code, so
    /// neither counts here: the caller weighs them as costs.
    pub(in crate::node) fn relieves(self, own: Self) -> bool {
        let without_distance = |rank| Self { has_runtime: true, fetch_us: Reverse(0), is_near: true, ..rank };
        match without_distance(self).cmp(&without_distance(own)) {
            Ordering::Equal => self.spares_fetch(own),
            order => order.is_gt(),
        }
    }

    /// Whether this peer has room, is as much preferred as the own node, and has more of the code.
    pub(in crate::node) fn spares_fetch(self, own: Self) -> bool {
        self.has_room && self.preference == own.preference && self.fetch_us.0 < own.fetch_us.0
    }
}
