//! A node's view of the mesh: its peers, the state of the links to them, and its handle to gossip.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use embermesh_core::Input;
use embermesh_gossip::{Datagrams, Gossip, GossipConfig, GossipError, GossipEvent};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::Peers;
use super::gossip_state::GossipSlots;
use super::known_peers::{is_alone, saved_peers};
use super::links::Links;
use super::roster::{self, Roster};
use crate::config::Ceilings;
use crate::context::Context;

const GOSSIP_EVENT_BACKLOG: usize = 1024;
/// The minimum time before gossip forgets a dead node.
const DEAD_NODE_GRACE: Duration = Duration::from_secs(600);
/// How long to wait for a first peer before continuing alone.
const MESH_PATIENCE: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(20);

pub(crate) struct Membership {
    peers: Arc<Peers>,
    links: Links,
    gossip: OnceLock<Gossip>,
    slots: GossipSlots,
    /// Held from reading the routes in the core until the connections follow them.
    pub(super) routing: Mutex<()>,
    /// The peers that this node had saved when it started.
    earlier_peers: Vec<SocketAddr>,
    /// The same for its members.
    pub(super) recalled: Roster,
    pub(super) context: Arc<Context>,
}

impl Membership {
    pub(crate) fn new(context: Arc<Context>, peers: Arc<Peers>) -> Self {
        let period = Duration::from_micros(context.driver().look(|core| core.cfg().probe_period_us()));
        let links = Links::new(context.config().listen.advertised(), period);
        let earlier_peers = saved_peers(context.identity().data_dir());
        let recalled = roster::saved(context.identity().data_dir());
        let (gossip, slots, routing) = Default::default();
        Self { peers, links, gossip, slots, routing, earlier_peers, recalled, context }
    }

    /// Tells the core who the members were before this node's start.
    pub(crate) fn recall_members(&self) {
        self.context.step(Input::MembersRecalled { members: self.recalled.keys().cloned().collect() });
    }

    /// What an action may take where no setting says otherwise.
    pub(crate) fn default_ceilings(&self) -> Ceilings {
        let of_peers = self.peers().lock().values().filter(|peer| peer.stays()).map(|peer| peer.about.memory_mb).max();
        Ceilings::defaults(self.context.identity().memory_mb().max(of_peers.unwrap_or(0)))
    }

    /// Starts gossip and returns its events.
    pub(crate) async fn join(&self, datagrams: Arc<dyn Datagrams>) -> Result<mpsc::Receiver<GossipEvent>, GossipError> {
        let (config, identity) = (self.context.config(), self.context.identity());
        let (cluster, epoch) = (config.node.cluster.clone(), identity.epoch().0);
        let gossip = GossipConfig {
            advertise: identity.mesh_addr(),
            seeds: config.join.clone(),
            earlier_peers: self.earlier_peers.clone(),
            interval: config.gossip.interval,
            dead_node_grace: DEAD_NODE_GRACE.max(40 * config.gossip.interval),
            ..GossipConfig::new(cluster, config.node.id.clone(), epoch, config.listen.mesh)
        };
        let (sender, events) = mpsc::channel(GOSSIP_EVENT_BACKLOG);
        self.gossip.set(Gossip::start(gossip, datagrams, sender).await?).ok();
        Ok(events)
    }

    /// Announces that this node leaves, and stops gossip.
    pub(crate) async fn leave(&self) {
        if let Some(gossip) = self.gossip() {
            gossip.leave().await;
            gossip.shutdown().await;
        }
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.peers
    }

    pub(crate) fn links(&self) -> &Links {
        &self.links
    }

    pub(crate) fn slots(&self) -> &GossipSlots {
        &self.slots
    }

    /// `None` before `join`.
    pub(crate) fn gossip(&self) -> Option<&Gossip> {
        self.gossip.get()
    }

    /// Whether no member is dead. One from before this node's start counts as dead until it is seen or would be forgotten.
    pub(crate) fn is_whole(&self) -> bool {
        let (known, dead) = (self.peers.addresses(|_| true), self.peers.addresses(|peer| !peer.live && !peer.left));
        dead.is_empty() && !awaits_any(&self.earlier_peers, &known, self.context.lifecycle().uptime())
    }

    /// Whether a node that has just started knows a live peer, or has waited long enough for one.
    pub(crate) fn mesh_wait_is_over(&self) -> bool {
        self.context.driver().look(|core| core.peers().live_count()) > 0
            || self.context.lifecycle().uptime() >= self.patience()
    }

    /// Waits for a first live peer, until `patience` has passed since startup.
    pub(crate) async fn wait_for_mesh(&self) {
        let formed = async {
            while !self.mesh_wait_is_over() {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        };
        let left = self.patience().saturating_sub(self.context.lifecycle().uptime());
        tokio::select! {
            _ = tokio::time::timeout(left, formed) => {}
            () = self.context.lifecycle().stopped() => {}
        }
    }

    fn patience(&self) -> Duration {
        if is_alone(self.context.config()) { Duration::ZERO } else { MESH_PATIENCE }
    }
}

fn awaits_any(earlier: &[SocketAddr], known: &[SocketAddr], uptime: Duration) -> bool {
    uptime < DEAD_NODE_GRACE && earlier.iter().any(|peer| !known.contains(peer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restarted_node_awaits_its_earlier_peers_as_long_as_it_would_remember_dead_ones() {
        let [a, b] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        assert!(awaits_any(&[a, b], &[a], Duration::ZERO));
        assert!(!awaits_any(&[a, b], &[b, a], Duration::ZERO) && !awaits_any(&[a, b], &[a], DEAD_NODE_GRACE));
    }
}
