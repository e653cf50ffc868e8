//! How many apps each node has, and which own app should move to even that out. An *app* is a service, and counts once at each
//! node that has its volume or any of its containers.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::container::{Container, Lifecycle};
use crate::ids::{ActionId, NodeId};
use crate::node::Action;
use crate::node::intents::relief::{LEAST_IDLE_US, has_no_visitors};
use crate::node::membership::offers::movable;
use crate::node::views::{Hosts, Memory, without_volume};
use crate::output::Fit;
use crate::parts::apps::{App, Apps};
use crate::time::{Micros, SECOND, Time};

/// A peer gets an idle app once it has served with the same number of apps for so long. A giver waits as long again for each
/// node that has more apps, so that they don't all fill the same peer.
const TURN_US: Micros = 10 * SECOND;

#[derive(Clone, Copy)]
#[expect(missing_debug_implementations, reason = "it only borrows the node's parts")]
pub struct Spread<'n> {
    pub(in crate::node) apps: &'n Apps,
    pub(in crate::node) hosts: Hosts<'n>,
    pub(in crate::node) memory: Memory<'n>,
}

/// A node's apps per byte of its memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::node) struct Load(u64);

/// A move that would make the mesh more even.
pub(in crate::node) struct Move {
    pub(in crate::node) action: ActionId,
    pub(in crate::node) heir: NodeId,
    /// `None` for an app that moves with its volume.
    pub(in crate::node) container: Option<u64>,
    pub(in crate::node) lacks_room: bool,
}

/// The greatest is offered. The order of the fields is the rule.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MoveRank {
    lacks_room: bool,
    gained_preference: usize,
    load: Reverse<Load>,
    goes_back: bool,
    /// So a volume that an operator has just moved is the last to go.
    placed_at: Reverse<Time>,
}

impl<'n> Spread<'n> {
    /// Whether the move of an offered volume may go on. A visitor ends it, unless the app was offered for its eviction.
    pub fn offers_volume(&self, name: &ActionId) -> bool {
        let Some(offer) = self.apps.volume_offer().filter(|offer| offer.action == *name) else {
            return self.own_containers(name).all(|(_, container)| has_no_visitors(container, self.memory));
        };
        let Some(app) = self.apps.get(name).filter(|app| self.has_volume(app)) else { return true };
        self.has_no_clients(app, offer.lacks_room) && self.is_better(app, &offer.heir, offer.lacks_room)
    }

    /// The number of apps at each serving node.
    pub(in crate::node) fn counts(&self, except: Option<&ActionId>) -> BTreeMap<NodeId, u64> {
        let own = (!self.hosts.is_draining).then_some(self.hosts.id);
        let serving = self.hosts.peers.serving().map(|(node, _)| node).chain(own);
        let mut counts = BTreeMap::from_iter(serving.map(|node| (node.clone(), 0)));
        let names = self.apps.iter().map(|app| &app.spec.action).chain(self.apps.unpublished());
        for node in names.filter(|name| Some(*name) != except).flat_map(|name| self.nodes_of(name)) {
            if let Some(count) = counts.get_mut(node) {
                *count += 1;
            }
        }
        counts
    }

    /// Where the app is, or else is about to be.
    pub(in crate::node) fn nodes_of(&self, name: &ActionId) -> Vec<&'n NodeId> {
        let mut nodes = match self.apps.get(name) {
            Some(App { volume_node: Some(node), .. }) => vec![node],
            Some(app) => {
                let own = self.own_containers(name).next().map(|_| self.hosts.id);
                self.hosts.peers.owners(app.hash).map(|(peer, _)| peer).chain(own).collect()
            }
            None => Vec::new(),
        };
        if nodes.is_empty() {
            nodes.extend(self.apps.expected_at(name, self.memory.now));
        }
        nodes
    }

    pub(in crate::node) fn load(&self, node: &NodeId, apps: u64) -> Load {
        let memory_mb = self.hosts.profile_of(node).map_or(0, |profile| profile.memory_mb);
        Load((apps << u32::BITS) / memory_mb.max(1))
    }

    pub(in crate::node) fn next_move(&self) -> Option<Move> {
        let counts = self.apps.counts();
        let own = (counts.get(self.hosts.id)?.apps, self.hosts.id);
        let turns = 1 + counts.iter().filter(|(node, count)| (count.apps, *node) > own).count() as u64;
        let moves = self.apps.iter().filter_map(|app| self.best_move(app, turns * TURN_US));
        moves.max_by(|(one, _), (other, _)| one.cmp(other)).map(|(_, best)| best)
    }

    fn best_move(&self, app: &App, wait_us: Micros) -> Option<(MoveRank, Move)> {
        let Self { hosts, memory, .. } = *self;
        let name = &app.spec.action;
        let container = if self.has_volume(app) { None } else { Some(self.movable_container(app)?) };
        // `offers` finds an heir for an evicted container that has no volume.
        let lacks_room = container.is_none() && app.evicted_at.is_some_and(|at| memory.now.since(at) < LEAST_IDLE_US);
        let wait_us = if lacks_room { memory.cfg.news_within_us() } else { wait_us };
        let is_due = |peer: &NodeId| {
            self.apps.counts().get(peer).is_some_and(|count| memory.now.since(count.since) >= wait_us)
                && self.is_better(app, peer, lacks_room)
        };
        if !hosts.peers.serving().any(|(peer, _)| is_due(peer)) || !self.may_move(app, lacks_room) {
            return None;
        }
        let unpinned = Action::new(Arc::new(without_volume(&app.spec)), app.hash);
        let heirs = hosts.starters(&unpinned).filter(|(node, peer)| {
            peer.takes_offers() && peer.room.fit(app.spec.memory_mb) == Fit::Ready && is_due(node)
        });
        let ranked = heirs.map(|(heir, _)| {
            let rank = MoveRank {
                lacks_room,
                gained_preference: self.preference(app, heir) - self.preference(app, hosts.id),
                load: Reverse(self.load(heir, self.count(heir).unwrap_or(0))),
                goes_back: app.was_displaced_from(heir),
                placed_at: Reverse(app.placed_at),
            };
            (rank, app.hash.weight(heir), heir)
        });
        let (rank, _, heir) = ranked.max()?;
        Some((rank, Move { action: name.clone(), heir: heir.clone(), container, lacks_room }))
    }

    /// Each move of an idle app raises its preference, or lowers the sum of the squared counts. So those moves come to an end.
    fn is_better(&self, app: &App, peer: &NodeId, lacks_room: bool) -> bool {
        let own = self.hosts.id;
        let (Some(here), Some(there)) = (self.count(own), self.count(peer)) else { return false };
        let is_lighter = there + 1 < here && self.load(peer, there) < self.load(own, here - 1);
        let preference = self.preference(app, peer).cmp(&self.preference(app, own));
        preference.is_gt() || (preference.is_eq() && (is_lighter || lacks_room))
    }

    fn may_move(&self, app: &App, lacks_room: bool) -> bool {
        let Memory { now, actions, .. } = self.memory;
        app.spec.constraints.min_warm == 0
            && app.may_be_offered(now)
            && actions.get(&app.spec.action).is_none_or(|action| action.switch.is_none())
            && (lacks_room || now.since(app.used_at) >= LEAST_IDLE_US)
            && self.has_no_clients(app, lacks_room)
    }

    /// An app that keeps being evicted is never idle. But its next start may as well be at a peer.
    fn has_no_clients(&self, app: &App, lacks_room: bool) -> bool {
        let Memory { now, cfg, .. } = self.memory;
        self.own_containers(&app.spec.action).all(|(_, container)| {
            let is_halted = container.state() == Lifecycle::Paused && container.work.0.is_halted();
            let is_held = container.has_used_sessions(now)
                || container.streams() + container.connections() > 0
                || container.veto(now, cfg).is_some();
            !is_halted
                && !is_held
                && !container.has_local_data
                && (lacks_room || has_no_visitors(container, self.memory))
        })
    }

    /// At a limit, the successor would find no permit.
    fn movable_container(&self, app: &App) -> Option<u64> {
        let (number, container) = self.own_containers(&app.spec.action).next().filter(|_| app.volume_node.is_none())?;
        movable(number, self.memory.costs, self.hosts)?;
        (container.intent.is_none() && !self.hosts.quotas.is_limited(&app.spec)).then_some(number)
    }

    fn has_volume(&self, app: &App) -> bool {
        app.volume_node.as_ref() == Some(self.hosts.id)
    }

    fn own_containers(&self, name: &ActionId) -> impl Iterator<Item = (u64, &'n Container)> + use<'n> {
        let Memory { actions, pool, .. } = self.memory;
        actions.get(name).into_iter().flat_map(move |action| action.staying(pool))
    }

    fn count(&self, node: &NodeId) -> Option<u64> {
        self.apps.counts().get(node).map(|count| count.apps)
    }

    fn preference(&self, app: &App, node: &NodeId) -> usize {
        self.hosts.profile_of(node).map_or(0, |profile| profile.preference(self.hosts.wishes(&app.spec)))
    }
}
