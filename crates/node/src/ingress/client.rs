//! The other end of a connection, and the headers that describe it to a program.

use std::net::IpAddr;

use embermesh_engine::network::siblings;
use http::header::{FORWARDED, HOST};
use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue};
use ipnet::IpNet;

use super::heads::join_lines;
use crate::api::{describe_caller, is_remote};
use crate::services::tick::TIME_HEADER;

static FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
static FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
static REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
/// Those, `Forwarded`, and the request's id.
const ADDED_HEADERS: usize = 6;

#[derive(Debug, Clone)]
pub(super) struct Client {
    address: IpAddr,
    /// The address, written once for all requests of a connection.
    text: HeaderValue,
    is_remote: bool,
    is_proxy: bool,
    pub(super) has_tls: bool,
}

impl Client {
    pub(super) fn new(from: IpAddr, to: IpAddr, proxies: &[IpNet]) -> Self {
        let address = from.to_canonical();
        let is_proxy = proxies.iter().any(|network| network.contains(&address));
        Self { address, text: text_of(address), is_remote: is_remote(from, to), is_proxy, has_tls: false }
    }

    pub(super) fn sibling(has_tls: bool) -> Self {
        Self { address: siblings::CALLER, text: text_of(siblings::CALLER), is_remote: true, is_proxy: false, has_tls }
    }

    /// Whether the caller is on this host.
    pub(super) fn is_local(&self) -> bool {
        !self.is_remote && !self.is_proxy
    }

    /// Whether a network that the operator does not vouch for can read the connection.
    pub(super) fn is_exposed(&self) -> bool {
        self.is_remote && !self.is_proxy && !self.has_tls
    }

    /// Whether the caller itself has used TLS, as far as that is known.
    pub(super) fn uses_https(&self, headers: &HeaderMap) -> bool {
        self.has_tls || self.is_proxy && headers.get(&FORWARDED_PROTO).is_some_and(|scheme| scheme == "https")
    }

    /// Adds to what a trusted proxy says of the caller, and replaces what anybody else says.
    pub(super) fn describe(&self, headers: &mut HeaderMap, authority: &Authority, proxies: &[IpNet]) {
        let is_believed = |name: &str| self.is_proxy && !name.contains(|c| c != '-' && ends_word(c));
        let is_untrusted = |name: &str| describes_caller(name) && !is_believed(name) || marks_tick(name);
        let untrusted = headers.keys().filter(|name| is_untrusted(name.as_str()));
        for name in Vec::from_iter(untrusted.cloned()) {
            headers.remove(name);
        }
        headers.try_reserve(ADDED_HEADERS).ok();
        let host = headers.get(HOST).filter(|host| *host == authority.as_str()).cloned();
        if let Some(host) = host.or_else(|| HeaderValue::from_str(authority.as_str()).ok()) {
            headers.entry(&FORWARDED_HOST).or_insert(host);
        }
        if !self.is_proxy {
            headers.insert(&FORWARDED_FOR, self.text.clone());
            headers.insert(&REAL_IP, self.text.clone());
            headers.insert(&FORWARDED_PROTO, HeaderValue::from_static(self.scheme()));
            return self.add_hop(headers, authority);
        }
        describe_caller(headers, Some(self.address), self.has_tls, proxies);
        // Programs prefer `Forwarded`, so one of this hop alone would hide a proxy's `X-Forwarded-*`.
        if headers.contains_key(FORWARDED) {
            self.add_hop(headers, authority);
        }
        join_lines(headers, FORWARDED, b", ");
        join_lines(headers, FORWARDED_FOR.clone(), b", ");
    }

    fn add_hop(&self, headers: &mut HeaderMap, authority: &Authority) {
        let (open, close) = if self.address.is_ipv6() { ("\"[", "]\"") } else { ("", "") };
        let address = self.text.to_str().unwrap_or_default();
        let hop = ["for=", open, address, close, ";host=\"", authority.as_str(), "\";proto=", self.scheme()].concat();
        if let Ok(hop) = HeaderValue::try_from(hop) {
            headers.append(FORWARDED, hop);
        }
    }

    fn scheme(&self) -> &'static str {
        if self.has_tls { "https" } else { "http" }
    }
}

fn text_of(address: IpAddr) -> HeaderValue {
    HeaderValue::try_from(address.to_string()).unwrap_or(HeaderValue::from_static(""))
}

/// WSGI and CGI read `_` in a name like `-`. PHP does so with a dot too, and some servers with any sign.
fn ends_word(c: char) -> bool {
    !c.is_ascii_alphanumeric()
}

fn describes_caller(name: &str) -> bool {
    let mut words = name.split(ends_word);
    matches!(
        [words.next(), words.next(), words.next()],
        [Some("forwarded"), None, _] | [Some("x"), Some("forwarded"), _] | [Some("x"), Some("real"), Some("ip")]
    )
}

fn marks_tick(name: &str) -> bool {
    name.len() == TIME_HEADER.len() && name.split(ends_word).eq(TIME_HEADER.split('-'))
}
