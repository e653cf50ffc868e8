//! The HTTP/2 connection to a peer. It is opened by the first request and reopened after a failure.
//!
//! This module uses h2 directly, because the first run on each lease takes this hop. A request's headers and message
//! usually leave in one write, so the peer wakes up only once. The calling task reads the response itself. (tonic's
//! channel opens the stream first and then sends the message, which costs two writes and three tasks.)
//!
//! Callers rely on [`CallError`] to tell whether the peer may have accepted the request. If a request on a reused
//! connection was provably not accepted, it is retried on a new connection.

pub(super) mod drive;

use std::fmt;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, RecvStream, SendStream};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::codegen::Service;
use tonic::codegen::http::{self, HeaderValue};

use super::cluster;
use super::net::Net;
use drive::{Heard, PING_PATIENCE, drive};

/// The connect timeout. It is shorter than any run's timeout, so a run does not time out during its first connect.
const CONNECT: Duration = Duration::from_secs(2);
/// The maximum number of connections that one request tries.
const MOST_TRIES: u32 = 3;
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// The limit on concurrent requests until the peer announces its own. Further requests wait.
const STREAMS_AT_FIRST: usize = 100;
const MAX_HEADER_BYTES: u32 = 16 << 10;

const GRPC: Settings = Settings {
    preface: b"",
    stream_window: STREAM_WINDOW,
    connection_window: CONNECTION_WINDOW,
    frame_bytes: 16 << 10,
    ping_patience: PING_PATIENCE,
    most_stream_errors: Some(1024),
};

/// Each frame costs its sender a write.
pub(super) const CODE: Settings = Settings { frame_bytes: 64 << 10, ..GRPC };

/// What depends on the traffic that a connection carries.
pub(super) struct Settings {
    /// Sent before HTTP/2 begins.
    pub(super) preface: &'static [u8],
    pub(super) stream_window: u32,
    pub(super) connection_window: u32,
    pub(super) frame_bytes: u32,
    pub(super) ping_patience: Duration,
    /// The connection closes after so many, such as late frames for a stream that was reset.
    pub(super) most_stream_errors: Option<usize>,
}

/// Calls one peer. Clones share the connection.
#[derive(Clone)]
pub(crate) struct Channel(Arc<Shared>);

struct Shared {
    settings: Settings,
    net: Arc<dyn Net>,
    to: SocketAddr,
    /// This node's cluster name, sent with each request.
    cluster: HeaderValue,
    link: Mutex<Link>,
}

#[derive(Default)]
enum Link {
    #[default]
    None,
    /// A separate task connects, so a cancelled caller does not affect the other waiting callers.
    Connecting(watch::Receiver<Option<Connected>>),
    Open(Open),
}

type Connected = Result<Open, Arc<str>>;

#[derive(Clone)]
struct Open {
    sender: SendRequest<Bytes>,
    /// The read counter. Its pointer also identifies the connection.
    heard: Arc<Heard>,
}

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The peer certainly did not accept the request.
    #[error("not sent to {to}: {why}")]
    NotSent { to: SocketAddr, why: String },
    #[error(transparent)]
    Lost(#[from] h2::Error),
}

impl Channel {
    pub(crate) fn new(net: Arc<dyn Net>, to: SocketAddr, cluster: HeaderValue) -> Self {
        Self::with(GRPC, net, to, cluster)
    }

    pub(super) fn with(settings: Settings, net: Arc<dyn Net>, to: SocketAddr, cluster: HeaderValue) -> Self {
        Self(Arc::new(Shared { settings, net, to, cluster, link: Mutex::default() }))
    }

    /// Opens a stream on which the caller sends what it likes.
    pub(super) async fn open_stream(&self) -> Result<(ResponseFuture, SendStream<Bytes>), CallError> {
        let (Open { sender, heard }, _) = self.0.connection().await?;
        let mut head = http::Request::new(());
        (*head.method_mut(), *head.uri_mut()) = (http::Method::POST, http::Uri::from_static("http://peer/"));
        head.headers_mut().insert(cluster::HEADER, self.0.cluster.clone());
        sender.ready().await.and_then(|mut sender| sender.send_request(head, false)).map_err(|error| {
            self.0.forget(&heard);
            self.0.not_sent(&error)
        })
    }

    /// Connects without sending a request, to check that the address accepts connections.
    pub(crate) async fn open(&self) -> Result<(), CallError> {
        self.0.connection().await.map(drop)
    }
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let open = matches!(*self.0.link.lock(), Link::Open(_));
        f.debug_struct("Channel").field("to", &self.0.to).field("open", &open).finish()
    }
}

impl Service<http::Request<tonic::body::Body>> for Channel {
    type Response = http::Response<Answer>;
    type Error = CallError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, CallError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), CallError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        let shared = self.0.clone();
        Box::pin(async move {
            let (mut head, body) = request.into_parts();
            head.headers.insert(cluster::HEADER, shared.cluster.clone());
            // Every request has a single message. Collect it here, so that it can be sent together with the headers.
            let message = body.collect().await.map_err(|status| shared.not_sent(&status))?.to_bytes();
            let response = shared.call(http::Request::from_parts(head, ()), message).await?;
            Ok(response.map(Answer))
        })
    }
}

/// How one attempt failed.
enum Failure {
    NotTaken(h2::Error),
    Lost(h2::Error),
}

impl Shared {
    async fn call(
        self: &Arc<Self>,
        head: http::Request<()>,
        message: Bytes,
    ) -> Result<http::Response<RecvStream>, CallError> {
        let mut tries = 1;
        loop {
            let (open, is_new) = self.connection().await?;
            let heard = open.heard.clone();
            match try_on(open, head.clone(), message.clone()).await {
                Ok(response) => return Ok(response),
                Err(Failure::Lost(error)) => return Err(CallError::Lost(error)),
                Err(Failure::NotTaken(error)) => {
                    self.forget(&heard);
                    if is_new || tries == MOST_TRIES {
                        return Err(self.not_sent(&error));
                    }
                    tries += 1;
                }
            }
        }
    }

    /// Returns the connection, and whether it was newly opened.
    async fn connection(self: &Arc<Self>) -> Result<(Open, bool), CallError> {
        let mut connected = {
            let mut link = self.link.lock();
            match &*link {
                Link::Open(open) => return Ok((open.clone(), false)),
                Link::Connecting(connected) => connected.clone(),
                Link::None => {
                    let (notify, connected) = watch::channel(None);
                    *link = Link::Connecting(connected.clone());
                    tokio::spawn(self.clone().connect(notify));
                    connected
                }
            }
        };
        let connected = connected.wait_for(Option::is_some).await.map(|connected| connected.clone());
        match connected {
            Ok(Some(Ok(open))) => Ok((open, true)),
            Ok(Some(Err(why))) => Err(self.not_sent(&why)),
            // The connect task is dropped without a result only when the runtime shuts down.
            Ok(None) | Err(_) => Err(self.not_sent(&"this node is shutting down")),
        }
    }

    async fn connect(self: Arc<Self>, notify: watch::Sender<Option<Connected>>) {
        let connected = async {
            let heard = Arc::new(Heard::default());
            let mut stream = self.net.connect(self.to).await.map_err(|e| e.to_string())?;
            stream.write_all(self.settings.preface).await.map_err(|e| e.to_string())?;
            let (sender, connection) = h2::client::Builder::new()
                .initial_window_size(self.settings.stream_window)
                .initial_connection_window_size(self.settings.connection_window)
                .max_frame_size(self.settings.frame_bytes)
                .max_local_error_reset_streams(self.settings.most_stream_errors)
                .initial_max_send_streams(STREAMS_AT_FIRST)
                .max_header_list_size(MAX_HEADER_BYTES)
                .enable_push(false)
                .handshake(heard.listen_to(stream))
                .await
                .map_err(|e| e.to_string())?;
            Ok((Open { sender, heard }, connection))
        };
        let connected = timeout(CONNECT, connected).await;
        let connected = connected.unwrap_or_else(|_| Err(format!("it does not answer within {CONNECT:?}")));
        let outcome = match connected {
            Ok((open, connection)) => {
                *self.link.lock() = Link::Open(open.clone());
                tokio::spawn(drive(connection, open.heard.clone(), self.settings.ping_patience, Arc::downgrade(&self)));
                Ok(open)
            }
            Err(why) => {
                *self.link.lock() = Link::None;
                Err(why.into())
            }
        };
        notify.send_replace(Some(outcome));
    }

    /// Discards the connection that `heard` identifies, if it is still the current one.
    fn forget(&self, heard: &Arc<Heard>) {
        let mut link = self.link.lock();
        if matches!(&*link, Link::Open(open) if Arc::ptr_eq(&open.heard, heard)) {
            *link = Link::None;
        }
    }

    fn not_sent(&self, why: &dyn fmt::Display) -> CallError {
        CallError::NotSent { to: self.to, why: why.to_string() }
    }
}

async fn try_on(open: Open, head: http::Request<()>, message: Bytes) -> Result<http::Response<RecvStream>, Failure> {
    let mut sender = open.sender.ready().await.map_err(Failure::NotTaken)?;
    let (answer, mut stream) = sender.send_request(head, false).map_err(Failure::NotTaken)?;
    // A peer never accepts an incomplete request. If this send fails, dropping the stream resets it.
    stream.send_data(message, true).map_err(Failure::NotTaken)?;
    answer.await.map_err(|error| match was_refused(&error) {
        true => Failure::NotTaken(error),
        false => Failure::Lost(error),
    })
}

/// Whether the peer reported, by `GOAWAY` or `REFUSED_STREAM`, that it did not process this stream. HTTP/2 guarantees
/// that such a request is safe to retry.
pub(crate) fn was_refused(error: &h2::Error) -> bool {
    error.is_remote() && (error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM))
}

/// The body of a response.
pub(crate) struct Answer(RecvStream);

impl Body for Answer {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        if let Some(data) = ready!(self.0.poll_data(context)) {
            let data = data?;
            self.0.flow_control().release_capacity(data.len())?;
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        let trailers = ready!(self.0.poll_trailers(context))?;
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }
}

#[cfg(test)]
mod tests;
