//! Turns chitchat's state into events.
//!
//! chitchat reports neither deaths nor changed keys, so the gossip task passes its state to this view every few tens of
//! milliseconds. For each node id the view keeps the highest generation that was ever live (G2), the state already
//! reported, and the latest value of each changed key. A slow consumer therefore misses intermediate values but never
//! the last one, and memory stays bounded.
//!
//! ```text
//!   unknown --live--> up --the failure detector finds it silent--> down --live--> up
//!                      \-- a higher generation is live: starts over as that one --/
//! ```

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{ChitchatId, NodeState};
use tokio::time::Instant;

use crate::failure_detector::FailureDetector;
use crate::{GossipEvent, MAX_KEYS, MAX_NODES, epoch_of};

/// The heartbeat of this node's dead generation may rise briefly while it spreads. A duplicate's keeps rising.
const TWIN_AFTER_INTERVALS: u32 = 8;
/// The limit on peer records, including the departed nodes that are remembered for G2.
const MAX_RECORDS: usize = 8 * MAX_NODES;
const MAX_TWINS: usize = 16;

pub(super) struct View {
    me: ChitchatId,
    interval: Duration,
    peers: BTreeMap<Arc<str>, Peer>,
    /// The peers with pending events, each listed once.
    waiting: VecDeque<Arc<str>>,
    twins: HashMap<ChitchatId, Twin>,
    unreported_twins: VecDeque<GossipEvent>,
    detector: FailureDetector,
    look: u64,
}

struct Peer {
    generation: u64,
    advertise: SocketAddr,
    up: bool,
    heartbeat: u64,
    /// When the heartbeat was last seen to rise.
    risen_at: Instant,
    read_version: u64,
    /// Epoch and address that the consumer believes to be up.
    reported: Option<(u64, SocketAddr)>,
    /// Unreported changes in version order, at most one per key.
    unreported: VecDeque<Unreported>,
    waiting: bool,
    /// The last poll in which chitchat listed the peer as live.
    live_in_look: u64,
}

struct Unreported {
    version: u64,
    key: String,
    value: String,
}

struct Twin {
    heartbeat: u64,
    first_rise: Option<Instant>,
    reported: bool,
}

impl View {
    pub(super) fn new(me: ChitchatId, interval: Duration) -> Self {
        Self {
            me,
            interval,
            peers: BTreeMap::new(),
            waiting: VecDeque::new(),
            twins: HashMap::new(),
            unreported_twins: VecDeque::new(),
            detector: FailureDetector::new(interval),
            look: 0,
        }
    }

    /// Reads chitchat's state. It runs under chitchat's lock, so it reads only the changes.
    pub(super) fn observe<'a>(
        &mut self,
        now: Instant,
        nodes: impl Iterator<Item = (&'a ChitchatId, &'a NodeState)>,
        live: &HashSet<&ChitchatId>,
    ) {
        self.look += 1;
        self.detector.look(now);
        let mut namesakes = HashSet::new();
        for (id, state) in nodes {
            if id.node_id == self.me.node_id {
                namesakes.insert(id.clone());
                self.observe_own_name(now, id, state);
            } else {
                self.observe_peer(now, id, state, live.contains(id));
            }
        }
        // This is usually an earlier generation of this node.
        self.twins.retain(|id, _| namesakes.contains(id));
        self.find_silent(now);
        self.forget_oldest();
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.peers.values().filter(|peer| peer.up).map(|peer| peer.advertise)
    }

    pub(super) fn has_events(&self) -> bool {
        !self.waiting.is_empty() || !self.unreported_twins.is_empty()
    }

    /// Takes the next event. The caller must deliver it.
    pub(super) fn next_event(&mut self) -> Option<GossipEvent> {
        if let Some(twin) = self.unreported_twins.pop_front() {
            return Some(twin);
        }
        while let Some(name) = self.waiting.pop_front() {
            let Some(peer) = self.peers.get_mut(&name) else {
                continue;
            };
            peer.waiting = false;
            if let Some(event) = peer.next_event(&name) {
                // To the back of the queue: a talkative peer does not keep others waiting.
                enqueue(&mut self.waiting, &name, peer);
                return Some(event);
            }
        }
        None
    }

    fn observe_peer(&mut self, now: Instant, id: &ChitchatId, state: &NodeState, live: bool) {
        let peer = match self.peers.get_mut(&id.node_id) {
            Some(peer) => peer,
            // Digests also name nodes that died long ago. Only a live node becomes a peer.
            None if live => self.peers.entry(id.node_id.clone()).or_insert_with(|| Peer::new(id, now)),
            None => return,
        };
        if id.generation_id < peer.generation {
            return;
        }
        if id.generation_id > peer.generation {
            if !live {
                return;
            }
            peer.start_over(id, now);
        } else if id.gossip_advertise_addr != peer.advertise {
            return;
        }
        let heartbeat = u64::from(state.heartbeat());
        if heartbeat > peer.heartbeat {
            peer.heartbeat = heartbeat;
            peer.risen_at = now;
        }
        if live {
            peer.live_in_look = self.look;
            peer.up = true;
        }
        if peer.up {
            peer.read(state);
        }
        enqueue(&mut self.waiting, &id.node_id, peer);
    }

    fn observe_own_name(&mut self, now: Instant, id: &ChitchatId, state: &NodeState) {
        let same_agent =
            epoch_of(id) == epoch_of(&self.me) && id.gossip_advertise_addr == self.me.gossip_advertise_addr;
        if same_agent || (self.twins.len() >= MAX_TWINS && !self.twins.contains_key(id)) {
            return;
        }
        let heartbeat = u64::from(state.heartbeat());
        let twin = self.twins.entry(id.clone()).or_insert(Twin { heartbeat, first_rise: None, reported: false });
        if heartbeat <= twin.heartbeat {
            return;
        }
        twin.heartbeat = heartbeat;
        let first_rise = *twin.first_rise.get_or_insert(now);
        if !twin.reported && now.saturating_duration_since(first_rise) >= TWIN_AFTER_INTERVALS * self.interval {
            twin.reported = true;
            self.unreported_twins.push_back(GossipEvent::Twin {
                node_id: id.node_id.to_string(),
                epoch: epoch_of(id),
                advertise: id.gossip_advertise_addr,
            });
        }
    }

    fn find_silent(&mut self, now: Instant) {
        for (name, peer) in &mut self.peers {
            if peer.up && peer.live_in_look != self.look && self.detector.is_down(now, peer.risen_at) {
                peer.up = false;
                // If the peer returns, all its keys are reported again, because the consumer may have dropped them.
                peer.unreported.clear();
                peer.read_version = 0;
                enqueue(&mut self.waiting, name, peer);
            }
        }
    }

    fn forget_oldest(&mut self) {
        while self.peers.len() > MAX_RECORDS {
            let gone = self.peers.iter().filter(|(_, peer)| !peer.up && peer.reported.is_none());
            let Some(oldest) = gone.min_by_key(|(_, peer)| peer.risen_at).map(|(name, _)| name.clone()) else {
                return;
            };
            self.peers.remove(&oldest);
        }
    }
}

impl Peer {
    fn new(id: &ChitchatId, now: Instant) -> Self {
        Self {
            generation: id.generation_id,
            advertise: id.gossip_advertise_addr,
            up: false,
            heartbeat: 0,
            risen_at: now,
            read_version: 0,
            reported: None,
            unreported: VecDeque::new(),
            waiting: false,
            live_in_look: 0,
        }
    }

    /// Moves to a higher generation of the same node id, and remembers what was already reported.
    fn start_over(&mut self, id: &ChitchatId, now: Instant) {
        *self = Self { reported: self.reported, waiting: self.waiting, ..Self::new(id, now) };
    }

    fn read(&mut self, state: &NodeState) {
        if state.max_version() <= self.read_version {
            return;
        }
        for (key, entry) in state.key_values_including_deleted().take(MAX_KEYS) {
            if entry.version > self.read_version && !entry.is_deleted() {
                self.unreported.retain(|unreported| unreported.key != key);
                self.unreported.push_back(Unreported {
                    version: entry.version,
                    key: key.to_owned(),
                    value: entry.value.clone(),
                });
            }
        }
        self.unreported.make_contiguous().sort_unstable_by_key(|unreported| unreported.version);
        self.read_version = state.max_version();
    }

    fn has_event(&self) -> bool {
        if !self.up {
            return self.reported.is_some();
        }
        self.reported != Some((self.epoch(), self.advertise)) || !self.unreported.is_empty()
    }

    fn next_event(&mut self, name: &Arc<str>) -> Option<GossipEvent> {
        let node_id = name.to_string();
        if !self.up {
            return self.reported.take().map(|(epoch, _)| GossipEvent::PeerDown { node_id, epoch });
        }
        let epoch = self.epoch();
        let advertise = self.advertise;
        if self.reported != Some((epoch, advertise)) {
            self.reported = Some((epoch, advertise));
            return Some(GossipEvent::PeerUp { node_id, epoch, advertise });
        }
        let Unreported { key, value, .. } = self.unreported.pop_front()?;
        Some(GossipEvent::Entry { node_id, epoch, key, value })
    }

    fn epoch(&self) -> u64 {
        self.generation >> super::INCARNATION_BITS
    }
}

fn enqueue(waiting: &mut VecDeque<Arc<str>>, name: &Arc<str>, peer: &mut Peer) {
    if !peer.waiting && peer.has_event() {
        peer.waiting = true;
        waiting.push_back(name.clone());
    }
}

#[cfg(test)]
mod tests;
