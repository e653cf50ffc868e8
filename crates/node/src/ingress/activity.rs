//! Follows the exchanges of one connection, to find out when it has gone quiet.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use embermesh_engine::service::{Body, BodyError};
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::security::api_keys::Session;
use crate::tenants::Seat;

/// From accepting a connection until its first head is complete, with the TLS handshake.
const FIRST_HEAD: Duration = Duration::from_secs(10);
/// From one response until the next head is complete. Load balancers keep their connections for 60 s.
const IDLE: Duration = Duration::from_secs(75);

#[derive(Debug)]
pub(super) struct Activity {
    state: Mutex<State>,
    /// Counts the connection for the namespace of its last request.
    pub(super) seat: Mutex<Option<Seat>>,
    /// The sign-in with which the connection has become a WebSocket.
    pub(super) upgraded_by: OnceLock<Session>,
}

#[derive(Debug, Clone, Copy)]
struct State {
    open: usize,
    /// When an exchange last began or ended.
    since: Instant,
    is_used: bool,
    needs_reset: bool,
}

/// A request whose response has not ended.
pub(super) struct Exchange(pub(super) Arc<Activity>);

/// A response's body, which keeps its exchange open.
pub(super) struct Tracked {
    body: Body,
    exchange: Exchange,
}

impl Activity {
    pub(super) fn new() -> Arc<Self> {
        let state = State { open: 0, since: Instant::now(), is_used: false, needs_reset: false };
        Arc::new(Self { state: Mutex::new(state), seat: Mutex::default(), upgraded_by: OnceLock::new() })
    }

    pub(super) fn begin(self: &Arc<Self>) -> Exchange {
        let mut state = self.state.lock();
        (state.open, state.since, state.is_used) = (state.open + 1, Instant::now(), true);
        Exchange(self.clone())
    }

    pub(super) fn is_used(&self) -> bool {
        self.state.lock().is_used
    }

    /// Whether an orderly close would make a broken body look whole.
    pub(super) fn needs_reset(&self) -> bool {
        self.state.lock().needs_reset
    }

    /// Waits until the next head is overdue, or all open exchanges are older than `longest`.
    pub(super) async fn gone_quiet(&self, longest: Duration) {
        loop {
            let state = *self.state.lock();
            let patience = match state {
                State { is_used: false, .. } => FIRST_HEAD,
                State { open: 0, .. } => IDLE,
                _ => longest,
            };
            match patience.saturating_sub(state.since.elapsed()) {
                Duration::ZERO => return,
                left => sleep_until(Instant::now() + left.min(IDLE)).await,
            }
        }
    }
}

impl Exchange {
    /// `ends_by_close` says that the body has neither a length nor chunks, as in HTTP/1.0.
    pub(super) fn until_end_of(self, body: Body, ends_by_close: bool) -> Tracked {
        self.0.state.lock().needs_reset = ends_by_close;
        Tracked { body, exchange: self }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        (state.open, state.since) = (state.open - 1, Instant::now());
    }
}

impl hyper::body::Body for Tracked {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if frame.as_ref().is_none_or(|frame| frame.as_ref().is_ok_and(|it| it.is_trailers() || self.is_end_stream())) {
            self.exchange.0.state.lock().needs_reset = false;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_has_a_deadline_before_during_and_after_an_exchange() {
        let (activity, longest) = (Activity::new(), Duration::from_hours(1));
        let quiet_after = async || {
            let began = Instant::now();
            activity.gone_quiet(longest).await;
            began.elapsed().as_secs()
        };
        assert_eq!(quiet_after().await, FIRST_HEAD.as_secs());
        let exchange = activity.begin();
        assert_eq!(quiet_after().await, longest.as_secs());
        drop(exchange);
        assert_eq!(quiet_after().await, IDLE.as_secs());
    }
}
