//! Moves a body, or both directions of an upgraded connection, no faster than the other side takes it.

use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use embermesh_engine::service::{Body, BodyError};
use embermesh_http::Stream;
use futures::future::select;
use futures::stream;
use http::HeaderMap;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, WriteHalf};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::{relay, wire};

const READ_BYTES: usize = 8 << 10;
/// How long one direction of a tunnel may outlast the other.
const LINGER: Duration = Duration::from_secs(5);

/// Where a body goes.
pub(super) enum Sink {
    Caller(relay::Pieces),
    Peer(wire::Sender),
    Socket(WriteHalf<Box<dyn Stream>>),
}

/// One end of an upgraded connection.
pub(super) struct Tunnel {
    pub(super) incoming: Body,
    pub(super) outgoing: Sink,
}

/// Why a body or a tunnel ended early.
#[derive(Debug, thiserror::Error)]
pub(super) enum Break {
    #[error("the body broke off: {0}")]
    Source(BodyError),
    /// The reader has left, or either end of a tunnel.
    #[error("the connection was closed: {0}")]
    Closed(BodyError),
    #[error("the mesh cut the response: {0}")]
    Cut(String),
}

/// Ends with the body, or as soon as either side breaks. `moved` hears of each piece.
pub(super) async fn pump(mut body: Body, mut sink: Sink, moved: &Notify) -> Result<(), Break> {
    loop {
        let frame = tokio::select! {
            biased;
            frame = body.frame() => frame,
            () = sink.closed() => return Err(Break::Closed("the reader hung up".into())),
        };
        match frame.map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(data))) => sink.send(data).await.map_err(Break::Closed)?,
            Some(Ok(Err(last))) => return sink.finish(last.into_trailers().ok()).await.map_err(Break::Closed),
            None => return sink.finish(None).await.map_err(Break::Closed),
            Some(Err(error)) => {
                sink.abort().await;
                return Err(Break::Source(error));
            }
        }
        moved.notify_one();
    }
}

impl Tunnel {
    pub(super) fn of(connection: Box<dyn Stream>) -> Self {
        let (reader, writer) = tokio::io::split(connection);
        let pieces = stream::try_unfold((reader, BytesMut::new()), |(mut reader, mut buffer)| async move {
            if buffer.capacity() < READ_BYTES / 8 {
                buffer.reserve(READ_BYTES);
            }
            let is_open = reader.read_buf(&mut buffer).await? > 0;
            Ok(is_open.then(|| (Frame::data(buffer.split().freeze()), (reader, buffer))))
        });
        Self { incoming: Body::new(StreamBody::new(pieces)), outgoing: Sink::Socket(writer) }
    }

    pub(super) async fn join(self, other: Self, moved: &Notify) -> Result<(), Break> {
        let there = pin!(pump(self.incoming, other.outgoing, moved));
        let back = pin!(pump(other.incoming, self.outgoing, moved));
        // Even after a failed write, the last words of that side may still be on their way.
        let (first, second) = select(there, back).await.factor_first();
        let second = timeout(LINGER, second).await.map_err(|elapsed| Break::Closed(elapsed.into()))?;
        first.and(second).map_err(|why| Break::Closed(why.into()))
    }
}

impl Sink {
    pub(super) async fn send(&mut self, data: Bytes) -> Result<(), BodyError> {
        match self {
            Self::Caller(caller) => caller.send(Some(Frame::data(data))).await?,
            Self::Peer(peer) => peer.send(data).await?,
            Self::Socket(socket) => {
                socket.write_all(&data).await?;
                socket.flush().await?;
            }
        }
        Ok(())
    }

    pub(super) async fn finish(self, trailers: Option<HeaderMap>) -> Result<(), BodyError> {
        match self {
            Self::Caller(caller) => relay::finish(caller, trailers).await?,
            Self::Peer(peer) => peer.finish(trailers)?,
            Self::Socket(mut socket) => socket.shutdown().await?,
        }
        Ok(())
    }

    async fn abort(self) {
        match self {
            Self::Caller(_) => {}
            Self::Peer(peer) => peer.abort(),
            Self::Socket(mut socket) => drop(timeout(LINGER, socket.shutdown()).await),
        }
    }

    /// A socket shows its end to the side that reads it.
    pub(super) async fn closed(&mut self) {
        match self {
            Self::Caller(caller) => caller.closed().await,
            Self::Peer(peer) => peer.closed().await,
            Self::Socket(_) => std::future::pending().await,
        }
    }
}
