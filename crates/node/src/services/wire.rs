//! One stream of a proxy connection. Each direction has messages, each after its length in four bytes, and then a body.
//!
//! Heads travel as messages, so that HTTP/2's rules for headers do not apply to them. A body ends as in HTTP/2: with the
//! stream's end or its trailers if it is whole, and else with a reset. Dropping both halves early resets the stream.

use std::collections::VecDeque;
use std::future::poll_fn;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use embermesh_core::mutations::{Mutation, on};
use embermesh_engine::network::buffers::PIECE_BYTES;
use embermesh_engine::service::{Body, BodyError};
use embermesh_proto::v1;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, HeaderName, HeaderValue};
use hyper::body::Frame;
use prost::Message;
use tokio_util::task::AbortOnDropHandle;

use super::relay;

/// More than the largest head that hyper reads, and a body that goes along.
const MAX_MESSAGE_BYTES: usize = 1 << 20;

pub(super) struct Sender(pub(super) SendStream<Bytes>);

/// The owner's direction. It opens with the first reply, so that both leave in one write.
pub(super) enum Replies {
    Unopened(SendResponse<Bytes>),
    Open(Sender),
}

pub(super) struct Receiver {
    stream: RecvStream,
    unread: Bytes,
    /// The task that has the stream's other half, and has to end with this one.
    sending: Option<AbortOnDropHandle<()>>,
}

impl Sender {
    /// With a `last` piece, this direction ends.
    pub(super) fn message(&mut self, message: &impl Message, last: Option<&[u8]>) -> Result<(), BodyError> {
        let (length, body) = (message.encoded_len(), last.unwrap_or_default());
        let mut bytes = Vec::with_capacity(4 + length + body.len());
        bytes.put_u32(length.try_into()?);
        message.encode(&mut bytes)?;
        bytes.extend_from_slice(body);
        Ok(self.0.send_data(bytes.into(), last.is_some())?)
    }

    /// Waits for room in the stream's window.
    pub(super) async fn send(&mut self, mut data: Bytes) -> Result<(), BodyError> {
        while !data.is_empty() {
            self.0.reserve_capacity(data.len());
            while self.0.capacity() == 0 {
                poll_fn(|context| self.0.poll_capacity(context)).await.ok_or("the peer hung up")??;
            }
            let piece = data.split_to(self.0.capacity().min(data.len()));
            self.0.send_data(piece, false)?;
        }
        Ok(())
    }

    pub(super) fn finish(mut self, trailers: Option<HeaderMap>) -> Result<(), h2::Error> {
        let sent = match trailers {
            Some(trailers) => self.0.send_trailers(trailers),
            None => self.0.send_data(Bytes::new(), true),
        };
        sent.inspect_err(|_| self.abort())
    }

    pub(super) fn abort(mut self) {
        self.0.send_reset(Reason::CANCEL);
    }

    /// Returns when the stream or its connection has broken.
    pub(super) async fn closed(&mut self) {
        if on(Mutation::HangUpUnnoticed) {
            return std::future::pending().await;
        }
        poll_fn(|context| self.0.poll_reset(context)).await.ok();
    }
}

impl Replies {
    pub(super) fn open(self) -> Result<Sender, h2::Error> {
        match self {
            Self::Unopened(mut respond) => respond.send_response(http::Response::new(()), false).map(Sender),
            Self::Open(sender) => Ok(sender),
        }
    }

    pub(super) async fn closed(&mut self) {
        match self {
            Self::Unopened(respond) => drop(poll_fn(|context| respond.poll_reset(context)).await),
            Self::Open(sender) => sender.closed().await,
        }
    }
}

impl Receiver {
    pub(super) fn new(stream: RecvStream) -> Self {
        Self { stream, unread: Bytes::new(), sending: None }
    }

    pub(super) async fn message<M: Message + Default>(&mut self) -> Result<M, BodyError> {
        match self.take(4).await?.get_u32() as usize {
            length @ ..=MAX_MESSAGE_BYTES => Ok(M::decode(self.take(length).await?)?),
            length => Err(format!("a message has {length} bytes, and the limit is {MAX_MESSAGE_BYTES}").into()),
        }
    }

    /// Runs `sending` for as long as this half is kept.
    pub(super) fn send_meanwhile(&mut self, sending: impl Future<Output = ()> + Send + 'static) {
        self.sending = Some(AbortOnDropHandle::new(tokio::spawn(sending)));
    }

    /// `bytes` is the body's length, if that is known.
    pub(super) fn into_body(self, bytes: Option<u64>) -> Body {
        if self.stream.is_end_stream() {
            return relay::full(self.unread);
        }
        let (reader, body) = relay::channel(bytes);
        tokio::spawn(self.pass_to(reader));
        body
    }

    /// Joins the pieces that wait for a slow reader. Left in the connection, each would take far more memory than it takes
    /// of the window.
    async fn pass_to(mut self, reader: relay::Pieces) -> Result<(), BodyError> {
        if !self.unread.is_empty() {
            reader.send(Some(Frame::data(std::mem::take(&mut self.unread)))).await?;
        }
        let (mut waiting, mut is_open) = (VecDeque::<BytesMut>::new(), true);
        while is_open || !waiting.is_empty() {
            let (room, piece) = tokio::select! {
                biased;
                room = reader.reserve(), if !waiting.is_empty() => (room?, waiting.pop_front().unwrap_or_default().freeze()),
                data = self.stream.data(), if is_open => {
                    is_open = data.is_some();
                    let data = data.transpose()?.unwrap_or_default();
                    let Some(room) = reader.try_reserve().ok().filter(|_| waiting.is_empty() && !data.is_empty()) else {
                        join(&mut waiting, &data);
                        continue;
                    };
                    (room, data)
                }
                () = reader.closed() => return Ok(()),
            };
            self.stream.flow_control().release_capacity(piece.len())?;
            room.send(Some(Frame::data(piece)));
        }
        relay::finish(reader, self.stream.trailers().await?).await
    }

    async fn take(&mut self, length: usize) -> Result<Bytes, BodyError> {
        let mut gathered = BytesMut::new();
        while gathered.len() < length {
            if self.unread.is_empty() {
                self.unread = self.stream.data().await.ok_or("the stream ended early")??;
                self.stream.flow_control().release_capacity(self.unread.len())?;
            }
            let piece = self.unread.split_to(self.unread.len().min(length - gathered.len()));
            if piece.len() == length {
                return Ok(piece);
            }
            gathered.extend_from_slice(&piece);
        }
        Ok(gathered.freeze())
    }
}

/// Keeps the pieces small, since one that has been passed on no longer counts against the window.
fn join(waiting: &mut VecDeque<BytesMut>, data: &[u8]) {
    match waiting.back_mut() {
        Some(last) if last.len() + data.len() <= PIECE_BYTES => last.extend_from_slice(data),
        _ if data.is_empty() => {}
        _ => waiting.push_back(data.into()),
    }
}

pub(super) fn header_messages(headers: &HeaderMap) -> Vec<v1::ProxyHeader> {
    let mut all = BytesMut::with_capacity(headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum());
    let mut copy = |bytes: &[u8]| {
        all.extend_from_slice(bytes);
        all.split().freeze()
    };
    headers
        .iter()
        .map(|(name, value)| v1::ProxyHeader { name: copy(name.as_ref()), value: copy(value.as_ref()) })
        .collect()
}

pub(super) fn headers(messages: Vec<v1::ProxyHeader>) -> Result<HeaderMap, BodyError> {
    let mut headers = HeaderMap::try_with_capacity(messages.len())?;
    for v1::ProxyHeader { name, value } in messages {
        headers.try_append(HeaderName::from_bytes(&name)?, HeaderValue::from_maybe_shared(value)?)?;
    }
    Ok(headers)
}
