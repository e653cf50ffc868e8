//! The name servers that a network of its own uses. All calls block.

use std::net::IpAddr;
use std::path::Path;
use std::{fs, io};

pub(crate) const FILE: &str = "/etc/resolv.conf";
/// Where the resolvers behind one on the host's loopback are listed.
const UPSTREAM_FILES: [&str; 2] = ["/run/systemd/resolve/resolv.conf", "/run/NetworkManager/no-stub-resolv.conf"];

/// The file that replaces the host's list of resolvers, if those are out of reach from another network.
pub(crate) fn replacement() -> io::Result<Option<&'static Path>> {
    let serves = |file: &&str| listed(file).iter().any(|ip| ip.is_ipv4() && !ip.is_loopback());
    if listed(FILE).is_empty() || serves(&FILE) {
        return Ok(None);
    }
    match UPSTREAM_FILES.into_iter().find(serves) {
        Some(file) => Ok(Some(Path::new(file))),
        None => Err(io::Error::other(format!("{FILE} names no IPv4 resolver outside the host's loopback"))),
    }
}

pub(super) fn all() -> Vec<IpAddr> {
    UPSTREAM_FILES.into_iter().chain([FILE]).flat_map(listed).filter(|ip| !ip.is_loopback()).collect()
}

fn listed(file: &str) -> Vec<IpAddr> {
    let text = fs::read_to_string(file).unwrap_or_default();
    let address = |line: &str| line.strip_prefix("nameserver")?.trim().split(['%', ' ', '\t']).next()?.parse().ok();
    text.lines().filter_map(address).collect()
}
