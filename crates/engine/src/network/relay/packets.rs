//! Reads the packets that the network holds back, and sends packets into it in the name of other machines.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};

use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::icmpv6::DestUnreachableCode;
use etherparse::{Icmpv4Type, Icmpv6Type, IpHeaders, IpNumber, IpSlice, PacketBuilder, PacketBuilderStep, TcpHeader};
use socket2::{Domain, Socket, Type};

use super::Flow;

const HOPS: u8 = 64;
const ECHO_REQUEST: u8 = etherparse::icmpv4::TYPE_ECHO_REQUEST;
const ECHO_REQUEST_V6: u8 = etherparse::icmpv6::TYPE_ECHO_REQUEST;

pub(super) enum Request<'a> {
    Connect {
        syn: Vec<u8>,
    },
    /// Its flow has the ping's identifier as the program's port.
    Ping {
        message: &'a [u8],
    },
}

impl<'a> Request<'a> {
    pub(super) fn parse(packet: &'a [u8]) -> Option<(Flow, Self)> {
        let ip = IpSlice::from_slice(packet).ok()?;
        let flow = |from, to| Flow { from: (ip.source_addr(), from).into(), to: (ip.destination_addr(), to).into() };
        match (ip.payload_ip_number(), ip.payload().payload) {
            (IpNumber::TCP, segment) => {
                let (header, _) = TcpHeader::from_slice(segment).ok()?;
                let flow = flow(header.source_port, header.destination_port);
                // On the loopback a packet has no checksum, so it is written anew.
                let mut syn = Vec::new();
                let opens = header.syn && !header.ack;
                flow.packet()?.tcp_header(header).write(&mut syn, &[]).ok()?;
                opens.then_some((flow, Self::Connect { syn }))
            }
            (IpNumber::ICMP, message @ &[ECHO_REQUEST, _, _, _, high, low, ..])
            | (IpNumber::IPV6_ICMP, message @ &[ECHO_REQUEST_V6, _, _, _, high, low, ..]) => {
                Some((flow(u16::from_be_bytes([high, low]), 0), Self::Ping { message }))
            }
            _ => None,
        }
    }
}

impl Flow {
    pub(super) fn reversed(self) -> Self {
        Self { from: self.to, to: self.from }
    }

    pub(super) fn datagram(self, payload: &[u8]) -> Option<Vec<u8>> {
        let mut packet = Vec::new();
        self.packet()?.udp(self.from.port(), self.to.port()).write(&mut packet, payload).ok()?;
        Some(packet)
    }

    /// The reply that the host has got, with the identifier that the program has chosen.
    pub(super) fn ping_reply(self, message: &[u8]) -> Option<Vec<u8>> {
        let (&[.., high, low], payload) = message.split_first_chunk::<8>()?;
        let sequence = u16::from_be_bytes([high, low]);
        let reply = self.reversed().packet()?;
        let mut packet = Vec::new();
        match self.from {
            SocketAddr::V4(from) => reply.icmpv4_echo_reply(from.port(), sequence).write(&mut packet, payload).ok()?,
            SocketAddr::V6(from) => reply.icmpv6_echo_reply(from.port(), sequence).write(&mut packet, payload).ok()?,
        }
        Some(packet)
    }

    /// The answer to the packet `sent` that makes the program's socket fail as the host's did.
    pub(super) fn refusal(self, sent: &[u8], error: &io::Error) -> Option<Vec<u8>> {
        let (v4, v6) = match error.kind() {
            ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset => {
                (DestUnreachableHeader::Port, DestUnreachableCode::Port)
            }
            ErrorKind::NetworkUnreachable => (DestUnreachableHeader::NetworkUnknown, DestUnreachableCode::NoRoute),
            ErrorKind::PermissionDenied => (DestUnreachableHeader::FilterProhibited, DestUnreachableCode::Prohibited),
            _ => (DestUnreachableHeader::Host, DestUnreachableCode::Address),
        };
        let reply = self.reversed().packet()?;
        let mut packet = Vec::new();
        match self.from {
            SocketAddr::V4(_) => reply.icmpv4(Icmpv4Type::DestinationUnreachable(v4)).write(&mut packet, sent).ok()?,
            SocketAddr::V6(_) => reply.icmpv6(Icmpv6Type::DestinationUnreachable(v6)).write(&mut packet, sent).ok()?,
        }
        Some(packet)
    }

    fn packet(self) -> Option<PacketBuilderStep<IpHeaders>> {
        match (self.from.ip(), self.to.ip()) {
            (IpAddr::V4(from), IpAddr::V4(to)) => Some(PacketBuilder::ipv4(from.octets(), to.octets(), HOPS)),
            (IpAddr::V6(from), IpAddr::V6(to)) => Some(PacketBuilder::ipv6(from.octets(), to.octets(), HOPS)),
            _ => None,
        }
    }
}

/// Raw sockets of the container's network. Their packets have a mark, and so are not held again.
pub(super) struct Injector {
    ipv4: Socket,
    ipv6: Option<Socket>,
}

impl Injector {
    pub(super) fn open() -> io::Result<Self> {
        let open = |domain| {
            let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(libc::IPPROTO_RAW.into()))?;
            socket.set_mark(1).map(|()| socket)
        };
        Ok(Self { ipv4: open(Domain::IPV4)?, ipv6: open(Domain::IPV6).ok() })
    }

    /// A packet that can't be made or sent is lost, as in any network.
    pub(super) fn send(&self, to: SocketAddr, packet: Option<Vec<u8>>) {
        let socket = if to.is_ipv4() { Some(&self.ipv4) } else { self.ipv6.as_ref() };
        if let Some((socket, packet)) = socket.zip(packet) {
            socket.send_to(&packet, &SocketAddr::new(to.ip(), 0).into()).ok();
        }
    }
}
