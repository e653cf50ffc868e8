//! This host's network addresses, and the choice of one for a node.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use anyhow::Context as _;
use embermesh_host::names;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;

#[derive(Debug)]
pub(crate) struct Interface {
    pub(crate) name: String,
    pub(crate) ip: IpAddr,
    /// The netmask of an IPv4 address.
    mask: Option<Ipv4Addr>,
}

/// The addresses that other hosts might reach, best first: by default route, then IPv4 before IPv6.
pub(crate) fn external() -> Vec<Interface> {
    let up = getifaddrs().into_iter().flatten().filter(|found| found.flags.contains(InterfaceFlags::IFF_UP));
    let mut all: Vec<_> = up
        .filter_map(|found| {
            let address = found.address?;
            let ip: IpAddr = match (address.as_sockaddr_in(), address.as_sockaddr_in6()) {
                (Some(v4), _) if !v4.ip().is_link_local() => v4.ip().into(),
                (_, Some(v6)) if !v6.ip().is_unicast_link_local() => v6.ip().into(),
                _ => return None,
            };
            let mask = found.netmask.and_then(|mask| Some(mask.as_sockaddr_in()?.ip()));
            (!ip.is_loopback() && !is_temporary(ip)).then_some(Interface { name: found.interface_name, ip, mask })
        })
        .collect();
    all.sort_by_cached_key(|interface| {
        (!interface.has_default_route(), interface.is_dockers(), interface.ip.is_ipv6())
    });
    all
}

impl Interface {
    pub(crate) fn is_dockers(&self) -> bool {
        self.name.starts_with("docker") || self.name.starts_with("br-")
    }

    /// DHCPv6 gives an address no prefix, so an IPv6 network counts as a /64.
    pub(crate) fn is_on_network_of(&self, other: IpAddr) -> bool {
        match (self.ip, other) {
            (IpAddr::V4(own), IpAddr::V4(other)) => self.mask.is_some_and(|mask| own & mask == other & mask),
            (IpAddr::V6(own), IpAddr::V6(other)) => own.to_bits() >> 64 == other.to_bits() >> 64,
            _ => false,
        }
    }

    pub(crate) fn has_default_route(&self) -> bool {
        // The columns of the interface and of the mask or prefix length.
        let (file, name, mask) = if self.ip.is_ipv4() { ("route", 0, 7) } else { ("ipv6_route", 9, 1) };
        fs::read_to_string(format!("/proc/net/{file}")).unwrap_or_default().lines().any(|route| {
            let column = |number| route.split_whitespace().nth(number);
            column(name) == Some(&self.name) && column(mask).is_some_and(|mask| mask.bytes().all(|b| b == b'0'))
        })
    }
}

/// This host's address on the route to `peer` (`host:port`). Sends nothing to the peer.
pub(crate) fn towards(peer: &str) -> anyhow::Result<IpAddr> {
    let addresses =
        names::resolve_blocking(peer).with_context(|| format!("`{peer}` can't be resolved: check the name"))?;
    let source = addresses.into_iter().find_map(|address| {
        let domain = socket2::Domain::for_address(address);
        let socket = socket2::Socket::new(domain, socket2::Type::DGRAM, None).ok()?;
        socket.connect(&address.into()).ok()?;
        socket.local_addr().ok()?.as_socket()
    });
    let source =
        source.with_context(|| format!("this host has no route to {peer}: check the address and `ip route`"))?.ip();
    if !is_temporary(source) {
        return Ok(source);
    }
    Ok(external().into_iter().find(|stable| stable.is_on_network_of(source)).map_or(source, |stable| stable.ip))
}

/// Whether `ip` is an IPv6 privacy address, which does not survive a reboot.
fn is_temporary(ip: IpAddr) -> bool {
    const IFA_F_TEMPORARY: u32 = 1;
    let IpAddr::V6(ip) = ip else { return false };
    let (all, hex) = (fs::read_to_string("/proc/net/if_inet6").unwrap_or_default(), format!("{:032x}", ip.to_bits()));
    let flags = all.lines().find_map(|line| line.strip_prefix(&hex)?.split_whitespace().nth(3));
    flags.and_then(|flags| u32::from_str_radix(flags, 16).ok()).is_some_and(|flags| flags & IFA_F_TEMPORARY != 0)
}

/// Whether a node on this host can listen at `ip`.
pub(crate) fn is_own(ip: IpAddr) -> bool {
    ip.is_unspecified() || UdpSocket::bind((ip, 0)).is_ok()
}
