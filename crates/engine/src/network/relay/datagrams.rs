//! Relays UDP and ping. Each flow has a connected socket of the host, so only the machine that was asked can answer.

use std::collections::HashMap;
use std::io::{self, ErrorKind, IoSliceMut, Read as _};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrIn, SockaddrIn6, SockaddrStorage, recvmsg};
use parking_lot::Mutex;
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{BUFFER, Flow, Relay};
use crate::network::rule::DNS_PORT;

/// A further flow replaces the oldest look-up of a name, or else the flow that has been silent longest.
const MOST_FLOWS: usize = 512;
/// As in Linux's own NAT.
const IDLE: Duration = Duration::from_secs(120);
/// Each look-up of a name is a new flow.
const DNS_IDLE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Kind {
    Udp,
    Ping,
}

#[derive(Default)]
pub(super) struct Datagrams(Mutex<HashMap<(Kind, Flow), Outlet>>);

struct Outlet {
    socket: Arc<UdpSocket>,
    used: Instant,
    _replies: AbortOnDropHandle<()>,
}

impl Relay {
    pub(super) async fn receive_datagrams(self: &Arc<Self>, socket: &UdpSocket) -> io::Result<()> {
        let pass_on = |buffer: &mut Vec<u8>| {
            if let Some((flow, length)) = receive(socket, buffer)? {
                self.send_datagram(Kind::Udp, flow, &buffer[..length]);
            }
            Ok(())
        };
        loop {
            socket.async_io(Interest::READABLE, || BUFFER.with_borrow_mut(pass_on)).await?;
        }
    }

    pub(super) fn send_datagram(self: &Arc<Self>, kind: Kind, flow: Flow, payload: &[u8]) {
        if let Err(error) = self.outlet(kind, flow).and_then(|socket| SockRef::from(&socket).send(payload)) {
            self.report(kind, flow, &error);
        }
    }

    fn outlet(self: &Arc<Self>, kind: Kind, flow: Flow) -> io::Result<Arc<UdpSocket>> {
        let mut outlets = self.datagrams.0.lock();
        if let Some(outlet) = outlets.get_mut(&(kind, flow)) {
            outlet.used = Instant::now();
            return Ok(outlet.socket.clone());
        }
        let to = self.destination(flow.to)?;
        let protocol = match kind {
            Kind::Udp => Protocol::UDP,
            Kind::Ping if to.is_ipv4() => Protocol::ICMPV4,
            Kind::Ping => Protocol::ICMPV6,
        };
        let socket = Socket::new(Domain::for_address(to), Type::DGRAM.nonblocking(), Some(protocol))?;
        socket.connect(&to.into())?;
        let socket = Arc::new(UdpSocket::from_std(socket.into())?);
        if outlets.len() >= MOST_FLOWS
            && let Some((&oldest, _)) =
                outlets.iter().min_by_key(|((_, flow), outlet)| (flow.to.port() != DNS_PORT, outlet.used))
        {
            outlets.remove(&oldest);
        }
        let _replies = AbortOnDropHandle::new(tokio::spawn(self.clone().pass_replies(kind, flow, socket.clone())));
        outlets.insert((kind, flow), Outlet { socket: socket.clone(), used: Instant::now(), _replies });
        Ok(socket)
    }

    async fn pass_replies(self: Arc<Self>, kind: Kind, flow: Flow, socket: Arc<UdpSocket>) {
        let idle = if flow.to.port() == DNS_PORT { DNS_IDLE } else { IDLE };
        let read = || {
            BUFFER.with_borrow_mut(|buffer| {
                (&*SockRef::from(&socket)).read(buffer).map(|length| match kind {
                    Kind::Udp => flow.reversed().datagram(&buffer[..length]),
                    Kind::Ping => flow.ping_reply(&buffer[..length]),
                })
            })
        };
        loop {
            let reply = timeout(idle, socket.async_io(Interest::READABLE | Interest::ERROR, read)).await;
            let mut outlets = self.datagrams.0.lock();
            let Some(outlet) = outlets.get_mut(&(kind, flow)) else { return };
            match reply {
                Ok(Ok(packet)) => {
                    outlet.used = Instant::now();
                    self.injector.send(flow.from, packet);
                }
                Ok(Err(error)) => self.report(kind, flow, &error),
                Err(_) if outlet.used.elapsed() < idle => {}
                Err(_) => return drop(outlets.remove(&(kind, flow))),
            }
        }
    }

    /// A resolver that hears of the error asks its next server at once.
    fn report(&self, kind: Kind, flow: Flow, error: &io::Error) {
        if kind == Kind::Udp && error.kind() != ErrorKind::WouldBlock {
            self.injector.send(flow.from, flow.datagram(&[]).and_then(|sent| flow.refusal(&sent, error)));
        }
    }
}

/// Reads a datagram from a transparent socket, and returns its flow and its length.
fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<Option<(Flow, usize)>> {
    let mut control = nix::cmsg_space!(libc::sockaddr_in6);
    let mut data = [IoSliceMut::new(buffer)];
    let message = recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut data, Some(&mut control), MsgFlags::empty())?;
    let sender = message.address.as_ref();
    let (from, to): (Option<SocketAddr>, SocketAddr) = match message.cmsgs()?.next() {
        Some(ControlMessageOwned::Ipv4OrigDstAddr(to)) => {
            (sender.and_then(SockaddrStorage::as_sockaddr_in).map(|from| (*from).into()), SockaddrIn::from(to).into())
        }
        Some(ControlMessageOwned::Ipv6OrigDstAddr(to)) => {
            (sender.and_then(SockaddrStorage::as_sockaddr_in6).map(|from| (*from).into()), SockaddrIn6::from(to).into())
        }
        _ => return Ok(None),
    };
    Ok(from.map(|from| (Flow { from, to }, message.bytes)))
}
