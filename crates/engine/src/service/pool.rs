//! The connections to one program. Each carries one request at a time, with HTTP/2 too, so that closing it hangs up on
//! that request alone and a stalled reader holds up no other.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use hyper::client::conn::{TrySendError, http1, http2};
use hyper::rt::Executor;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::socket::Socket;
use super::{Body, BodyError};

/// Shorter than servers keep an idle connection, so that no request meets one as it is closed.
const IDLE: Duration = Duration::from_secs(1);
/// How much of a body may wait in one connection.
const BUFFER_BYTES: u32 = 256 << 10;

pub(super) struct Pool {
    most_idle: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// With the moment at which each expires, the earliest first.
    idle: Vec<(Instant, Connection)>,
    is_swept: bool,
}

/// Closed when it is dropped.
pub(super) struct Connection {
    sender: Sender,
    tasks: DropGuard,
}

enum Sender {
    Http1(http1::SendRequest<Body>),
    Http2(http2::SendRequest<Body>),
}

impl Pool {
    pub(super) fn new(most_idle: usize) -> Arc<Self> {
        Arc::new(Self { most_idle, state: Mutex::default() })
    }

    /// Another one of the same size.
    pub(super) fn like(&self) -> Arc<Self> {
        Self::new(self.most_idle)
    }

    pub(super) fn take(&self) -> Option<Connection> {
        let (idle, now) = (&mut self.state.lock().idle, Instant::now());
        let at = idle.iter().rposition(|(expiry, connection)| now < *expiry && connection.is_ready())?;
        Some(idle.remove(at).1)
    }

    pub(super) fn clear(&self) {
        self.state.lock().idle.clear();
    }

    /// The connection joins the pool at the end of the response's body. The error has the request if it was not sent.
    pub(super) async fn send(
        self: &Arc<Self>,
        mut connection: Connection,
        request: Request<Body>,
    ) -> Result<Response<Body>, Box<TrySendError<Request<Body>>>> {
        let response = match &mut connection.sender {
            Sender::Http1(sender) => sender.try_send_request(request).await?,
            Sender::Http2(sender) => sender.try_send_request(request).await?,
        };
        if response.status() == StatusCode::SWITCHING_PROTOCOLS && matches!(connection.sender, Sender::Http1(_)) {
            // The task ends when it has handed the socket to `OnUpgrade`.
            connection.tasks.disarm();
            return Ok(response.map(|_| Body::default()));
        }
        Ok(response.map(|body| {
            let mut body = PooledBody { body, connection: Some(connection), pool: self.clone() };
            if body.is_end_stream() {
                body.release();
            }
            Body::new(body)
        }))
    }

    fn put(self: &Arc<Self>, connection: Connection) {
        let mut state = self.state.lock();
        if state.idle.len() >= self.most_idle.max(1) {
            state.idle.remove(0);
        }
        state.idle.push((Instant::now() + IDLE, connection));
        if !std::mem::replace(&mut state.is_swept, true) {
            let pool = self.clone();
            tokio::spawn(async move {
                while let Some(next) = pool.sweep() {
                    sleep_until(next).await;
                }
            });
        }
    }

    /// Closes the expired connections, and returns when the next one expires.
    fn sweep(&self) -> Option<Instant> {
        let (mut state, now) = (self.state.lock(), Instant::now());
        state.idle.retain(|(expiry, _)| now < *expiry);
        state.is_swept = !state.idle.is_empty();
        state.idle.first().map(|(expiry, _)| *expiry)
    }
}

impl Connection {
    pub(super) async fn new(stream: TcpStream, h2c: bool) -> hyper::Result<Self> {
        let spawner = Spawner(CancellationToken::new());
        let tasks = spawner.0.clone().drop_guard();
        let sender = if h2c {
            let mut builder = http2::Builder::new(spawner.clone());
            builder.initial_stream_window_size(BUFFER_BYTES).max_send_buf_size(BUFFER_BYTES as usize);
            let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
            spawner.execute(connection);
            Sender::Http2(sender)
        } else {
            let (sender, connection) = http1::Builder::new()
                .max_buf_size(BUFFER_BYTES as usize)
                .handshake(TokioIo::new(Socket::new(stream)))
                .await?;
            spawner.execute(connection.with_upgrades());
            Sender::Http1(sender)
        };
        Ok(Self { sender, tasks })
    }

    fn is_ready(&self) -> bool {
        match &self.sender {
            Sender::Http1(sender) => sender.is_ready(),
            Sender::Http2(sender) => sender.is_ready(),
        }
    }
}

/// Runs the tasks of one connection until that is dropped.
#[derive(Clone)]
struct Spawner(CancellationToken);

impl<F: Future<Output: Send> + Send + 'static> Executor<F> for Spawner {
    fn execute(&self, task: F) {
        tokio::spawn(self.0.clone().run_until_cancelled_owned(task));
    }
}

struct PooledBody {
    body: Incoming,
    connection: Option<Connection>,
    pool: Arc<Pool>,
}

impl PooledBody {
    fn release(&mut self) {
        if let Some(connection) = self.connection.take() {
            self.pool.put(connection);
        }
    }
}

impl hyper::body::Body for PooledBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        match &frame {
            Some(Err(_)) => self.connection = None,
            Some(Ok(frame)) if frame.is_data() && !self.is_end_stream() => {}
            _ => self.release(),
        }
        Poll::Ready(frame).map_err(Into::into)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
