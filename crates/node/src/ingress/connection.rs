//! Serves one connection, whose first bytes tell TLS from plain text, and HTTP/2 from HTTP/1.1.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use embermesh_engine::network::buffers::{self, PIECE_BYTES};
use embermesh_engine::service::{Body, BodyError};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::header::CONTENT_LENGTH;
use http::{Method, Request, Response, Version};
use hyper::body::{Body as _, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;
use tokio_util::sync::CancellationToken;

use super::activity::{Activity, Exchange, Tracked};
use super::client::Client;
use super::head_filter::HeadFilter;
use super::socket::Socket;
use super::{Ingress, alpn};
use crate::actions::registry::entity::Action;
use crate::api::TLS_HANDSHAKE;
use crate::peers::net::Stream;

const MAX_HEAD_BYTES: u32 = 64 << 10;
const MOST_STREAMS: u32 = 100;
/// A connection's window covers those of all its streams, so that a request which waits holds up no other.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// How long a connection that has to close may go on with its exchanges.
const CLOSING: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub(super) enum Caller {
    Visitor(Client),
    /// A container of this namespace.
    Sibling(Arc<str>),
}

impl Ingress {
    pub(super) async fn converse(self: Arc<Self>, socket: Socket, closing: CancellationToken) -> Result<(), BodyError> {
        let activity = socket.activity.clone();
        let (stream, client) = tokio::select! {
            opened = Box::pin(self.open(socket)) => opened?,
            _ = closing.run_until_cancelled(activity.gone_quiet(self.longest_exchange())) => return Ok(()),
        };
        self.speak_http(stream, Caller::Visitor(client), activity, closing).await
    }

    /// Returns at an upgrade, which takes the socket along.
    pub(super) async fn speak_http(
        self: Arc<Self>,
        stream: Box<dyn Stream>,
        caller: Caller,
        activity: Arc<Activity>,
        closing: CancellationToken,
    ) -> Result<(), BodyError> {
        let has_to_close = closing.run_until_cancelled(activity.gone_quiet(self.longest_exchange()));
        // In there it is polled only when it is woken itself, and not with each step of each request.
        let mut has_to_close = FuturesUnordered::from_iter([has_to_close]);
        let mut builder = Builder::new(TokioExecutor::new());
        builder.http1().max_buf_size(MAX_HEAD_BYTES as usize);
        builder
            .http2()
            .max_header_list_size(MAX_HEAD_BYTES)
            .max_concurrent_streams(MOST_STREAMS)
            .max_send_buf_size(PIECE_BYTES)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(MOST_STREAMS * STREAM_WINDOW_BYTES);
        let service = service_fn(|request| self.clone().exchange(request, caller.clone(), activity.begin()));
        let mut connection =
            pin!(builder.serve_connection_with_upgrades(TokioIo::new(HeadFilter::new(stream)), service));
        tokio::select! {
            biased;
            ended = &mut connection => return ended.inspect_err(|error| self.count_if_malformed(error)),
            _ = has_to_close.next() => connection.as_mut().graceful_shutdown(),
        }
        match activity.is_used() {
            // The drain's deadline bounds it.
            true if self.context.lifecycle().is_stopping() => connection.await,
            true => timeout(CLOSING, connection).await?,
            false => Ok(()),
        }
    }

    async fn open(&self, socket: Socket) -> io::Result<(Box<dyn Stream>, Client)> {
        let (stream, mut first) = (&socket.stream, [0]);
        stream.set_nodelay(true)?;
        buffers::limit_unsent(stream)?;
        let proxies = &self.context.config().listen.trusted_proxies;
        let mut client = Client::new(stream.peer_addr()?.ip(), stream.local_addr()?.ip(), proxies);
        stream.peek(&mut first).await?;
        if first != [TLS_HANDSHAKE] {
            return Ok((Box::new(socket), client));
        }
        let begun = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), socket).await?;
        let config = self.certificates.config(&begun.client_hello()).ok_or(io::ErrorKind::NotFound)?;
        let config = alpn::adapt(config, &begun.client_hello(), self);
        client.has_tls = true;
        Ok((Box::new(begun.into_stream(config).await?), client))
    }

    async fn exchange(
        self: Arc<Self>,
        request: Request<Incoming>,
        caller: Caller,
        exchange: Exchange,
    ) -> Result<Response<Tracked>, !> {
        let (version, is_head) = (request.version(), request.method() == Method::HEAD);
        let answer = match &caller {
            Caller::Visitor(client) => self.answer(request, client, &exchange.0).await,
            Caller::Sibling(namespace) => Box::pin(self.answer_sibling(request, namespace)).await,
        };
        let response = answer.unwrap_or_else(|refusal| {
            tracing::debug!(?caller, %refusal, "the ingress refused a request");
            if let Some(reason) = refusal.reason() {
                self.context.metrics().ingress_refused(reason);
            }
            refusal.response(version)
        });
        let (head, body) = response.into_parts();
        let body = if is_head || matches!(head.status.as_u16(), 204 | 304) { Body::default() } else { body };
        let has_length = body.size_hint().exact().is_some() || head.headers.contains_key(CONTENT_LENGTH);
        Ok(Response::from_parts(head, exchange.until_end_of(body, version == Version::HTTP_10 && !has_length)))
    }

    /// hyper itself answers a head of HTTP/1 that it can't parse, and ends the connection.
    fn count_if_malformed(&self, error: &BodyError) {
        if error.downcast_ref().is_some_and(hyper::Error::is_parse) {
            self.context.metrics().ingress_refused("malformed");
        }
    }

    /// A client of HTTP/2 that opens no window would hold on to a response even after its stream was cut.
    fn longest_exchange(&self) -> Duration {
        let (config, start) = (self.context.config(), Duration::from_millis(*Action::START_TIMEOUTS_MS.end()));
        let waits = [config.protocol.wait, config.limits.longest_run(), config.protocol.stream_max_age];
        waits.into_iter().fold(start, Duration::saturating_add)
    }
}
