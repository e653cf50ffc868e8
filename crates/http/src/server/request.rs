//! A request: its head is parsed at once, and its body is read when the handler asks for it.

use std::future::poll_fn;
use std::mem::MaybeUninit;
use std::task::{Context, Poll, ready};

use http::{Method, StatusCode, Uri};
use httparse::Status;
use memchr::memchr;

use super::{Exchange, Shared, State};
use crate::framing::{Decoder, Framing};
use crate::headers::MAX_FIELDS;
use crate::{BodyError, Headers};

#[derive(Debug)]
pub struct Request {
    pub method: Method,
    pub headers: Headers,
    pub body: Body,
    pub is_http_10: bool,
    target: String,
    path_bytes: usize,
}

/// The body of a request. Only the task of the connection may read it, and only before the response.
#[derive(Debug)]
pub struct Body(Shared);

impl Request {
    /// The path as it was sent, not decoded.
    pub fn path(&self) -> &str {
        &self.target[..self.path_bytes]
    }

    /// The query as it was sent; empty if there is none.
    pub fn query(&self) -> &str {
        self.target.get(self.path_bytes + 1..).unwrap_or_default()
    }
}

impl Body {
    /// The length of what is not read yet, if the client has announced it.
    pub fn announced_bytes(&self) -> Option<u64> {
        match self.0.lock().exchange.framing.body {
            Decoder::Length(bytes) => Some(bytes),
            _ => None,
        }
    }

    /// Appends the body to `into`, up to `limit` bytes. After a cancellation another call goes on where this one was.
    pub async fn read_to_end(&mut self, into: &mut Vec<u8>, limit: u64) -> Result<(), BodyError> {
        poll_fn(|context| {
            let State { wire, exchange: Exchange { framing, .. } } = &mut *self.0.lock();
            if framing.expects_continue && framing.body != Decoder::DONE {
                framing.body.check(0, limit)?;
                if wire.written + wire.unwritten() == 0 {
                    wire.queue(b"HTTP/1.1 100 Continue\r\n\r\n");
                }
                ready!(wire.poll_flush(context))?;
                framing.expects_continue = false;
            }
            framing.body.poll_to_end(context, wire, into, limit)
        })
        .await
    }
}

/// The status and the reason with which a head is refused, or `None` if the client has left.
type Refusal = Option<(StatusCode, String)>;

pub(super) fn poll_head(context: &mut Context<'_>, shared: &Shared) -> Poll<Result<Request, Refusal>> {
    let state = &mut *shared.lock();
    loop {
        state.wire.skip_empty_lines();
        if !state.wire.input().is_empty()
            && let Some(request) = parse_head(state, shared)?
        {
            return Poll::Ready(Ok(request));
        }
        if let Err(error) = ready!(state.wire.poll_line(context)) {
            let refusal = match memchr(b'\n', state.wire.input()) {
                Some(_) => too_large(error),
                None => Some((StatusCode::URI_TOO_LONG, error.to_string())),
            };
            return Poll::Ready(Err(refusal.filter(|_| state.wire.is_full())));
        }
    }
}

fn parse_head(state: &mut State, shared: &Shared) -> Result<Option<Request>, Refusal> {
    let mut fields = [const { MaybeUninit::uninit() }; MAX_FIELDS];
    let mut head = httparse::Request::new(&mut []);
    let bytes = match head.parse_with_uninit_headers(state.wire.input(), &mut fields) {
        Ok(Status::Complete(bytes)) => bytes,
        Ok(Status::Partial) => return Ok(None),
        Err(error @ httparse::Error::TooManyHeaders) => return Err(too_large(error)),
        Err(error) => return Err(bad(error)),
    };
    let method = Method::from_bytes(head.method.unwrap_or_default().as_bytes()).map_err(bad)?;
    let target = match head.path.unwrap_or_default() {
        plain if plain.starts_with('/') && memchr(b'#', plain.as_bytes()).is_none() => plain.to_owned(),
        other => other.parse::<Uri>().map_err(bad)?.path_and_query().map(ToString::to_string).unwrap_or_default(),
    };
    let is_http_10 = head.version == Some(0);
    let framing = Framing::of(head.headers, is_http_10, Decoder::DONE).map_err(bad)?;
    let headers = Headers::from_parsed(head.headers, &state.wire.input()[..bytes]);
    state.wire.consume(bytes);
    state.exchange = Exchange { framing, is_head: method == Method::HEAD, is_http_10, sent_ahead: 0 };
    let path_bytes = memchr(b'?', target.as_bytes()).unwrap_or(target.len());
    Ok(Some(Request { method, headers, body: Body(shared.clone()), is_http_10, target, path_bytes }))
}

fn bad(why: impl ToString) -> Refusal {
    Some((StatusCode::BAD_REQUEST, why.to_string()))
}

fn too_large(why: impl ToString) -> Refusal {
    Some((StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, why.to_string()))
}
