//! Request handling common to all routes: transaction ids, the headers that OpenWhisk's clients expect, and error
//! responses.

use std::convert::Infallible;
use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::body::Body;
use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{FromRequest, FromRequestParts, RawPathParams, State};
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, CONTENT_ENCODING,
    CONTENT_TYPE, HOST, ORIGIN,
};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri};
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter};
use bytes::Bytes;
use serde::Serialize;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::body::{self, Intake};
use super::error::ApiError;
use super::query::Query;
use crate::guest::GUEST;

/// A handler's result.
pub(super) type Answer = Result<Response, ApiError>;

/// Encoding or decoding this many bytes takes long enough to delay other requests.
pub(super) const LARGE_BYTES: usize = 256 << 10;
const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const MAX_REQUEST_ID_BYTES: usize = 128;
pub(super) const ANY_ORIGIN: HeaderValue = HeaderValue::from_static("*");
const METHODS: HeaderValue = HeaderValue::from_static("GET, DELETE, POST, PUT, HEAD");
const HEADERS: HeaderValue =
    HeaderValue::from_static("Authorization, Origin, X-Requested-With, Content-Type, Accept, User-Agent, X-Request-ID");
pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The state shared by all requests.
#[derive(Debug)]
pub(super) struct ApiState {
    /// The random prefix of generated transaction ids.
    run: u64,
    calls: AtomicU64,
    /// Whether to reject requests from pages of other sites. A browser names such a site in `Origin`, or in `Host`
    /// after DNS rebinding. Command-line tools and OpenWhisk's clients send no `Origin`.
    local_pages_only: bool,
    closing: CancellationToken,
}

/// A router's state that has a [`ApiState`].
pub(super) trait HasDesk: Clone + Send + Sync + 'static {
    fn desk(&self) -> &ApiState;
}

/// A request with decoded path parameters and an unread body.
#[derive(Debug)]
pub(super) struct Request {
    transaction: HeaderValue,
    path: Result<RawPathParams, RawPathParamsRejection>,
    parts: Parts,
    body: Body,
}

/// The original URI, kept when the server has removed redundant slashes for routing.
#[derive(Debug, Clone)]
pub(super) struct SentUri(pub(super) Uri);

impl ApiState {
    pub(super) fn new(local_pages_only: bool) -> Self {
        let (_, run) = uuid::Uuid::new_v4().as_u64_pair();
        Self { run, calls: AtomicU64::new(0), local_pages_only, closing: CancellationToken::new() }
    }

    /// Cancelled when the server shuts down, to close endless response streams.
    pub(super) fn closing(&self) -> &CancellationToken {
        &self.closing
    }

    /// The caller's `X-Request-ID` if it is valid, else a new id of 32 hex digits.
    fn transaction(&self, headers: &HeaderMap) -> HeaderValue {
        let fits = |id: &&HeaderValue| {
            let plain = |b: &u8| b.is_ascii_alphanumeric() || b"-_.:".contains(b);
            (1..=MAX_REQUEST_ID_BYTES).contains(&id.len()) && id.as_bytes().iter().all(plain)
        };
        if let Some(id) = headers.get(REQUEST_ID).filter(fits) {
            return id.clone();
        }
        let call = self.calls.fetch_add(1, Ordering::Relaxed);
        HeaderValue::from_maybe_shared(Bytes::from(format!("{:016x}{call:016x}", self.run)))
            .unwrap_or(const { HeaderValue::from_static("unknown") })
    }

    /// Whether the REST API would answer this caller.
    pub(super) fn admits(&self, asked: &Request) -> bool {
        self.check_page(&asked.parts).is_ok()
    }

    /// Whether the cross-site check is on and would trust a page served in response to this request.
    pub(super) fn trusts_page_of(&self, asked: &Request) -> bool {
        self.local_pages_only && asked.headers().get(HOST).is_none_or(is_local)
    }

    fn check_page(&self, asked: &Parts) -> Result<(), ApiError> {
        // A preflight request has no side effects.
        if !self.local_pages_only || asked.method == Method::OPTIONS {
            return Ok(());
        }
        let shown = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        if let Some(host) = asked.headers.get(HOST).filter(|host| !is_local(host)) {
            return Err(ApiError::ForeignHost { host: shown(host) });
        }
        if let Some(origin) = asked.headers.get(ORIGIN).filter(|origin| !is_local(origin)) {
            return Err(ApiError::ForeignPage { origin: shown(origin) });
        }
        Ok(())
    }
}

impl<S: HasDesk> FromRequest<S> for Request {
    type Rejection = Infallible;

    async fn from_request(request: axum::extract::Request, state: &S) -> Result<Self, Infallible> {
        let (mut parts, body) = request.into_parts();
        let transaction = state.desk().transaction(&parts.headers);
        let path = RawPathParams::from_request_parts(&mut parts, state).await;
        Ok(Self { transaction, path, parts, body })
    }
}

impl Request {
    pub(super) fn transaction(&self) -> &str {
        text(&self.transaction)
    }

    /// The path parameter with this name.
    pub(super) fn path(&self, part: &'static str) -> Result<&str, ApiError> {
        let params = self.path.as_ref().map_err(|e| ApiError::BadPath { reason: e.body_text() })?;
        let missing = || ApiError::BadPath { reason: format!("it has no {part}") };
        params.iter().find(|(name, _)| *name == part).map(|(_, value)| value).ok_or_else(missing)
    }

    pub(super) fn namespace(&self) -> Result<&str, ApiError> {
        Ok(real_namespace(self.path("namespace")?))
    }

    /// The name of the entity in the path, as the registry has it: `name` or `package/name`.
    pub(super) fn entity_name(&self) -> Result<String, ApiError> {
        let name = self.path("name")?;
        let package = self.path.iter().flatten().find(|(part, _)| *part == "package");
        Ok(package.map_or_else(|| name.to_owned(), |(_, package)| [package, name].join("/")))
    }

    /// The path with all its slashes, not decoded.
    pub(super) fn sent_path(&self) -> &str {
        self.parts.extensions.get().map_or(&self.parts.uri, |SentUri(uri)| uri).path()
    }

    pub(super) fn method(&self) -> &Method {
        &self.parts.method
    }

    pub(super) fn headers(&self) -> &HeaderMap {
        &self.parts.headers
    }

    pub(super) fn query(&self) -> Query<'_> {
        Query::new(self.parts.uri.query().unwrap_or_default())
    }

    /// The body's length, if the client declared it.
    pub(super) fn announced_bytes(&self) -> Option<u64> {
        axum::body::HttpBody::size_hint(&self.body).exact()
    }

    /// Consumes the body and returns it in UTF-8. A missing body is empty.
    pub(super) async fn read(&mut self, intake: &Intake) -> Result<Bytes, ApiError> {
        let encoding = self.parts.headers.get(CONTENT_ENCODING).map(|encoding| encoding.as_bytes().trim_ascii());
        if let Some(encoding) = encoding.filter(|encoding| !encoding.eq_ignore_ascii_case(b"identity")) {
            let encoding = String::from_utf8_lossy(encoding).into_owned();
            return Err(ApiError::Encoded { what: intake.what, encoding });
        }
        let body = body::read_json(std::mem::take(&mut self.body), intake).await?;
        // A JSON object is taken whatever its declared type: `curl -d` declares a form.
        if body.trim_ascii_start().first().is_some_and(|first| *first != b'{')
            && let Some(declared) = self.headers().get(CONTENT_TYPE).and_then(|declared| declared.to_str().ok())
            && !["json", "x-www-form-urlencoded"].iter().any(|taken| declared.contains(taken))
        {
            return Err(ApiError::NotJson { what: intake.what, content_type: declared.to_owned() });
        }
        Ok(body)
    }

    /// Consumes the body and returns it unchanged.
    pub(super) async fn read_bytes(&mut self, intake: &Intake) -> Result<Bytes, ApiError> {
        body::read(std::mem::take(&mut self.body), intake).await
    }

    /// The response for a route that sets its own CORS headers.
    pub(super) fn respond(&self, answer: Answer) -> Response {
        respond(&self.transaction, answer)
    }
}

/// Resolves `_` to the caller's namespace.
pub(super) fn real_namespace(namespace: &str) -> &str {
    if namespace == "_" { GUEST } else { namespace }
}

/// Routes `methods` to a handler, adding the cross-site check, the common headers and error responses.
pub(super) fn on<S, F, Fut>(methods: MethodFilter, handle: F) -> MethodRouter<S>
where
    S: HasDesk,
    F: Fn(S, Request) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Answer> + Send + 'static,
{
    axum::routing::on(methods, async move |State(state): State<S>, asked: Request| {
        let transaction = asked.transaction.clone();
        let answer = match state.desk().check_page(&asked.parts) {
            Ok(()) => handle(state, asked).await,
            Err(refused) => Err(refused),
        };
        finish(&transaction, answer)
    })
}

/// The fallback for unknown paths.
pub(super) async fn no_such_path<S: HasDesk>(
    State(state): State<S>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let unknown = || Err(ApiError::UnknownPath { path: uri.path().to_owned() });
    finish(
        &state.desk().transaction(&headers),
        if method == Method::OPTIONS { Ok(empty(StatusCode::OK)) } else { unknown() },
    )
}

/// The fallback for unsupported methods. The router adds `Allow`.
pub(super) async fn no_such_method<S: HasDesk>(
    State(state): State<S>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let path = uri.path().to_owned();
    let answer = match method {
        Method::OPTIONS => Ok(empty(StatusCode::OK)),
        method => Err(ApiError::WrongMethod { method: method.to_string(), path }),
    };
    finish(&state.desk().transaction(&headers), answer)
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
pub(super) async fn json_large(
    status: StatusCode,
    value: impl Serialize + Send + 'static,
    about_bytes: usize,
) -> Answer {
    apart_if(about_bytes >= LARGE_BYTES, move || json_sized(status, &value, about_bytes)).await
}

/// A JSON response with a buffer preallocated for `about_bytes`.
pub(super) fn json_sized(status: StatusCode, value: &impl Serialize, about_bytes: usize) -> Answer {
    let mut body = Vec::with_capacity(about_bytes);
    serde_json::to_writer(&mut body, value).map_err(ApiError::Unwritable)?;
    Ok(with_body(status, JSON, body))
}

pub(super) fn with_body(status: StatusCode, content_type: HeaderValue, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

pub(super) fn empty(status: StatusCode) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

fn respond(transaction: &HeaderValue, answer: Answer) -> Response {
    let mut response = answer.unwrap_or_else(|error| {
        // A 503 for overload or shutdown is not a fault of this node, so it is not logged.
        if error.status().is_server_error() && error.status() != StatusCode::SERVICE_UNAVAILABLE {
            tracing::warn!(transaction = text(transaction), status = error.status().as_u16(), %error, "call refused");
        }
        error.response(text(transaction))
    });
    let headers = response.headers_mut();
    headers.reserve(4);
    headers.insert(REQUEST_ID, transaction.clone());
    response
}

fn finish(transaction: &HeaderValue, answer: Answer) -> Response {
    let mut response = respond(transaction, answer);
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, ANY_ORIGIN);
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, METHODS);
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, HEADERS);
    response
}

/// A transaction id is always ASCII, because it was either validated or generated here.
fn text(transaction: &HeaderValue) -> &str {
    transaction.to_str().unwrap_or_default()
}

/// Whether an `Origin` or `Host` header names localhost or a loopback address.
fn is_local(name: &HeaderValue) -> bool {
    let Some(uri) = name.to_str().ok().and_then(|text| text.parse::<Uri>().ok()) else {
        return false;
    };
    // Ignore case and a trailing dot.
    let host = uri.host().unwrap_or_default().to_ascii_lowercase();
    let host = host.strip_suffix('.').unwrap_or(&host);
    let address = host.trim_start_matches('[').trim_end_matches(']').parse::<std::net::IpAddr>();
    host == "localhost" || host.ends_with(".localhost") || address.is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
pub(super) mod tests;
