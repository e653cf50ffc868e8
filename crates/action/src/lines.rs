//! Writes the container's log lines, prefixed with their activation's id.
//!
//! `Lines` owns the process's stdout and stderr; an `ActivationLog` belongs to one run. Each line is one
//! write, under a lock, so that lines of concurrent runs never mix.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::contract::{ANYBODY, END_MARK, MAX_LINE_BYTES, is_activation_id};

/// How long a full pipe may hold up a line before that line is dropped.
const FULL_PIPE_PATIENCE: Duration = Duration::from_secs(5);
const FULL_PIPE_PAUSE: Duration = Duration::from_millis(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stream {
    Stdout,
    Stderr,
}

/// Both output streams of this process.
pub(crate) struct Lines {
    stdout: Mutex<Sink>,
    stderr: Mutex<Sink>,
    /// Whether a line carries its activation's id.
    framed: bool,
}

impl std::fmt::Debug for Lines {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lines").field("framed", &self.framed).finish_non_exhaustive()
    }
}

impl Lines {
    /// Writes to this process's own streams, bypassing the standard library's buffers.
    pub(crate) fn stdio(framed: bool) -> io::Result<Self> {
        let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let stderr = File::from(io::stderr().as_fd().try_clone_to_owned()?);
        Ok(Self::new(Box::new(stdout), Box::new(stderr), framed))
    }

    pub(crate) fn new(stdout: Box<dyn Write + Send>, stderr: Box<dyn Write + Send>, framed: bool) -> Self {
        let sink = |to| Mutex::new(Sink { to, buffer: Vec::new() });
        Self { stdout: sink(stdout), stderr: sink(stderr), framed }
    }

    /// A line of the container itself, which no run printed.
    pub(crate) fn unattributed(&self, stream: Stream, text: &[u8]) {
        self.write(stream, None, text);
    }

    /// Writes a line from an unknown run. It appears in no activation record.
    pub(crate) fn anybodys(&self, stream: Stream, text: &[u8]) {
        self.write(stream, self.framed.then_some(ANYBODY), text);
    }

    /// Returns how many lines it took.
    fn write(&self, stream: Stream, activation: Option<&str>, mut text: &[u8]) -> u32 {
        let sink = match stream {
            Stream::Stdout => &self.stdout,
            Stream::Stderr => &self.stderr,
        };
        let (mut sink, mut lines) = (lock(sink), 0);
        while lines == 0 || !text.is_empty() {
            let (line, rest) = text.split_at(fitting(text, MAX_LINE_BYTES));
            sink.line(activation, line);
            (text, lines) = (rest, lines + 1);
        }
        lines
    }
}

/// The lines of one run, counted.
#[derive(Debug)]
pub(crate) struct ActivationLog {
    lines: Arc<Lines>,
    activation: Option<String>,
    state: Mutex<LogState>,
}

#[derive(Debug, Default)]
struct LogState {
    written: u32,
    closed: bool,
}

impl ActivationLog {
    pub(crate) fn new(lines: Arc<Lines>, activation: &str) -> Self {
        let activation = (lines.framed && is_activation_id(activation)).then(|| activation.to_owned());
        Self { lines, activation, state: Mutex::default() }
    }

    /// Logs each line of `text`. Lines written after the run has ended belong to no activation.
    pub(crate) fn text(&self, stream: Stream, text: &str) {
        for line in text.lines() {
            self.line(stream, line.as_bytes());
        }
    }

    pub(crate) fn line(&self, stream: Stream, text: &[u8]) {
        // Some actions print OpenWhisk's end mark themselves, which would end their log early.
        if text == END_MARK.as_bytes() {
            return;
        }
        // Hold the lock while writing, so that no attributed line follows the end mark.
        let mut state = lock(&self.state);
        if state.closed {
            return self.lines.anybodys(stream, text);
        }
        state.written = state.written.saturating_add(self.lines.write(stream, self.activation.as_deref(), text));
    }

    /// Writes the end marks to both streams, on the first call only, and returns the line count. Under an agent, an
    /// empty log gets no marks: the response reports zero lines, and each mark would wake the log reader.
    pub(crate) fn close(&self) -> u32 {
        let mut state = lock(&self.state);
        let tells_itself = state.written == 0 && self.activation.is_some();
        if !std::mem::replace(&mut state.closed, true) && !tells_itself {
            self.mark_ends();
        }
        state.written
    }

    /// Closes the log after the process that counted its lines has died. Writes the end marks even if no line was seen.
    pub(crate) fn close_uncounted(&self) {
        if !std::mem::replace(&mut lock(&self.state).closed, true) {
            self.mark_ends();
        }
    }

    fn mark_ends(&self) {
        for stream in [Stream::Stdout, Stream::Stderr] {
            self.lines.write(stream, self.activation.as_deref(), END_MARK.as_bytes());
        }
    }
}

struct Sink {
    to: Box<dyn Write + Send>,
    buffer: Vec<u8>,
}

impl Sink {
    fn line(&mut self, activation: Option<&str>, text: &[u8]) {
        self.buffer.clear();
        if let Some(id) = activation {
            self.buffer.push(0x1e);
            self.buffer.extend_from_slice(id.as_bytes());
            self.buffer.push(0x1f);
        }
        self.buffer.extend_from_slice(text);
        self.buffer.push(b'\n');
        // A line that can't be written has nowhere to be reported.
        let _ = self.flush();
        self.buffer.shrink_to(MAX_LINE_BYTES / 8);
    }

    /// The pipe may have been made non-blocking by a process that shares it, so a full one is waited for here.
    fn flush(&mut self) -> io::Result<()> {
        let mut written = 0;
        let mut waited = Duration::ZERO;
        while written < self.buffer.len() {
            match self.to.write(&self.buffer[written..]) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(n) => written += n,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) if e.kind() == ErrorKind::WouldBlock && waited < FULL_PIPE_PATIENCE => {
                    std::thread::sleep(FULL_PIPE_PAUSE);
                    waited += FULL_PIPE_PAUSE;
                }
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }
}

/// The length of the longest start of `text` that has at most `limit` bytes and splits no character.
pub(crate) fn fitting(text: &[u8], limit: usize) -> usize {
    if text.len() <= limit {
        return text.len();
    }
    (1..=limit).rev().take(4).find(|at| text[*at] & 0xc0 != 0x80).unwrap_or(limit)
}

/// Ignores poisoning: the guarded state stays consistent after a panic.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A stream that keeps what was written, for tests.
#[cfg(test)]
#[derive(Debug, Clone, Default)]
pub(crate) struct Captured(Arc<Mutex<Vec<u8>>>);

#[cfg(test)]
impl Captured {
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&lock(&self.0)).into_owned()
    }

    /// Both streams into one capture each.
    pub(crate) fn pair(framed: bool) -> (Self, Self, Arc<Lines>) {
        let (out, err) = (Self::default(), Self::default());
        let lines = Lines::new(Box::new(out.clone()), Box::new(err.clone()), framed);
        (out, err, Arc::new(lines))
    }
}

#[cfg(test)]
impl Write for Captured {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        lock(&self.0).extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "0123456789abcdef0123456789abcdef";

    #[test]
    fn a_line_carries_its_activation_and_the_end_mark_closes_both_streams() {
        let (out, err, lines) = Captured::pair(true);
        let log = ActivationLog::new(lines, ID);
        log.text(Stream::Stdout, "one\ntwo\n");
        log.text(Stream::Stderr, "three");
        log.text(Stream::Stderr, END_MARK);
        assert_eq!(log.close(), 3);
        assert_eq!(log.close(), 3, "closing again adds nothing");
        let mark = format!("\x1e{ID}\x1f{END_MARK}\n");
        assert_eq!(out.text(), format!("\x1e{ID}\x1fone\n\x1e{ID}\x1ftwo\n{mark}"));
        assert_eq!(err.text(), format!("\x1e{ID}\x1fthree\n{mark}"));
    }

    #[test]
    fn an_empty_log_writes_nothing_and_a_line_after_its_end_belongs_to_nobody() {
        let (out, err, lines) = Captured::pair(true);
        let log = ActivationLog::new(lines, ID);
        assert_eq!(log.close(), 0);
        log.text(Stream::Stdout, "late");
        assert_eq!((out.text(), err.text().as_str()), (format!("\x1e{ANYBODY}\x1flate\n"), ""));
        assert_eq!(log.close(), 0);
    }

    #[test]
    fn without_an_agent_or_a_proper_id_lines_have_no_prefix() {
        for (framed, id) in [(false, ID), (true, "not-an-id")] {
            let (out, _, lines) = Captured::pair(framed);
            let log = ActivationLog::new(lines, id);
            log.text(Stream::Stdout, "plain");
            log.close();
            assert_eq!(out.text(), format!("plain\n{END_MARK}\n"));
        }
    }

    #[test]
    fn a_line_over_the_bound_continues_in_the_next_and_both_are_counted() {
        let (out, _, lines) = Captured::pair(false);
        let (log, start) = (ActivationLog::new(lines, ID), "x".repeat(MAX_LINE_BYTES - 1));
        log.text(Stream::Stdout, &format!("{start}üend"));
        assert_eq!((log.close(), out.text()), (2, format!("{start}\nüend\n{END_MARK}\n")));
    }
}
