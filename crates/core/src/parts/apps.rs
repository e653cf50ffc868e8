//! All services of the mesh, also those that are not in use at this node, and what this node has done to spread them.
//! `node::intents::spreading` has the rules.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::ids::{ActionHash, ActionId, ActionSpec, NodeId};
use crate::time::{Micros, SECOND, Time};

/// A service that is being deployed counts at its node for so long, unless it is published sooner.
const DEPLOYMENT_US: Micros = 300 * SECOND;
/// A new revision counts at the node of its trial for so long. The advert has come by then.
const ADVERT_US: Micros = 10 * SECOND;
const MOST_EXPECTED: usize = 4096;
/// The time between two offers of one app doubles from this, up to 11 hours. So it can't keep going back and forth.
const FIRST_BACKOFF_US: Micros = 10 * SECOND;
const MOST_DOUBLINGS: u32 = 12;
/// An app's earlier offers count no more after so long without one.
const OFFERS_COUNT_US: Micros = 24 * 3_600 * SECOND;

#[derive(Debug, Clone, Default)]
pub(crate) struct Apps {
    /// The registry bounds their number.
    all: BTreeMap<ActionId, App>,
    /// The nodes of the deployments that no advert shows yet.
    expected: BTreeMap<ActionId, (NodeId, Time)>,
    /// Those of the serving nodes, at the last count.
    counts: BTreeMap<NodeId, Count>,
    counted_at: Time,
    volume_offer: Option<VolumeOffer>,
}

#[derive(Debug, Clone)]
pub(crate) struct App {
    pub(crate) spec: Arc<ActionSpec>,
    pub(crate) hash: ActionHash,
    pub(crate) volume_node: Option<NodeId>,
    /// When this node heard of the app, or of its volume's latest move.
    pub(crate) placed_at: Time,
    came_from: Option<NodeId>,
    /// The node that its volume came from has not served for a while since.
    is_displaced: bool,
    /// When it was last changed, or used in an own container that has gone.
    pub(crate) used_at: Time,
    pub(crate) evicted_at: Option<Time>,
    /// The own container that goes once its successor is there.
    pub(crate) original: Option<u64>,
    last_offer: Option<Offer>,
}

#[derive(Debug, Clone, Copy)]
struct Offer {
    at: Time,
    doublings: u32,
}

/// How many apps a node has, and since when it has been serving with that number.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Count {
    pub(crate) apps: u64,
    pub(crate) since: Time,
}

/// The volume that the driver is moving to even the mesh out.
#[derive(Debug, Clone)]
pub(crate) struct VolumeOffer {
    pub(crate) action: ActionId,
    pub(crate) heir: NodeId,
    /// The app was offered because it had been evicted.
    pub(crate) lacks_room: bool,
}

impl Apps {
    pub(crate) fn get(&self, name: &ActionId) -> Option<&App> {
        self.all.get(name)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &App> {
        self.all.values()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn expected_at(&self, name: &ActionId, now: Time) -> Option<&NodeId> {
        self.expected.get(name).filter(|(_, until)| now < *until).map(|(node, _)| node)
    }

    /// The services whose first deployment may be under way.
    pub(crate) fn unpublished(&self) -> impl Iterator<Item = &ActionId> {
        self.expected.keys().filter(|name| !self.all.contains_key(name))
    }

    pub(crate) fn counts(&self) -> &BTreeMap<NodeId, Count> {
        &self.counts
    }

    pub(crate) fn counted_at(&self) -> Time {
        self.counted_at
    }

    pub(crate) fn volume_offer(&self) -> Option<&VolumeOffer> {
        self.volume_offer.as_ref()
    }

    pub(crate) fn on_stored(&mut self, spec: &Arc<ActionSpec>, now: Time) {
        let name = &spec.action;
        if self.all.get(name).is_some_and(|app| app.spec.revision >= spec.revision) {
            return;
        }
        if !spec.is_service() {
            return self.remove(name);
        }
        self.all.entry(name.clone()).or_insert_with(|| App::new(spec, now)).revise(spec, now);
    }

    pub(crate) fn on_published(&mut self, spec: &Arc<ActionSpec>, now: Time) {
        self.on_stored(spec, now);
        self.expected.remove(&spec.action);
        if let Some(node) = spec.constraints.tried_on.clone().filter(|_| spec.is_service()) {
            self.expect(spec.action.clone(), node, now, ADVERT_US);
        }
    }

    pub(crate) fn on_placed(&mut self, name: ActionId, node: NodeId, now: Time) {
        self.expect(name, node, now, DEPLOYMENT_US);
    }

    pub(crate) fn remove(&mut self, name: &ActionId) {
        self.all.remove(name);
        self.expected.remove(name);
    }

    /// An own container has gone.
    pub(crate) fn note_end(&mut self, name: &ActionId, used_at: Time, evicted_at: Option<Time>) {
        if let Some(app) = self.all.get_mut(name) {
            app.used_at = app.used_at.max(used_at);
            app.evicted_at = app.evicted_at.max(evicted_at);
        }
    }

    /// `counts` has all serving nodes.
    pub(crate) fn note_counts(&mut self, counts: BTreeMap<NodeId, u64>, now: Time) {
        let before = std::mem::take(&mut self.counts);
        for (node, apps) in counts {
            let count = before.get(&node).copied().filter(|count| count.apps == apps);
            self.counts.insert(node, count.unwrap_or(Count { apps, since: now }));
        }
        self.counted_at = now;
        for app in self.all.values_mut() {
            app.is_displaced |= app.came_from.as_ref().is_some_and(|node| !self.counts.contains_key(node));
        }
    }

    pub(crate) fn note_container_offer(&mut self, name: &ActionId, number: u64, now: Time) {
        if let Some(app) = self.all.get_mut(name) {
            app.note_offer(now);
            app.original = Some(number);
        }
    }

    pub(crate) fn note_volume_offer(&mut self, offer: VolumeOffer, now: Time) {
        if let Some(app) = self.all.get_mut(&offer.action) {
            app.note_offer(now);
        }
        self.volume_offer = Some(offer);
    }

    pub(crate) fn end_volume_offer(&mut self, name: &ActionId) {
        self.volume_offer.take_if(|offer| offer.action == *name);
    }

    fn expect(&mut self, name: ActionId, node: NodeId, now: Time, for_us: Micros) {
        self.expected.retain(|_, (_, until)| now < *until);
        if self.expected.len() < MOST_EXPECTED {
            self.expected.insert(name, (node, now + for_us));
        }
    }
}

impl App {
    /// Whether its volume has left that node because of a drain or a loss. The node then has most of its files.
    pub(crate) fn was_displaced_from(&self, node: &NodeId) -> bool {
        self.is_displaced && self.came_from.as_ref() == Some(node)
    }

    pub(crate) fn may_be_offered(&self, now: Time) -> bool {
        self.last_offer.is_none_or(|last| now.since(last.at) >= FIRST_BACKOFF_US << last.doublings)
    }

    fn new(spec: &Arc<ActionSpec>, now: Time) -> Self {
        Self {
            spec: spec.clone(),
            hash: spec.action_hash(),
            volume_node: None,
            placed_at: now,
            came_from: None,
            is_displaced: false,
            used_at: now,
            evicted_at: None,
            original: None,
            last_offer: None,
        }
    }

    fn revise(&mut self, spec: &Arc<ActionSpec>, now: Time) {
        let volume_node = spec.constraints.volume_label.as_deref().and_then(|it| it.strip_prefix("node="));
        let volume_node = volume_node.map(NodeId::new);
        if volume_node != self.volume_node {
            self.came_from = std::mem::replace(&mut self.volume_node, volume_node);
            self.is_displaced = false;
            self.placed_at = now;
            self.evicted_at = None;
        }
        self.spec = spec.clone();
        self.hash = spec.action_hash();
        self.used_at = now;
    }

    fn note_offer(&mut self, now: Time) {
        let last = self.last_offer.filter(|last| now.since(last.at) < OFFERS_COUNT_US);
        let doublings = last.map_or(0, |last| (last.doublings + 1).min(MOST_DOUBLINGS));
        self.last_offer = Some(Offer { at: now, doublings });
    }
}
