//! Checks the head of a request, and takes from both heads what concerns only one connection (RFC 9110, 7.6.1).
//!
//! hyper parses each body and frames it anew, so that a program can't see its end elsewhere than the node does.

use embermesh_types::service::KEY_HEADER;
use http::header::{CONNECTION, CONTENT_LENGTH, COOKIE, EXPECT, HOST, TE, TRANSFER_ENCODING, UPGRADE};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, Uri, Version};
use hyper::upgrade::OnUpgrade;

use super::refusal::Refusal;

static KEY: HeaderName = HeaderName::from_static(KEY_HEADER);

/// Returns the one host, with its port, that the request is for.
pub(super) fn check(head: &Parts) -> Result<Authority, Refusal> {
    if head.method == Method::CONNECT {
        return Err(Refusal::Unsupported("CONNECT"));
    }
    if has_other_coding(&head.headers) {
        return Err(Refusal::Unsupported("a `Transfer-Encoding` other than `chunked`"));
    }
    if !(head.uri.path().starts_with('/') || head.uri.path() == "*" && head.method == Method::OPTIONS) {
        return Err(Refusal::Malformed("its path has to begin with /"));
    }
    let mut named = head.headers.get_all(HOST).iter().map(|host| Authority::try_from(host.as_bytes()).ok());
    let authority = match (head.uri.authority(), named.next(), named.next()) {
        (None, Some(host), None) => host,
        (Some(target), None, None) => Some(target.clone()),
        (Some(target), Some(host), None) => host.filter(|host| host == target),
        _ => None,
    };
    let is_plain = |it: &Authority| !it.as_str().contains('@') && (it.port().is_some() || it.host() == it.as_str());
    authority.filter(is_plain).ok_or(Refusal::Malformed("it has to name one host, as HOST or HOST:PORT"))
}

/// The path and the query, as the client wrote them.
pub(super) fn target(head: &Parts) -> Uri {
    head.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default()
}

/// Makes the head one of HTTP/1.1, whatever the client speaks.
pub(super) fn to_program(head: &mut Parts, authority: &Authority) {
    let headers = &mut head.headers;
    // After an upgrade to h2c, further requests would reach the program unchecked.
    let upgrades = head.version == Version::HTTP_11
        && has_token(headers, CONNECTION, "upgrade")
        && !has_token(headers, UPGRADE, "h2c");
    let takes_trailers = has_token(headers, TE, "trailers");
    remove_hop_by_hop(headers, upgrades);
    if !upgrades {
        head.extensions.remove::<OnUpgrade>();
    }
    if takes_trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    headers.remove(&KEY);
    // hyper sends `100 Continue` when the body is first read.
    headers.remove(EXPECT);
    join_lines(headers, COOKIE, b"; ");
    if !headers.contains_key(HOST) {
        headers.extend(HeaderValue::from_str(authority.as_str()).map(|host| (HOST, host)));
    }
    (head.uri, head.version) = (target(head), Version::HTTP_11);
}

pub(super) fn to_client<B>(mut response: Response<B>) -> Result<Response<B>, Refusal> {
    let upgrades = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    if has_other_coding(headers) {
        return Err(Refusal::ResponseCoding);
    }
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    remove_hop_by_hop(headers, upgrades);
    *response.version_mut() = Version::HTTP_11;
    Ok(response)
}

/// Many programs read only one line of a header.
pub(super) fn join_lines(headers: &mut HeaderMap, name: HeaderName, separator: &[u8]) {
    if headers.get_all(&name).iter().nth(1).is_some() {
        let joined = Vec::from_iter(headers.get_all(&name).iter().map(HeaderValue::as_bytes)).join(separator);
        if let Ok(joined) = HeaderValue::try_from(joined) {
            headers.insert(name, joined);
        }
    }
}

fn remove_hop_by_hop(headers: &mut HeaderMap, keeps_upgrade: bool) {
    let protocol = if keeps_upgrade { headers.get(UPGRADE).cloned() } else { None };
    let named = tokens(headers, CONNECTION).filter(|name| !is_hop_by_hop(name));
    let named = named.filter_map(|name| HeaderName::from_bytes(name).ok());
    let usual = headers.keys().filter(|name| is_hop_by_hop(name.as_ref())).cloned();
    for name in Vec::from_iter(named.chain(usual)) {
        headers.remove(name);
    }
    if let Some(protocol) = protocol {
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, protocol);
    }
}

fn is_hop_by_hop(name: &[u8]) -> bool {
    matches!(
        name,
        b"connection"
            | b"keep-alive"
            | b"proxy-connection"
            | b"proxy-authenticate"
            | b"proxy-authorization"
            | b"te"
            | b"transfer-encoding"
            | b"upgrade"
    )
}

fn has_other_coding(headers: &HeaderMap) -> bool {
    tokens(headers, TRANSFER_ENCODING)
        .enumerate()
        .any(|(at, coding)| at > 0 || !coding.eq_ignore_ascii_case(b"chunked"))
}

fn has_token(headers: &HeaderMap, name: HeaderName, wanted: &str) -> bool {
    tokens(headers, name).any(|token| token.eq_ignore_ascii_case(wanted.as_bytes()))
}

fn tokens(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    let lines = headers.get_all(name).into_iter();
    lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
}
