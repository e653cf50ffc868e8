//! Where a message's body ends (RFC 9112, sections 6 and 7).

use std::io;
use std::task::{Context, Poll, ready};

use httparse::{EMPTY_HEADER, Header, Status};

use crate::headers::MAX_FIELDS;
use crate::wire::{Wire, cut_short, malformed};

/// The most memory that is set aside for a body on its announcement alone.
const MAX_RESERVED_BYTES: u64 = 1 << 20;

/// Why a body could not be read.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// The body has `bytes`, or at least as many if it is not `exact`.
    #[error("the body is too large")]
    TooLarge { bytes: u64, exact: bool },
    #[error(transparent)]
    Broken(#[from] io::Error),
}

/// What a head says about its body and its connection.
#[derive(Debug)]
pub(crate) struct Framing {
    pub(crate) body: Decoder,
    pub(crate) keep_alive: bool,
    pub(crate) expects_continue: bool,
}

impl Framing {
    /// `unframed` is the body of a message that has neither a length nor chunks.
    pub(crate) fn of(fields: &[Header<'_>], is_http_10: bool, unframed: Decoder) -> io::Result<Self> {
        let (mut length, mut chunked, mut has_host) = (None, false, false);
        let (mut keep_alive, mut close, mut expects_continue) = (!is_http_10, false, false);
        for Header { name, value } in fields {
            let items = || value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
            if name.eq_ignore_ascii_case("content-length") {
                for item in items() {
                    let bytes = decimal(item).ok_or_else(|| malformed("Content-Length is not a number"))?;
                    if *length.get_or_insert(bytes) != bytes {
                        return Err(malformed("Content-Length has two different values"));
                    }
                }
            } else if name.eq_ignore_ascii_case("transfer-encoding") {
                if is_http_10 || chunked || !value.trim_ascii().eq_ignore_ascii_case(b"chunked") {
                    return Err(malformed("the only supported Transfer-Encoding is `chunked`, in HTTP/1.1"));
                }
                chunked = true;
            } else if name.eq_ignore_ascii_case("connection") {
                close |= items().any(|item| item.eq_ignore_ascii_case(b"close"));
                keep_alive |= items().any(|item| item.eq_ignore_ascii_case(b"keep-alive"));
            } else if name.eq_ignore_ascii_case("expect") {
                expects_continue = !is_http_10 && items().any(|item| item.eq_ignore_ascii_case(b"100-continue"));
            } else if name.len() == 4 && name.eq_ignore_ascii_case("host") && std::mem::replace(&mut has_host, true) {
                // A proxy may have judged the request by the other one.
                return Err(malformed("Host is given twice"));
            }
        }
        let body = if chunked { Decoder::ChunkSize } else { length.map_or(unframed, Decoder::Length) };
        // A proxy may have framed a message with both differently, so no further message may follow it.
        close |= (chunked && length.is_some()) || body == Decoder::UntilClose;
        Ok(Self { body, keep_alive: keep_alive && !close, expects_continue })
    }
}

fn decimal(digits: &[u8]) -> Option<u64> {
    let add = |number: u64, digit: &u8| number.checked_mul(10)?.checked_add(char::from(*digit).to_digit(10)?.into());
    digits.iter().try_fold(0, add).filter(|_| !digits.is_empty())
}

/// The part of a body that comes next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Decoder {
    Length(u64),
    ChunkSize,
    Chunk(u64),
    Trailers,
    UntilClose,
}

impl Decoder {
    pub(crate) const DONE: Self = Self::Length(0);

    /// Fails if the announced length of the rest makes the body larger than `limit`.
    pub(crate) fn check(self, received: usize, limit: u64) -> Result<(), BodyError> {
        let (rest, exact) = match self {
            Self::Length(rest) => (rest, true),
            Self::Chunk(rest) => (rest, false),
            _ => (0, false),
        };
        let bytes = rest.saturating_add(received as u64);
        if bytes > limit { Err(BodyError::TooLarge { bytes, exact }) } else { Ok(()) }
    }

    /// Appends the rest of the body to `body`, which stays within `limit`.
    pub(crate) fn poll_to_end(
        &mut self,
        context: &mut Context<'_>,
        wire: &mut Wire,
        body: &mut Vec<u8>,
        limit: u64,
    ) -> Poll<Result<(), BodyError>> {
        loop {
            self.check(body.len(), limit)?;
            match self {
                Self::Length(0) => return Poll::Ready(Ok(())),
                Self::ChunkSize | Self::Chunk(0) | Self::Trailers => match self.after_line(wire.input())? {
                    Some((bytes, next)) => {
                        wire.consume(bytes);
                        *self = next;
                    }
                    None => ready!(wire.poll_line(context))?,
                },
                _ if wire.input().is_empty() => match ready!(wire.poll_fill(context))? {
                    0 if *self == Self::UntilClose => *self = Self::DONE,
                    0 => return Poll::Ready(Err(cut_short().into())),
                    _ => {}
                },
                Self::Length(rest) | Self::Chunk(rest) => {
                    let bytes = (*rest).min(wire.input().len() as u64);
                    if body.is_empty() {
                        body.reserve_exact((*rest).min(MAX_RESERVED_BYTES) as usize);
                    } else if body.len() + bytes as usize > body.capacity().max(MAX_RESERVED_BYTES as usize) {
                        // Growing step by step would copy a large body again and again.
                        body.reserve(*rest as usize);
                    }
                    *rest -= bytes;
                    body.extend_from_slice(&wire.input()[..bytes as usize]);
                    wire.consume(bytes as usize);
                }
                Self::UntilClose => {
                    body.extend_from_slice(wire.input());
                    wire.consume(wire.input().len());
                }
            }
        }
    }

    /// Parses what stands between the data of chunks: its length and what follows, or `None` if it is incomplete.
    #[cold]
    fn after_line(self, input: &[u8]) -> io::Result<Option<(usize, Self)>> {
        match self {
            Self::ChunkSize => {
                // Given one line only, httparse can't pass over a bare line feed in an extension.
                let Some(end) = input.iter().position(|byte| *byte == b'\n') else { return Ok(None) };
                match httparse::parse_chunk_size(&input[..=end]) {
                    Ok(Status::Complete((bytes, size))) if input[0].is_ascii_hexdigit() => {
                        Ok(Some((bytes, if size == 0 { Self::Trailers } else { Self::Chunk(size) })))
                    }
                    _ => Err(malformed("the size of a chunk can't be read")),
                }
            }
            Self::Trailers => {
                match httparse::parse_headers(input, &mut [EMPTY_HEADER; MAX_FIELDS]).map_err(malformed)? {
                    Status::Complete((bytes, _)) if has_only_crlf(&input[..bytes]) => Ok(Some((bytes, Self::DONE))),
                    Status::Complete(_) => Err(malformed("a trailer does not end with CRLF")),
                    Status::Partial => Ok(None),
                }
            }
            _ => match input {
                [b'\r', b'\n', ..] => Ok(Some((2, Self::ChunkSize))),
                [] | [b'\r'] => Ok(None),
                _ => Err(malformed("a chunk is longer than its size")),
            },
        }
    }
}

fn has_only_crlf(lines: &[u8]) -> bool {
    lines.split_inclusive(|byte| *byte == b'\n').all(|line| line.ends_with(b"\r\n"))
}
