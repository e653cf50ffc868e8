//! Sets a new network up, so that all packets to other machines come to the relay.
//!
//! They are routed to the loopback, where a chain of nftables sorts them. TCP and UDP go to transparent sockets. A packet
//! that opens a connection, or has another protocol, is *held*: the kernel drops it, and gives the relay a copy.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use nix::sys::socket::{setsockopt, sockopt};
use nix::unistd::getgid;
use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::Interest;
use tokio::net::{TcpListener, UdpSocket};

use super::{BUFFER, GATEWAY, OWN_IPV4, OWN_IPV6, PORT};
use crate::ACTION_USER;
use crate::network::host::Host;
use crate::network::netlink::{Encoded, Netlink, attribute, message, messages, value_of};
use crate::network::nftables::{self as nft, ACK, SYN};
use crate::network::rule::{Clause, Rule};
use crate::network::{buffers, interfaces, internal, visitor};

const BACKLOG: i32 = 4096;
/// The host pays for what waits at the relay's end of a connection. The loopback is fast with little.
const STREAM_BUFFER_BYTES: usize = 192 << 10;
/// Room for a burst of new connections or datagrams.
const QUEUE_BYTES: usize = 4 << 20;
/// `nfgenmsg` for group 0 of the log.
const LOG_HEADER: [u8; 4] = [0; 4];

pub(super) struct Capture {
    pub(super) families: Vec<Family>,
    /// A netlink socket, which tokio reads like any that has datagrams.
    held: UdpSocket,
}

/// The transparent sockets of IPv4, or of IPv6.
pub(super) struct Family {
    pub(super) tcp: TcpListener,
    pub(super) udp: UdpSocket,
}

impl Capture {
    pub(super) fn set_up(host: &Host, rule: &Rule, clauses: &[Clause]) -> io::Result<Self> {
        // Such as the port of systemd-resolved, which programs seek on their own loopback.
        let open_ports = clauses.iter().filter_map(|clause| Some(SocketAddr::new(clause.net.addr(), clause.port?)));
        let of_hosts_loopback = Vec::from_iter(open_ports.filter(|port| port.ip().is_loopback()));
        // With a route that the host lacks, programs would prefer addresses that they can't reach.
        let ipv6_routes =
            IpNet::aggregate(&host.routes.iter().map(|route| route.to).filter(|to| to.addr().is_ipv6()).collect());
        let has_ipv6 = !ipv6_routes.is_empty() || of_hosts_loopback.iter().any(SocketAddr::is_ipv6);
        let own: &[IpAddr] = if has_ipv6 { &[OWN_IPV4, OWN_IPV6] } else { &[OWN_IPV4] };

        interfaces::bring_up(c"lo")?;
        own.iter().try_for_each(|ip| interfaces::add_address(interfaces::LOOPBACK, *ip))?;
        // The network works without it, on a kernel that lacks the modules.
        interfaces::add_ethernet(OWN_IPV4).ok();
        interfaces::add_route(IpNet::default(), libc::RTN_UNICAST)?;
        ipv6_routes.into_iter().try_for_each(|to| interfaces::add_route(to, libc::RTN_LOCAL))?;
        visitor::add_routes()?;
        allow_low_ports_and_ping();
        buffers::limit_unsent_of_network().ok();
        let families = own.iter().map(|ip| Family::open(*ip)).collect::<io::Result<_>>()?;
        let install_for = |rule: &Rule| install(rules(own, &of_hosts_loopback, rule));
        let without_localhost = |_| {
            let held = install_for(&Rule::default())?;
            writeln!(
                io::stderr(),
                "embermesh: the kernel lacks nft_socket, so the host's localhost is only at {GATEWAY}"
            )?;
            io::Result::Ok(held)
        };
        let held = install_for(rule).or_else(without_localhost).map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("the kernel needs nf_tables, nft_tproxy, nft_log and nfnetlink_log: {error}"),
            )
        })?;
        Ok(Self { families, held: UdpSocket::from_std(held.into())? })
    }

    /// Returns only if the socket fails.
    pub(super) async fn for_each_held(&self, each: impl Fn(&[u8])) -> io::Result<()> {
        let receive = || {
            BUFFER.with_borrow_mut(|buffer| {
                let length = (&*SockRef::from(&self.held)).read(buffer)?;
                let packets = messages(&buffer[..length])
                    .filter_map(|(_, body)| value_of(body.get(LOG_HEADER.len()..)?, libc::NFULA_PAYLOAD as u16));
                packets.for_each(&each);
                Ok(())
            })
        };
        loop {
            match self.held.async_io(Interest::READABLE, receive).await {
                // The queue was full. TCP sends its lost packets again.
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {}
                received => received?,
            }
        }
    }
}

impl Family {
    fn open(ip: IpAddr) -> io::Result<Self> {
        let address = SocketAddr::new(ip, PORT);
        let transparent = |kind: Type| {
            let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
            // This option serves IPv6 too.
            socket.set_ip_transparent_v4(true)?;
            socket.bind(&address.into()).map(|()| socket)
        };
        let tcp = transparent(Type::STREAM)?;
        tcp.set_send_buffer_size(STREAM_BUFFER_BYTES)?;
        tcp.set_recv_buffer_size(STREAM_BUFFER_BYTES)?;
        // An accepted socket counts as bound to the server's port, on which the program may want to listen too.
        tcp.set_reuse_address(true)?;
        tcp.listen(BACKLOG)?;
        let udp = transparent(Type::DGRAM)?;
        enlarge_queue(&udp)?;
        match ip {
            IpAddr::V4(_) => setsockopt(&udp, sockopt::Ipv4OrigDstAddr, &true)?,
            IpAddr::V6(_) => setsockopt(&udp, sockopt::Ipv6OrigDstAddr, &true)?,
        }
        Ok(Self { tcp: TcpListener::from_std(tcp.into())?, udp: UdpSocket::from_std(udp.into())? })
    }
}

/// As Docker does. Inside a container these files may be read-only.
fn allow_low_ports_and_ping() {
    fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0").ok();
    let allow_ping = |last: u32| fs::write("/proc/sys/net/ipv4/ping_group_range", format!("{} {last}", getgid()));
    // A user namespace has only one group.
    allow_ping(ACTION_USER.1.max(getgid().as_raw())).or_else(|_| allow_ping(getgid().as_raw())).ok();
}

fn rules(own: &[IpAddr], of_hosts_loopback: &[SocketAddr], rule: &Rule) -> Vec<Encoded> {
    let hold = [nft::log(), nft::discard()].concat();
    // The relay marks a SYN that it lets pass.
    let mut capture =
        vec![[nft::tcp_flags(SYN, SYN | ACK), nft::meta(libc::NFT_META_MARK, &[0; 4]), hold.clone()].concat()];
    for protocol in [libc::IPPROTO_TCP, libc::IPPROTO_UDP] {
        capture.extend(
            own.iter().map(|ip| [nft::protocol(protocol), nft::divert((*ip, PORT).into()), nft::accept()].concat()),
        );
    }
    let mut rules = vec![internal::diversion()];
    for address in of_hosts_loopback {
        let is_for_it = [nft::destination_port(address.port()), nft::destination(address.ip().into())].concat();
        rules.extend(capture.iter().map(|rule| [&is_for_it[..], rule].concat()));
    }
    let loopback = ["127.0.0.0/8", "::1/128"].into_iter().flat_map(str::parse);
    if rule.opens_host {
        for net in loopback.clone().filter(|net: &IpNet| net.addr().is_ipv4() || own.contains(&OWN_IPV6)) {
            rules.push([nft::destination(net), nft::has_ordinary_socket(), nft::accept()].concat());
            rules.extend(capture.iter().map(|it| [nft::destination(net), it.clone()].concat()));
        }
    }
    let inside = loopback.chain([OWN_IPV4, visitor::IPV4, OWN_IPV6, visitor::IPV6].map(IpNet::from));
    rules.extend(inside.map(|net| [nft::destination(net), nft::accept()].concat()));
    rules.extend(capture);
    rules.push(hold);
    rules
}

/// Returns the socket that gets the held packets.
fn install(rules: Vec<Encoded>) -> io::Result<Socket> {
    let netlink = Netlink::open(libc::NETLINK_NETFILTER)?;
    let subscribe = attribute(libc::NFULA_CFG_CMD as u16, &[libc::NFULNL_CFG_CMD_BIND as u8]);
    netlink.ask(&message(libc::NFNL_SUBSYS_ULOG << 8 | libc::NFULNL_MSG_CONFIG, 0, &LOG_HEADER, &[subscribe]))?;
    nft::install(&netlink, libc::NF_INET_PRE_ROUTING, rules)?;
    enlarge_queue(&netlink.0).map(|()| netlink.0)
}

/// Only root may exceed the host's `net.core.rmem_max`.
fn enlarge_queue(socket: &Socket) -> io::Result<()> {
    setsockopt(socket, sockopt::RcvBufForce, &QUEUE_BYTES).or_else(|_| socket.set_recv_buffer_size(QUEUE_BYTES))
}
