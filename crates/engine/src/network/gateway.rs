//! The way into and out of the network of a stack's members. Only root can use it. All calls block.
//!
//! ```text
//! members ── the stack's bridge ── gateway: the anchor's network, with the firewall ── the bridge of all images ── host
//! ```
//!
//! The host has no address on the stack's bridge. So members reach each other at the bridge's speed, and all else only through
//! the gateway. The agent enters the anchor's network by itself, since the anchor is frozen with its members.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::{Arc, OnceLock};
use std::{io, thread};

use ipnet::{IpNet, Ipv4Net};
use nix::net::if_::if_nametoindex;
use nix::sched::{CloneFlags, setns};
use socket2::Socket;
use tokio::net::TcpSocket;
use uuid::Uuid;

use super::firewall::Firewall;
use super::host::Host;
use super::internal::{self, Outlets};
use super::{interfaces, listeners, siblings};

/// No route of the host leads to these addresses. Programs trust a proxy that has a private one.
const SUBNETS: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 247, 0, 0), 16);
const PREFIX: u8 = 26;
const INTERFACE: &std::ffi::CStr = c"stack";

/// The addresses of one stack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Subnet(pub(crate) Ipv4Net);

/// By member.
pub(crate) type Addresses = BTreeMap<String, Ipv4Addr>;

pub(crate) struct Gateway {
    network: File,
    pub(crate) subnet: Subnet,
    /// Has a hosts file for each member.
    hosts_folder: PathBuf,
    outlet: OnceLock<Socket>,
}

/// A member's place in the network.
pub(crate) struct Station {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) address: Ipv4Addr,
    /// The first process of the member that has this network, or 0 while that does not run.
    pub(crate) pid: AtomicI32,
}

impl Subnet {
    /// One that Docker does not have. It hides no address of the host's networks from the members, if there is such a one.
    pub(crate) fn free(taken: &[IpNet]) -> io::Result<Self> {
        let routes = Vec::from_iter(Host::read()?.routes.iter().map(|route| route.to).filter(|to| to.prefix_len() > 0));
        let overlaps = |subnet: &Ipv4Net, others: &[IpNet]| {
            others.iter().any(|other| other.contains(&IpNet::V4(*subnet)) || IpNet::V4(*subnet).contains(other))
        };
        let mut all = Vec::from_iter(SUBNETS.subnets(PREFIX).map_err(io::Error::other)?);
        // Other starts choose at the same time.
        let first = Uuid::new_v4().as_u128() % all.len() as u128;
        all.rotate_left(first as usize);
        let free =
            all.into_iter().filter(|subnet| !overlaps(subnet, taken)).min_by_key(|subnet| overlaps(subnet, &routes));
        free.map(Self).ok_or_else(|| io::Error::other(format!("Docker's networks have all addresses of {SUBNETS}")))
    }

    pub(crate) fn gateway(self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.0.network().to_bits() + 1)
    }

    /// Gives each member an address. One that has an `earlier` one keeps that.
    pub(crate) fn assign<'a>(
        self,
        members: impl Iterator<Item = &'a String> + Clone,
        earlier: &Addresses,
    ) -> Addresses {
        let taken = BTreeSet::from_iter(members.clone().filter_map(|name| earlier.get(name)));
        let mut free = self.0.hosts().filter(|address| *address != self.gateway() && !taken.contains(address));
        members.filter_map(|name| Some((name.clone(), earlier.get(name).copied().or_else(|| free.next())?))).collect()
    }

    /// The name of its interface on the host.
    pub(crate) fn bridge(self) -> String {
        format!("embermesh{}", (self.0.network().to_bits() - SUBNETS.network().to_bits()) >> (32 - PREFIX))
    }

    /// Where the members call the services of their namespace.
    pub(crate) fn siblings(self) -> SocketAddr {
        (self.gateway(), siblings::address(None).port()).into()
    }
}

impl Gateway {
    /// `network` is the anchor's.
    pub(crate) fn new(network: File, subnet: Subnet, hosts_folder: PathBuf) -> Self {
        Self { network, subnet, hosts_folder, outlet: OnceLock::new() }
    }

    /// Joins the stack's bridge, which is in `dockers_network`. The `offline` members get no way out.
    pub(crate) fn connect(&self, dockers_network: &File, firewall: &Firewall, offline: &[Ipv4Addr]) -> io::Result<()> {
        let bridge = self.subnet.bridge();
        within(dockers_network, || {
            // The host would otherwise take packets for its other addresses, and for broadcasts, from that bridge.
            fs::write(format!("/proc/sys/net/ipv4/conf/{bridge}/rp_filter"), "1")?;
            match fs::write(format!("/proc/sys/net/ipv6/conf/{bridge}/disable_ipv6"), "1") {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            interfaces::add_pair(if_nametoindex(&*bridge)?, INTERFACE, &self.network)
        })?;
        within(&self.network, || {
            firewall.install_at_gateway(self.subnet.0.into(), offline)?;
            // The network works without it, on a kernel that lacks the modules.
            internal::divert().ok();
            let address = Ipv4Net::new_assert(self.subnet.gateway(), PREFIX);
            interfaces::add_address(if_nametoindex(INTERFACE)?.to_ne_bytes(), IpNet::V4(address))?;
            interfaces::bring_up(INTERFACE)
        })
    }

    /// One that can connect to the members.
    pub(crate) fn socket(&self) -> io::Result<TcpSocket> {
        within(&self.network, TcpSocket::new_v4)
    }
}

impl Outlets for Gateway {
    fn hosts_files(&self) -> io::Result<Vec<File>> {
        fs::read_dir(&self.hosts_folder)?
            .map(|file| File::options().read(true).write(true).open(file?.path()))
            .collect()
    }

    fn outlet(&self) -> io::Result<TcpListener> {
        let listener = match self.outlet.get() {
            Some(listener) => listener,
            None => {
                let new = within(&self.network, internal::listen)?;
                self.outlet.get_or_init(|| new)
            }
        };
        listener.try_clone().map(Into::into)
    }
}

impl Station {
    pub(crate) fn is_up(&self) -> bool {
        self.pid.load(Ordering::Relaxed) != 0
    }

    /// The member's listening sockets. One that takes any address has the member's here.
    ///
    /// A program can bind any address with `IP_FREEBIND`, and the agent's own connections pass no firewall. So those are left out.
    pub(crate) fn listeners(&self) -> Vec<SocketAddr> {
        let all = listeners::in_network_of(self.pid.load(Ordering::Relaxed)).into_iter().map(|(address, _)| address);
        let own = |at: SocketAddr| match at.ip().to_canonical() {
            ip if ip.is_unspecified() || ip == self.address => Some((self.address, at.port()).into()),
            ip => (ip.is_loopback() && ip != listeners::DOCKERS_RESOLVER).then_some(at),
        };
        all.filter_map(own).collect()
    }
}

/// Does the work on a thread of that network.
fn within<T: Send>(network: &File, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, || {
            setns(network, CloneFlags::CLONE_NEWNET)?;
            work()
        })?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use embermesh_types::stack::MOST_MEMBERS;

    use super::*;

    #[test]
    fn each_subnet_is_given_out_once_and_holds_all_members() {
        let mut taken = Vec::from_iter(SUBNETS.subnets(PREFIX).unwrap().map(IpNet::V4));
        let last = taken.pop().unwrap();
        let subnet = Subnet::free(&taken).unwrap();
        assert_eq!((IpNet::V4(subnet.0), &*subnet.bridge()), (last, "embermesh1023"));
        let members = Vec::from_iter((0..MOST_MEMBERS).map(|nth| nth.to_string()));
        assert_eq!(BTreeSet::from_iter(subnet.assign(members.iter(), &Addresses::new()).values()).len(), MOST_MEMBERS);
        assert!(Subnet::free(&["10.0.0.0/8".parse().unwrap()]).unwrap_err().to_string().contains("all addresses"));
    }

    #[test]
    fn members_keep_their_addresses_when_others_come_and_go() {
        let subnet = Subnet::free(&[]).unwrap();
        let assign = |names: [&str; 3], earlier| subnet.assign(names.map(str::to_owned).iter(), &earlier);
        let old = assign(["cache", "db", "web"], Addresses::new());
        let new = assign(["admin", "cache", "web"], old.clone());
        assert_eq!([new["admin"], new["cache"], new["web"]], [old["db"], old["cache"], old["web"]]);
    }
}
