//! Sets up the loopback interface of this thread's network. The headers are those of `rtnetlink(7)`.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;

use super::netlink::{Encoded, Netlink, attribute, family, message, octets};

pub(super) const INDEX: [u8; 4] = 1_u32.to_ne_bytes();

pub(super) fn bring_up() -> io::Result<()> {
    let up = libc::IFF_UP.to_ne_bytes();
    change(libc::RTM_SETLINK, [[0; 4], INDEX, up, up].as_flattened(), &[])
}

pub(super) fn add_address(ip: IpAddr) -> io::Result<()> {
    let header = [family(ip), IpNet::from(ip).prefix_len(), libc::IFA_F_NODAD as u8, libc::RT_SCOPE_UNIVERSE];
    change(libc::RTM_NEWADDR, [header, INDEX].as_flattened(), &[attribute(libc::IFA_LOCAL, &octets(ip))])
}

/// `kind` is `RTN_UNICAST`, or `RTN_LOCAL` for addresses that sockets of this network may have.
pub(super) fn add_route(to: IpNet, kind: u8) -> io::Result<()> {
    let (table, scope) = match kind {
        libc::RTN_LOCAL => (libc::RT_TABLE_LOCAL, libc::RT_SCOPE_HOST),
        _ => (libc::RT_TABLE_MAIN, libc::RT_SCOPE_LINK),
    };
    let header = [family(to.addr()), to.prefix_len(), 0, 0, table, libc::RTPROT_STATIC, scope, kind, 0, 0, 0, 0];
    change(
        libc::RTM_NEWROUTE,
        &header,
        &[attribute(libc::RTA_DST, &octets(to.network())), attribute(libc::RTA_OIF, &INDEX)],
    )
}

fn change(kind: u16, header: &[u8], attributes: &[Encoded]) -> io::Result<()> {
    Netlink::open(libc::NETLINK_ROUTE)?.ask(&message(kind.into(), libc::NLM_F_CREATE, header, attributes)).map(drop)
}
