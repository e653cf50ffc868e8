//! A small HTTP/1.1 client for a node's JSON API. Every request has a timeout, and every error carries its cause. The
//! client is independent of the commands and prints nothing.

mod connector;
pub(crate) mod credentials;
pub(crate) mod error;
mod failover;
mod sse;
#[cfg(test)]
pub(crate) mod test_server;

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_node::config::address::{self, API_PORT};
use embermesh_types::trace::TraceParent;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{ACCEPT, AUTHORIZATION, CONNECTION, CONTENT_ENCODING, CONTENT_TYPE, HeaderValue, UPGRADE};
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use connector::Connector;
use credentials::Credentials;
pub(crate) use error::ClientError;
pub(crate) use sse::EventStream;

pub(crate) const DEFAULT_API: &str = "http://127.0.0.1:3233";

/// Short, because a running node accepts a TCP connection immediately.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// TCP keepalive lets the reader of an idle event stream detect a dead host.
const KEEPALIVE: Duration = Duration::from_secs(30);
/// Idle timeout of the connection pool. An agent closes idle connections after 75 s, or later if it was suspended.
/// Staying far below that keeps a request from racing with the close.
const KEPT_IDLE: Duration = Duration::from_secs(10);
/// Response size limit: fits an action with 48 MB of code in base64, plus headroom.
const MAX_ANSWER_BYTES: usize = 80 << 20;

/// A client for one node, or for any of several. Clones share the connection pool.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    base: BaseUrl,
    http: legacy::Client<Connector, Full<Bytes>>,
    connector: Connector,
    authorization: Option<HeaderValue>,
    trace: Option<TraceParent>,
    deadline: Duration,
    failover: Option<Arc<failover::Nodes>>,
}

impl Client {
    /// `deadline` is the default request timeout, measured from connecting to the last byte of the response.
    pub(crate) fn new(base: BaseUrl, deadline: Duration) -> Self {
        Self::with_credentials(base, deadline, Credentials::default())
    }

    pub(crate) fn with_credentials(base: BaseUrl, deadline: Duration, credentials: Credentials) -> Self {
        Self::keeping(base, deadline, KEPT_IDLE, credentials)
    }

    /// Like `new`, with a custom idle timeout for pooled connections.
    fn keeping(base: BaseUrl, deadline: Duration, idle: Duration, credentials: Credentials) -> Self {
        let mut connector = HttpConnector::new_with_resolver(connector::Resolver);
        connector.enforce_http(false);
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        connector.set_keepalive(Some(KEEPALIVE));
        let connector = Connector { tcp: connector, tls: credentials.tls.into(), resets: false };
        let http = legacy::Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(idle)
            .build(connector.clone());
        Self { base, http, connector, authorization: credentials.authorization, trace: None, deadline, failover: None }
    }

    /// A client for another node of the mesh. Only TLS proves who listens there, so the key needs it.
    pub(crate) fn of_peer(&self, api: SocketAddr) -> Self {
        let authorization = self.authorization.clone().filter(|_| self.base.has_tls());
        Self { base: self.base.clone().with_address(api), authorization, failover: None, ..self.clone() }
    }

    pub(crate) fn with_trace(self, trace: Option<TraceParent>) -> Self {
        Self { trace, ..self }
    }

    /// The URL of a path at this node.
    pub(crate) fn url(&self, path: &str) -> String {
        format!("{}{path}", self.base.0)
    }

    pub(crate) fn deadline(&self) -> Duration {
        self.deadline
    }

    pub(crate) async fn put<B: Serialize>(&self, path: &str, body: &B) -> Result<Answer, ClientError> {
        self.send(Method::PUT, path, Some(body), self.deadline).await?.ok()
    }

    pub(crate) async fn put_bytes(&self, path: &str, bytes: Bytes, deadline: Duration) -> Result<Answer, ClientError> {
        let body = Payload { bytes, content_type: "application/octet-stream", is_gzip: false };
        self.send_bytes(Method::PUT, path, Some(body), deadline).await?.ok()
    }

    pub(crate) async fn post_gzip(&self, path: &str, json: Bytes, deadline: Duration) -> Result<Answer, ClientError> {
        let body = Payload { bytes: json, content_type: "application/json", is_gzip: true };
        self.send_bytes(Method::POST, path, Some(body), deadline).await?.ok()
    }

    pub(crate) async fn delete(&self, path: &str) -> Result<Answer, ClientError> {
        self.send(Method::DELETE, path, None::<&()>, self.deadline).await?.ok()
    }

    /// `GET path`; a status of 400 or more is an error.
    pub(crate) async fn get(&self, path: &str) -> Result<Answer, ClientError> {
        self.send(Method::GET, path, None::<&()>, self.deadline).await?.ok()
    }

    /// `POST path`; a status of 400 or more is an error.
    pub(crate) async fn post<B: Serialize>(&self, path: &str, body: &B) -> Result<Answer, ClientError> {
        self.send(Method::POST, path, Some(body), self.deadline).await?.ok()
    }

    /// Sends a request with its own timeout. Returns the response whatever its status.
    pub(crate) async fn send<B: Serialize>(
        &self,
        method: Method,
        path: &str,
        body: Option<&B>,
        deadline: Duration,
    ) -> Result<Answer, ClientError> {
        let not_sent = |error| ClientError::NotSent(format!("{method} {path} can't be written: {error}"));
        let body = body.map(serde_json::to_vec).transpose().map_err(not_sent)?;
        let body = body.map(|json| Payload { bytes: json.into(), content_type: "application/json", is_gzip: false });
        self.send_bytes(method, path, body, deadline).await
    }

    /// Boxed, so that the commands do not each compile and carry this future.
    fn send_bytes<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        body: Option<Payload>,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Answer, ClientError>> {
        Box::pin(async move {
            match &self.failover {
                Some(nodes) => nodes.send(self.trace, method, path, body, deadline).await,
                None => self.send_once(method, path, body, deadline).await,
            }
        })
    }

    async fn send_once(
        &self,
        method: Method,
        path: &str,
        body: Option<Payload>,
        deadline: Duration,
    ) -> Result<Answer, ClientError> {
        let request = self.request(method, path, body, "application/json")?;
        let call = async {
            let response = self.http.request(request).await.map_err(|e| ClientError::from_call(&self.base.0, &e))?;
            self.read(response).await
        };
        timeout(deadline, call).await.unwrap_or_else(|_| Err(self.too_late(deadline)))
    }

    /// `GET path` as a stream of server-sent events. The timeout covers only opening the stream, which may then be idle
    /// indefinitely.
    pub(crate) async fn events(&self, path: &str) -> Result<EventStream, ClientError> {
        let request = self.request(Method::GET, path, None, "text/event-stream")?;
        let call = async {
            let response = self.http.request(request).await.map_err(|e| ClientError::from_call(&self.base.0, &e))?;
            if response.status().is_client_error() || response.status().is_server_error() {
                return Err(self.read(response).await?.into_error());
            }
            let kind = response.headers().get(CONTENT_TYPE).and_then(|v| v.to_str().ok()).unwrap_or("");
            if !kind.starts_with("text/event-stream") {
                let detail = format!("expected text/event-stream, got `{kind}`");
                return Err(ClientError::Malformed { base: self.base.to_string(), detail });
            }
            Ok(EventStream::new(self.base.to_string(), response.into_body()))
        };
        timeout(self.deadline, call).await.unwrap_or_else(|_| Err(self.too_late(self.deadline)))
    }

    /// `POST path`, whose connection then carries that protocol. The node sees a reset, unless the connection is shut down.
    pub(crate) async fn upgrade(
        &self,
        path: &str,
        protocol: &'static str,
        json: Bytes,
        deadline: Duration,
    ) -> Result<TokioIo<Upgraded>, ClientError> {
        let body = Payload { bytes: json, content_type: "application/json", is_gzip: false };
        let mut request = self.request(Method::POST, path, Some(body), "application/json")?;
        request.headers_mut().insert(CONNECTION, HeaderValue::from_static("upgrade"));
        request.headers_mut().insert(UPGRADE, HeaderValue::from_static(protocol));
        let http =
            legacy::Client::builder(TokioExecutor::new()).build(Connector { resets: true, ..self.connector.clone() });
        let call = async {
            let response = http.request(request).await.map_err(|e| ClientError::from_call(&self.base.0, &e))?;
            if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                return Err(self.read(response).await?.into_error());
            }
            let malformed =
                |error: hyper::Error| ClientError::Malformed { base: self.base.to_string(), detail: error.to_string() };
            hyper::upgrade::on(response).await.map(TokioIo::new).map_err(malformed)
        };
        timeout(deadline, call).await.unwrap_or_else(|_| Err(self.too_late(deadline)))
    }

    fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<Payload>,
        accept: &str,
    ) -> Result<Request<Full<Bytes>>, ClientError> {
        let not_sent = |e: &dyn fmt::Display| ClientError::NotSent(format!("{method} {path} can't be written: {e}"));
        let mut builder =
            Request::builder().method(method.clone()).uri(format!("{}{path}", self.base)).header(ACCEPT, accept);
        if let Some(key) = &self.authorization {
            builder = builder.header(AUTHORIZATION, key);
        }
        if let Some(trace) = self.trace {
            builder = builder.header("traceparent", trace.to_string());
        }
        if let Some(body) = &body {
            builder = builder.header(CONTENT_TYPE, body.content_type);
            if body.is_gzip {
                builder = builder.header(CONTENT_ENCODING, "gzip");
            }
        }
        builder.body(Full::new(body.map(|body| body.bytes).unwrap_or_default())).map_err(|e| not_sent(&e))
    }

    async fn read(&self, response: Response<Incoming>) -> Result<Answer, ClientError> {
        let (head, body) = response.into_parts();
        let body = Limited::new(body, MAX_ANSWER_BYTES).collect().await;
        let body = body.map_err(|e| ClientError::from_body(&self.base.0, e.as_ref(), MAX_ANSWER_BYTES))?.to_bytes();
        let header = |name: &str| head.headers.get(name)?.to_str().ok();
        Ok(Answer {
            status: head.status,
            retry_after: header("retry-after").and_then(|seconds| seconds.parse().ok()).map(Duration::from_secs),
            unanswered: header("x-embermesh-unanswered").map(|nodes| nodes.replace(',', ", ")),
            body,
        })
    }

    fn too_late(&self, deadline: Duration) -> ClientError {
        ClientError::Deadline { base: self.base.to_string(), after: deadline }
    }
}

/// A request's body.
#[derive(Clone)]
struct Payload {
    bytes: Bytes,
    content_type: &'static str,
    is_gzip: bool,
}

/// A node's HTTP response.
#[derive(Debug, Clone)]
pub(crate) struct Answer {
    pub(crate) status: StatusCode,
    /// From `Retry-After`, when it came in seconds.
    pub(crate) retry_after: Option<Duration>,
    /// Peers that did not respond to the node. Their data is missing from the body.
    pub(crate) unanswered: Option<String>,
    pub(crate) body: Bytes,
}

impl Answer {
    /// Converts a status of 400 or more into an error.
    pub(crate) fn ok(self) -> Result<Self, ClientError> {
        if self.status.is_client_error() || self.status.is_server_error() { Err(self.into_error()) } else { Ok(self) }
    }

    pub(crate) fn into_error(self) -> ClientError {
        ClientError::from_answer(self.status, self.retry_after, &self.body)
    }

    pub(crate) fn parse<T: DeserializeOwned>(&self) -> Result<T, ClientError> {
        serde_json::from_slice(&self.body)
            .map_err(|e| ClientError::Malformed { base: String::new(), detail: format!("not the JSON expected: {e}") })
    }
}

/// The URL of a node's API: `http://HOST:PORT` with an optional path and no trailing slash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BaseUrl(String);

impl BaseUrl {
    pub(crate) fn has_tls(&self) -> bool {
        self.uri().scheme_str() == Some("https")
    }

    pub(crate) fn with_tls(self) -> Self {
        Self(self.0.replacen("http://", "https://", 1))
    }

    pub(crate) fn with_address(self, address: SocketAddr) -> Self {
        Self(format!("{}://{address}", if self.has_tls() { "https" } else { "http" }))
    }

    pub(crate) fn port(&self) -> u16 {
        self.uri().port_u16().unwrap_or(if self.has_tls() { 443 } else { 80 })
    }

    /// The host, unless it is a name that has to be looked up.
    pub(crate) fn ip(&self) -> Option<IpAddr> {
        match self.uri().host()? {
            "localhost" => Some([127, 0, 0, 1].into()),
            host => host.trim_matches(['[', ']']).parse().ok(),
        }
    }

    fn uri(&self) -> Uri {
        self.0.parse().unwrap_or_default()
    }
}

impl FromStr for BaseUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = |why: &str| format!("`{text}` is no API address ({why}): write e.g. {DEFAULT_API}");
        let text = text.trim();
        let full = if text.contains("://") {
            text.to_owned()
        } else if text.trim_end_matches('/').contains('/') {
            // A path implies a gateway, so the port defaults to 80.
            format!("http://{text}")
        } else {
            format!("http://{}", address::host_and_port(text.trim_end_matches('/'), API_PORT)?)
        };
        let uri: Uri = full.parse().map_err(|e: hyper::http::uri::InvalidUri| wrong(&e.to_string()))?;
        match uri.scheme_str() {
            Some("http" | "https") => {}
            _ => return Err(wrong("it must begin with http:// or https://")),
        }
        if uri.host().is_none_or(str::is_empty) {
            return Err(wrong("it names no host"));
        }
        let port = uri.authority().and_then(|a| a.as_str().rsplit_once(':')).filter(|(_, port)| !port.ends_with(']'));
        if port.is_some() && uri.port_u16().is_none() {
            return Err(wrong("its port is no number up to 65535"));
        }
        if uri.query().is_some() {
            return Err(wrong("it has a query"));
        }
        Ok(Self(full.trim_end_matches('/').to_owned()))
    }
}

impl fmt::Display for BaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Percent-encodes a path segment or a query value.
pub(crate) fn encoded(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

#[cfg(test)]
mod tests;
