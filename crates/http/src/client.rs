//! The client's end of a connection: one `POST` at a time. The caller bounds the wait.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use http::StatusCode;
use httparse::{ParserConfig, Status};

use crate::framing::{Decoder, Framing};
use crate::headers::MAX_FIELDS;
use crate::response::is_bodiless;
use crate::wire::{Wire, malformed, without_waiting};
use crate::{BodyError, Headers, Response, Stream};

/// Why a request has no response.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No byte of the request has left.
    #[error(transparent)]
    NotSent(io::Error),
    /// The request may have arrived.
    #[error(transparent)]
    Lost(io::Error),
    #[error("the response is too large")]
    TooLarge,
}

#[derive(Debug)]
pub struct Connection {
    wire: Wire,
    /// The last exchange is complete, and the server keeps the connection.
    is_idle: bool,
}

impl Connection {
    pub fn new(stream: impl Stream + 'static) -> Self {
        Self { wire: Wire::new(Box::new(stream)), is_idle: true }
    }

    /// Whether another request can be sent: not after a close, an abandoned exchange or bytes that answer nothing.
    pub fn is_usable(&mut self) -> bool {
        self.is_idle = self.is_idle
            && self.wire.input().is_empty()
            && without_waiting(Waker::noop(), |context| self.wire.poll_fill(context)).is_pending();
        self.is_idle
    }

    pub(crate) fn into_wire(self) -> Wire {
        self.wire
    }

    /// Sends a request and reads a response whose body has at most `limit` bytes. `headers` must name the host.
    pub async fn post(
        &mut self,
        target: &str,
        headers: &Headers,
        body: &Bytes,
        limit: usize,
    ) -> Result<Response<Bytes>, Error> {
        self.is_idle = false;
        let wire = &mut self.wire;
        wire.queue(b"POST ");
        wire.queue(target.as_bytes());
        wire.queue(b" HTTP/1.1\r\n");
        wire.queue(headers.lines());
        wire.queue_length(body.len());
        wire.queue(b"\r\n");
        wire.queue_body(body);

        // A server may answer before it has read the whole request, so writing and reading go on side by side.
        let (mut is_writing, mut head, mut body) = (true, None, Vec::new());
        let (status, headers, framing) = poll_fn(|context| {
            if is_writing && let Poll::Ready(written) = wire.poll_flush(context) {
                is_writing = false;
                if let (Err(error), 0) = (written, wire.written) {
                    return Poll::Ready(Err(Error::NotSent(error)));
                }
            }
            let (status, headers, mut framing) = match head.take() {
                Some(head) => head,
                None => {
                    let failure = if is_writing && wire.written == 0 { Error::NotSent } else { Error::Lost };
                    ready!(poll_head(context, wire)).map_err(failure)?
                }
            };
            match framing.body.poll_to_end(context, wire, &mut body, limit as u64) {
                Poll::Ready(Ok(())) => Poll::Ready(Ok((status, headers, framing))),
                Poll::Ready(Err(BodyError::TooLarge { .. })) => Poll::Ready(Err(Error::TooLarge)),
                Poll::Ready(Err(BodyError::Broken(error))) => Poll::Ready(Err(Error::Lost(error))),
                Poll::Pending => {
                    head = Some((status, headers, framing));
                    Poll::Pending
                }
            }
        })
        .await?;
        self.is_idle = framing.keep_alive && wire.unwritten() == 0;
        Ok(Response { status, headers, body: body.into(), close: !self.is_idle })
    }
}

/// Reads the head of the final response, passing over interim ones.
fn poll_head(context: &mut Context<'_>, wire: &mut Wire) -> Poll<io::Result<(StatusCode, Headers, Framing)>> {
    loop {
        match parse_head(wire)? {
            Some((status, ..)) if status.is_informational() => {}
            Some(head) => return Poll::Ready(Ok(head)),
            None => ready!(wire.poll_line(context))?,
        }
    }
}

fn parse_head(wire: &mut Wire) -> io::Result<Option<(StatusCode, Headers, Framing)>> {
    wire.skip_empty_lines();
    if wire.input().is_empty() {
        return Ok(None);
    }
    let mut fields = [const { MaybeUninit::uninit() }; MAX_FIELDS];
    let mut head = httparse::Response::new(&mut []);
    let parsed = ParserConfig::default().parse_response_with_uninit_headers(&mut head, wire.input(), &mut fields);
    let Status::Complete(bytes) = parsed.map_err(malformed)? else { return Ok(None) };
    let status = StatusCode::from_u16(head.code.unwrap_or_default()).map_err(malformed)?;
    let mut framing = Framing::of(head.headers, head.version == Some(0), Decoder::UntilClose)?;
    if is_bodiless(status) {
        framing.body = Decoder::DONE;
    }
    let headers = Headers::from_parsed(head.headers, &wire.input()[..bytes]);
    wire.consume(bytes);
    Ok(Some((status, headers, framing)))
}
