//! The addresses from which the node connects to a server. No interface has them, so no server takes them for its own machine.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::TcpSocket;

use super::interfaces;

pub(super) const IPV4: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 77, 3));
pub(super) const IPV6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd65, 0x6d62, 0x6572, 0, 0, 0, 0, 3));
/// The proxies whose headers gunicorn and uvicorn believe.
pub(crate) const PROXIES: &str = "169.254.77.3,::ffff:169.254.77.3,fd65:6d62:6572::3,127.0.0.1,::1";

/// Lets the sockets of this thread's network have these addresses.
pub(super) fn add_routes() -> io::Result<()> {
    // The network may have no IPv6.
    interfaces::add_route(IPV6.into(), libc::RTN_LOCAL).ok();
    interfaces::add_route(IPV4.into(), libc::RTN_LOCAL)
}

pub(crate) fn bind(socket: &TcpSocket, server: SocketAddr) -> io::Result<()> {
    setsockopt(socket, sockopt::IpFreebind, &true)?;
    // Unlike `bind`, `connect` can reuse the ports of connections that have just ended.
    setsockopt(socket, sockopt::IpBindAddressNoPort, &true)?;
    socket.bind(SocketAddr::new(if server.is_ipv4() { IPV4 } else { IPV6 }, 0))
}
