//! Forwards a process's stdout or stderr to the proxy's own, line by line. [`Runs`] attributes the lines.
//!
//! A run's response and its output arrive on different descriptors. Output printed before the response may still be in
//! the pipe when the response is read. So `drain` empties the pipe synchronously, bypassing the event loop, before the
//! run is completed.

use std::io::{self, ErrorKind, PipeReader};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::net::unix::pipe;

use super::line_buffer::LineBuffer;
use super::output::{MARK, Runs};
use crate::contract::MAX_LINE_BYTES;
use crate::lines::Stream;

const CHUNK_BYTES: usize = 8 * 1024;
/// A pipe's capacity, which bounds how much a drain has to read.
const PIPE_BYTES: usize = 64 * 1024;

#[derive(Debug)]
pub(super) struct Pump {
    pipe: pipe::Receiver,
    stream: Stream,
    runs: Arc<Runs>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    buffer: LineBuffer,
    chunk: Box<[u8]>,
}

impl Pump {
    /// Spawns a task that forwards lines until the pipe's last writer closes it.
    pub(super) fn start(pipe: PipeReader, stream: Stream, runs: Arc<Runs>) -> io::Result<Arc<Self>> {
        let state = State { buffer: LineBuffer::new(MAX_LINE_BYTES), chunk: vec![0; CHUNK_BYTES].into_boxed_slice() };
        let pump = Arc::new(Self {
            pipe: pipe::Receiver::from_owned_fd(OwnedFd::from(pipe))?,
            stream,
            runs,
            state: Mutex::new(state),
        });
        let task = pump.clone();
        tokio::spawn(async move {
            while task.pipe.readable().await.is_ok() {
                // Neither `readable` nor `try_read` gives way while a function keeps printing.
                tokio::task::coop::consume_budget().await;
                let mut state = task.state.lock();
                let result = task.pipe.try_read(&mut state.chunk);
                if task.take(&mut state, result).is_none() {
                    return;
                }
            }
        });
        Ok(pump)
    }

    /// Forwards the complete lines that are in the pipe now.
    pub(super) fn drain(&self) {
        let state = &mut *self.state.lock();
        let mut read = 0;
        while read < PIPE_BYTES {
            let result = read_now(&self.pipe, &mut state.chunk);
            let Some(bytes @ 1..) = self.take(state, result) else { return };
            read += bytes;
        }
    }

    /// Forwards an unterminated line.
    pub(super) fn finish_line(&self) {
        self.end_line(&mut self.state.lock());
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.pipe.as_fd()
    }

    /// Handles the result of a read into `chunk`, and forwards complete lines. Returns the bytes read, or `None` at the end.
    fn take(&self, state: &mut State, result: io::Result<usize>) -> Option<usize> {
        match result {
            Ok(bytes @ 1..) => {
                state.buffer.push(&state.chunk[..bytes]);
                while let Some(line) = state.buffer.next_piece(MARK) {
                    self.runs.line(self.stream, &line);
                }
                Some(bytes)
            }
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Some(0),
            Ok(0) | Err(_) => {
                self.end_line(state);
                None
            }
        }
    }

    fn end_line(&self, state: &mut State) {
        let rest = state.buffer.take_rest();
        if !rest.is_empty() {
            self.runs.line(self.stream, &rest);
        }
    }
}

/// Reads the available bytes, whether or not the event loop has seen the pipe become readable.
pub(super) fn read_now(pipe: &pipe::Receiver, to: &mut [u8]) -> io::Result<usize> {
    Ok(nix::unistd::read(pipe, to)?)
}
