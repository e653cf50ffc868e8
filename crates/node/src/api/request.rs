//! A request as handlers see it, the state that all requests share, and helpers for responses.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use embermesh_core::api_keys::Grant;
use embermesh_host::blocking::{LARGE_BYTES, aside_if_large};
use embermesh_http::{Headers, Response, server};
use embermesh_types::trace::TraceParent;
use http::{Method, StatusCode, Uri};
use percent_encoding::percent_decode_str;
use serde::Serialize;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::Backend;
use super::acceptor::Peer;
use super::access::{AccessError, Guard};
use super::body::{self, Intake};
use super::content;
use super::error::{ApiError, bad_request};
use super::query::Query;
use super::room::{Booking, Rooms};
use crate::actions::catalog::Catalog;
use crate::invoke::invocation::InvokeError;
use crate::security::api_keys::Caller;
use crate::tenants::{Seat, Tenants};

/// A handler's result.
pub(super) type Answer = Result<Response, ApiError>;

const MAX_REQUEST_ID_BYTES: usize = 128;
pub(super) const JSON: &str = "application/json";

/// The state shared by all requests.
pub(super) struct ApiState {
    /// The random prefix of generated transaction ids.
    run: u64,
    calls: AtomicU64,
    /// Whether to reject requests from pages of other sites. A browser names such a site in `Origin`, or in `Host`
    /// after DNS rebinding. Command-line tools and OpenWhisk's clients send no `Origin`.
    local_pages_only: bool,
    /// What counts as this host besides loopback.
    names: Vec<String>,
    closing: CancellationToken,
    /// `None` in an open mesh.
    pub(super) guard: Option<Guard>,
    pub(super) rooms: Arc<Rooms>,
    tenants: Option<Arc<Tenants>>,
    catalog: Option<Arc<Catalog>>,
}

/// A request with decoded path parameters and an unread body.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) http: server::Request,
    pub(super) path: PathParameters,
    pub(super) transaction: Arc<str>,
    /// `None` without a valid key.
    pub(super) caller: Option<Caller>,
    pub(super) peer: Peer,
}

/// The decoded parameters of a path, by the names that its route gives them.
#[derive(Debug, Default)]
pub(super) struct PathParameters {
    values: String,
    /// A value that is not UTF-8 has no place.
    places: [(&'static str, Option<Range<u32>>); 3],
}

impl PathParameters {
    pub(super) fn decode<'a>(parameters: impl Iterator<Item = (&'static str, &'a str)>) -> Self {
        let mut decoded = Self { values: String::with_capacity(64), ..Self::default() };
        for ((name, value), place) in parameters.zip(&mut decoded.places) {
            let is_plain = value.bytes().all(|byte| byte != b'%');
            let value = if is_plain { Some(Cow::from(value)) } else { percent_decode_str(value).decode_utf8().ok() };
            let start = decoded.values.len() as u32;
            decoded.values.extend(value.as_deref());
            *place = (name, value.map(|_| start..decoded.values.len() as u32));
        }
        decoded
    }

    #[inline]
    fn get(&self, name: &str) -> Result<Option<&str>, ApiError> {
        match self.places.iter().find(|(own, _)| *own == name) {
            Some((_, Some(place))) => Ok(Some(&self.values[place.start as usize..place.end as usize])),
            Some((_, None)) => Err(not_utf8(name)),
            None => Ok(None),
        }
    }
}

#[cold]
fn not_utf8(name: &str) -> ApiError {
    ApiError::BadPath { reason: format!("Invalid UTF-8 in `{name}`") }
}

impl ApiState {
    pub(super) fn new(local_pages_only: bool) -> Self {
        let (_, run) = Uuid::new_v4().as_u64_pair();
        let closing = CancellationToken::new();
        let rooms = Arc::new(Rooms::beside_queue(u64::MAX));
        Self {
            run,
            calls: AtomicU64::new(0),
            local_pages_only,
            names: Vec::new(),
            closing,
            guard: None,
            rooms,
            tenants: None,
            catalog: None,
        }
    }

    pub(super) fn of(node: &Backend, local_pages_only: bool) -> Self {
        let refusals = node.context.metrics().api_refusals.clone();
        let guard = node.security.authenticator().cloned().map(|authenticator| Guard { authenticator, refusals });
        // In a secured mesh, pages of other sites need a key like everybody else, so they are not told apart.
        let local_pages_only = local_pages_only && guard.is_none();
        Self {
            names: node.context.config().listen.names.clone(),
            guard,
            rooms: node.rooms.clone(),
            tenants: Some(node.actions.tenants().clone()),
            catalog: Some(node.actions.catalog().clone()),
            ..Self::new(local_pages_only)
        }
    }

    pub(super) fn has_tenants(&self) -> bool {
        self.tenants.as_ref().is_some_and(|tenants| tenants.has_any())
    }

    /// Counts a connection for a namespace.
    pub(super) fn seat(&self, namespace: &str, seat: &mut Option<Seat>) -> Result<(), ApiError> {
        let Some(tenants) = &self.tenants else { return Ok(()) };
        if !seat.as_ref().is_some_and(|seat| seat.is_of(namespace)) {
            *seat = tenants.get(namespace).map(|tenant| tenant.seat()).transpose().map_err(InvokeError::from)?;
        }
        Ok(())
    }

    /// Holds back the answer to a namespace that is refused again and again.
    pub(super) async fn pace(&self, error: &ApiError, body_bytes: Option<u64>) {
        if let (Some(tenants), ApiError::Invoke(InvokeError::Throttled(refusal))) = (&self.tenants, error) {
            tenants.pace_refusal(&refusal.namespace, body_bytes.unwrap_or(0)).await;
        }
    }

    /// Cancelled when the server shuts down, to close endless response streams.
    pub(super) fn closing(&self) -> &CancellationToken {
        &self.closing
    }

    /// The caller's `X-Request-ID` if it is valid, else a new id of 32 hex digits.
    pub(super) fn transaction(&self, headers: &Headers) -> Arc<str> {
        let is_plain = |b: u8| b.is_ascii_alphanumeric() || b"-_.:".contains(&b);
        let is_valid = |id: &&str| (1..=MAX_REQUEST_ID_BYTES).contains(&id.len()) && id.bytes().all(is_plain);
        if let Some(id) = headers.text("x-request-id").filter(is_valid) {
            return id.into();
        }
        let call = self.calls.fetch_add(1, Ordering::Relaxed);
        Uuid::from_u64_pair(self.run, call).simple().encode_lower(&mut Uuid::encode_buffer()).into()
    }

    /// Whether the REST API would answer this caller.
    pub(super) fn admits(&self, request: &Request) -> bool {
        self.check_page(&request.http).is_ok()
    }

    /// Whether the cross-site check is on and would trust a page served in response to this request.
    pub(super) fn trusts_page_of(&self, request: &Request) -> bool {
        self.local_pages_only && self.foreign_host(&request.http).is_none()
    }

    /// Refuses a request that a page of another site has made.
    pub(super) fn check_page(&self, http: &server::Request) -> Result<(), ApiError> {
        if !self.local_pages_only {
            return Ok(());
        }
        let shown = |value| String::from_utf8_lossy(value).into_owned();
        let is_foreign = |origin: &&[u8]| !is_local(origin, &self.names) || self.is_of_service(origin, http);
        match (http.headers.get("origin").filter(is_foreign), self.foreign_host(http)) {
            (Some(origin), _) => Err(ApiError::ForeignPage { origin: shown(origin) }),
            (_, Some(host)) => Err(ApiError::ForeignHost { host: shown(host) }),
            _ => Ok(()),
        }
    }

    /// A service's pages have names under `.localhost` too, and their scripts must not command the mesh.
    fn is_of_service(&self, origin: &[u8], http: &server::Request) -> bool {
        let origin = Uri::try_from(origin).unwrap_or_default();
        let Some((page, catalog)) = origin.authority().zip(self.catalog.as_ref()) else { return false };
        let host = page.host().trim_end_matches('.').to_ascii_lowercase();
        http.headers.text("host") != Some(page.as_str()) && catalog.registry().service_at(&host).is_some()
    }

    /// By default nginx sends the name of its `upstream` block, in HTTP/1.0. No browser speaks that version, and no
    /// site has a name without a dot.
    fn foreign_host<'a>(&self, http: &'a server::Request) -> Option<&'a [u8]> {
        let host = http.headers.get("host")?;
        let is_upstream = http.is_http_10 && !host.contains(&b'.') && !host.starts_with(b"[");
        (!is_upstream && !is_local(host, &self.names)).then_some(host)
    }
}

impl Request {
    pub(super) fn caller(&self) -> Result<&Caller, ApiError> {
        self.caller.as_ref().ok_or_else(|| AccessError::unauthenticated(self.headers()).into())
    }

    pub(super) fn grant(&self) -> Result<&Grant, ApiError> {
        Ok(&self.caller()?.grant)
    }

    pub(super) fn has_namespace(&self) -> bool {
        self.path.places.iter().any(|(name, _)| *name == "namespace")
    }

    pub(super) fn transaction(&self) -> &str {
        &self.transaction
    }

    pub(super) fn trace(&self) -> Option<Box<TraceParent>> {
        TraceParent::parse(self.headers().text("traceparent")?).map(Box::new)
    }

    /// The path parameter of that name.
    pub(super) fn path(&self, part: &'static str) -> Result<&str, ApiError> {
        self.path.get(part)?.ok_or_else(|| ApiError::BadPath { reason: format!("it has no {part}") })
    }

    pub(super) fn optional_path(&self, part: &'static str) -> Result<Option<&str>, ApiError> {
        self.path.get(part)
    }

    pub(super) fn namespace(&self) -> Result<&str, ApiError> {
        Ok(real_namespace(self.path("namespace")?, &self.grant()?.namespace))
    }

    /// The name of the entity in the path, as the registry has it: `name` or `package/name`.
    pub(super) fn entity_name(&self) -> Result<String, ApiError> {
        let name = self.path("name")?;
        Ok(self.path.get("package")?.map_or_else(|| name.to_owned(), |package| [package, name].join("/")))
    }

    /// The path with all its slashes, not decoded.
    pub(super) fn sent_path(&self) -> &str {
        self.http.path()
    }

    pub(super) fn method(&self) -> &Method {
        &self.http.method
    }

    pub(super) fn headers(&self) -> &Headers {
        &self.http.headers
    }

    pub(super) fn query(&self) -> Query<'_> {
        Query::new(self.http.query())
    }

    /// The body's length, if the client declared it and the body is not compressed.
    pub(super) fn announced_bytes(&self) -> Option<u64> {
        self.http.body.announced_bytes().filter(|_| !self.is_encoded())
    }

    /// Fails unless the request asks for the protocol that `embermesh COMMAND` speaks.
    pub(super) fn check_upgrade(&self, protocol: &str, command: &str) -> Result<(), ApiError> {
        if self.headers().text("upgrade").is_some_and(|asked| asked.eq_ignore_ascii_case(protocol)) {
            return Ok(());
        }
        Err(bad_request(format!(
            "the request lacks `Upgrade: {protocol}`: use `embermesh {command}`, and have a proxy pass that header on, as for WebSockets"
        )))
    }

    /// The name in the query's `service`.
    pub(super) fn service(&self) -> Result<Cow<'_, str>, ApiError> {
        self.query().text("service")?.ok_or_else(|| bad_request("give `service`, a name"))
    }

    pub(super) fn is_encoded(&self) -> bool {
        self.http.headers.get("content-encoding").is_some()
    }

    /// Consumes the body and returns it unpacked and in UTF-8. A missing body is empty.
    pub(super) async fn read(&mut self, intake: &Intake) -> Result<Bytes, ApiError> {
        self.read_into(intake, &mut Booking::Needless).await
    }

    /// Like `read`, for a body that needs room if it is large.
    pub(super) async fn read_into(&mut self, intake: &Intake, booking: &mut Booking<'_>) -> Result<Bytes, ApiError> {
        let is_packed = self.is_encoded();
        let mut body = body::read(&mut self.http.body, &Intake { is_packed, ..*intake }, booking).await?;
        if is_packed {
            body = Box::pin(content::unpack(body, &self.http.headers, *intake, booking)).await?;
        }
        let charset = content::charset(&self.http.headers);
        let body = aside_if_large(body.len(), || content::json(body, charset, intake.what))?;
        // The conversion to UTF-8 may enlarge the body.
        if body.len() as u64 > intake.max_bytes {
            return Err(intake.too_large(body.len() as u64, false));
        }
        // A JSON object is taken whatever its declared type: `curl -d` declares a form.
        if body.trim_ascii_start().first().is_some_and(|first| *first != b'{')
            && let Some(declared) = self.headers().text("content-type")
            && !["json", "x-www-form-urlencoded"].iter().any(|taken| declared.contains(taken))
        {
            return Err(ApiError::NotJson { what: intake.what, content_type: declared.to_owned() });
        }
        Ok(body)
    }

    /// Consumes the body and returns it unchanged.
    pub(super) async fn read_bytes(&mut self, intake: &Intake, booking: &mut Booking<'_>) -> Result<Bytes, ApiError> {
        body::read(&mut self.http.body, intake, booking).await
    }
}

/// Resolves `_` to the caller's namespace.
pub(super) fn real_namespace<'a>(namespace: &'a str, own: &'a str) -> &'a str {
    if namespace == "_" { own } else { namespace }
}

/// A JSON response.
pub(super) fn json(status: StatusCode, value: &impl Serialize) -> Answer {
    json_sized(status, value, 256)
}

/// Runs `work` on the blocking thread pool if it is `long`, so that it does not delay other requests.
pub(super) async fn apart_if<T: Send + 'static>(
    long: bool,
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    if long { spawn_blocking(work).await.unwrap_or(Err(ApiError::Vanished)) } else { work() }
}

/// A JSON response that is serialized on the blocking thread pool if it is large.
pub(super) async fn json_large(value: impl Serialize + Send + 'static, about_bytes: usize) -> Answer {
    apart_if(about_bytes >= LARGE_BYTES, move || json_sized(StatusCode::OK, &value, about_bytes)).await
}

/// A JSON response with a buffer preallocated for `about_bytes`.
pub(super) fn json_sized(status: StatusCode, value: &impl Serialize, about_bytes: usize) -> Answer {
    let mut body = Vec::with_capacity(about_bytes);
    serde_json::to_writer(&mut body, value).map_err(ApiError::Unwritable)?;
    Ok(with_body(status, JSON, body))
}

pub(super) fn with_body(status: StatusCode, content_type: impl AsRef<[u8]>, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(status, body);
    response.headers.append("content-type", content_type);
    response
}

pub(super) fn empty(status: StatusCode) -> Response {
    Response::new(status, Bytes::new())
}

/// Whether an `Origin` or `Host` header names localhost, a loopback address or one of `names`.
fn is_local(name: &[u8], names: &[String]) -> bool {
    // The usual names need no parser.
    let port = name.strip_prefix(b"127.0.0.1:").or_else(|| name.strip_prefix(b"localhost:"));
    if port.is_some_and(|port| port.iter().all(u8::is_ascii_digit)) {
        return true;
    }
    let Ok(uri) = Uri::try_from(name) else {
        return false;
    };
    // Ignore case and a trailing dot.
    let host = uri.host().unwrap_or_default().to_ascii_lowercase();
    let host = host.trim_suffix('.');
    let host = host.trim_matches(['[', ']']);
    let is_loopback = host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback());
    host == "localhost" || host.ends_with(".localhost") || is_loopback || names.iter().any(|name| name == host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_parameter_that_is_not_utf8_is_named_and_spoils_no_other() {
        let path = PathParameters::decode([("namespace", "a%20%C3%BC"), ("package", "%FF"), ("name", "b")].into_iter());
        let [namespace, package, name, id] =
            ["namespace", "package", "name", "id"].map(|name| path.get(name).map_err(|error| error.to_string()));
        assert_eq!([namespace, name, id], [Ok(Some("a ü")), Ok(Some("b")), Ok(None)]);
        assert!(package.is_err_and(|error| error.contains("Invalid UTF-8 in `package`")));
    }
}
