//! Finds out which port and protocol is missing between this node and another.
//!
//! Gossip shows whether UDP arrives. A probe on a new connection shows whether TCP does, and carries each side's finding to
//! the other. Findings are for people only: the protocol never acts on them.

mod table;

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_gossip::{Gossip, MAX_NODE_ID_BYTES};
use embermesh_proto::v1;
use embermesh_types::mesh_api::{LinkCheck, LinkChecks, Problem};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use self::table::{Finding, Table, Target};
use crate::node::Node;
use crate::operate::service;

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const SHORTEST_PERIOD: Duration = Duration::from_millis(400);
/// Fills several packets, even jumbo frames.
const PADDING_BYTES: usize = 32 << 10;
const MOST_CHECKED: usize = 64;

#[derive(Debug)]
pub(crate) struct Links(Mutex<Table>);

impl Links {
    pub(crate) fn new(own: SocketAddr, gossip_interval: Duration) -> Self {
        Self(Mutex::new(Table::new(own, SHORTEST_PERIOD.max(4 * gossip_interval))))
    }

    /// What is wrong, each with its mend.
    pub(crate) fn problems(&self, node: &Node) -> Vec<Problem> {
        let seeds = node.membership().gossip().map(Gossip::silent_seeds).unwrap_or_default();
        let unresolved = seeds.into_iter().filter_map(|(name, address)| Some((name, address.err()?)));
        let unresolved = unresolved.map(|(name, why)| Problem {
            found: format!("--join {name} has no usable address ({why})"),
            mend: "check the name".to_owned(),
        });
        unresolved.chain(self.lock().problems()).collect()
    }

    pub(crate) fn answer(&self, node: &Node, request: v1::ProbeRequest) -> Result<v1::ProbeReply, Status> {
        let v1::ProbeRequest { node_id, mesh_addr, misses_gossip, padding } = request;
        let address = mesh_addr.parse().map_err(|_| Status::invalid_argument("`mesh_addr` is not `ip:port`"))?;
        if node_id.len() > MAX_NODE_ID_BYTES || !node_id.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Status::invalid_argument("`node_id` is no node id"));
        }
        let mut table = self.lock();
        table.probed_by(NodeId::new(&node_id), address, misses_gossip, Instant::now());
        let misses_tcp = matches!(table.confirmed(address), Some(Finding::NoTcp(_)));
        Ok(v1::ProbeReply { node_id: node.id().to_string(), misses_tcp, wall_ms: node.wall_ms(), padding })
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Probes the node's links in the background until it stops, and logs each new problem.
pub fn monitor(node: &Node) {
    node.lifecycle().until_stopped(probe_periodically(node.clone()));
}

async fn probe_periodically(node: Node) {
    let (node, mut logged) = (&node, Vec::new());
    let period = node.membership().links().lock().period;
    loop {
        let targets = targets(node);
        let due = node.membership().links().lock().due(targets, Instant::now());
        join_all(due.into_iter().map(|(address, target)| async move {
            let finding = examine(node, address, &target).await;
            node.membership().links().lock().record(address, finding, Instant::now());
        }))
        .await;
        let problems = node.membership().links().problems(node);
        for problem in problems.iter().filter(|problem| !logged.contains(*problem)) {
            tracing::warn!("{problem}");
        }
        logged = problems;
        sleep(period).await;
    }
}

/// Of several targets at one address, the last counts.
fn targets(node: &Node) -> Vec<(SocketAddr, Target)> {
    let Some(gossip) = node.membership().gossip() else { return Vec::new() };
    let peers = node.peers().all();
    let dead = peers.iter().filter(|(_, peer)| !peer.live && !peer.left).map(|(_, peer)| peer.mesh);
    let lost = dead.chain(gossip.silent_former_peers()).map(|address| (address, Target::Lost));
    let seeds = gossip.silent_seeds().into_iter().filter_map(|(name, at)| Some((at.ok()?, Target::Seed(name))));
    let live = peers.iter().filter(|(_, peer)| peer.live).map(|(id, peer)| (peer.mesh, Target::Live(id.clone())));
    lost.chain(seeds).chain(live).collect()
}

async fn examine(node: &Node, address: SocketAddr, target: &Target) -> Option<Finding> {
    let is_live = |id: &str| id == node.id().as_str() || node.peers().known(id).is_some_and(|(_, at)| at.is_some());
    let peer = if let Target::Live(id) = target { Some(id) } else { None };
    match probe(node, address, peer, 0).await {
        Ok(Some(reply)) if !is_live(&reply.node_id) => Some(Finding::NoUdp),
        Ok(Some(reply)) => reply.misses_tcp.then_some(Finding::PeerCannotConnect),
        Ok(None) => peer.is_none().then_some(Finding::NoUdp),
        // A node that answers on neither protocol is dead, as `members` shows.
        Err(_) if *target == Target::Lost => None,
        Err(cause) => Some(Finding::NoTcp(cause)),
    }
}

/// `None` is the answer of a version without probes.
async fn probe(
    node: &Node,
    address: SocketAddr,
    peer: Option<&NodeId>,
    padding: usize,
) -> Result<Option<v1::ProbeReply>, String> {
    let misses_gossip = node.membership().links().lock().confirmed(address) == Some(&Finding::NoUdp);
    let (node_id, mesh_addr) = (node.id().to_string(), node.mesh_addr().to_string());
    let request = v1::ProbeRequest { node_id, mesh_addr, misses_gossip, padding: vec![0; padding] };
    match timeout(PROBE_TIMEOUT, service::client(node, address, peer).probe(request)).await {
        Ok(Ok(reply)) => Ok(Some(reply.into_inner())),
        // gRPC reads a web server's 404 as the same code, but with a message.
        Ok(Err(status)) if status.code() == Code::Unimplemented && status.message().is_empty() => Ok(None),
        Ok(Err(status)) => Err(status.message().trim_start_matches(&format!("not sent to {address}: ")).to_owned()),
        Err(_) => Err(format!("no answer within {PROBE_TIMEOUT:?}")),
    }
}

/// Probes the live peers now, for `embermesh doctor`.
pub(crate) async fn check(node: &Node) -> LinkChecks {
    let live = node.peers().all().into_iter().filter(|(_, peer)| peer.live).take(MOST_CHECKED);
    let checks = live.map(|(id, peer)| async move {
        let small = probe(node, peer.mesh, Some(&id), 0).await;
        let reply = small.as_ref().ok().and_then(Option::as_ref);
        let clock_offset_ms = reply.map(|reply| reply.wall_ms.wrapping_sub(node.wall_ms()).cast_signed());
        let large_packets = match reply {
            Some(_) => Some(probe(node, peer.mesh, Some(&id), PADDING_BYTES).await.is_ok()),
            None => None,
        };
        LinkCheck { node_id: id.to_string(), mesh_addr: peer.mesh, error: small.err(), clock_offset_ms, large_packets }
    });
    LinkChecks { links: join_all(checks).await }
}
