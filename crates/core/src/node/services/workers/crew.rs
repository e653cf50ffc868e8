//! The instances of one action on all nodes, as far as gossip shows them, and this node's part in each change.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::ids::NodeId;
use crate::node::Action;
use crate::node::views::{Copies, Starts};
use crate::output::{Advert, Fit, Room};
use crate::placement::{Profile, WorkloadKind};

/// A replacement or a move takes at most one in so many instances away at a time, and at least one.
const INSTANCES_PER_BATCH: u32 = 4;

pub(super) struct Crew<'n> {
    action: &'n Action,
    starts: Starts<'n>,
    own: Post<'n>,
    /// Those that have instances, or could start one.
    peers: Vec<Post<'n>>,
}

/// One node's part of a crew.
#[derive(Clone, Copy)]
struct Post<'n> {
    node: &'n NodeId,
    advert: Advert,
    /// Its containers of the newest revision that are not ending.
    instances: u32,
    /// `None` if it can't start one.
    room: Option<Room>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Zone<'n> {
    Named(&'n str),
    /// A node without a zone shares none.
    Alone(&'n NodeId),
}

/// The greatest gets the next instance. The order of the fields is the rule.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    has_runtime: bool,
    has_room: bool,
    preference: usize,
    containers: Reverse<u32>,
    containers_in_zone: Reverse<u32>,
    weight: u64,
}

/// Whether this node can tell how many instances there are.
pub(super) fn is_known(action: &Action, copies: Copies<'_>) -> bool {
    !copies.quotas.is_joining() && !copies.awaits_container(action) && action.switch.is_none()
}

/// How many instances the mesh lacks. Outdated and ending containers still have their permits, and so they count.
pub(super) fn missing(action: &Action, copies: Copies<'_>) -> u32 {
    if !is_known(action, copies) {
        return 0;
    }
    let own = Post::own(action, copies).containers();
    let all = posts_of_owners(action, copies).map(|post| post.containers()).fold(own, u32::saturating_add);
    action.spec.constraints.min_warm.saturating_sub(all)
}

impl<'n> Crew<'n> {
    pub(super) fn of(action: &'n Action, starts: Starts<'n>) -> Self {
        let mut own = Post::own(action, starts.copies);
        if starts.own_fit(action) > Fit::TooSmall {
            own.room = Some(starts.memory.room_for(Some(action.spec.memory_mb)));
        }
        let mut peers = BTreeMap::from_iter(posts_of_owners(action, starts.copies).map(|post| (post.node, post)));
        for (node, peer) in starts.hosts.starters(action) {
            peers.entry(node).or_insert(Post::of(node, Advert::EMPTY)).room = Some(peer.room);
        }
        Self { action, starts, own, peers: peers.into_values().collect() }
    }

    pub(super) fn batch(&self) -> u32 {
        (self.wanted() / INSTANCES_PER_BATCH).max(1)
    }

    pub(super) fn own_instances(&self) -> u32 {
        self.own.instances
    }

    pub(super) fn awaits_own_exit(&self) -> bool {
        self.own.advert.ending > 0
    }

    /// How many more instances than wanted run or start, of any revision.
    pub(super) fn surplus(&self) -> u32 {
        self.sum(|post| post.instances.saturating_add(post.advert.outdated)).saturating_sub(self.wanted())
    }

    /// Deals the missing instances out one by one. With each turn, one more peer that starts none is passed over.
    pub(super) fn own_part(&self, missing: u32, turns: usize) -> u32 {
        let mut zones = self.zones();
        let mut hosts = Vec::from_iter(self.hosts().map(|post| (post, 0)));
        hosts.sort_by_key(|(post, _)| Reverse(self.rank(post, 0, &zones)));
        for _ in 0..turns.min(hosts.len()) {
            if let Some(at) = hosts.iter().position(|(post, _)| !self.is_own(post) && post.advert.starting == 0) {
                hosts.remove(at);
            }
        }
        for _ in 0..missing {
            if let Some((post, dealt)) = hosts.iter_mut().max_by_key(|(post, dealt)| self.rank(post, *dealt, &zones)) {
                *dealt += 1;
                zones.entry(self.zone_of(post)).and_modify(|containers| *containers = containers.saturating_add(1));
            }
        }
        hosts.iter().find(|(post, _)| self.is_own(post)).map_or(0, |(_, dealt)| *dealt)
    }

    /// How many outdated instances this node may end, so that all but a batch of the crew run.
    pub(super) fn replaceable(&self) -> u32 {
        // An outdated server takes no requests, so it only keeps a successor from those that wait.
        let spec = &self.action.spec;
        if spec.constraints.workload == WorkloadKind::AlwaysOn && self.starts.actions.calls_waiting(&spec.action) > 0 {
            return self.batch();
        }
        if self.is_losing() || !self.replaces_next() {
            return 0;
        }
        let running = self.sum(|post| post.ready().saturating_add(post.advert.outdated));
        self.batch().saturating_sub(self.wanted().saturating_sub(running))
    }

    /// Whether this node's outdated instances are next, and wait for nothing that is under way.
    pub(super) fn stands_still(&self) -> bool {
        self.replaces_next() && self.is_at_rest()
    }

    /// Whether exactly the wanted instances run, all of the newest revision.
    pub(super) fn is_complete(&self) -> bool {
        self.is_at_rest() && self.sum(Post::ready) == self.wanted() && self.sum(Post::containers) == self.wanted()
    }

    /// How many instances this node should leave to the one that is dealt the next. Only the node with the most does so.
    pub(super) fn own_excess(&self) -> u32 {
        let spec = &self.action.spec;
        let zones = self.zones();
        let in_zone = |post: &Post<'n>| zones[&self.zone_of(post)];
        let Some(heir) = self.hosts().max_by_key(|post| self.rank(post, 0, &zones)) else { return 0 };
        let preference = |post: &Post<'_>| self.starts.hosts.rank(post.node, spec, Fit::Ready).preference;
        let givers = self.all().filter(|post| preference(post) <= preference(heir));
        let giver = givers.max_by_key(|post| (post.instances, in_zone(post), self.action.hash.weight(post.node)));
        if !giver.is_some_and(|giver| self.is_own(giver)) {
            return 0;
        }
        // Nothing is evicted for a move.
        let fitting = heir.room.map_or(0, |room| room.ready_mb / spec.memory_mb.max(1));
        let lead = self.own.instances.saturating_sub(heir.instances);
        let evens_zones = lead > 0 && in_zone(&self.own).saturating_sub(in_zone(heir)) > 1;
        let excess = (lead / 2).max(evens_zones.into()).min(self.batch());
        u64::from(excess).min(fitting) as u32
    }

    /// The nodes go in the order of their names. If several went at once, each would count the others' instances as running.
    fn replaces_next(&self) -> bool {
        let next = self.all().filter(|post| post.advert.outdated > 0).min_by_key(|post| post.node);
        next.is_some_and(|post| self.is_own(post))
    }

    fn is_losing(&self) -> bool {
        self.all().any(|post| post.advert.is_losing)
    }

    fn is_at_rest(&self) -> bool {
        !self.is_losing() && self.all().all(|post| post.advert.starting == 0 && post.advert.ending == 0)
    }

    /// The containers in each zone.
    fn zones(&self) -> BTreeMap<Zone<'n>, u32> {
        let mut zones = BTreeMap::new();
        for post in self.all() {
            let containers = zones.entry(self.zone_of(post)).or_default();
            *containers = post.containers().saturating_add(*containers);
        }
        zones
    }

    fn zone_of(&self, post: &Post<'n>) -> Zone<'n> {
        self.starts.hosts.profile_of(post.node).and_then(Profile::zone).map_or(Zone::Alone(post.node), Zone::Named)
    }

    fn rank(&self, post: &Post<'n>, dealt: u32, zones: &BTreeMap<Zone<'n>, u32>) -> Rank {
        let spec = &self.action.spec;
        let needed_mb = spec.memory_mb.saturating_mul(u64::from(dealt) + 1);
        let host = self.starts.hosts.rank(post.node, spec, post.room.map_or(Fit::TooSmall, |it| it.fit(needed_mb)));
        Rank {
            has_runtime: host.has_runtime,
            has_room: host.has_room,
            preference: host.preference,
            containers: Reverse(post.containers().saturating_add(dealt)),
            containers_in_zone: Reverse(zones[&self.zone_of(post)]),
            weight: self.action.hash.weight(post.node),
        }
    }

    fn wanted(&self) -> u32 {
        self.action.spec.constraints.min_warm
    }

    fn is_own(&self, post: &Post<'_>) -> bool {
        post.node == self.own.node
    }

    fn all(&self) -> impl Iterator<Item = &Post<'n>> {
        self.peers.iter().chain([&self.own])
    }

    fn hosts(&self) -> impl Iterator<Item = &Post<'n>> {
        self.all().filter(|post| post.room.is_some())
    }

    fn sum(&self, part: impl Fn(&Post<'n>) -> u32) -> u32 {
        self.all().map(part).fold(0, u32::saturating_add)
    }
}

impl<'n> Post<'n> {
    fn of(node: &'n NodeId, advert: Advert) -> Self {
        Self { node, advert, instances: advert.containers(), room: None }
    }

    fn own(action: &Action, copies: Copies<'n>) -> Self {
        // An advert leaves out a container that is being adopted.
        let instances = action.staying(copies.pool).count() as u32;
        Self { instances, ..Self::of(copies.hosts.id, action.advert(copies.costs)) }
    }

    /// Those that take a permit.
    fn containers(&self) -> u32 {
        self.instances.saturating_add(self.advert.outdated).saturating_add(self.advert.ending)
    }

    fn ready(&self) -> u32 {
        self.advert.warm.saturating_add(self.advert.paused).saturating_sub(self.advert.unready)
    }
}

/// A lead is only a guess at an advert, and may outlast its container. So it counts only for a single instance.
fn posts_of_owners<'n>(action: &'n Action, copies: Copies<'n>) -> impl Iterator<Item = Post<'n>> {
    copies.owners(action).filter_map(move |(node, advert)| {
        let is_guess = action.has_crew() && action.lead.as_ref().is_some_and(|lead| lead.owner == *node);
        let advert = if is_guess { copies.peers.advert(node, action.hash)? } else { advert };
        Some(Post::of(node, advert))
    })
}
