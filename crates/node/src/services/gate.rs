//! Passes all that a container with a volume says through its gate. An answer may acknowledge a write that the volume's copy
//! lacks, so it waits until no peer takes that copy for complete.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use embermesh_engine::service::{Body, BodyError};
use futures::future::BoxFuture;
use http::Response;
use hyper::body::{Frame, SizeHint};

use super::pump::Tunnel;
use super::{Error, Rest};
use crate::containers::volume_hooks::VolumeGate;

const WITHHELD: &str = "its answer was withheld, since another node may have taken its volume over";

type Piece = Option<Result<Frame<Bytes>, BodyError>>;

struct Gated {
    body: Body,
    gate: Arc<dyn VolumeGate>,
    /// The end of a body waits too: a close may be an acknowledgement.
    waiting: Option<(BoxFuture<'static, bool>, Piece)>,
}

pub(super) async fn response(response: Response<Rest>, gate: &Arc<dyn VolumeGate>) -> Result<Response<Rest>, Error> {
    if let Some(passed) = gate.clone().pass()
        && !passed.await
    {
        return Err(Error::Failed(WITHHELD.to_owned()));
    }
    Ok(response.map(|rest| match rest {
        Rest::Body(body) => Rest::Body(gated(body, gate)),
        Rest::Tunnel(open) => Rest::Tunnel(tunnel(open, gate)),
    }))
}

/// For the container's end of a connection.
pub(super) fn tunnel(tunnel: Tunnel, gate: &Arc<dyn VolumeGate>) -> Tunnel {
    Tunnel { incoming: gated(tunnel.incoming, gate), ..tunnel }
}

fn gated(body: Body, gate: &Arc<dyn VolumeGate>) -> Body {
    Body::new(Gated { body, gate: gate.clone(), waiting: None })
}

impl hyper::body::Body for Gated {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Piece> {
        loop {
            if let Some((passed, piece)) = &mut self.waiting {
                let piece =
                    if ready!(passed.as_mut().poll(context)) { piece.take() } else { Some(Err(WITHHELD.into())) };
                self.waiting = None;
                return Poll::Ready(piece);
            }
            let piece = ready!(Pin::new(&mut self.body).poll_frame(context));
            match self.gate.clone().pass() {
                Some(passed) => self.waiting = Some((passed, piece)),
                None => return Poll::Ready(piece),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.waiting.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let held = self.waiting.as_ref().and_then(|(_, piece)| piece.as_ref()?.as_ref().ok()?.data_ref());
        let left = self.body.size_hint().exact();
        left.map_or_else(SizeHint::default, |left| SizeHint::with_exact(left + held.map_or(0, Bytes::len) as u64))
    }
}
