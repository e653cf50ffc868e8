//! What a container may connect to: other machines, but neither its host nor what only that can reach.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::host::Host;

pub(super) const DNS_PORT: u16 = 53;
/// Link-local addresses, the clouds' metadata servers outside those, and IPv4 in the spelling of IPv6.
const ALWAYS_CLOSED: &str =
    "169.254.0.0/16 100.100.100.200/32 168.63.129.16/32 ::ffff:0:0/96 fe80::/10 fd00:ec2::/32 fd20:ce::254/128";
/// Loopback and multicast addresses.
const CLOSED: &str = "0.0.0.0/8 127.0.0.0/8 224.0.0.0/4 255.255.255.255/32 ::/127 ff00::/8";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rule {
    /// The operator's exceptions.
    pub reach: Vec<IpNet>,
    /// The node's own listeners that are open. An unspecified address stands for all of the host's but its loopback.
    pub node_ports: Vec<SocketAddr>,
    /// The address at which peers reach the host.
    pub mesh: Option<IpAddr>,
    /// For functions of an open mesh: the container reaches all that its host does, except link-local addresses and metadata
    /// servers. A port of localhost on which it does not listen itself is the host's.
    pub opens_host: bool,
}

/// The first clause that covers an address decides. An address that none covers is open.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Clause {
    pub(super) net: IpNet,
    pub(super) port: Option<u16>,
    pub(super) is_open: bool,
}

impl Rule {
    pub(super) fn clauses(&self, host: &Host) -> Vec<Clause> {
        let mut clauses = Vec::from_iter(host.resolvers.iter().map(|ip| Clause::port((*ip).into(), DNS_PORT)));
        for listener in &self.node_ports {
            match listener.ip() {
                ip if ip.is_unspecified() => {
                    clauses.extend(host.addresses().map(|net| Clause::port(net, listener.port())))
                }
                ip => clauses.push(Clause::port(ip.into(), listener.port())),
            }
        }
        clauses.extend(self.reach.iter().map(|net| Clause { net: *net, port: None, is_open: true }));
        clauses.extend(ALWAYS_CLOSED.split_whitespace().flat_map(str::parse).map(Clause::closed));
        if self.opens_host {
            return clauses;
        }
        clauses.extend(CLOSED.split_whitespace().flat_map(str::parse).map(Clause::closed));
        // Docker's settings may name a resolver on the host.
        clauses.extend(
            [IpNet::V4(Default::default()), IpNet::V6(Default::default())].map(|all| Clause::port(all, DNS_PORT)),
        );
        clauses.extend(host.addresses().map(Clause::closed));
        clauses.extend(host.guest_networks(self.mesh).map(Clause::closed));
        clauses
    }
}

impl Clause {
    pub(super) fn port(net: IpNet, port: u16) -> Self {
        Self { net, port: Some(port), is_open: true }
    }

    pub(super) fn closed(net: IpNet) -> Self {
        Self { net, port: None, is_open: false }
    }
}

pub(super) fn is_open(clauses: &[Clause], to: SocketAddr) -> bool {
    let covers = |clause: &&Clause| clause.net.contains(&to.ip()) && clause.port.is_none_or(|port| port == to.port());
    clauses.iter().find(covers).is_none_or(|clause| clause.is_open)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::network::host::{Link, Route};

    /// Link N has the network 10.N.0.0/16, in which the host is 10.N.0.1. The default route takes link 1.
    fn host() -> Host {
        let route = |to: &str, link, is_local| Route { to: to.parse().unwrap(), link: Some(link), is_local };
        let mut routes = vec![route("0.0.0.0/0", 1, false)];
        for n in 1..=6 {
            routes.extend([route(&format!("10.{n}.0.0/16"), n, false), route(&format!("10.{n}.0.1/32"), n, true)]);
        }
        let plain = ["veth", "veth", "bridge", "tun", "bridge", "veth"].map(|kind| (kind, None));
        let ports = [("", Some(3)), ("tun", Some(3)), ("veth", Some(5)), ("tun", Some(5))];
        let links = plain.into_iter().chain(ports).zip(1..);
        let links = links.map(|((kind, bridge), index)| Link { index, kind: kind.to_owned(), bridge }).collect();
        Host { routes, links, resolvers: vec!["127.0.0.53".parse().unwrap()] }
    }

    fn open_among(rule: &Rule, addresses: &str) -> String {
        let clauses = rule.clauses(&host());
        Vec::from_iter(addresses.split(' ').filter(|to| is_open(&clauses, to.parse().unwrap()))).join(" ")
    }

    #[test]
    fn the_host_and_metadata_servers_are_closed_in_every_spelling() {
        assert!(
            CLOSED.split_whitespace().chain(ALWAYS_CLOSED.split_whitespace()).all(|net| net.parse::<IpNet>().is_ok())
        );
        let closed = "10.1.0.1:80 127.0.0.53:80 0.0.0.0:80 [::]:80 [::1]:80 [::ffff:10.1.0.1]:80 169.254.169.254:53";
        assert_eq!(open_among(&Rule::default(), closed), "");
    }

    #[test]
    fn metadata_servers_stay_closed_with_an_open_host_until_the_operator_opens_them() {
        let mut rule = Rule { opens_host: true, ..Rule::default() };
        let host = "10.1.0.1:80 127.0.0.1:80";
        let metadata =
            "169.254.169.254:80 [::ffff:169.254.169.254]:80 100.100.100.200:80 [fd00:ec2::254]:80 [fe80::1]:80";
        assert_eq!([host, metadata].map(|to| open_among(&rule, to)), [host, ""]);
        rule.reach.push("169.254.169.254/32".parse().unwrap());
        assert_eq!(open_among(&rule, metadata), "169.254.169.254:80");
    }

    #[test]
    fn only_the_resolver_and_the_nodes_own_port_are_open_on_the_host() {
        let rule = Rule { node_ports: vec!["0.0.0.0:8080".parse().unwrap()], ..Rule::default() };
        assert_eq!(
            open_among(&rule, "127.0.0.53:53 10.2.0.1:8080 10.2.0.1:8081 127.0.0.1:8080"),
            "127.0.0.53:53 10.2.0.1:8080"
        );
    }

    #[test]
    fn guests_are_closed_but_not_the_way_out_the_mesh_a_bridged_lan_or_a_vpn() {
        let mut rule = Rule { mesh: "10.2.0.1".parse().ok(), ..Rule::default() };
        let machines = "10.1.0.2:80 10.2.0.2:80 10.3.0.2:80 10.4.0.2:80";
        let guests = "10.5.0.2:80 10.6.0.2:80";
        assert_eq!([machines, guests].map(|to| open_among(&rule, to)), [machines, ""]);
        rule.reach.push("10.5.0.2/32".parse().unwrap());
        assert_eq!(open_among(&rule, guests), "10.5.0.2:80");
    }
}
