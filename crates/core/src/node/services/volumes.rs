//! Which peers get a service's volume, or its copy. [`crate::volume`] says who may start on it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::copies;
use crate::ids::{ActionSpec, NodeId};
use crate::node::Node;
use crate::volume::Objection;

/// The greatest gets a volume's copy. The order of the fields is the rule.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CopyRank {
    has_copy: bool,
    is_serving: bool,
    is_in_other_zone: bool,
    weight: u64,
}

impl Node {
    /// Where a new volume goes. It pins its service, which may grow, so a node takes it only while the limits of all such
    /// services fit its memory. Otherwise the least loaded does. `pinned_mb` has those limits by node.
    pub fn volume_node(&self, spec: &ActionSpec, pinned_mb: &BTreeMap<NodeId, u64>) -> Option<NodeId> {
        let spec = &without_volume(spec);
        let profiles = BTreeMap::from_iter(self.profiles().filter_map(|(node, profile)| Some((node, profile?))));
        let burden = |node: &NodeId| {
            let profile = profiles.get(node)?;
            let needed_mb = pinned_mb.get(node).unwrap_or(&0) + spec.memory_mb;
            let percent = (100 * needed_mb).div_ceil(profile.memory_mb.max(1)).max(100);
            Some((!profile.has_runtime(spec), Reverse(profile.preference(self.wishes(spec))), percent))
        };
        self.trial_nodes(spec).into_iter().min_by_key(burden)
    }

    /// The peers that could run the service, the best first. `holder` has the copy, which spares most of a move's bytes.
    pub fn volume_heirs(&self, spec: &ActionSpec, holder: Option<&NodeId>) -> Vec<NodeId> {
        let spec = without_volume(spec);
        let has_room = |name: &NodeId| {
            self.peers
                .get(name)
                .is_some_and(|peer| self.hosts().rank(name, &spec, peer.room.fit(spec.memory_mb)).has_room)
        };
        let mut heirs = self.trial_nodes(&spec);
        heirs.retain(|node| *node != self.id);
        heirs.sort_by_key(|node| Reverse((has_room(node), Some(node) == holder)));
        // A sick peer is better than none.
        let fitting = self.profiles().filter(|(_, profile)| profile.is_some_and(|it| it.fits(self.wishes(&spec))));
        let sick = Vec::from_iter(
            fitting.map(|(node, _)| node.clone()).filter(|it| self.peers.is_serving(it) && !heirs.contains(it)),
        );
        [heirs, sick].concat()
    }

    /// The peers that may have the copy, the best first. They have the labels that the service requires, except a node's name.
    pub fn volume_copiers(&self, spec: &ActionSpec, holder: Option<&NodeId>) -> Vec<NodeId> {
        let mut spec = without_volume(spec);
        spec.constraints.require.retain(|label| !label.starts_with("node="));
        let fitting = self.profiles().filter(|(_, profile)| profile.is_some_and(|it| it.fits(self.wishes(&spec))));
        let mut peers = Vec::from_iter(fitting.map(|(node, _)| node.clone()).filter(|node| *node != self.id));
        peers.sort_by_key(|node| {
            Reverse(CopyRank {
                has_copy: Some(node) == holder,
                is_serving: self.peers.is_serving(node),
                is_in_other_zone: !self.hosts().is_in_own_zone(node),
                weight: copies::weight(spec.action.name(), node),
            })
        });
        peers
    }

    /// This node's veto of a peer's intent to move the volume here.
    pub fn volume_veto(&self, spec: &ActionSpec, gives_volumes_away: bool) -> Option<Objection> {
        if self.drain.is_active() || gives_volumes_away {
            return Some(Objection::Draining);
        }
        (!self.hosts().belongs_here(&without_volume(spec))).then_some(Objection::Unfit)
    }
}

pub(in crate::node) fn without_volume(spec: &ActionSpec) -> ActionSpec {
    let mut spec = spec.clone();
    spec.constraints.volume_label = None;
    spec
}
