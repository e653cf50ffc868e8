//! Sends and answers probes. Each takes a new connection, because a firewall may let the old ones live.
//!
//! The core chooses the probes of live peers, and judges their links ([`embermesh_core::fitness`]).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::fitness::Probe;
use embermesh_core::{Epoch, Input, NodeId};
use embermesh_gossip::MAX_NODE_ID_BYTES;
use embermesh_proto::v1;
use embermesh_proto::v1::operator_client::OperatorClient;
use embermesh_types::mesh_api::{LinkCheck, LinkChecks};
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::channel::Channel;
use super::membership::Membership;

const TIMEOUT: Duration = Duration::from_secs(3);
/// Fills a packet, even a jumbo frame.
const PADDING_BYTES: usize = 10 << 10;
const MOST_CHECKED: usize = 64;

/// What the last direct probe of a peer has shown.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Probed {
    #[default]
    NotYet,
    Well,
    /// It failed for this reason.
    NoTcp(String),
    /// The peer takes this node for dead.
    Unheard,
    /// The peer can't connect to this node.
    CannotConnect,
}

impl Probed {
    fn is_answer(&self) -> bool {
        !matches!(self, Self::NotYet | Self::NoTcp(_))
    }
}

impl Membership {
    /// Tells the core of each period. Never returns.
    pub(crate) async fn keep_probing(&self) {
        let period = self.links().period();
        loop {
            sleep(period).await;
            self.context.step(Input::PeriodBegan);
        }
    }

    pub(crate) fn spawn_probe(self: &Arc<Self>, probe: Probe, epoch: Epoch, is_large: bool) {
        let padding = if is_large { PADDING_BYTES } else { 0 };
        let membership = self.clone();
        self.context.lifecycle().until_stopped(async move {
            if let Some(Probed::Well | Probed::CannotConnect) = membership.probe_peer(&probe, epoch, padding).await {
                membership.context.step(Input::ProbeAnswered { probe, epoch });
            }
        });
    }

    /// The address of a peer that gossip shows, if that node answers there. Gossip alone may name any port.
    pub(super) async fn proven_address(&self, id: NodeId) -> Option<SocketAddr> {
        let known = self.peers().lock().get(&id).filter(|p| p.is_heard).map(|p| (p.epoch, p.mesh, p.probed.clone()));
        let (epoch, address, mut probed) = known?;
        if !probed.is_answer() {
            probed = self.probe_peer(&Probe { to: id, via: None }, epoch, 0).await?;
        }
        probed.is_answer().then_some(address)
    }

    async fn probe_peer(&self, probe: &Probe, epoch: Epoch, padding: usize) -> Option<Probed> {
        let (address, client) = self.peers().probe_client(probe)?;
        let probed = match self.probe(address, client, padding).await {
            Ok(reply) if reply.node_id != probe.to.as_str() => {
                Probed::NoTcp(format!("node {} answers there", reply.node_id))
            }
            Ok(reply) if reply.takes_for_dead => Probed::Unheard,
            Ok(reply) if reply.misses_tcp => Probed::CannotConnect,
            Ok(_) => Probed::Well,
            Err(cause) => Probed::NoTcp(cause),
        };
        if probe.via.is_none() {
            self.peers().change(&probe.to, epoch, |peer| peer.note_probe(probed.clone()));
        }
        Some(probed)
    }

    pub(crate) fn answer_probe(&self, request: v1::ProbeRequest) -> Result<v1::ProbeReply, Status> {
        let v1::ProbeRequest { node_id, mesh_addr, misses_gossip, padding, hears } = request;
        let address = mesh_addr.parse().map_err(|_| Status::invalid_argument("`mesh_addr` is not `ip:port`"))?;
        if node_id.len() > MAX_NODE_ID_BYTES || !node_id.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Status::invalid_argument("`node_id` is no node id"));
        }
        let (caller, takes_for_dead) = (NodeId::new(&node_id), !self.hears(&node_id, hears));
        let misses_tcp = self.context.driver().look(|core| core.verdicts().routes.contains_key(&caller))
            && self.peers().lock().get(&caller).is_some_and(|peer| matches!(peer.probed, Probed::NoTcp(_)));
        self.links().probed_by(caller, address, misses_gossip);
        Ok(v1::ProbeReply {
            node_id: self.context.id().to_string(),
            misses_tcp,
            wall_ms: self.context.wall_ms(),
            padding,
            takes_for_dead,
            hears: self.peers().count_heard(),
        })
    }

    /// Whether gossip shows a node that is in contact by a probe. If not, the core learns that it lives.
    pub(super) fn hears(&self, node: &str, it_hears: u32) -> bool {
        let is_heard =
            node == self.context.id().as_str() || self.peers().known(node).is_some_and(|(_, at)| at.is_some());
        if !is_heard {
            self.context.step(Input::PeerUnheard { peer: NodeId::new(node), hears: it_hears as usize });
        }
        is_heard
    }

    pub(super) async fn probe(
        &self,
        address: SocketAddr,
        mut client: OperatorClient<Channel>,
        padding: usize,
    ) -> Result<v1::ProbeReply, String> {
        let request = v1::ProbeRequest {
            node_id: self.context.id().to_string(),
            mesh_addr: self.context.identity().mesh_addr().to_string(),
            misses_gossip: self.links().misses_gossip_of(address),
            padding: vec![0; padding],
            hears: self.peers().count_heard(),
        };
        match timeout(TIMEOUT, client.probe(request)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => Err(status.message().trim_start_matches(&format!("not sent to {address}: ")).to_owned()),
            Err(_) => Err(format!("no answer within {TIMEOUT:?}")),
        }
    }

    /// Probes the direct links to the peers that gossip shows, for `embermesh doctor`.
    pub(crate) async fn check_links(&self) -> LinkChecks {
        let heard = self.peers().all().into_iter().filter(|(_, peer)| peer.is_heard).take(MOST_CHECKED);
        let checks = heard.map(|(id, peer)| async move {
            let probe =
                |padding| self.probe(peer.mesh, self.peers().direct_operator_client(peer.mesh, Some(&id)), padding);
            let small = probe(0).await;
            let reply = small.as_ref().ok();
            let clock_offset_ms = reply.map(|reply| reply.wall_ms.wrapping_sub(self.context.wall_ms()).cast_signed());
            let large_packets = match reply {
                Some(_) => Some(probe(PADDING_BYTES).await.is_ok()),
                None => None,
            };
            let error = small.err();
            LinkCheck { node_id: id.to_string(), mesh_addr: peer.mesh, error, clock_offset_ms, large_packets }
        });
        LinkChecks { links: join_all(checks).await }
    }
}
