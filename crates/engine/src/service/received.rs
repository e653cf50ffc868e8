//! A body from a client or a program, which ends without an error only if it is whole.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::Version;
use hyper::body::{Body, Frame, Incoming, SizeHint};

use super::BodyError;

/// hyper takes HTTP/2's `NO_ERROR` for the end of a body, even if it comes before `END_STREAM`. This does not.
#[derive(Debug)]
pub struct Received {
    body: Incoming,
    awaits_end_stream: bool,
}

impl Received {
    /// `version` is that of the head with which the body came.
    pub fn new(body: Incoming, version: Version) -> Self {
        Self { body, awaits_end_stream: version == Version::HTTP_2 }
    }
}

impl Body for Received {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose()?;
        // h2 forgets `END_STREAM` if the connection closes while the other direction is open.
        if self.awaits_end_stream && (frame.as_ref().is_some_and(Frame::is_trailers) || self.is_end_stream()) {
            self.awaits_end_stream = false;
        }
        Poll::Ready(match frame {
            None if self.awaits_end_stream => Some(Err("its HTTP/2 stream was reset before its end".into())),
            frame => frame.map(Ok),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
