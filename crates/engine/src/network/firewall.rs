//! Enforces a [`Rule`] inside a network that Docker has connected to its bridge.

use std::net::{IpAddr, Ipv4Addr};
use std::{fs, io};

use ipnet::IpNet;
use libc::c_int;
use serde::{Deserialize, Serialize};

use super::host::{self, Host};
use super::listeners::parse_ip;
use super::netlink::{Encoded, Netlink};
use super::nftables::{self as nft, ACK, SYN};
use super::rule::{Clause, DNS_PORT};
use super::{Rule, interfaces};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Firewall {
    clauses: Vec<Clause>,
    /// The only port that takes connections from the bridge.
    served_port: Option<u16>,
    /// A `blackbox` image reaches an open host at the bridge's gateway.
    opens_gateway: bool,
}

impl Firewall {
    /// To be called in the host's network. Blocks.
    pub(crate) fn new(rule: &Rule, served_port: Option<u16>) -> io::Result<Self> {
        let opens_gateway = rule.opens_host && served_port.is_some();
        Ok(Self { clauses: rule.clauses(&Host::read()?), served_port, opens_gateway })
    }

    /// Filters what leaves this thread's network.
    pub(crate) fn install(&self) -> io::Result<()> {
        let mut rules = vec![[nft::meta(libc::NFT_META_OIF, &interfaces::LOOPBACK), nft::accept()].concat()];
        rules.extend(
            self.served_port.map(|port| [nft::tcp_flags(ACK, ACK), nft::source_port(port), nft::accept()].concat()),
        );
        rules.push([nft::tcp_flags(SYN | ACK, SYN | ACK), nft::discard()].concat());
        // IPv6 finds its router by ICMP.
        rules.push([nft::protocol(libc::IPPROTO_ICMPV6), nft::accept()].concat());
        self.install_after(rules, libc::NF_INET_LOCAL_OUT)
    }

    /// Filters what this thread's network passes on for the members in `subnet`, and gives that its own address.
    pub(super) fn install_at_gateway(&self, subnet: IpNet, offline: &[Ipv4Addr]) -> io::Result<()> {
        let inward = [nft::destination(subnet), nft::accept()].concat();
        let refusals = offline.iter().map(|member| [nft::source(IpAddr::V4(*member).into()), nft::reject()].concat());
        self.install_after([inward.clone()].into_iter().chain(refusals).collect(), libc::NF_INET_FORWARD)?;
        install(libc::NF_INET_POST_ROUTING, vec![inward, [nft::source(subnet), nft::masquerade()].concat()])
    }

    fn install_after(&self, mut rules: Vec<Encoded>, hook: c_int) -> io::Result<()> {
        // A container's resolvers may differ from its host's.
        let resolvers = host::resolvers().into_iter().map(|ip| Clause::port(ip.into(), DNS_PORT));
        let gateway = closed_gateway().filter(|_| !self.opens_gateway);
        rules.extend(resolvers.chain(self.clauses.iter().copied()).chain(gateway).flat_map(rules_of));
        install(hook, rules)
    }
}

fn install(hook: c_int, rules: Vec<Encoded>) -> io::Result<()> {
    let installed = Netlink::open(libc::NETLINK_NETFILTER).and_then(|netlink| nft::install(&netlink, hook, rules));
    installed
        .map_err(|error| io::Error::other(format!("its firewall needs the kernel's nf_tables, which answers: {error}")))
}

fn rules_of(Clause { net, port, is_open }: Clause) -> Vec<Encoded> {
    let verdict = if is_open { nft::accept() } else { nft::reject() };
    let Some(port) = port else { return vec![[nft::destination(net), verdict].concat()] };
    let rule = |protocol| {
        [nft::destination(net), nft::protocol(protocol), nft::destination_port(port), verdict.clone()].concat()
    };
    vec![rule(libc::IPPROTO_TCP), rule(libc::IPPROTO_UDP)]
}

/// An agent that runs in a container does not see this address of the host.
fn closed_gateway() -> Option<Clause> {
    fs::read_to_string("/proc/thread-self/net/route").ok()?.lines().find_map(|route| {
        let [_, "00000000", gateway, ..] = Vec::from_iter(route.split_ascii_whitespace())[..] else { return None };
        Some(Clause::closed(parse_ip(gateway)?.into()))
    })
}
