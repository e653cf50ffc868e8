//! Finds out which port and protocol is missing between this node and another.
//!
//! Gossip shows whether UDP arrives. A probe on a new connection shows whether TCP does, and carries each side's finding to
//! the other. Findings are for people only: the protocol never acts on them.

mod table;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_gossip::{Gossip, MAX_NODE_ID_BYTES};
use embermesh_proto::v1;
use embermesh_types::mesh_api::{LinkCheck, LinkChecks, Problem};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use self::table::{Finding, Table, Target};
use super::membership::Membership;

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
    pub(crate) fn problems(&self, membership: &Membership) -> Vec<Problem> {
        let seeds = membership.gossip().map(Gossip::silent_seeds).unwrap_or_default();
        let unresolved = seeds.into_iter().filter_map(|(name, address)| Some((name, address.err()?)));
        let unresolved = unresolved.map(|(name, why)| Problem {
            found: format!("--join {name} has no usable address ({why})"),
            mend: "check the name".to_owned(),
        });
        unresolved.chain(self.lock().problems()).collect()
    }

    pub(crate) fn answer(&self, membership: &Membership, request: v1::ProbeRequest) -> Result<v1::ProbeReply, Status> {
        let v1::ProbeRequest { node_id, mesh_addr, misses_gossip, padding } = request;
        let address = mesh_addr.parse().map_err(|_| Status::invalid_argument("`mesh_addr` is not `ip:port`"))?;
        if node_id.len() > MAX_NODE_ID_BYTES || !node_id.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Status::invalid_argument("`node_id` is no node id"));
        }
        let mut table = self.lock();
        table.probed_by(NodeId::new(&node_id), address, misses_gossip, Instant::now());
        let misses_tcp = matches!(table.confirmed(address), Some(Finding::NoTcp(_)));
        Ok(v1::ProbeReply {
            node_id: membership.context.id().to_string(),
            misses_tcp,
            wall_ms: membership.context.wall_ms(),
            padding,
        })
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Probes the node's links in the background until it stops, and logs each new problem.
pub(crate) fn monitor(membership: &Arc<Membership>) {
    membership.context.lifecycle().until_stopped(probe_periodically(membership.clone()));
}

async fn probe_periodically(membership: Arc<Membership>) {
    let (membership, mut logged) = (&membership, Vec::new());
    let period = membership.links().lock().period;
    loop {
        let targets = targets(membership);
        let due = membership.links().lock().due(targets, Instant::now());
        join_all(due.into_iter().map(|(address, target)| async move {
            let finding = examine(membership, address, &target).await;
            membership.links().lock().record(address, finding, Instant::now());
        }))
        .await;
        let problems = membership.links().problems(membership);
        for problem in problems.iter().filter(|problem| !logged.contains(*problem)) {
            tracing::warn!("{problem}");
        }
        logged = problems;
        sleep(period).await;
    }
}

/// Of several targets at one address, the last counts.
fn targets(membership: &Membership) -> Vec<(SocketAddr, Target)> {
    let Some(gossip) = membership.gossip() else { return Vec::new() };
    let peers = membership.peers().all();
    let dead = peers.iter().filter(|(_, peer)| !peer.live && !peer.left).map(|(_, peer)| peer.mesh);
    let lost = dead.chain(gossip.silent_former_peers()).map(|address| (address, Target::Lost));
    let seeds = gossip.silent_seeds().into_iter().filter_map(|(name, at)| Some((at.ok()?, Target::Seed(name))));
    let live = peers.iter().filter(|(_, peer)| peer.live).map(|(id, peer)| (peer.mesh, Target::Live(id.clone())));
    lost.chain(seeds).chain(live).collect()
}

async fn examine(membership: &Membership, address: SocketAddr, target: &Target) -> Option<Finding> {
    let is_live = |id: &str| {
        id == membership.context.id().as_str() || membership.peers().known(id).is_some_and(|(_, at)| at.is_some())
    };
    let peer = if let Target::Live(id) = target { Some(id) } else { None };
    match probe(membership, address, peer, 0).await {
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
    membership: &Membership,
    address: SocketAddr,
    peer: Option<&NodeId>,
    padding: usize,
) -> Result<Option<v1::ProbeReply>, String> {
    let misses_gossip = membership.links().lock().confirmed(address) == Some(&Finding::NoUdp);
    let (node_id, mesh_addr) =
        (membership.context.id().to_string(), membership.context.identity().mesh_addr().to_string());
    let request = v1::ProbeRequest { node_id, mesh_addr, misses_gossip, padding: vec![0; padding] };
    match timeout(PROBE_TIMEOUT, membership.peers().operator_client(address, peer).probe(request)).await {
        Ok(Ok(reply)) => Ok(Some(reply.into_inner())),
        // gRPC reads a web server's 404 as the same code, but with a message.
        Ok(Err(status)) if status.code() == Code::Unimplemented && status.message().is_empty() => Ok(None),
        Ok(Err(status)) => Err(status.message().trim_start_matches(&format!("not sent to {address}: ")).to_owned()),
        Err(_) => Err(format!("no answer within {PROBE_TIMEOUT:?}")),
    }
}

/// Probes the live peers now, for `embermesh doctor`.
pub(crate) async fn check(membership: &Membership) -> LinkChecks {
    let live = membership.peers().all().into_iter().filter(|(_, peer)| peer.live).take(MOST_CHECKED);
    let checks = live.map(|(id, peer)| async move {
        let small = probe(membership, peer.mesh, Some(&id), 0).await;
        let reply = small.as_ref().ok().and_then(Option::as_ref);
        let clock_offset_ms = reply.map(|reply| reply.wall_ms.wrapping_sub(membership.context.wall_ms()).cast_signed());
        let large_packets = match reply {
            Some(_) => Some(probe(membership, peer.mesh, Some(&id), PADDING_BYTES).await.is_ok()),
            None => None,
        };
        LinkCheck { node_id: id.to_string(), mesh_addr: peer.mesh, error: small.err(), clock_offset_ms, large_packets }
    });
    LinkChecks { links: join_all(checks).await }
}
