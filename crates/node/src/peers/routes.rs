//! The connections to each peer, which take the route that the core has found.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use embermesh_core::NodeId;
use embermesh_core::fitness::{Probe, Route};
use embermesh_proto::v1::operator_client::OperatorClient;
use embermesh_proto::v1::volumes_client::VolumesClient;
use tonic::codegen::http::{HeaderValue, Uri};

use super::channel::{self, Channel};
use super::membership::Membership;
use super::net::Net;
use super::proxy::ProxyClient;
use super::relay::Relayed;
use super::run_client::RunClient;
use super::{Client, Peer, Peers, client_on, connect};

/// Each has a connection of its own, which opens with its first request.
#[derive(Debug, Clone)]
pub(super) struct Clients {
    pub(super) usual: Client,
    /// Large messages hold up no others.
    pub(super) large: Client,
    /// Its window fills while downloads wait for the disk.
    pub(super) code: Client,
    pub(super) runs: Arc<RunClient>,
    pub(super) proxy: Arc<ProxyClient>,
}

impl Clients {
    pub(super) fn new(net: Arc<dyn Net>, to: SocketAddr, cluster: &HeaderValue) -> Self {
        let [usual, large] = [(); 2].map(|()| connect(net.clone(), to, cluster.clone()));
        Self {
            code: client_on(Channel::with(channel::CODE, net.clone(), to, cluster.clone()), to),
            proxy: ProxyClient::new(net.clone(), to, cluster.clone()),
            runs: RunClient::new(usual.clone(), net, to, cluster.clone()),
            usual,
            large,
        }
    }
}

impl Membership {
    /// Outputs of two steps may arrive here in either order, so the routes are read from the core. Requests that are under
    /// way keep their connections.
    pub(crate) fn follow_routes(&self) {
        let _in_order = self.routing.lock();
        let (routes, peers) = (self.context.driver().look(|core| core.verdicts().routes.clone()), self.peers());
        let mut table = peers.lock();
        let wanted = table.iter().map(|(id, peer)| (id, peer, routes.get(id).cloned().unwrap_or_default()));
        let changed =
            Vec::from_iter(wanted.filter(|(_, peer, route)| peer.route != *route).map(|(id, _, r)| (id.clone(), r)));
        for (id, route) in changed {
            let net = peers.net(&table, &id, route.via());
            let Some(peer) = table.get_mut(&id) else { continue };
            tracing::info!(peer = %id, ?route, "the route to a peer has changed");
            if route.via() != peer.route.via() {
                peer.clients = Clients::new(net, peer.mesh, &peers.cluster);
            }
            (peer.live, peer.route) = (peer.is_heard && route != Route::None, route);
        }
    }
}

impl Peers {
    /// A client of the `Operator` service on a new connection, which closes when the client is dropped.
    pub(crate) fn operator_client(&self, to: SocketAddr, expected: Option<&NodeId>) -> OperatorClient<Channel> {
        let table = self.lock();
        match expected.and_then(|id| table.get_key_value(id)) {
            Some((id, peer)) => self.operator_on(self.net(&table, id, peer.route.via()), to),
            None => self.direct_operator_client(to, expected),
        }
    }

    /// The same for the `Volumes` service of a live peer.
    pub(crate) fn volumes_client(&self, id: &NodeId) -> Option<VolumesClient<Channel>> {
        let table = self.lock();
        let peer = table.get(id).filter(|peer| peer.live)?;
        let channel = Channel::new(self.net(&table, id, peer.route.via()), peer.mesh, self.cluster.clone());
        Some(VolumesClient::with_origin(channel, Uri::from_static("http://peer")))
    }

    pub(super) fn direct_operator_client(&self, to: SocketAddr, expected: Option<&NodeId>) -> OperatorClient<Channel> {
        self.operator_on(self.dialer.to(expected), to)
    }

    pub(super) fn probe_client(&self, Probe { to, via }: &Probe) -> Option<(SocketAddr, OperatorClient<Channel>)> {
        let table = self.lock();
        let address = table.get(to)?.mesh;
        Some((address, self.operator_on(self.net(&table, to, via.as_ref()), address)))
    }

    fn operator_on(&self, net: Arc<dyn Net>, to: SocketAddr) -> OperatorClient<Channel> {
        OperatorClient::with_origin(Channel::new(net, to, self.cluster.clone()), Uri::from_static("http://peer"))
    }

    fn net(&self, table: &BTreeMap<NodeId, Peer>, to: &NodeId, via: Option<&NodeId>) -> Arc<dyn Net> {
        let Some((id, relay)) = via.and_then(|id| table.get_key_value(id)) else { return self.dialer.to(Some(to)) };
        let relayed = Relayed { to_relay: self.dialer.to(Some(id)), relay: relay.mesh, peer: to.clone() };
        self.dialer.over(Arc::new(relayed), Some(to))
    }
}
