//! Reads one output stream of a container continuously, and drains it at the end of a run.
//!
//! When a run's response arrives, everything that the run itself wrote has already reached the pipe.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::net::unix::pipe;

use crate::last_lines::LastLines;
use crate::logs::{LineParser, LogSink, Stream};
use crate::output_rate::{OutputRate, Wait};

const READ_BYTES: usize = 8 * 1024;
/// A pipe's capacity, and so the most that a drain has to read.
const PIPE_BYTES: usize = 64 * 1024;

pub(super) struct Output {
    pipe: pipe::Receiver,
    state: Mutex<State>,
}

struct State {
    parser: LineParser,
    rate: OutputRate,
    chunk: Box<[u8]>,
}

impl Output {
    /// Reads until the last writer closes the pipe, and then drops `lines`.
    pub(super) fn follow(pipe: OwnedFd, stream: Stream, lines: Arc<LastLines>) -> io::Result<Arc<Self>> {
        let state = State {
            parser: LineParser::new(stream),
            rate: lines.new_rate(),
            chunk: vec![0; READ_BYTES].into_boxed_slice(),
        };
        let output = Arc::new(Self { pipe: pipe::Receiver::from_owned_fd(pipe)?, state: Mutex::new(state) });
        let reader = output.clone();
        tokio::spawn(async move {
            let mut wait = Wait::default();
            while wait.for_output(reader.pipe.readable()).await.is_none_or(|ready| ready.is_ok()) {
                let mut state = reader.state.lock();
                let State { parser, rate, chunk } = &mut *state;
                let bytes = match reader.pipe.try_read(chunk) {
                    Ok(bytes @ 1..) => bytes,
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
                    Ok(0) | Err(_) => return state.finish(&*lines),
                };
                parser.feed(&rate.pass(&chunk[..bytes]), &*lines);
                wait = rate.wait();
            }
        });
        Ok(output)
    }

    /// Drains the pipe and forwards all lines, including an unfinished one.
    pub(super) fn finish_lines(&self, lines: &dyn LogSink) {
        let mut state = self.state.lock();
        let State { parser, rate, chunk } = &mut *state;
        let mut read = 0;
        // Read directly, because the event loop may not have seen yet that the pipe is readable.
        while read < PIPE_BYTES
            && let Ok(bytes @ 1..) = nix::unistd::read(&self.pipe, chunk)
        {
            parser.feed(&rate.pass(&chunk[..bytes]), lines);
            read += bytes;
        }
        state.finish(lines);
    }
}

impl State {
    fn finish(&mut self, lines: &dyn LogSink) {
        self.parser.feed(&self.rate.finish(), lines);
        self.parser.finish(lines);
    }
}
