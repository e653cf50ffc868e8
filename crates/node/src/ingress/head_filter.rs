//! Corrects two things in the heads of HTTP/1 before hyper reads them.
//!
//! hyper refuses some characters in a target that servers accept, so they are percent-encoded. It hides that a request had
//! both a length and chunks, so such a head gets a line that hyper answers with 400.
//!
//! A change inside a body would shift the next request. So the filter follows only plain framing, and at anything else
//! leaves the rest of the connection as it is.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// How much of each line is looked at.
const LINE_BYTES: usize = 64;
const MALFORMED_LINE: &[u8] = b"\0\r\n";

pub(super) struct HeadFilter<S> {
    stream: S,
    scanner: Scanner,
    /// Corrected bytes that did not fit into the reader's buffer.
    unread: Bytes,
}

#[derive(Default)]
struct Scanner {
    at: At,
    /// The beginning of the current line.
    line: Vec<u8>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum At {
    #[default]
    Method,
    Path,
    Query,
    Headers(Framing),
    Body {
        left: u64,
        is_chunk: bool,
    },
    ChunkSize,
    ChunkEnd,
    Trailers,
    Unknown,
}

/// What the headers have said so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Framing {
    has_length: bool,
    length: u64,
    has_chunks: bool,
    is_unusual: bool,
}

impl<S> HeadFilter<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, scanner: Scanner::default(), unread: Bytes::new() }
    }
}

impl Scanner {
    /// Returns the corrected bytes, if they differ.
    fn correct(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let (mut corrected, mut copied, mut read) = (Vec::new(), 0, 0);
        while read < bytes.len() && self.at != At::Unknown {
            let rest = &bytes[read..];
            if let At::Body { left, is_chunk } = self.at {
                let passed = left.min(rest.len() as u64);
                (self.at, read) = (At::body(left - passed, is_chunk), read + passed as usize);
                continue;
            }
            let piece = memchr::memchr(b'\n', rest).map_or(rest, |end| &rest[..=end]);
            for (offset, byte) in (read..).zip(piece) {
                match (self.at, byte) {
                    (At::Method, b' ') => self.at = At::Path,
                    (At::Path, b'?') => self.at = At::Query,
                    (At::Path, b'<' | b'>' | b'`') | (At::Query, b'<' | b'>' | b'"') => {
                        corrected.extend(&bytes[copied..offset]);
                        corrected.extend(percent_encoding::percent_encode_byte(*byte).bytes());
                        copied = offset + 1;
                    }
                    (At::Method | At::Path | At::Query, _) => {}
                    _ => break,
                }
            }
            read += piece.len();
            self.line.extend(&piece[..piece.len().min(LINE_BYTES - self.line.len())]);
            if piece.ends_with(b"\n") {
                self.at = self.at.after(&self.line);
                self.line.clear();
            }
            if let At::Headers(Framing { has_length: true, has_chunks: true, .. }) = self.at {
                corrected.extend([&bytes[copied..read], MALFORMED_LINE].concat());
                (self.at, copied) = (At::Unknown, read);
            }
        }
        (copied > 0).then(|| [&corrected, &bytes[copied..]].concat())
    }
}

impl At {
    fn body(left: u64, is_chunk: bool) -> Self {
        match (left, is_chunk) {
            (0, true) => Self::ChunkEnd,
            (0, false) => Self::Method,
            _ => Self::Body { left, is_chunk },
        }
    }

    /// A long line lacks its end.
    fn after(self, line: &[u8]) -> Self {
        match (self, line) {
            (Self::Method, b"\r\n" | b"\n") | (Self::Trailers, b"\r\n") => Self::Method,
            // That begins HTTP/2.
            (Self::Path | Self::Query, _) if !line.starts_with(b"PRI ") => Self::Headers(Framing::default()),
            (Self::Headers(framing), b"\r\n" | b"\n") => match framing {
                Framing { is_unusual: true, .. } => Self::Unknown,
                // hyper ends the connection unless the last coding is `chunked`.
                Framing { has_chunks: true, .. } => Self::ChunkSize,
                Framing { length, .. } => Self::body(length, false),
            },
            (Self::Headers(framing), _) => Self::Headers(framing.with(line)),
            (Self::ChunkSize, _) => match line.strip_suffix(b"\r\n").and_then(|digits| number(digits, 16)) {
                Some(0) => Self::Trailers,
                Some(size) => Self::body(size, true),
                None => Self::Unknown,
            },
            (Self::ChunkEnd, b"\r\n") => Self::ChunkSize,
            _ => Self::Unknown,
        }
    }
}

impl Framing {
    fn with(mut self, line: &[u8]) -> Self {
        let value_of = |name: &str| {
            let (begin, value) = line.split_at_checked(name.len())?;
            begin.eq_ignore_ascii_case(name.as_bytes()).then_some(value)
        };
        if let Some(value) = value_of("content-length:") {
            let length = value.strip_suffix(b"\n").and_then(|digits| number(digits.trim_ascii(), 10));
            self.is_unusual |= length.is_none_or(|length| self.has_length && length != self.length);
            (self.has_length, self.length) = (true, length.unwrap_or(0));
        }
        self.has_chunks |= value_of("transfer-encoding:").is_some();
        self.is_unusual |= value_of("upgrade:").is_some();
        self
    }
}

fn number(digits: &[u8], radix: u32) -> Option<u64> {
    u64::from_str_radix(str::from_utf8(digits).ok().filter(|digits| !digits.starts_with('+'))?, radix).ok()
}

impl<S: AsyncRead + Unpin> AsyncRead for HeadFilter<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, scanner, unread } = self.get_mut();
        if unread.is_empty() {
            let before = buffer.filled().len();
            ready!(Pin::new(stream).poll_read(cx, buffer))?;
            let Some(corrected) = scanner.correct(&buffer.filled()[before..]) else { return Poll::Ready(Ok(())) };
            buffer.set_filled(before);
            *unread = corrected.into();
        }
        buffer.put_slice(&unread.split_to(unread.len().min(buffer.remaining())));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for HeadFilter<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::io::AsyncReadExt as _;

    use super::*;

    /// It has 24 bytes.
    const RAW: &str = "GET /`\"?`\"< HTTP/1.1\r\n\r\n";
    const ENCODED: &str = "GET /%60\"?`%22%3C HTTP/1.1\r\n\r\n";

    /// Reads in pieces of every size.
    async fn expect(sent: String, expected: String) {
        for size in 1..=sent.len() {
            let (mut filter, mut piece, mut read) = (HeadFilter::new(sent.as_bytes()), vec![0; size], Vec::new());
            while let bytes @ 1.. = filter.read(&mut piece).await.unwrap() {
                read.extend(&piece[..bytes]);
            }
            assert_eq!(String::from_utf8(read).unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn targets_are_encoded_and_headers_and_bodies_are_not() {
        for before in [
            "\r\nGET / HTTP/1.1\nA: <\n\n".to_owned(),
            format!("POST / HTTP/1.1\r\ncontent-LENGTH:\t24 \r\n\r\n{RAW}"),
            format!("POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n18\r\n{RAW}\r\n18\r\n{RAW}\r\n0\r\n\r\n"),
        ] {
            expect(format!("{RAW}{before}{RAW}"), format!("{ENCODED}{before}{ENCODED}")).await;
        }
    }

    #[tokio::test]
    async fn nothing_changes_after_framing_that_is_not_plain() {
        for before in [
            "PRI * HTTP/2.0\r\n\r\n",
            "GET / HTTP/1.1\r\nUpgrade: websocket\r\n\r\n",
            &format!("POST / HTTP/1.1\r\nContent-Length: {:070}\r\n\r\n", 24),
            "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n18;a\r\n",
            "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\n",
        ] {
            expect(format!("{before}{RAW}{RAW}"), format!("{before}{RAW}{RAW}")).await;
        }
    }
}
