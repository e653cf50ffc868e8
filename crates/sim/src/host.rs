//! A machine of `mesh` or `model` that runs one core across restarts: its clock and its gossip state.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use embermesh_core::history::{Fact, Record};
use embermesh_core::output::{Advert, Room};
use embermesh_core::policy::{GreedyDual, Veto, VetoPolicy, VetoReason, VetoView};
use embermesh_core::{ActionHash, Config, Epoch, Input, Node, NodeId, Time};

type AdvertSlots = BTreeMap<usize, (ActionHash, Advert)>;
type Pages = BTreeMap<usize, Arc<[ActionHash]>>;

#[derive(Debug, Clone)]
pub(crate) struct Host<D> {
    pub(crate) id: NodeId,
    pub(crate) epoch: Epoch,
    /// None while the host is down.
    pub(crate) node: Option<Node>,
    pub(crate) config: Arc<Config>,
    /// The node vetoes every intent for as long as allowed.
    pub(crate) always_vetoes: bool,
    /// The node gossips only its free memory, so peers ask it for no start that needs room made.
    pub(crate) tells_only_free: bool,
    pub(crate) clock: Clock,
    pub(crate) adverts: AdvertSlots,
    pub(crate) pages: Pages,
    /// The last gossip state received of each other host.
    pub(crate) peers: BTreeMap<usize, GossipState>,
    /// The calls and runs in progress, which a crash loses.
    pub(crate) driver: D,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    pub(crate) offset: u64,
    pub(crate) rate_ppm: i64,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct GossipState {
    pub(crate) epoch: Epoch,
    /// Whether the node drains, and its room. None while the host is down.
    facts: Option<(bool, Room)>,
    adverts: AdvertSlots,
    pages: Pages,
}

#[derive(Debug)]
struct AlwaysVeto;

impl VetoPolicy for AlwaysVeto {
    fn judge(&self, view: &VetoView) -> Option<Veto> {
        Some(Veto { hold_us: view.max_hold_us, reason: VetoReason::Policy })
    }
}

impl Clock {
    /// What the clock shows at the true time `now`.
    pub(crate) fn at(self, now: u64) -> Time {
        Time((self.offset + now).saturating_add_signed(now as i64 * self.rate_ppm / 1_000_000))
    }
}

impl<D: Default> Host<D> {
    pub(crate) fn new(index: usize, config: Config, always_vetoes: bool, clock: Clock) -> Self {
        let (id, config) = (NodeId::new(&format!("n{index}")), Arc::new(config));
        let (adverts, pages, peers, driver) = Default::default();
        Self {
            id,
            epoch: Epoch(1),
            node: None,
            config,
            always_vetoes,
            tells_only_free: false,
            clock,
            adverts,
            pages,
            peers,
            driver,
        }
    }

    /// Starts the node in its next epoch.
    pub(crate) fn boot(&mut self, seed: u64, customise: impl FnOnce(Node) -> Node) {
        let node = Node::new(self.id.clone(), Epoch(self.epoch.0 + 1), self.config.clone(), seed);
        let mut node = customise(node).with_history();
        if self.always_vetoes {
            node = node.with_policies(Arc::new(AlwaysVeto), Arc::new(GreedyDual));
        }
        self.epoch = node.epoch();
        self.node = Some(node);
    }

    /// Returns the lost state, or None if the host was down already.
    pub(crate) fn crash(&mut self) -> Option<(Node, D)> {
        let node = self.node.take()?;
        self.adverts.clear();
        self.pages.clear();
        self.peers.clear();
        Some((node, std::mem::take(&mut self.driver)))
    }

    /// The history record of a container-side event, which no step of the node reports.
    pub(crate) fn record(&self, now: u64, what: Fact) -> Record {
        Record { at: self.clock.at(now), node: self.id.clone(), epoch: self.epoch, step: 0, what }
    }

    pub(crate) fn publish_page(&mut self, page: usize) {
        self.pages.extend(self.node.as_ref().map(|node| (page, node.adverts().page(page).collect())));
    }

    pub(crate) fn gossip_state(&self) -> GossipState {
        let room = |node: &Node| match self.tells_only_free {
            true => Room::free(self.config.memory_mb.saturating_sub(node.memory().used_mb())),
            false => node.memory().room(),
        };
        let facts = self.node.as_ref().map(|node| (node.draining(), room(node)));
        GossipState { epoch: self.epoch, facts, adverts: self.adverts.clone(), pages: self.pages.clone() }
    }

    /// Stores the gossip state of host `from`, whose node is `peer`, and returns the inputs for this node.
    pub(crate) fn receive_gossip(&mut self, from: usize, peer: NodeId, state: GossipState) -> Vec<Input> {
        let epoch = state.epoch;
        let known = self.peers.insert(from, state.clone()).filter(|known| known.epoch == epoch);
        let Some((draining, room)) = state.facts else { return vec![Input::PeerDown { peer, epoch }] };
        let mut inputs = vec![
            Input::PeerUp { peer: peer.clone(), epoch },
            Input::PeerFacts { peer: peer.clone(), epoch, draining, room },
        ];
        for (slot, (hash, advert)) in state.adverts {
            if known.as_ref().and_then(|known| known.adverts.get(&slot)) != Some(&(hash, advert)) {
                inputs.push(Input::AdvertReceived { peer: peer.clone(), epoch, slot, hash, advert });
            }
        }
        for (page, hashes) in state.pages {
            if known.as_ref().and_then(|known| known.pages.get(&page)) != Some(&hashes) {
                inputs.push(Input::ListReceived { peer: peer.clone(), epoch, page, hashes });
            }
        }
        inputs
    }
}

/// Omits the fields that never change.
impl<D: Hash> Hash for Host<D> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.node, self.epoch, &self.driver, &self.adverts, &self.pages, &self.peers).hash(state);
    }
}
