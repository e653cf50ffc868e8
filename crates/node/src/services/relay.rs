//! The forms in which a body is passed on: whole, or piece by piece from another task.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use embermesh_core::mutations::{Mutation, on};
use embermesh_engine::service::{Body, BodyError};
use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use http::HeaderMap;
use http_body_util::{BodyExt as _, BodyStream, Full};
use hyper::body::{Body as _, Frame, SizeHint};
use tokio::sync::mpsc;

/// `None` marks the end of a whole body.
pub(super) type Pieces = mpsc::Sender<Option<Frame<Bytes>>>;

pub(super) fn full(bytes: Bytes) -> Body {
    Body::new(Full::new(bytes).map_err(BodyError::from))
}

/// The bytes of a body that has arrived in one piece, or else the same body again.
pub(super) fn whole_now(mut body: Body) -> Result<Bytes, Body> {
    if body.is_end_stream() {
        return Ok(Bytes::new());
    }
    let left = body.size_hint().exact();
    match body.frame().now_or_never() {
        None => Err(body),
        Some(None) => Ok(Bytes::new()),
        Some(Some(Ok(frame))) if frame.is_data() && body.is_end_stream() => Ok(frame.into_data().unwrap_or_default()),
        Some(Some(first)) => {
            Err(Body::new(Frames { frames: stream::iter([first]).chain(BodyStream::new(body)), left }))
        }
    }
}

/// A body of that length, if it is known. It fails if its sender is dropped before [`finish`].
pub(super) fn channel(bytes: Option<u64>) -> (Pieces, Body) {
    let (sender, mut receiver) = mpsc::channel::<Option<Frame<Bytes>>>(2);
    let frames = stream::poll_fn(move |context| {
        let piece = ready!(receiver.poll_recv(context)).or(on(Mutation::BrokenBodyEnds).then_some(None));
        Poll::Ready(piece.ok_or_else(|| "the body broke off".into()).transpose())
    });
    (sender, Body::new(Frames { frames: frames.fuse(), left: bytes }))
}

pub(super) async fn finish(reader: Pieces, trailers: Option<HeaderMap>) -> Result<(), BodyError> {
    if let Some(trailers) = trailers {
        reader.send(Some(Frame::trailers(trailers))).await?;
    }
    // A reader that has the trailers, or all the bytes that it expects, does not wait for this.
    reader.send(None).await.ok();
    Ok(())
}

struct Frames<S> {
    frames: S,
    /// The bytes to come, if that is known.
    left: Option<u64>,
}

impl<S: Stream<Item = Result<Frame<Bytes>, BodyError>> + Unpin> hyper::body::Body for Frames<S> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<S::Item>> {
        let frame = ready!(self.frames.poll_next_unpin(context));
        if let (Some(Ok(frame)), Some(left)) = (&frame, &mut self.left) {
            *left = left.saturating_sub(frame.data_ref().map_or(0, Bytes::len) as u64);
        }
        Poll::Ready(frame)
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map(SizeHint::with_exact).unwrap_or_default()
    }
}
