//! Tells a web action who calls it, in the headers that a reverse proxy would set.

use std::net::{IpAddr, SocketAddr};

use http::{HeaderMap, HeaderValue};
use ipnet::IpNet;

const FORWARDED_FOR: &str = "x-forwarded-for";
const REAL_IP: &str = "x-real-ip";

/// Appends `peer` to `X-Forwarded-For`, and sets `X-Real-IP` to the nearest address that is no trusted proxy. A call
/// through a Unix socket has no peer.
pub(crate) fn describe(headers: &mut HeaderMap, peer: Option<IpAddr>, has_tls: bool, proxies: &[IpNet]) {
    let Some(peer) = peer.map(|peer| peer.to_canonical()) else {
        headers.remove(REAL_IP);
        return;
    };
    let is_proxy = |address: &IpAddr| proxies.iter().any(|network| network.contains(address));
    let mut hops = if is_proxy(&peer) { hops(headers) } else { Vec::new() };
    let mut caller = peer;
    while is_proxy(&caller)
        && let Some(Some(hop)) = hops.pop()
    {
        caller = hop;
    }
    if let [Ok(peer), Ok(caller)] = [peer, caller].map(|address| HeaderValue::try_from(address.to_string())) {
        headers.append(FORWARDED_FOR, peer);
        headers.insert(REAL_IP, caller);
    }
    if caller == peer {
        headers.entry("x-forwarded-proto").or_insert(HeaderValue::from_static(if has_tls { "https" } else { "http" }));
    }
}

/// The addresses that proxies have noted, the nearest last. An entry such as `unknown` is `None`.
fn hops(headers: &HeaderMap) -> Vec<Option<IpAddr>> {
    let name = [FORWARDED_FOR, "forwarded"].into_iter().find(|name| headers.contains_key(*name)).unwrap_or(REAL_IP);
    let entries = headers.get_all(name).into_iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    entries.map(|entry| str::from_utf8(entry).ok()?.to_ascii_lowercase().split(';').find_map(address)).collect()
}

/// Reads `10.0.0.1`, `10.0.0.1:80` or `for="[::1]:80"`.
fn address(text: &str) -> Option<IpAddr> {
    let text = text.trim().trim_start_matches("for=").trim_matches('"');
    let address = text.parse().map(|at: SocketAddr| at.ip()).or_else(|_| text.trim_matches(['[', ']']).parse());
    address.ok().map(|address| address.to_canonical())
}
