//! A Unix stream that the reactor watches for input only.
//!
//! Linux reports a Unix socket as writable each time that its peer has read from it. tokio's `UnixStream` subscribes to
//! that, so every message would wake its sender once more: a third of a container's context switches.

use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

/// Reads and writes must be polled with the waker of one task.
#[derive(Debug)]
pub struct UnixSocket {
    /// `None` after the reactor has refused the socket.
    stream: Option<AsyncFd<UnixStream>>,
    /// A write has found the socket's buffer full. From then on the reactor watches for room too.
    was_full: bool,
}

impl UnixSocket {
    pub fn new(stream: tokio::net::UnixStream) -> io::Result<Self> {
        Ok(Self { stream: Some(register(stream.into_std()?, Interest::READABLE)?), was_full: false })
    }

    #[inline]
    fn stream(&self) -> io::Result<&AsyncFd<UnixStream>> {
        self.stream.as_ref().ok_or_else(|| ErrorKind::NotConnected.into())
    }

    #[cold]
    fn poll_write_when_ready(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if !std::mem::replace(&mut self.was_full, true) {
            let both = Interest::READABLE | Interest::WRITABLE;
            self.stream = self.stream.take().map(|stream| register(stream.into_inner(), both)).transpose()?;
            // A pending read has lost its waker with the old registration.
            context.waker().wake_by_ref();
        }
        loop {
            let mut ready = ready!(self.stream()?.poll_write_ready(context))?;
            if let Ok(written) = ready.try_io(|stream| stream.get_ref().write(bytes)) {
                return Poll::Ready(written);
            }
        }
    }
}

#[allow(deprecated, reason = "the descriptor must not change, and that of a `UnixStream` never does")]
fn register(stream: UnixStream, interest: Interest) -> io::Result<AsyncFd<UnixStream>> {
    AsyncFd::with_interest(stream, interest)
}

impl AsyncRead for UnixSocket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            let mut ready = ready!(self.stream()?.poll_read_ready(context))?;
            let Ok(read) = ready.try_io(|stream| stream.get_ref().read(buffer.initialize_unfilled())) else { continue };
            let read = read?;
            // A short read has emptied the socket, so the next one need not ask the kernel.
            if (1..buffer.remaining()).contains(&read) {
                ready.clear_ready();
            }
            buffer.advance(read);
            return Poll::Ready(Ok(()));
        }
    }
}

impl AsyncWrite for UnixSocket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.stream()?.get_ref().write(bytes) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => self.poll_write_when_ready(context, bytes),
            written => Poll::Ready(written),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.stream()?.get_ref().shutdown(Shutdown::Write))
    }
}
