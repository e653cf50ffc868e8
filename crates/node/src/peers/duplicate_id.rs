//! Checks at startup that no other agent uses this node's id. The node asks its seeds for the highest epoch they know
//! for the id. If a running agent responds under that id, that agent keeps it.
//!
//! File locks already exclude a second agent on the same folder or host. This check covers other hosts and copied
//! folders. Two agents that miss each other here detect the conflict later through gossip (`Membership::on_twin`).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_gossip::Datagrams;
use embermesh_host::data_dir::is_secured;
use embermesh_proto::v1;
use futures::future::join_all;
use tokio::time::timeout;

use super::channel::Channel;
use super::known_peers::saved_peers;
use super::net::{Dial, Net};
use super::{client_on, cluster};
use crate::config::NodeConfig;

/// The timeout for resolving a seed's name.
const PATIENCE: Duration = Duration::from_secs(1);
/// The connect timeout. It is short, so that dead hosts don't delay startup.
const CONNECT: Duration = Duration::from_millis(500);
/// The response timeout. It is longer, since a host that accepted the connection may be a live but busy node.
const ANSWER: Duration = Duration::from_secs(3);
/// The maximum number of addresses to query. A few members of the mesh are enough.
const MOST_ASKED: usize = 16;

/// Another running agent uses this node's id.
#[derive(Debug, thiserror::Error)]
#[error(
    "node `{node_id}` of cluster `{cluster}` is already up at {at} (instance {instance}): stop that agent first, or choose another --node-id; each agent needs a data folder of its own, not a copy"
)]
pub struct Taken {
    pub node_id: String,
    pub cluster: String,
    pub at: SocketAddr,
    pub instance: String,
}

/// Returns the highest epoch that the mesh knows for this node's id. Fails if another running agent uses the id.
pub(crate) async fn ask(
    config: &NodeConfig,
    net: &Arc<dyn Net>,
    datagrams: &dyn Datagrams,
) -> Result<Option<u64>, Taken> {
    let seeds = addresses(config, datagrams).await;
    let known = identify_all(config, net, seeds.iter().copied()).await;
    // The seeds may still list an agent that has just died, so ask that agent directly.
    let reported_live = known.iter().filter(|(_, reply)| reply.known_live).filter_map(|(_, r)| r.known_at.parse().ok());
    // An entry with this node's own address is its previous incarnation. If another agent ran there, binding the port
    // would fail.
    let own = own_addresses(config);
    let lives: BTreeSet<SocketAddr> = reported_live.filter(|at| !seeds.contains(at) && !own.contains(at)).collect();
    let lives = identify_all(config, net, lives.into_iter()).await;
    let taken = known.iter().chain(&lives).find(|(_, reply)| reply.node_id == config.node.id);
    if let Some((at, reply)) = taken {
        return Err(Taken {
            node_id: config.node.id.clone(),
            cluster: config.node.cluster.clone(),
            at: *at,
            instance: reply.instance.clone(),
        });
    }
    Ok(known.iter().map(|(_, reply)| reply.known_epoch).max().filter(|epoch| *epoch > 0))
}

/// Queries the addresses and returns the responses from nodes of this cluster.
async fn identify_all(
    config: &NodeConfig,
    net: &Arc<dyn Net>,
    addresses: impl Iterator<Item = SocketAddr>,
) -> Vec<(SocketAddr, v1::IdentifyReply)> {
    // A TLS handshake needs the answer of a node that may be busy.
    let connect = if is_secured(&config.node.data_dir) { 2 * CONNECT } else { CONNECT };
    let asked = addresses.take(MOST_ASKED).map(|at| async move {
        let request = v1::IdentifyRequest { node_id: config.node.id.clone() };
        let channel = Channel::new(net.clone(), at, cluster::header_value(&config.node.cluster));
        timeout(connect, channel.open()).await.ok()?.ok()?;
        let reply = timeout(ANSWER, client_on(channel, at).identify(request)).await.ok()?.ok()?.into_inner();
        (reply.cluster == config.node.cluster).then_some((at, reply))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// The addresses of the seeds, followed by those of previously known peers.
pub(crate) async fn addresses(config: &NodeConfig, datagrams: &dyn Datagrams) -> Vec<SocketAddr> {
    let found = join_all(config.join.iter().map(|seed| async move {
        match seed.parse::<SocketAddr>() {
            Ok(address) => vec![address],
            Err(_) => match timeout(PATIENCE, datagrams.resolve(seed)).await {
                Ok(Ok(addresses)) => addresses,
                _ => Vec::new(),
            },
        }
    }));
    let own = own_addresses(config);
    let mut addresses: Vec<SocketAddr> = Vec::new();
    for address in found.await.into_iter().flatten().chain(saved_peers(&config.node.data_dir)) {
        if !own.contains(&address) && !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    addresses
}

fn own_addresses(config: &NodeConfig) -> [SocketAddr; 2] {
    [config.listen.mesh, config.listen.advertise.unwrap_or(config.listen.mesh)]
}

/// Whether the agent at that address has a certificate for this node's id, and that epoch.
pub(crate) async fn is_confirmed_twin(config: &NodeConfig, dialer: &dyn Dial, at: SocketAddr, epoch: u64) -> bool {
    let net = dialer.to(Some(&NodeId::new(&config.node.id)));
    identify_all(config, &net, [at].into_iter()).await.iter().any(|(_, reply)| reply.known_epoch == epoch)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io;

    use async_trait::async_trait;
    use bytes::Bytes;
    use prost::Message as _;
    use tokio::io::{DuplexStream, duplex};
    use tonic::codegen::http;

    use super::*;
    use crate::peers::net::{Listener, Stream};
    use embermesh_gossip::{DatagramSocket, UdpDatagrams};

    /// A network whose only node accepts connections immediately and responds after the given delay.
    #[derive(Debug)]
    struct BusyNode(Duration);

    #[async_trait]
    impl Net for BusyNode {
        async fn listen(&self, _: SocketAddr) -> io::Result<Box<dyn Listener>> {
            Err(io::ErrorKind::Unsupported.into())
        }

        async fn connect(&self, _: SocketAddr) -> io::Result<Box<dyn Stream>> {
            let (ours, theirs) = duplex(64 << 10);
            tokio::spawn(identify_after(self.0, theirs));
            Ok(Box::new(ours))
        }
    }

    async fn identify_after(busy: Duration, stream: DuplexStream) {
        tokio::time::sleep(busy).await;
        let mut server = h2::server::handshake(stream).await.unwrap();
        while let Some(Ok((request, mut respond))) = server.accept().await {
            tokio::spawn(async move {
                let mut body = request.into_body();
                while body.data().await.is_some() {}
                let (node_id, cluster) = ("n1".to_owned(), NodeConfig::default().node.cluster);
                let reply = v1::IdentifyReply { node_id, cluster, ..v1::IdentifyReply::default() };
                let mut message = vec![0];
                message.extend((reply.encoded_len() as u32).to_be_bytes());
                message.extend(reply.encode_to_vec());
                let mut trailers = http::HeaderMap::new();
                trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
                let mut answer = respond.send_response(http::Response::new(()), false).unwrap();
                answer.send_data(Bytes::from(message), false).unwrap();
                answer.send_trailers(trailers).unwrap();
            });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_live_node_that_is_too_busy_to_answer_at_once_keeps_its_id() {
        let folder = tempfile::tempdir().unwrap();
        let mut config = NodeConfig { join: vec!["127.0.0.1:1".to_owned()], ..NodeConfig::default() };
        (config.node.id, config.node.data_dir) = ("n1".to_owned(), folder.path().to_owned());
        let net: Arc<dyn Net> = Arc::new(BusyNode(Duration::from_secs(2)));
        let taken = ask(&config, &net, &UdpDatagrams).await.unwrap_err();
        assert_eq!((taken.node_id.as_str(), taken.at), ("n1", "127.0.0.1:1".parse().unwrap()));
    }

    /// A resolver that never responds.
    struct SlowNames;

    #[async_trait]
    impl Datagrams for SlowNames {
        async fn open(&self, listen: SocketAddr) -> io::Result<Box<dyn DatagramSocket>> {
            UdpDatagrams.open(listen).await
        }

        async fn resolve(&self, _: &str) -> io::Result<Vec<SocketAddr>> {
            std::future::pending().await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_name_that_is_slow_to_resolve_does_not_keep_the_others_from_being_asked() {
        let folder = tempfile::tempdir().unwrap();
        let join = ["slow.example:1", "127.0.0.1:1"].map(str::to_owned).to_vec();
        let mut config = NodeConfig { join, ..NodeConfig::default() };
        (config.node.id, config.node.data_dir) = ("n1".to_owned(), folder.path().to_owned());
        let net: Arc<dyn Net> = Arc::new(BusyNode(Duration::ZERO));
        assert!(ask(&config, &net, &SlowNames).await.is_err(), "somebody has that id");
    }
}
