//! The checks of ports, of the MTU, and of the peers' clocks.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use embermesh_host::names;
use embermesh_node::config::ListenSection;
use embermesh_types::mesh_api::{LinkCheck, Problem, Status};
use futures::future::join_all;
use tokio::time::timeout;

use super::Finding;
use super::host::SET_CLOCK;
use crate::agent::interfaces;
use crate::commands::output::human_ms;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// More than a probe's round trip can explain.
const MOST_CLOCK_OFFSET_MS: u64 = 5_000;
/// The minimum of IPv6.
const LEAST_MTU: u32 = 1280;

/// Whether a node could listen at its addresses.
pub(super) fn free_ports(listen: &ListenSection) -> [Finding; 3] {
    let check = |protocol, flag, at: SocketAddr, bound: io::Result<()>| {
        let port = format!("{protocol} port {} at {}", at.port(), at.ip());
        let Err(error) = bound else { return Finding::ok("ports", format!("{port} is free")) };
        let mend = match error.kind() {
            ErrorKind::AddrInUse => format!("stop the program that `ss -tulpn sport = :{}` shows", at.port()),
            ErrorKind::PermissionDenied => "run as root".to_owned(),
            _ => "bring the interface with this address up".to_owned(),
        };
        Finding::failed("ports", format!("{port}: {error}"), format!("{mend}, or give another address with {flag}"))
    };
    [
        check("TCP", "--mesh", listen.mesh, TcpListener::bind(listen.mesh).map(drop)),
        check("UDP", "--mesh", listen.mesh, UdpSocket::bind(listen.mesh).map(drop)),
        check("TCP", "--api", listen.api, TcpListener::bind(listen.api).map(drop)),
    ]
}

/// Whether the nodes to join by accept connections. UDP can't be checked without a node: they answer members only.
pub(super) async fn seeds(seeds: &[String]) -> Vec<Finding> {
    join_all(seeds.iter().map(|seed| async move {
        let port = seed.rsplit(':').next().unwrap_or_default();
        match timeout(CONNECT_TIMEOUT, names::connect(seed)).await.unwrap_or_else(|late| Err(late.into())) {
            Ok(_) => Finding::ok("ports", format!("{seed} accepts TCP connections")),
            Err(error) => Finding::failed(
                "ports",
                format!("{seed} accepts no TCP connection: {error}"),
                format!("check the address and that its agent runs, and open TCP and UDP port {port} there"),
            ),
        }
    }))
    .await
}

/// What a running node has found out about its links.
pub(super) fn open_ports(status: &Status, links: &[LinkCheck]) -> Vec<Finding> {
    // A node with peers no longer needs the one that it joined by.
    let judge = |Problem { found, mend }: &Problem| match status.peers_live > 0 && found.starts_with("--join ") {
        true => Finding::warning("ports", found, format!("if that node is gone, remove it from `join`; else {mend}")),
        false => Finding::failed("ports", found, mend),
    };
    let mut findings: Vec<_> = status.problems.iter().map(judge).collect();
    for LinkCheck { node_id, mesh_addr, error, .. } in links {
        let mend = format!("open TCP port {} at {}", mesh_addr.port(), mesh_addr.ip());
        let is_told = status.problems.iter().any(|problem| problem.mend.starts_with(&format!("{mend}.")));
        if let Some(error) = error.as_ref().filter(|_| !is_told) {
            let mend = mend + "; if it is open, check the MTU of the path";
            findings.push(Finding::failed("ports", format!("TCP to {node_id} fails ({error})"), mend));
        }
    }
    if findings.is_empty() {
        let rest = match (status.peers_live as usize).saturating_sub(links.len()) {
            0 => String::new(),
            more => format!(", not checked: {more}"),
        };
        let found = format!("mesh {}, API {}; peers reached: {}{rest}", status.mesh_addr, status.api_addr, links.len());
        findings.push(Finding::ok("ports", found));
    }
    findings.extend(status.gossip_buffer.iter().map(|mend| Finding::warning("ports", "the UDP buffer is small", mend)));
    findings
}

pub(super) fn peer_clocks(links: &[LinkCheck]) -> Vec<Finding> {
    let offsets = links.iter().filter_map(|link| Some((&link.node_id, link.clock_offset_ms?)));
    let Some(largest) = offsets.clone().map(|(_, ms)| ms.unsigned_abs()).max() else { return Vec::new() };
    if largest <= MOST_CLOCK_OFFSET_MS {
        return vec![Finding::ok("clocks", format!("the peers' clocks are within {}", human_ms(largest)))];
    }
    let warn = |(peer, ms): (_, i64)| {
        let (offset, direction) = (human_ms(ms.unsigned_abs()), if ms > 0 { "ahead of" } else { "behind" });
        let found =
            format!("the clock of {peer} is {offset} {direction} this node's, so records are listed out of order");
        Finding::warning("clocks", found, format!("on both hosts, {SET_CLOCK}"))
    };
    offsets.filter(|(_, ms)| ms.unsigned_abs() > MOST_CLOCK_OFFSET_MS).map(warn).collect()
}

pub(super) fn path_mtu(links: &[LinkCheck]) -> Option<Finding> {
    let peers = |passed| links.iter().filter(move |link| link.large_packets == Some(passed));
    let lossy: Vec<_> = peers(false).map(|link| link.node_id.as_str()).collect();
    if lossy.is_empty() {
        return peers(true).next().map(|_| Finding::ok("mtu", "full-sized packets reach the peers"));
    }
    Some(Finding::failed(
        "mtu",
        format!("small packets reach {}, but full-sized ones are lost", lossy.join(", ")),
        "set the path's smallest MTU on all hosts (`ip link set DEVICE mtu 1400`), or let ICMP \"packet too big\" pass",
    ))
}

/// The MTU of the interface with the node's address, else of the one with the default route.
pub(super) fn interface_mtu(ip: IpAddr) -> Option<Finding> {
    let all = interfaces::external();
    let name = all.iter().find(|interface| interface.ip == ip).or(all.first()).map_or("lo", |it| &it.name);
    // An alias such as `eth0:1` has the MTU of its device.
    let name = name.split(':').next()?;
    let mtu: u32 = std::fs::read_to_string(format!("/sys/class/net/{name}/mtu")).ok()?.trim().parse().ok()?;
    let found = format!("{name} has an MTU of {mtu}");
    if mtu >= LEAST_MTU {
        return Some(Finding::ok("mtu", found));
    }
    let mend = format!("run `ip link set {name} mtu 1500` if the network allows it, or let IP fragments pass");
    Some(Finding::warning("mtu", found + ", so gossip is fragmented early", mend))
}
