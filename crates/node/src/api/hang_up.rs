//! Distinguishes a half-closed client that still waits for its response from a client that has disconnected.
//!
//! Some clients close their sending side after the request (`nc -N`, `socat`, some proxies). A disconnected client
//! looks the same until the server sends data, which its host answers with a reset. All responses begin with the same
//! bytes. The server therefore sends those bytes early as probes, one at a time, and omits them from the response.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;

const AHEAD: &[u8; 7] = b"HTTP/1.";
/// The delay before the first probe. Most responses are ready sooner. The delay doubles after each probe, so that the
/// probes cover the longest wait of a request.
const FIRST_PAUSE: Duration = Duration::from_millis(500);

/// A connection that one task both serves and monitors for a disconnect.
#[derive(Debug)]
pub(super) struct Watched {
    stream: TcpStream,
    /// A request is being handled and its response is not ready yet.
    answering: AtomicBool,
    /// The server has started a write and has not flushed it yet.
    writing: AtomicBool,
    /// The number of bytes of the next response that were already sent as probes.
    ahead: AtomicUsize,
}

impl Watched {
    pub(super) fn new(stream: TcpStream) -> Self {
        let (answering, writing) = (AtomicBool::new(false), AtomicBool::new(false));
        Self { stream, answering, writing, ahead: AtomicUsize::new(0) }
    }

    pub(super) fn into_stream(self) -> TcpStream {
        self.stream
    }

    /// Awaits a response and allows probes in the meantime.
    pub(super) async fn answering<T>(&self, answer: impl Future<Output = T>) -> T {
        self.answering.store(true, Relaxed);
        let answer = answer.await;
        self.answering.store(false, Relaxed);
        answer
    }

    /// Returns when the client has disconnected.
    pub(super) async fn hung_up(&self) {
        // PRIORITY also signals a half-close. READABLE would fire for further requests as well.
        let closed = self.stream.ready(Interest::PRIORITY | Interest::ERROR).await;
        if closed.is_ok_and(|ready| ready.is_error()) {
            return;
        }
        let mut pause = FIRST_PAUSE;
        while timeout(pause, self.stream.ready(Interest::ERROR)).await.is_err() {
            self.send_ahead();
            pause *= 2;
        }
    }

    /// Sends the next probe byte if that is safe. A failed write surfaces as a connection error.
    fn send_ahead(&self) {
        let ahead = self.ahead.load(Relaxed);
        if self.answering.load(Relaxed)
            && !self.writing.load(Relaxed)
            && let Some(next) = AHEAD.get(ahead)
            && self.stream.try_write(&[*next]).is_ok_and(|sent| sent == 1)
        {
            self.ahead.store(ahead + 1, Relaxed);
        }
    }

    /// Returns how many of the next `bytes` bytes to skip because they were sent as probes.
    fn skip(&self, bytes: usize) -> Option<usize> {
        let ahead = self.ahead.load(Relaxed);
        let skipped = ahead.min(bytes);
        self.ahead.store(ahead - skipped, Relaxed);
        (skipped > 0).then_some(skipped)
    }

    fn poll_write_with(
        &self,
        context: &mut Context<'_>,
        write: impl Fn(&TcpStream) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        self.writing.store(true, Relaxed);
        loop {
            ready!(self.stream.poll_write_ready(context))?;
            match write(&self.stream) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }
}

impl AsyncRead for &Watched {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            ready!(self.stream.poll_read_ready(context))?;
            match self.stream.try_read_buf(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read.map(drop)),
            }
        }
    }
}

impl AsyncWrite for &Watched {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.skip(bytes.len()) {
            Some(skipped) => Poll::Ready(Ok(skipped)),
            None => self.poll_write_with(context, |stream| stream.try_write(bytes)),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.skip(pieces.iter().map(|piece| piece.len()).sum()) {
            Some(skipped) => Poll::Ready(Ok(skipped)),
            None => self.poll_write_with(context, |stream| stream.try_write_vectored(pieces)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writing.store(false, Relaxed);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(SockRef::from(&self.stream).shutdown(std::net::Shutdown::Write))
    }
}
