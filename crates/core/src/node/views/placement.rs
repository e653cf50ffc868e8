//! Where the driver tries a revision, makes a switch, and puts a volume or its copy.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::ids::{ActionSpec, NodeId};
use crate::node::Action;
use crate::node::views::{Costs, HostRank, Hosts, Memory, Spread};
use crate::output::Fit;
use crate::parts::peer_view::PeerView;
use crate::time::{Micros, SECOND};
use crate::volume::Objection;

/// A node without free memory leaves a trial to a roomier peer that can fetch the code in this time.
const FETCH_FOR_ROOM_US: Micros = 10 * SECOND;
/// The most containers in use that get a successor in one deployment.
const MOST_SUCCESSORS: usize = 256;

/// The greatest gets a volume's copy. The order of the fields is the rule.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CopyRank<'n> {
    has_copy: bool,
    is_serving: bool,
    is_in_other_zone: bool,
    /// The copies of this node's volumes that it has. It gets those volumes if this node is lost.
    copies: Reverse<usize>,
    /// Each node begins with the next by name, so that the first copies of all nodes go to different peers.
    turn: Reverse<(bool, &'n NodeId)>,
}

#[derive(Clone, Copy)]
#[expect(missing_debug_implementations, reason = "it only borrows the node's parts")]
pub struct Placement<'n> {
    pub(in crate::node) costs: Costs<'n>,
    pub(in crate::node) hosts: Hosts<'n>,
    pub(in crate::node) memory: Memory<'n>,
    pub(in crate::node) peers: &'n PeerView,
    pub(in crate::node) spread: Spread<'n>,
}

impl Placement<'_> {
    /// The nodes that may try a revision, the best first. Of those with free memory, a service stays where it is, and a new
    /// one goes to the node with the least load.
    pub fn trial_nodes(&self, spec: &ActionSpec) -> Vec<NodeId> {
        let wishes = self.hosts.wishes(spec);
        let peers = self.peers.serving().filter_map(|(name, peer)| Some((name, peer.profile.as_deref()?, peer.room)));
        let own = (!self.hosts.is_draining).then(|| (self.hosts.id, self.hosts.profile, self.memory.room()));
        let is_full = own.is_some_and(|(_, _, room)| room.fit(spec.memory_mb) != Fit::Ready);
        let nodes = peers.chain(own).filter(|(name, profile, _)| profile.fits(wishes) && !self.hosts.shuns(name, spec));
        let ranked = nodes.map(|(name, profile, room)| {
            let is_own = *name == *self.hosts.id;
            // No call waits for a trial. Its code is here, and peers may get their copies of a bundle only afterwards.
            let is_near = is_own && !spec.constraints.bundles.is_empty();
            // A trial waits for room, so its labels count in a full mesh too.
            let preference = profile.preference(wishes);
            let mut rank = HostRank { preference, is_near, ..self.hosts.rank(name, spec, room.fit(spec.memory_mb)) };
            if is_full && rank.fetch_us.0 <= FETCH_FOR_ROOM_US {
                rank = HostRank { is_near: false, fetch_us: Reverse(0), ..rank };
            }
            (rank, room.ready_mb, name)
        });
        let mut nodes = Vec::from_iter(HostRank::compare_room(ranked));
        let counts = if spec.is_service() { self.spread.counts(Some(&spec.action)) } else { BTreeMap::new() };
        let present = self.spread.nodes_of(&spec.action);
        nodes.sort_by_cached_key(|(rank, name)| {
            let succeeds = rank.fit == Fit::Ready && self.has_instance_to_replace(name, spec);
            let apps = counts.get(*name).filter(|_| rank.fit == Fit::Ready);
            let spread = apps.map(|apps| (present.contains(name), Reverse(self.spread.load(name, *apps))));
            let is_own = **name == *self.hosts.id;
            Reverse((rank.has_runtime, rank.has_room, rank.preference, succeeds, spread, *rank, is_own))
        });
        nodes.into_iter().map(|(_, name)| name.clone()).collect()
    }

    /// At such a node, the trial's container takes the place of one of several instances.
    fn has_instance_to_replace(&self, node: &NodeId, new: &ActionSpec) -> bool {
        let Some(old) = self.costs.actions.get(&new.action).filter(|_| new.constraints.keeps_several()) else {
            return false;
        };
        let advert =
            if node == self.hosts.id { Some(old.advert(self.costs)) } else { self.peers.advert(node, old.hash) };
        advert.is_some_and(|advert| advert.warm > 0 || advert.outdated > 0)
    }

    /// How many containers of a new revision each node starts before it is published, if `tried_on` makes the trial. They
    /// succeed those that are in use or that `min_warm` asks for, as far as there is room beside them.
    pub fn trial_plan(
        &self,
        old: Option<&ActionSpec>,
        new: &Arc<ActionSpec>,
        tried_on: &NodeId,
    ) -> BTreeMap<NodeId, u32> {
        let mut plan = BTreeMap::from([(tried_on.clone(), 1)]);
        let next = Action::new(new.clone(), new.action_hash());
        let Some(old) = old else { return plan };
        if !self.costs.gets_successors(&next) || new.constraints.instances.is_some() {
            return plan;
        }
        let own = self
            .costs
            .actions
            .get(&old.action)
            .map_or(0, |action| action.current(self.costs.pool).filter(|(_, c)| c.takes_work()).count());
        let in_use = self.peers.owners(old.action_hash()).map(|(_, advert)| advert.warm as usize).sum::<usize>() + own;
        for (node, share) in self.hosts.warm_shares(&next, true) {
            plan.insert(node.clone(), share);
        }
        let unused_mb = |node: &NodeId| match self.peers.get(node) {
            Some(peer) => peer.room.unused_mb,
            None => self.memory.room().unused_mb,
        };
        let nodes = Vec::from_iter(
            self.trial_nodes(new).into_iter().map(|node| (unused_mb(&node) / new.memory_mb.max(1), node)),
        );
        for _ in plan.values().sum::<u32>() as usize..in_use.min(MOST_SUCCESSORS) {
            let planned = |node| plan.get(node).copied().unwrap_or(0);
            let with_room = nodes.iter().filter(|(most, node)| u64::from(planned(node)) < *most);
            let Some((_, node)) = with_room.min_by_key(|(_, node)| planned(node)) else { break };
            *plan.entry(node.clone()).or_default() += 1;
        }
        plan
    }

    /// The revision whose container has to stop before `new` is tried, if any. `published` is the driver's, since the core
    /// knows only the actions that are in use here.
    pub fn switches_from(&self, published: Option<Arc<ActionSpec>>, new: &ActionSpec) -> Option<Arc<ActionSpec>> {
        let in_use =
            self.costs.actions.get(&new.action).filter(|action| !action.deleted).map(|action| action.spec.clone());
        published.or(in_use).filter(|old| old.is_service() && new.constraints.is_single())
    }

    /// Where a switch is made. There is no second choice, since that could run beside the first.
    pub fn switch_node(&self, old: &ActionSpec, new: &ActionSpec) -> Option<NodeId> {
        let nodes = self.trial_nodes(new);
        // The advert of a revision that has just been deployed may still be on its way.
        let has_tried_old = old.constraints.tried_on.clone().filter(|node| nodes.contains(node));
        self.owner_for_switch(old, new).or(has_tried_old).or(nodes.into_iter().next())
    }

    /// A node that has the old container and may run the new one; this node if that is one.
    pub(in crate::node) fn owner_for_switch(&self, old: &ActionSpec, new: &ActionSpec) -> Option<NodeId> {
        let own = self.costs.actions.get(&old.action).filter(|it| !it.containers.is_empty() || it.switch.is_some());
        let peers = self.peers.owners(old.action_hash()).map(|(peer, _)| peer);
        let nodes = self.trial_nodes(new);
        own.map(|_| self.hosts.id).into_iter().chain(peers).find(|node| nodes.contains(node)).cloned()
    }

    /// Where a new volume goes: where a new service would. But it pins its service, which may grow, so a node takes it only while the limits of all such
    /// services fit its memory. Otherwise the least loaded does. `pinned_mb` has those limits by node.
    pub fn volume_node(&self, spec: &ActionSpec, pinned_mb: &BTreeMap<NodeId, u64>) -> Option<NodeId> {
        let spec = &without_volume(spec);
        let profiles = BTreeMap::from_iter(self.hosts.profiles().filter_map(|(node, profile)| Some((node, profile?))));
        let burden = |node: &NodeId| {
            let profile = profiles.get(node)?;
            let needed_mb = pinned_mb.get(node).unwrap_or(&0) + spec.memory_mb;
            let percent = (100 * needed_mb).div_ceil(profile.memory_mb.max(1)).max(100);
            Some((!profile.has_runtime(spec), Reverse(profile.preference(self.hosts.wishes(spec))), percent))
        };
        self.trial_nodes(spec).into_iter().min_by_key(burden)
    }

    /// The peers that could run the service, the best first. `holder` has the copy, which spares most of a move's bytes.
    pub fn volume_heirs(&self, spec: &ActionSpec, holder: Option<&NodeId>) -> Vec<NodeId> {
        let spec = without_volume(spec);
        let has_room = |name: &NodeId| {
            self.peers
                .get(name)
                .is_some_and(|peer| self.hosts.rank(name, &spec, peer.room.fit(spec.memory_mb)).has_room)
        };
        let mut heirs = self.trial_nodes(&spec);
        heirs.retain(|node| *node != *self.hosts.id);
        heirs.sort_by_key(|node| Reverse((has_room(node), Some(node) == holder)));
        // A sick peer is better than none.
        let fitting =
            self.hosts.profiles().filter(|(_, profile)| profile.is_some_and(|it| it.fits(self.hosts.wishes(&spec))));
        let sick = Vec::from_iter(
            fitting.map(|(node, _)| node.clone()).filter(|it| self.peers.is_serving(it) && !heirs.contains(it)),
        );
        [heirs, sick].concat()
    }

    /// The peers that may have the copy, the best first. They have the labels that the service requires, except a node's name.
    /// `copies` has the number of this node's volumes of which each peer has the copy.
    pub fn volume_copiers(
        &self,
        spec: &ActionSpec,
        holder: Option<&NodeId>,
        copies: &BTreeMap<NodeId, usize>,
    ) -> Vec<NodeId> {
        let mut spec = without_volume(spec);
        spec.constraints.require.retain(|label| !label.starts_with("node="));
        let fitting =
            self.hosts.profiles().filter(|(_, profile)| profile.is_some_and(|it| it.fits(self.hosts.wishes(&spec))));
        let mut peers = Vec::from_iter(fitting.map(|(node, _)| node).filter(|node| *node != self.hosts.id));
        peers.sort_by_key(|&node| {
            Reverse(CopyRank {
                has_copy: Some(node) == holder,
                is_serving: self.peers.is_serving(node),
                is_in_other_zone: !self.hosts.is_in_own_zone(node),
                copies: Reverse(copies.get(node).copied().unwrap_or(0)),
                turn: Reverse((node < self.hosts.id, node)),
            })
        });
        peers.into_iter().cloned().collect()
    }

    /// This node's veto of a peer's intent to move the volume here.
    pub fn volume_veto(&self, spec: &ActionSpec, gives_volumes_away: bool) -> Option<Objection> {
        if self.hosts.is_draining || gives_volumes_away {
            return Some(Objection::Draining);
        }
        (!self.hosts.belongs_here(&without_volume(spec))).then_some(Objection::Unfit)
    }
}

pub(in crate::node) fn without_volume(spec: &ActionSpec) -> ActionSpec {
    let mut spec = spec.clone();
    spec.constraints.volume_label = None;
    spec
}
