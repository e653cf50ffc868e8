//! The other nodes: who they are (`membership`, `gossip_state`, `known_peers`), and how to reach them ([`net`],
//! `channel`, `run_client`, `proxy`, `relay`), and whether that works (`probes`, `links`, `ailments`).
//! Which releases work together is in [`protocol`] and `predecessor`. This file has the table of each peer's address, gossiped metadata and connection.

mod ailments;
pub(crate) mod channel;
pub(crate) mod cluster;
pub(crate) mod container_filter;
pub(crate) mod convert;
pub(crate) mod duplicate_id;
mod exchange;
mod gossip_state;
pub(crate) mod known_peers;
pub(crate) mod links;
pub(crate) mod membership;
pub mod net;
pub(crate) mod predecessor;
mod probes;
pub mod protocol;
pub(crate) mod proxy;
pub(crate) mod relay;
pub(crate) mod roster;
mod routes;
pub(crate) mod run_client;
pub mod run_frame;

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use embermesh_core::config::MOST_PEERS;
use embermesh_core::copies::FolderId;
use embermesh_core::fitness::Route;
use embermesh_core::{Epoch, NodeId};
use embermesh_host::blocking::LARGE_BYTES;
use embermesh_proto::v1;
use embermesh_proto::v1::mesh_client::MeshClient;
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tonic::codegen::http::{HeaderValue, Uri};

use crate::peers::channel::{CallError, Channel};
use crate::peers::exchange::Exchange;
use crate::peers::net::{Dial, Net};
use crate::peers::probes::Probed;
use crate::peers::protocol::Release;
use crate::peers::proxy::ProxyClient;
use crate::peers::routes::Clients;
use crate::peers::run_client::RunClient;

pub(crate) type Client = MeshClient<Channel>;

/// The largest message that carries no parameters, result or record.
pub(crate) const MAX_MESSAGE_BYTES: usize = 16 << 20;
/// The largest of all messages: the largest parameters or record, and the rest of a batch.
pub(crate) const MAX_LARGE_MESSAGE_BYTES: usize = 80 << 20;

pub(crate) const INSPECT: Duration = Duration::from_secs(2);
/// How long the records of a node that left are reported as missing. The node may restart and bring them back.
const COMES_BACK: Duration = Duration::from_secs(600);

/// What a node gossips about itself. It does not change while the node runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct About {
    pub(crate) instance: String,
    pub(crate) api: String,
    #[serde(flatten)]
    pub(crate) release: Release,
    pub(crate) memory_mb: u64,
    pub(crate) zone: String,
    /// Those of its epochs whose containers it may have adopted, under the same numbers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) earlier_epochs: Vec<u64>,
    /// It has ACME turned on.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) orders_certificates: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Peer {
    pub(crate) epoch: Epoch,
    pub(crate) mesh: SocketAddr,
    /// Gossip shows it.
    pub(crate) is_heard: bool,
    /// Gossip shows it, but its release can't work beside this one. It counts as not heard.
    is_refused: bool,
    /// It is heard, and this node has a route to it.
    pub(crate) live: bool,
    pub(crate) left: bool,
    pub(crate) draining: bool,
    pub(crate) about: About,
    pub(crate) exchange: Exchange,
    /// The digest of its trust state, in a secured mesh.
    pub(crate) trust_digest: Option<String>,
    /// When the peer went down or left. Cleared when it returns.
    gone_since: Option<Instant>,
    route: Route,
    probed: Probed,
    clients: Clients,
}

impl Peer {
    /// Whether the peer is live and neither draining nor leaving.
    pub(crate) fn stays(&self) -> bool {
        self.live && !self.left && !self.draining
    }

    /// Marks the peer as down. `left` means that it announced its departure.
    pub(crate) fn goes(&mut self, left: bool) {
        (self.is_heard, self.live, self.left) = (false, false, self.left || left);
        self.is_refused = false;
        self.gone_since.get_or_insert_with(Instant::now);
    }

    /// The first cause is kept, so that a problem is logged once.
    fn note_probe(&mut self, probed: Probed) {
        if discriminant(&self.probed) != discriminant(&probed) {
            self.probed = probed;
        }
    }
}

/// Nodes that may have activation records.
#[derive(Debug, Default)]
pub(crate) struct RecordSources {
    pub(crate) to_ask: Vec<(NodeId, Client)>,
    /// Nodes whose records are currently unavailable.
    pub(crate) silent: Vec<NodeId>,
}

#[derive(Debug)]
pub(crate) struct Peers {
    dialer: Arc<dyn Dial>,
    cluster: HeaderValue,
    table: Mutex<BTreeMap<NodeId, Peer>>,
    own: OnceLock<Client>,
    /// The places of the connections that this node relays.
    relayed: Semaphore,
}

impl Peers {
    pub(crate) fn new(dialer: Arc<dyn Dial>, cluster: &str) -> Self {
        let (cluster, relayed) = (cluster::header_value(cluster), Semaphore::new(relay::MOST_RELAYED));
        Self { dialer, cluster, table: Mutex::default(), own: OnceLock::new(), relayed }
    }

    /// Evicts a dead peer if the table is full and `id` is new. Returns the evicted peer.
    pub(crate) fn make_room(&self, id: &NodeId) -> Option<NodeId> {
        let mut table = self.lock();
        if table.len() < MOST_PEERS || table.contains_key(id) {
            return None;
        }
        let dead = table.iter().find(|(_, peer)| !peer.is_heard).map(|(dead, _)| dead.clone())?;
        table.remove(&dead);
        Some(dead)
    }

    /// Marks a peer as live. Returns `false` if a newer epoch of it is known or the table is full.
    pub(crate) fn up(&self, id: &NodeId, epoch: Epoch, mesh: SocketAddr) -> bool {
        let mut table = self.lock();
        if table.len() >= MOST_PEERS && !table.contains_key(id) {
            return false;
        }
        if let Some(peer) = table.get_mut(id) {
            if peer.epoch > epoch {
                return false;
            }
            if peer.epoch == epoch && peer.mesh == mesh {
                (peer.is_heard, peer.live, peer.gone_since) = (true, peer.route != Route::None, None);
                peer.is_refused = false;
                return true;
            }
        }
        let peer = Peer {
            epoch,
            mesh,
            is_heard: true,
            is_refused: false,
            live: true,
            left: false,
            draining: false,
            about: About::default(),
            exchange: Exchange::default(),
            trust_digest: None,
            gone_since: None,
            route: Route::Direct,
            probed: Probed::NotYet,
            clients: Clients::new(self.dialer.to(Some(id)), mesh, &self.cluster),
        };
        table.insert(id.clone(), peer);
        true
    }

    pub(crate) fn down(&self, id: &NodeId, epoch: Epoch) {
        self.change(id, epoch, |peer| peer.goes(false));
    }

    pub(crate) fn change(&self, id: &NodeId, epoch: Epoch, with: impl FnOnce(&mut Peer)) {
        if let Some(peer) = self.lock().get_mut(id).filter(|p| p.epoch == epoch) {
            with(peer);
        }
    }

    pub(crate) fn client(&self, id: &NodeId) -> Option<Client> {
        self.lock().get(id).map(|p| p.clients.usual.clone())
    }

    /// The client for a request or a reply of about that size.
    pub(crate) fn client_for(&self, id: &NodeId, bytes: usize) -> Option<Client> {
        self.lock().get(id).map(|p| if bytes < LARGE_BYTES { &p.clients.usual } else { &p.clients.large }.clone())
    }

    pub(crate) fn code_client(&self, id: &NodeId) -> Option<Client> {
        self.lock().get(id).map(|p| p.clients.code.clone())
    }

    pub(crate) fn run_client(&self, id: &NodeId) -> Option<Arc<RunClient>> {
        self.lock().get(id).map(|p| p.clients.runs.clone())
    }

    pub(crate) fn proxy_client(&self, id: &NodeId) -> Option<Arc<ProxyClient>> {
        self.lock().get(id).map(|p| p.clients.proxy.clone())
    }

    /// Removes a peer unless gossip shows it. Returns whether it was removed.
    pub(crate) fn forget(&self, id: &NodeId) -> bool {
        let mut table = self.lock();
        table.get(id).is_some_and(|peer| !peer.is_heard && !peer.is_refused) && table.remove(id).is_some()
    }

    pub(crate) fn epoch(&self, id: &NodeId) -> Option<Epoch> {
        self.lock().get(id).map(|p| p.epoch)
    }

    /// The highest known epoch of a node, and its address if gossip shows it.
    pub(crate) fn known(&self, id: &str) -> Option<(Epoch, Option<SocketAddr>)> {
        self.lock().get(&NodeId::new(id)).map(|p| (p.epoch, p.is_heard.then_some(p.mesh)))
    }

    pub(crate) fn mesh_addr(&self, id: &str) -> Option<SocketAddr> {
        self.lock().get(&NodeId::new(id)).map(|p| p.mesh)
    }

    pub(crate) fn all(&self) -> Vec<(NodeId, Peer)> {
        self.lock().iter().map(|(id, peer)| (id.clone(), peer.clone())).collect()
    }

    pub(crate) fn live(&self) -> Vec<(NodeId, Client)> {
        self.lock().iter().filter(|(_, p)| p.live).map(|(id, p)| (id.clone(), p.clients.usual.clone())).collect()
    }

    pub(crate) fn is_live(&self, id: &NodeId) -> bool {
        self.lock().get(id).is_some_and(|peer| peer.live)
    }

    fn count_heard(&self) -> u32 {
        self.lock().values().filter(|peer| peer.is_heard).count() as u32
    }

    /// Asks all live peers. Returns their answers, and the peers that gave none in time.
    pub(crate) async fn inspect<T: DeserializeOwned>(&self, question: v1::InspectRequest) -> (Vec<T>, Vec<String>) {
        let (mut answers, mut unreachable) = (Vec::new(), Vec::new());
        for (peer, answer) in self.inspections(question).collect::<BTreeMap<_, _>>().await {
            match answer {
                Some(answer) => answers.push(answer),
                None => unreachable.push(peer.to_string()),
            }
        }
        (answers, unreachable)
    }

    /// The answers of the live peers as they arrive.
    pub(crate) fn inspections<T: DeserializeOwned>(
        &self,
        question: v1::InspectRequest,
    ) -> impl Stream<Item = (NodeId, Option<T>)> + Unpin + use<T> {
        let ask = |(peer, mut client): (NodeId, Client)| {
            let question = question.clone();
            async move {
                let reply = timeout(INSPECT, client.inspect(question)).await.ok().and_then(Result::ok);
                (peer, reply.and_then(|reply| serde_json::from_slice(&reply.into_inner().json).ok()))
            }
        };
        FuturesUnordered::from_iter(self.live().into_iter().map(ask))
    }

    /// The peers to query for activation records, and the peers whose records are unavailable. The latter died within
    /// `retention`, or left recently (perhaps to restart).
    pub(crate) fn record_sources(&self, retention: Duration) -> RecordSources {
        let mut sources = RecordSources::default();
        for (id, peer) in self.lock().iter() {
            let missed_for = if peer.left { COMES_BACK } else { retention };
            if peer.live {
                sources.to_ask.push((id.clone(), peer.clients.usual.clone()));
            } else if peer.gone_since.is_none_or(|since| since.elapsed() < missed_for) {
                sources.silent.push(id.clone());
            }
        }
        sources
    }

    /// The live peers that are neither draining nor leaving.
    pub(crate) fn staying(&self) -> BTreeMap<NodeId, Client> {
        let table = self.lock();
        let staying = table.iter().filter(|(_, p)| p.stays());
        staying.map(|(id, p)| (id.clone(), p.clients.usual.clone())).collect()
    }

    /// A peer that would stay, if this node had a route to it. Unlike a dead one, it holds up a leave.
    pub(crate) fn out_of_reach(&self) -> Option<NodeId> {
        self.lock().iter().find(|(_, p)| p.is_heard && !p.live && !p.left && !p.draining).map(|(id, _)| id.clone())
    }

    /// The data folders of the chosen peers, as far as gossip has named them.
    pub(crate) fn folders(&self, choose: impl Fn(&Peer) -> bool) -> BTreeMap<NodeId, FolderId> {
        let table = self.lock();
        let chosen = table.iter().filter(|(_, p)| choose(p) && !p.about.instance.is_empty());
        chosen.map(|(id, p)| (id.clone(), FolderId::of(&p.about.instance))).collect()
    }

    /// A client of this node itself: a backup may take over an activation that runs in one of its own containers.
    pub(crate) fn own_client(&self, id: &NodeId, mesh: SocketAddr) -> Client {
        self.own.get_or_init(|| connect(self.dialer.to(Some(id)), mesh, self.cluster.clone())).clone()
    }

    pub(crate) fn live_addresses(&self) -> Vec<SocketAddr> {
        self.addresses(|peer| peer.live)
    }

    pub(crate) fn addresses(&self, choose: impl Fn(&Peer) -> bool) -> Vec<SocketAddr> {
        self.lock().values().filter(|p| choose(p)).map(|p| p.mesh).collect()
    }

    pub(crate) fn dialer(&self) -> &dyn Dial {
        self.dialer.as_ref()
    }

    /// Tries to begin a registry exchange with the peer. Returns the peer's epoch on success.
    pub(crate) fn begin_exchange(&self, id: &NodeId) -> Option<Epoch> {
        self.lock().get_mut(id).and_then(|p| p.exchange.begin().then_some(p.epoch))
    }

    pub(crate) fn exchanges_due(&self, own: u64, now: Instant) -> Vec<(NodeId, Epoch)> {
        let mut table = self.lock();
        let live = table.iter_mut().filter(|(_, p)| p.live);
        live.filter_map(|(id, p)| p.exchange.due(own, now).then(|| (id.clone(), p.epoch))).collect()
    }

    pub(crate) fn find_map<T>(&self, find: impl Fn(&NodeId, &Peer) -> Option<T>) -> Option<T> {
        self.lock().iter().find_map(|(id, peer)| find(id, peer))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Peer>> {
        self.table.lock()
    }
}

pub(crate) fn connect(net: Arc<dyn Net>, to: SocketAddr, cluster: HeaderValue) -> Client {
    client_on(Channel::new(net, to, cluster), to)
}

pub(crate) fn client_on(channel: Channel, to: SocketAddr) -> Client {
    let origin =
        Uri::builder().scheme("http").authority(to.to_string()).path_and_query("/").build().unwrap_or_default();
    MeshClient::with_origin(channel, origin)
        .max_decoding_message_size(MAX_LARGE_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_LARGE_MESSAGE_BYTES)
}

/// What a deadline allows for sending that many bytes to a peer: the time that they take at 8 Mbit/s.
pub(crate) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_micros(bytes as u64)
}

/// Whether a failed call provably never left this node, or this mesh.
pub(crate) fn never_sent(status: &tonic::Status) -> bool {
    if cluster::was_foreign(status) {
        return true;
    }
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if matches!(error.downcast_ref(), Some(CallError::NotSent { .. })) {
            return true;
        }
        source = error.source();
    }
    false
}

/// The message that a peer replies with, unless that takes longer than `patience`.
pub(crate) async fn reply_within<T>(
    patience: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, tonic::Status> {
    let late = |_| tonic::Status::deadline_exceeded("the peer did not answer");
    Ok(tokio::time::timeout(patience, call).await.map_err(late)??.into_inner())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::peers::net::HostNet;

    impl Dial for HostNet {
        fn plain(&self) -> Arc<dyn Net> {
            Arc::new(Self)
        }

        fn over(&self, net: Arc<dyn Net>, _: Option<&NodeId>) -> Arc<dyn Net> {
            net
        }

        fn checks_certificates(&self) -> bool {
            false
        }
    }

    #[tokio::test]
    async fn a_dead_peer_is_forgotten_for_a_new_one_and_a_live_one_never() {
        let peers = Peers::new(Arc::new(HostNet), "c");
        let (epoch, mesh) = (Epoch(1), SocketAddr::from(([127, 0, 0, 1], 1)));
        let id = |n: usize| NodeId::new(&format!("n{n}"));
        for n in 0..MOST_PEERS {
            assert_eq!(peers.make_room(&id(n)), None);
            assert!(peers.up(&id(n), epoch, mesh));
        }
        assert_eq!(peers.make_room(&id(MOST_PEERS)), None);
        assert!(!peers.up(&id(MOST_PEERS), epoch, mesh), "all others live");
        assert!(peers.up(&id(7), Epoch(2), mesh), "one that is known");
        peers.down(&id(9), epoch);
        assert_eq!(peers.make_room(&id(MOST_PEERS)), Some(id(9)));
        assert!(peers.up(&id(MOST_PEERS), epoch, mesh));
    }

    #[tokio::test(start_paused = true)]
    async fn records_of_nodes_that_are_gone_are_missed_for_as_long_as_they_may_come_back() {
        let peers = Peers::new(Arc::new(HostNet), "c");
        let (epoch, mesh) = (Epoch(1), SocketAddr::from(([127, 0, 0, 1], 1)));
        let [live, dead, left] = ["live", "dead", "left"].map(NodeId::new);
        for id in [&live, &dead, &left] {
            assert!(peers.up(id, epoch, mesh));
        }
        peers.down(&dead, epoch);
        peers.change(&left, epoch, |peer| peer.goes(true));
        peers.down(&left, epoch);
        let hour = Duration::from_hours(1);
        let shown = || {
            let sources = peers.record_sources(hour);
            let asked: Vec<NodeId> = sources.to_ask.into_iter().map(|(id, ..)| id).collect();
            (asked, sources.silent)
        };
        assert_eq!(shown(), (vec![live.clone()], vec![dead.clone(), left.clone()]));
        tokio::time::sleep(COMES_BACK).await;
        assert_eq!(shown(), (vec![live.clone()], vec![dead.clone()]));
        tokio::time::sleep(hour).await;
        assert_eq!(shown(), (vec![live.clone()], vec![]));
        assert!(peers.up(&dead, epoch, mesh));
        assert_eq!(shown(), (vec![dead, live], vec![]));
    }
}
