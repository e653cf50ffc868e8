//! A node's view of the mesh: its peers, the state of the links to them, and its handle to gossip.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use embermesh_gossip::{Datagrams, Gossip, GossipConfig, GossipError, GossipEvent};
use tokio::sync::mpsc;

use super::Peers;
use super::gossip_state::GossipSlots;
use super::known_peers::{is_alone, saved_peers};
use super::links::Links;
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
    pub(super) context: Arc<Context>,
}

impl Membership {
    pub(crate) fn new(context: Arc<Context>, peers: Arc<Peers>) -> Self {
        let config = context.config();
        let links = Links::new(config.listen.advertised(), config.gossip.interval);
        Self { peers, links, gossip: OnceLock::new(), slots: GossipSlots::default(), context }
    }

    /// Starts gossip and returns its events.
    pub(crate) async fn join(&self, datagrams: Arc<dyn Datagrams>) -> Result<mpsc::Receiver<GossipEvent>, GossipError> {
        let (config, identity) = (self.context.config(), self.context.identity());
        let (cluster, epoch) = (config.node.cluster.clone(), identity.epoch().0);
        let gossip = GossipConfig {
            advertise: identity.mesh_addr(),
            seeds: config.join.clone(),
            earlier_peers: saved_peers(identity.data_dir()),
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

    /// Whether a node that has just started knows a live peer, or has waited long enough for one.
    pub(crate) fn mesh_wait_is_over(&self) -> bool {
        self.context.driver().look(|core| core.live_peers()) > 0 || self.context.lifecycle().uptime() >= self.patience()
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
