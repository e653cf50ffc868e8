//! The server's end of a connection: [`Connection::next_request`] and [`Connection::respond`] in turns.

mod hang_up;
mod request;

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_core::stream::BoxStream;
use http::StatusCode;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncReadExt as _, AsyncWrite};
use tokio::time::timeout;

use crate::framing::{Decoder, Framing};
use crate::response::is_bodiless;
use crate::wire::{MAX_INPUT_BYTES, Wire};
use crate::{Content, Response, Stream, TakeOver};

pub use request::{Body, Request};

/// A client that takes no byte of a complete response for this long is cut off.
const WRITE_TIMEOUT: Duration = Duration::from_secs(75);
/// After the last response a client may go on sending for this long, and this much.
const LINGER: Duration = Duration::from_secs(5);
const LINGER_BYTES: usize = 128 << 20;
/// How every response begins.
const PREFIX: &[u8] = b"HTTP/1.";

#[derive(Debug)]
pub struct Connection(Shared);

/// The connection and the body of its request share the state. One task polls both, so the lock is never contended.
#[derive(Debug, Clone)]
struct Shared(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    wire: Wire,
    exchange: Exchange,
}

/// What the response has to know of its request.
#[derive(Debug)]
struct Exchange {
    framing: Framing,
    is_head: bool,
    is_http_10: bool,
    /// How much of [`PREFIX`] was sent ahead, to check the client.
    sent_ahead: usize,
}

impl Exchange {
    const UNPARSED: Self = Self {
        framing: Framing { body: Decoder::DONE, keep_alive: false, expects_continue: false },
        is_head: false,
        is_http_10: false,
        sent_ahead: 0,
    };
}

impl Shared {
    #[inline]
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl Connection {
    pub fn new(stream: impl Stream + 'static) -> Self {
        let state = State { wire: Wire::new(Box::new(stream)), exchange: Exchange::UNPARSED };
        Self(Shared(Arc::new(Mutex::new(state))))
    }

    /// The next request, or `None` when the connection has ended. A malformed head is answered here, and ends it.
    /// The caller bounds the wait.
    pub async fn next_request(&mut self) -> Option<Request> {
        let refusal = match poll_fn(|context| request::poll_head(context, &self.0)).await {
            Ok(request) => return Some(request),
            Err(refusal) => refusal?,
        };
        Box::pin(self.refuse(refusal)).await;
        None
    }

    async fn refuse(&mut self, (status, why): (StatusCode, String)) {
        self.0.lock().exchange = Exchange::UNPARSED;
        let mut response = Response::new(status, format!("The request is not valid HTTP/1.1: {why}.\n"));
        response.headers.append("content-type", "text/plain");
        response.add_date();
        self.respond(response).await;
    }

    /// Sends the response to the last request, and returns whether another request may follow.
    pub async fn respond(&mut self, response: Response) -> bool {
        let (keep_alive, rest) = self.0.lock().queue_response(response);
        let sent = match (rest, poll_fn(|context| Poll::Ready(self.0.lock().wire.poll_flush(context))).await) {
            (Some(Content::Stream(pieces)), _) => Box::pin(self.send_pieces(pieces)).await,
            (Some(Content::Upgrade(take_over)), _) => Box::pin(self.hand_over(take_over)).await,
            (_, Poll::Pending) => Box::pin(self.flush_to_slow_client()).await,
            (_, Poll::Ready(sent)) => sent,
        };
        keep_alive && sent.is_ok()
    }

    /// Ends the connection in stages. A client that still sends a refused body would otherwise get a reset instead of
    /// the response.
    pub async fn close(self) {
        let mut discarded = 0;
        let linger = async {
            poll_fn(|context| Pin::new(&mut self.0.lock().wire.stream).poll_shutdown(context)).await?;
            poll_fn(|context| {
                let wire = &mut self.0.lock().wire;
                loop {
                    discarded += wire.input().len();
                    wire.consume(wire.input().len());
                    if discarded > LINGER_BYTES || ready!(wire.poll_fill(context))? == 0 {
                        return Poll::Ready(io::Result::Ok(()));
                    }
                }
            })
            .await
        };
        timeout(LINGER, linger).await.ok();
    }

    /// `None` while a request is still in use.
    pub(crate) fn into_wire(self) -> Option<Wire> {
        Some(Arc::into_inner(self.0.0)?.into_inner().wire)
    }

    async fn flush(&self) -> io::Result<()> {
        poll_fn(|context| self.0.lock().wire.poll_flush(context)).await
    }

    async fn flush_to_slow_client(&self) -> io::Result<()> {
        loop {
            let before = self.0.lock().wire.unwritten();
            match timeout(WRITE_TIMEOUT, self.flush()).await {
                Err(_) if self.0.lock().wire.unwritten() < before => {}
                flushed => return flushed?,
            }
        }
    }

    /// Leaves a connection behind that has ended.
    async fn hand_over(&self, take_over: TakeOver) -> io::Result<()> {
        self.flush_to_slow_client().await?;
        let wire = std::mem::replace(&mut self.0.lock().wire, Wire::new(Box::new(tokio::io::empty())));
        let unread = io::Cursor::new(wire.input().to_vec());
        let (reader, writer) = tokio::io::split(wire.stream);
        take_over(Box::new(tokio::io::join(unread.chain(reader), writer))).await;
        Ok(())
    }

    /// A reader of a stream may pause for any time: its source decides what to do about that.
    async fn send_pieces(&self, mut pieces: BoxStream<'static, Bytes>) -> io::Result<()> {
        let is_chunked = !self.0.lock().exchange.is_http_10;
        self.flush().await?;
        while let Some(piece) = poll_fn(|context| pieces.as_mut().poll_next(context)).await {
            let framed = match piece.len() {
                bytes @ 1.. if is_chunked => [format!("{bytes:x}\r\n").as_bytes(), &piece, b"\r\n"].concat().into(),
                _ => piece,
            };
            self.0.lock().wire.queue_body(&framed);
            self.flush().await?;
        }
        if is_chunked {
            self.0.lock().wire.queue(b"0\r\n\r\n");
        }
        self.flush().await
    }
}

impl State {
    /// Returns whether the connection stays open, and the content that is still to come.
    fn queue_response(&mut self, response: Response) -> (bool, Option<Content>) {
        let Exchange { is_head, is_http_10, sent_ahead, .. } = self.exchange;
        let Response { status, headers, body, close } = response;
        let ends_by_close = is_http_10 && matches!(body, Content::Stream(_));
        let keep_alive = self.exchange.framing.keep_alive && !close && !ends_by_close && self.skip_unread_body();
        let wire = &mut self.wire;
        wire.queue(&PREFIX[sent_ahead..]);
        wire.queue(if is_http_10 { b"0 " } else { b"1 " });
        wire.queue(status.as_str().as_bytes());
        wire.queue(b" ");
        wire.queue(status.canonical_reason().unwrap_or("Unknown").as_bytes());
        wire.queue(b"\r\n");
        wire.queue(headers.lines());
        if matches!(body, Content::Upgrade(_)) {
            wire.queue(b"\r\n");
            return (false, Some(body));
        }
        if !keep_alive {
            wire.queue(b"connection: close\r\n");
        } else if is_http_10 {
            wire.queue(b"connection: keep-alive\r\n");
        }
        match &body {
            _ if is_bodiless(status) || ends_by_close => {}
            Content::Full(bytes) => wire.queue_length(bytes.len()),
            Content::Omitted(bytes) => bytes.iter().for_each(|bytes| wire.queue_length(*bytes)),
            Content::Stream(_) => wire.queue(b"transfer-encoding: chunked\r\n"),
            Content::Upgrade(_) => {}
        }
        wire.queue(b"\r\n");
        match body {
            _ if is_head || is_bodiless(status) => {}
            Content::Full(bytes) => wire.queue_body(&bytes),
            Content::Stream(_) => return (keep_alive, Some(body)),
            Content::Omitted(_) | Content::Upgrade(_) => {}
        }
        (keep_alive, None)
    }

    /// Discards the rest of the request's body if it has arrived, and returns whether it had.
    fn skip_unread_body(&mut self) -> bool {
        let (body, mut no_wait) = (&mut self.exchange.framing.body, Context::from_waker(Waker::noop()));
        *body == Decoder::DONE
            || matches!(
                body.poll_to_end(&mut no_wait, &mut self.wire, &mut Vec::new(), MAX_INPUT_BYTES as u64),
                Poll::Ready(Ok(()))
            )
    }
}
