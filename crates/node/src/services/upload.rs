//! A request's body, kept so that a slot which refuses the request has taken nothing from it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use embermesh_engine::service::{Body, BodyError};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::{Error, relay};

/// A body of known length up to this size is read before the request asks for a slot.
const MOST_KEPT_BYTES: u64 = 64 << 10;

/// Dropping it breaks off the body for whoever still reads it, so that no upload outlasts its slot.
pub(super) enum Upload {
    Whole(Bytes),
    Streamed(Arc<Source>),
}

pub(super) struct Source {
    state: Mutex<State>,
    first_read: Notify,
}

#[derive(Default)]
struct State {
    body: Option<Body>,
    /// Set by the first read.
    reader: Option<Waker>,
    failure: Option<String>,
}

/// The length of a body that is kept whole.
pub(super) fn kept_bytes(body: &Body) -> Option<u64> {
    body.size_hint().exact().filter(|bytes| *bytes <= MOST_KEPT_BYTES)
}

impl Upload {
    pub(super) async fn read(body: Body, within: Duration) -> Result<Self, Error> {
        if body.is_end_stream() {
            return Ok(Self::Whole(Bytes::new()));
        }
        if kept_bytes(&body).is_none() {
            return Ok(Self::streamed(body));
        }
        let read = timeout(within, body.collect()).await.map_err(|_| Error::SlowBody(within))?;
        Ok(match read.map_err(|error| Error::BrokenBody(error.to_string()))? {
            read if read.trailers().is_some() => Self::streamed(Body::new(read.map_err(BodyError::from))),
            read => Self::Whole(read.to_bytes()),
        })
    }

    pub(super) fn streamed(body: Body) -> Self {
        let state = Mutex::new(State { body: Some(body), ..State::default() });
        Self::Streamed(Arc::new(Source { state, first_read: Notify::new() }))
    }

    pub(super) fn whole(&self) -> Option<&Bytes> {
        if let Self::Whole(bytes) = self { Some(bytes) } else { None }
    }

    /// The body for one attempt. `moved` hears of each piece that is streamed.
    pub(super) fn lend(&self, moved: &Arc<Notify>) -> Body {
        match self {
            Self::Whole(bytes) => relay::full(bytes.clone()),
            Self::Streamed(source) => Body::new(Lent { source: source.clone(), moved: moved.clone() }),
        }
    }

    /// Whether another attempt would still get all of it.
    pub(super) fn is_intact(&self) -> bool {
        !matches!(self, Self::Streamed(source) if source.state.lock().reader.is_some())
    }

    /// Returns once, when a streamed body is first read.
    pub(super) async fn first_read(&self) {
        match self {
            Self::Whole(_) => std::future::pending().await,
            Self::Streamed(source) => source.first_read.notified().await,
        }
    }

    /// Set if the caller's side has broken the body.
    pub(super) fn failure(&self) -> Option<Error> {
        let Self::Streamed(source) = self else { return None };
        source.state.lock().failure.clone().map(Error::BrokenBody)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let Self::Streamed(source) = self {
            let State { reader, .. } = std::mem::take(&mut *source.state.lock());
            reader.into_iter().for_each(Waker::wake);
        }
    }
}

struct Lent {
    source: Arc<Source>,
    moved: Arc<Notify>,
}

impl hyper::body::Body for Lent {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let State { body: Some(body), reader, failure } = &mut *self.source.state.lock() else {
            return Poll::Ready(Some(Err("the request is over".into())));
        };
        if reader.replace(context.waker().clone()).is_none() {
            self.source.first_read.notify_one();
        }
        let frame = ready!(Pin::new(body).poll_frame(context));
        match &frame {
            Some(Err(error)) => *failure = Some(error.to_string()),
            _ => self.moved.notify_one(),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.source.state.lock().body.as_ref().is_some_and(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.source.state.lock().body.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}
