//! What both ends do alike: frames, and the moment at which they leave.
//!
//! Any task may send a frame. One task, the driver, receives all frames and writes what the senders have left queued.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use std::{io, mem};

use bytes::{Buf, BufMut, Bytes};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::yield_now;
use tokio::time::Instant;

use super::{Answer, MAX_BODY_BYTES};
use crate::wire::{Wire, cut_short, malformed, without_waiting};

const HEAD_BYTES: usize = 16;
const NOT_BEGUN: u16 = 1;
const COUNTED: u16 = 2;
/// A frame that follows a write more closely than this is left to the driver, so that the frames of other ready tasks can
/// join it. No frame waits for a timer.
const BURST: Duration = Duration::from_millis(1);
/// With this much output queued, an end takes no further runs.
const MAX_QUEUED_BYTES: usize = 1 << 20;

/// A run has no status, flags or log lines.
#[derive(Debug)]
pub(super) struct Frame {
    pub(super) id: u32,
    pub(super) content: Answer,
    /// The body is over the limit, and is left out.
    pub(super) is_too_large: bool,
}

/// A connection, and what one end knows of its `Runs`.
#[derive(Debug)]
pub(super) struct Shared<Runs>(Mutex<(Link, Runs)>);

#[derive(Debug)]
pub(super) struct Link {
    wire: Wire,
    /// The frame that is being read, and its body so far. `None` between frames, and while a body is skipped.
    partial: Option<(Frame, Vec<u8>)>,
    /// How much of that body has not arrived.
    missing_bytes: usize,
    output: Output,
    /// The heads and bodies of the frames behind a large body, which the wire writes without copying it.
    backlog: VecDeque<([u8; HEAD_BYTES], Bytes)>,
    backlog_bytes: usize,
    queued_bytes: u64,
    received_bytes: u64,
    last_write: Instant,
    driver: Waker,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Output {
    Empty,
    /// The driver is woken, and will write.
    Gathering,
    /// The driver writes whenever the socket has room.
    Writing,
    Broken,
}

impl<Runs> Shared<Runs> {
    pub(super) fn new(wire: Wire, runs: Runs) -> Self {
        let link = Link {
            wire,
            partial: None,
            missing_bytes: 0,
            output: Output::Empty,
            backlog: VecDeque::new(),
            backlog_bytes: 0,
            queued_bytes: 0,
            received_bytes: 0,
            last_write: Instant::now(),
            driver: Waker::noop().clone(),
        };
        Self(Mutex::new((link, runs)))
    }

    #[inline]
    pub(super) fn lock(&self) -> MutexGuard<'_, (Link, Runs)> {
        self.0.lock()
    }

    /// Writes what the senders have left queued, and reads with `receive` until that is ready.
    pub(super) async fn drive<T>(
        &self,
        mut receive: impl FnMut(&mut Context<'_>, &mut Link, &mut Runs) -> Poll<T>,
    ) -> T {
        loop {
            let mut has_yielded = true;
            let turn = poll_fn(|context| {
                let (link, runs) = &mut *self.lock();
                if !mem::take(&mut has_yielded) && link.output == Output::Gathering {
                    return Poll::Ready(None);
                }
                link.drive(context);
                receive(context, link, runs).map(Some)
            });
            match turn.await {
                Some(end) => return end,
                // A worker runs the task that was woken last before all others, whose frames would miss the write.
                None => yield_now().await,
            }
        }
    }
}

impl Link {
    /// Sends a frame. `is_alone` says that no other run is in progress, so that no frame can join this one.
    pub(super) fn send(&mut self, id: u32, content: Answer, is_alone: bool) {
        if self.is_broken() {
            return;
        }
        self.queue(id, content);
        let before = self.output;
        if before == Output::Writing {
            return;
        }
        if is_alone || self.last_write.elapsed() >= BURST {
            // Whatever the socket reports later is the driver's business.
            let driver = mem::replace(&mut self.driver, Waker::noop().clone());
            let _ = without_waiting(&driver, |context| self.poll_write(context));
            self.driver = driver;
        } else {
            self.output = Output::Gathering;
        }
        if self.output != before && matches!(self.output, Output::Gathering | Output::Broken) {
            self.driver.wake_by_ref();
        }
    }

    fn queue(&mut self, id: u32, Answer { status, log_lines, not_begun, mut body }: Answer) {
        body.truncate(MAX_BODY_BYTES);
        let mut head = [0; HEAD_BYTES];
        let mut fields = &mut head[..];
        fields.put_u32_le(body.len() as u32);
        fields.put_u32_le(id);
        fields.put_u16_le(status);
        fields.put_u16_le((NOT_BEGUN * u16::from(not_begun)) | (COUNTED * u16::from(log_lines.is_some())));
        fields.put_u32_le(log_lines.unwrap_or(0));
        self.queued_bytes += (HEAD_BYTES + body.len()) as u64;
        if self.backlog.is_empty() && !self.wire.has_large_body() {
            self.wire.queue(&head);
            self.wire.queue_body(&body);
        } else {
            self.backlog_bytes += HEAD_BYTES + body.len();
            self.backlog.push_back((head, body));
        }
    }

    /// Writes what the senders have left queued. The driver calls this whenever it is polled.
    pub(super) fn drive(&mut self, context: &mut Context<'_>) {
        self.driver.clone_from(context.waker());
        if matches!(self.output, Output::Gathering | Output::Writing) {
            let _ = self.poll_write(context);
        }
    }

    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut written = self.wire.poll_flush(context);
        while matches!(written, Poll::Ready(Ok(())))
            && let Some((head, body)) = self.backlog.pop_front()
        {
            self.backlog_bytes -= HEAD_BYTES + body.len();
            self.wire.queue(&head);
            self.wire.queue_body(&body);
            written = self.wire.poll_flush(context);
        }
        self.output = match written {
            Poll::Ready(Ok(())) => Output::Empty,
            Poll::Ready(Err(_)) => Output::Broken,
            Poll::Pending => Output::Writing,
        };
        self.last_write = Instant::now();
        written
    }

    /// The next frame. One whose body has more than `limit` bytes is returned at its head, and the body is skipped.
    pub(super) fn poll_frame(&mut self, context: &mut Context<'_>, limit: usize) -> Poll<io::Result<Frame>> {
        loop {
            if self.missing_bytes == 0
                && let Some(frame) = self.read_head(limit)?
            {
                if frame.is_too_large {
                    return Poll::Ready(Ok(frame));
                }
                self.partial = Some((frame, Vec::with_capacity(self.missing_bytes)));
            }
            let bytes = self.missing_bytes.min(self.wire.input().len());
            if let Some((_, body)) = &mut self.partial {
                body.extend_from_slice(&self.wire.input()[..bytes]);
            }
            self.wire.consume(bytes);
            self.missing_bytes -= bytes;
            if let Some((mut frame, body)) = self.partial.take_if(|_| self.missing_bytes == 0) {
                frame.content.body = body.into();
                return Poll::Ready(Ok(frame));
            }
            if self.wire.input().len() < HEAD_BYTES {
                match ready!(self.wire.poll_fill(context))? {
                    0 => return Poll::Ready(Err(cut_short())),
                    bytes => self.received_bytes += bytes as u64,
                }
            }
        }
    }

    fn read_head(&mut self, limit: usize) -> io::Result<Option<Frame>> {
        let Some(mut head) = self.wire.input().get(..HEAD_BYTES) else { return Ok(None) };
        let (length, id) = (head.get_u32_le() as usize, head.get_u32_le());
        let (status, flags, lines) = (head.get_u16_le(), head.get_u16_le(), head.get_u32_le());
        if length > MAX_BODY_BYTES {
            return Err(malformed(format_args!("a frame announces {length} bytes, more than {MAX_BODY_BYTES}")));
        }
        self.wire.consume(HEAD_BYTES);
        self.missing_bytes = length;
        let (log_lines, not_begun) = ((flags & COUNTED != 0).then_some(lines), flags & NOT_BEGUN != 0);
        let content = Answer { status, log_lines, not_begun, body: Bytes::new() };
        Ok(Some(Frame { id, content, is_too_large: length > limit }))
    }

    /// Where in the stream the next frame will begin.
    pub(super) fn queued_bytes(&self) -> u64 {
        self.queued_bytes
    }

    /// How much of the stream has left.
    pub(super) fn written_bytes(&self) -> u64 {
        self.queued_bytes - (self.wire.unwritten() + self.backlog_bytes) as u64
    }

    pub(super) fn has_room(&self) -> bool {
        self.wire.written + self.wire.unwritten() + self.backlog_bytes < MAX_QUEUED_BYTES
    }

    pub(super) fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    /// Nothing is written any more. Frames may still arrive.
    pub(super) fn is_broken(&self) -> bool {
        self.output == Output::Broken
    }

    /// Closes the stream, although tasks may still hold the link.
    pub(super) fn close(&mut self) {
        self.output = Output::Broken;
        self.wire.stream = Box::new(tokio::io::empty());
    }
}
