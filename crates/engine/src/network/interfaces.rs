//! Sets up the interfaces of this thread's network. The headers are those of `rtnetlink(7)`.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd as _;

use ipnet::IpNet;

use super::netlink::{Encoded, Netlink, attribute, family, message, nested, octets};

pub(super) const LOOPBACK: [u8; 4] = 1_u32.to_ne_bytes();
/// Above those of the tunnels that some kernels put into each new network.
const ETHERNET: [u8; 4] = 100_u32.to_ne_bytes();

pub(super) fn bring_up(name: &CStr) -> io::Result<()> {
    let up = libc::IFF_UP.to_ne_bytes();
    change(
        libc::RTM_SETLINK,
        [[0; 4], [0; 4], up, up].as_flattened(),
        &[attribute(libc::IFLA_IFNAME, name.to_bytes_with_nul())],
    )
}

/// Adds an `eth0` that leads nowhere. Programs look for such an interface, to find their address or to tell that they are online.
pub(super) fn add_ethernet(ip: IpAddr) -> io::Result<()> {
    let create = |kind: &str| {
        let info = nested(libc::IFLA_LINKINFO, &[attribute(libc::IFLA_INFO_KIND, kind.as_bytes())]);
        change(
            libc::RTM_NEWLINK,
            [[0; 4], ETHERNET, [0; 4], [0; 4]].as_flattened(),
            &[attribute(libc::IFLA_IFNAME, b"eth0\0"), info],
        )
    };
    // A pair has a carrier only while both of its ends are up.
    create("veth").and_then(|()| bring_up(c"veth0")).or_else(|_| create("dummy"))?;
    bring_up(c"eth0")?;
    add_address(ETHERNET, ip)
}

/// Connects the bridge with that index to a new interface of another network.
pub(super) fn add_pair(bridge: u32, name: &CStr, network: &File) -> io::Result<()> {
    const VETH_INFO_PEER: u16 = 1;
    let peer = [
        vec![0; 16],
        attribute(libc::IFLA_IFNAME, name.to_bytes_with_nul()),
        attribute(libc::IFLA_NET_NS_FD, &network.as_raw_fd().to_ne_bytes()),
    ];
    let data = nested(libc::IFLA_INFO_DATA, &[attribute(VETH_INFO_PEER, &peer.concat())]);
    let info = nested(libc::IFLA_LINKINFO, &[attribute(libc::IFLA_INFO_KIND, b"veth"), data]);
    let up = libc::IFF_UP.to_ne_bytes();
    let master = attribute(libc::IFLA_MASTER, &bridge.to_ne_bytes());
    change(libc::RTM_NEWLINK, [[0; 4], [0; 4], up, up].as_flattened(), &[master, info])
}

pub(super) fn add_address(interface: [u8; 4], address: impl Into<IpNet>) -> io::Result<()> {
    let address = address.into();
    let ip = address.addr();
    let header = [family(ip), address.prefix_len(), libc::IFA_F_NODAD as u8, libc::RT_SCOPE_UNIVERSE];
    change(libc::RTM_NEWADDR, [header, interface].as_flattened(), &[attribute(libc::IFA_LOCAL, &octets(ip))])
}

/// Routes to the loopback. `kind` is `RTN_UNICAST`, or `RTN_LOCAL` for addresses that sockets of this network may have.
pub(super) fn add_route(to: IpNet, kind: u8) -> io::Result<()> {
    let (table, scope) = match kind {
        libc::RTN_LOCAL => (libc::RT_TABLE_LOCAL, libc::RT_SCOPE_HOST),
        _ => (libc::RT_TABLE_MAIN, libc::RT_SCOPE_LINK),
    };
    let header = [family(to.addr()), to.prefix_len(), 0, 0, table, libc::RTPROT_STATIC, scope, kind, 0, 0, 0, 0];
    change(
        libc::RTM_NEWROUTE,
        &header,
        &[attribute(libc::RTA_DST, &octets(to.network())), attribute(libc::RTA_OIF, &LOOPBACK)],
    )
}

fn change(kind: u16, header: &[u8], attributes: &[Encoded]) -> io::Result<()> {
    Netlink::open(libc::NETLINK_ROUTE)?.ask(&message(kind.into(), libc::NLM_F_CREATE, header, attributes)).map(drop)
}
