//! The task that drives one connection's I/O and closes the connection when the peer stops responding.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use embermesh_http::turn;
use h2::client::Connection;
use h2::{Ping, PingPong};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{sleep, timeout};

use super::Shared;
use crate::peers::net::{Stream, spend_written};

/// A connection to an unresponsive peer is closed after `PING_EVERY` plus `PING_PATIENCE`.
pub(super) const PING_EVERY: Duration = Duration::from_secs(1);
pub(super) const PING_PATIENCE: Duration = Duration::from_secs(2);

/// Counts the completed reads on a connection.
#[derive(Debug, Default)]
pub(crate) struct Heard(AtomicU64);

impl Heard {
    pub(crate) fn listen_to(self: &Arc<Self>, stream: Box<dyn Stream>) -> Listened {
        Listened { stream, heard: self.clone() }
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Drives the connection until it closes, the peer stops responding, or all its users are dropped.
pub(super) async fn drive(
    mut connection: Connection<Listened, Bytes>,
    heard: Arc<Heard>,
    patience: Duration,
    of: Weak<Shared>,
) {
    let _ending = Ending { heard: heard.clone(), of };
    let pings = connection.ping_pong();
    tokio::select! {
        // Read first: after a pause of this process, the pong may already have arrived.
        biased;
        ended = connection => if let Err(error) = ended { tracing::debug!(%error, "a connection to a peer has broken") },
        () = silence(pings, &heard, patience) => tracing::debug!("a connection to a peer has fallen silent"),
    }
}

/// Returns when a ping fails, or times out while no other data arrives.
pub(crate) async fn silence(pings: Option<PingPong>, heard: &Heard, patience: Duration) {
    let Some(mut pings) = pings else { return std::future::pending().await };
    loop {
        sleep(PING_EVERY).await;
        let mut before = heard.count();
        if pings.send_ping(Ping::opaque()).is_err() {
            return;
        }
        loop {
            match timeout(patience, poll_fn(|context| pings.poll_pong(context))).await {
                Ok(Ok(_)) => break,
                Ok(Err(_)) => return,
                // The pong may be queued behind other data.
                Err(_) if heard.count() > before => before = heard.count(),
                Err(_) => return,
            }
        }
    }
}

/// A guard that removes the connection from its channel when the task ends for any reason.
struct Ending {
    heard: Arc<Heard>,
    of: Weak<Shared>,
}

impl Drop for Ending {
    fn drop(&mut self) {
        if let Some(shared) = self.of.upgrade() {
            shared.forget(&self.heard);
        }
    }
}

/// A stream that counts its reads.
pub(crate) struct Listened {
    stream: Box<dyn Stream>,
    heard: Arc<Heard>,
}

impl AsyncRead for Listened {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = to.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, to);
        turn::spend(to.filled().len() - before);
        if polled.is_ready() {
            self.heard.0.fetch_add(1, Ordering::Relaxed);
        }
        polled
    }
}

impl AsyncWrite for Listened {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices).map(spend_written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
