//! Where a container calls the services of its namespace. The listener that takes a connection tells whose it is.

use std::fmt::Debug;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use async_trait::async_trait;
use tokio::net::{TcpListener, TcpSocket, UnixListener};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::internal::Names;
use crate::ContainerSpec;

/// Holds the listener's URL.
pub(crate) const VARIABLE: &str = "EMBERMESH_SERVICES";
/// Programs leave this address of the loopback alone.
pub(crate) const IP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 77));
const PORT: u16 = 3233;
const BACKLOG: u32 = 1024;
/// The address that a service is told for such a caller.
pub const CALLER: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 77, 2));

#[derive(Debug)]
pub enum Listener {
    Tcp(TcpListener),
    /// The proxy relays to it, in a container whose network the agent can't enter.
    Unix(UnixListener),
}

#[async_trait]
pub trait Siblings: Debug + Send + Sync {
    /// Passes that container's requests on to the services of its namespace, until the future is dropped.
    async fn serve_siblings(&self, container: &str, namespace: &str, listener: Listener);

    fn names(&self, namespace: &str) -> Names;

    /// Tells when the names of any namespace may have changed.
    fn changes_of_names(&self) -> watch::Receiver<()>;

    /// Joins that container's connections with the TCP services of its namespace, until the future is dropped.
    async fn serve_connections(&self, container: &str, listener: TcpListener);
}

/// The listener's address in a container's own network, beside a server on that port.
pub(crate) fn address(server_port: Option<u16>) -> SocketAddr {
    SocketAddr::new(IP, if server_port == Some(PORT) { PORT + 1 } else { PORT })
}

pub(crate) fn listen(socket: TcpSocket, address: SocketAddr) -> io::Result<TcpListener> {
    // An adopted container may have had connections to the agent before.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Serves the listener of that container until `end`.
pub(crate) fn spawn(spec: &ContainerSpec, listener: Listener, end: CancellationToken) {
    let Some(siblings) = spec.siblings.clone() else { return };
    let container = spec.id.clone();
    let namespace = spec.namespace.clone();
    tokio::spawn(
        async move { end.run_until_cancelled(siblings.serve_siblings(&container, &namespace, listener)).await },
    );
}
