//! The addresses, routes and name servers of this thread's network. All calls block.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr};
use std::{fs, io};

use ipnet::IpNet;

use super::netlink::{Netlink, message, value_of, word};

const RESOLVER_FILE: &str = "/etc/resolv.conf";
/// These list the resolvers behind one on the host's loopback. Docker gives them to its containers.
const UPSTREAM_FILES: [&str; 2] = ["/run/systemd/resolve/resolv.conf", "/run/NetworkManager/no-stub-resolv.conf"];
/// The sizes of `rtmsg` and `ifinfomsg`.
const ROUTE_HEADER_BYTES: usize = 12;
const LINK_HEADER_BYTES: usize = 16;

#[derive(Debug)]
pub(super) struct Host {
    pub(super) routes: Vec<Route>,
    pub(super) links: Vec<Link>,
    pub(super) resolvers: Vec<IpAddr>,
}

#[derive(Debug)]
pub(super) struct Route {
    pub(super) to: IpNet,
    pub(super) link: Option<u32>,
    /// It leads to the host itself.
    pub(super) is_local: bool,
}

#[derive(Debug)]
pub(super) struct Link {
    pub(super) index: u32,
    /// As `ip -details link` shows it. A physical one has none.
    pub(super) kind: String,
    pub(super) bridge: Option<u32>,
}

impl Host {
    pub(super) fn read() -> io::Result<Self> {
        let netlink = Netlink::open(libc::NETLINK_ROUTE)?;
        let list = |kind: u16, header: &[u8]| netlink.ask(&message(kind.into(), libc::NLM_F_DUMP, header, &[]));
        Ok(Self {
            routes: list(libc::RTM_GETROUTE, &[0; ROUTE_HEADER_BYTES])?
                .iter()
                .filter_map(|it| Route::parse(it))
                .collect(),
            links: list(libc::RTM_GETLINK, &[0; LINK_HEADER_BYTES])?.iter().filter_map(|it| Link::parse(it)).collect(),
            resolvers: resolvers(),
        })
    }

    /// Without loopback and link-local ones.
    pub(super) fn addresses(&self) -> impl Iterator<Item = IpNet> {
        self.routes.iter().filter(|route| route.is_local).map(|route| route.to)
    }

    /// The networks of the host's containers and virtual machines, whose links have no other end outside the host.
    /// A host that is a container itself has such a link as its way out, with the default route or the address `mesh`.
    pub(super) fn guest_networks(&self, mesh: Option<IpAddr>) -> impl Iterator<Item = IpNet> {
        let is_virtual = |link: &&Link| matches!(&*link.kind, "veth" | "netkit" | "bridge");
        let mut inward = HashSet::<u32>::from_iter(self.links.iter().filter(is_virtual).map(|link| link.index));
        let real_ports = self.links.iter().filter(|link| !matches!(&*link.kind, "veth" | "tun" | "dummy"));
        let ways_out =
            self.routes.iter().filter(|route| route.to.prefix_len() == 0 || Some(route.to) == mesh.map(IpNet::from));
        for outward in real_ports.filter_map(|port| port.bridge).chain(ways_out.filter_map(|route| route.link)) {
            inward.remove(&outward);
        }
        self.routes
            .iter()
            .filter(move |route| route.link.is_some_and(|link| inward.contains(&link)))
            .map(|route| route.to)
    }
}

impl Route {
    fn parse(body: &[u8]) -> Option<Self> {
        let (&[family, prefix, _, _, table, _, _, kind, ..], attributes) =
            body.split_first_chunk::<ROUTE_HEADER_BYTES>()?;
        let octets = value_of(attributes, libc::RTA_DST).unwrap_or(&[0; 16]);
        let ip = match family.into() {
            libc::AF_INET => IpAddr::from(*octets.first_chunk::<4>()?),
            libc::AF_INET6 => IpAddr::from(*octets.first_chunk::<16>()?),
            _ => return None,
        };
        // The rule closes these anyway, and each container of Docker adds some.
        if ip.is_loopback() || ip.is_multicast() || matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()) {
            return None;
        }
        let is_local = matches!(kind, libc::RTN_LOCAL | libc::RTN_ANYCAST) && table == libc::RT_TABLE_LOCAL;
        let link = value_of(attributes, libc::RTA_OIF).and_then(word);
        (is_local || kind == libc::RTN_UNICAST).then_some(Self { to: IpNet::new(ip, prefix).ok()?, link, is_local })
    }
}

impl Link {
    fn parse(body: &[u8]) -> Option<Self> {
        let (header, attributes) = body.split_at_checked(LINK_HEADER_BYTES)?;
        let kind = value_of(attributes, libc::IFLA_LINKINFO).and_then(|info| value_of(info, libc::IFLA_INFO_KIND));
        Some(Self {
            index: word(&header[4..])?,
            kind: String::from_utf8_lossy(kind.unwrap_or_default()).trim_end_matches('\0').to_owned(),
            bridge: value_of(attributes, libc::IFLA_MASTER).and_then(word),
        })
    }
}

pub(super) fn resolvers() -> Vec<IpAddr> {
    let mut resolvers = listed(RESOLVER_FILE);
    if resolvers.is_empty() {
        // The default of `resolv.conf(5)`.
        resolvers.push(Ipv4Addr::LOCALHOST.into());
    }
    resolvers.extend(UPSTREAM_FILES.into_iter().flat_map(listed));
    resolvers
}

fn listed(file: &str) -> Vec<IpAddr> {
    let text = fs::read(file).unwrap_or_default();
    let address = |line: &str| line.strip_prefix("nameserver")?.trim().split(['%', ' ', '\t']).next()?.parse().ok();
    String::from_utf8_lossy(&text).lines().filter_map(address).collect()
}
