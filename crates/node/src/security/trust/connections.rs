//! The open connections to and from peers, so that an ejection can cut them.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use embermesh_core::trust::TrustState;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::keyring::Keyring;
use crate::peers::net::{Caller, Stream};

#[derive(Debug, Default)]
pub(super) struct Connections(Mutex<Vec<Weak<Switch>>>);

#[derive(Debug)]
struct Switch {
    peer: Caller,
    is_cut: AtomicBool,
    reader: AtomicWaker,
}

impl Switch {
    fn cut_if_refused(&self, state: &TrustState) {
        let is_allowed = match &self.peer {
            Caller::Plaintext(address) => state.allows_plaintext_from(*address),
            Caller::Member(peer) => state.membership.includes(peer),
        };
        if !is_allowed {
            self.is_cut.store(true, Ordering::Release);
            self.reader.wake();
        }
    }
}

impl Connections {
    pub(super) fn cut_refused(&self, state: &TrustState) {
        self.0.lock().iter().filter_map(Weak::upgrade).for_each(|switch| switch.cut_if_refused(state));
    }
}

/// Returns a stream that fails as soon as the mesh refuses its peer.
pub(super) fn revocable(keyring: &Keyring, stream: impl Stream + 'static, peer: Caller) -> Box<dyn Stream> {
    let switch = Arc::new(Switch { peer, is_cut: AtomicBool::new(false), reader: AtomicWaker::new() });
    let mut all = keyring.connections.0.lock();
    all.retain(|switch| switch.strong_count() > 0);
    all.push(Arc::downgrade(&switch));
    // The peer may have been ejected during the handshake.
    switch.cut_if_refused(keyring.current().state());
    Box::new(Revocable { stream, switch })
}

struct Revocable<S> {
    stream: S,
    switch: Arc<Switch>,
}

impl<S: Stream> Revocable<S> {
    fn stream(&mut self) -> io::Result<Pin<&mut S>> {
        match self.switch.is_cut.load(Ordering::Acquire) {
            true => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the peer is no longer a member")),
            false => Ok(Pin::new(&mut self.stream)),
        }
    }
}

impl<S: Stream> AsyncRead for Revocable<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.switch.reader.register(cx.waker());
        self.stream()?.poll_read(cx, buf)
    }
}

impl<S: Stream> AsyncWrite for Revocable<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_shutdown(cx)
    }
}
