//! Attributes the output of the action's process and its descendants to runs.
//!
//! A launcher prefixes a run's lines with `\x1e<number>\x1f`, where the number identifies the run on the channel. Lines
//! from child processes, native code and ActionLoop executables have no prefix. They are attributed to a run only if no
//! other run has overlapped it so far, and earlier runs left no process running.

use std::collections::{HashMap, VecDeque};
use std::io::{self, PipeReader};
use std::sync::Arc;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::Mutex;

use super::left_behind::LeftBehind;
use super::pump::Pump;
use crate::lines::{ActivationLog, Lines, Stream, fitting};

/// The number of stderr lines kept to explain an exit.
const TAIL_LINES: usize = 20;
const TAIL_LINE_BYTES: usize = 2000;
/// How a launcher's prefix begins.
pub(super) const MARK: u8 = b'\x1e';
/// The longest prefix: a 64-bit number and its two delimiters.
const MARK_BYTES: usize = 22;

/// Both outputs of one process.
#[derive(Debug, Clone)]
pub(super) struct Output {
    stdout: Arc<Pump>,
    stderr: Arc<Pump>,
    runs: Arc<Runs>,
}

impl Output {
    pub(super) fn of(stdout: PipeReader, stderr: PipeReader, lines: Arc<Lines>) -> io::Result<Self> {
        let runs = Arc::new(Runs { lines, state: Mutex::default() });
        Ok(Self {
            stdout: Pump::start(stdout, Stream::Stdout, runs.clone())?,
            stderr: Pump::start(stderr, Stream::Stderr, runs.clone())?,
            runs,
        })
    }

    /// Marks the end of initialisation. Processes that exist now do not count as left behind by a run.
    pub(super) fn ready(&self) {
        self.finish();
        self.runs.state.lock().left_behind = LeftBehind::since_now();
    }

    pub(super) fn begin(&self, number: u64, log: &Arc<ActivationLog>) {
        let state = self.runs.state.lock();
        let first = state.by_number.is_empty();
        let changes = first || state.alone.is_some();
        drop(state);
        if changes {
            // Earlier output does not belong to the new run.
            self.finish();
        }
        let mut state = self.runs.state.lock();
        state.alone = (first && !state.left_behind.any()).then_some(number);
        state.begun = true;
        state.by_number.insert(number, log.clone());
    }

    /// Flushes the run's output, closes its log and returns its line count.
    pub(super) fn end(&self, number: u64) -> u32 {
        self.drain();
        self.end_drained(number)
    }

    /// Like `end`, if the pipes have been drained since the run's answer.
    pub(super) fn end_drained(&self, number: u64) -> u32 {
        if self.runs.state.lock().alone == Some(number) {
            self.end_lines();
        }
        let mut state = self.runs.state.lock();
        state.alone.take_if(|alone| *alone == number);
        let log = state.by_number.remove(&number);
        drop(state);
        log.map_or(0, |log| log.close())
    }

    /// Appends the last stderr lines of run `number` to the exit reason. `None` selects those of the initialisation.
    pub(super) fn explained(&self, how: &str, number: Option<u64>) -> String {
        let words = self.last_words(number);
        if words.is_empty() { how.to_owned() } else { format!("{how}; its last words: {words}") }
    }

    fn last_words(&self, number: Option<u64>) -> String {
        self.finish();
        let state = self.runs.state.lock();
        let own = state.tail.iter().filter(|(whose, _)| *whose == number);
        own.map(|(_, text)| text.as_str()).collect::<Vec<_>>().join("\n")
    }

    /// Forwards the complete lines so far. Mostly there are none, which one system call tells.
    pub(super) fn drain(&self) {
        let mut pipes = [&self.stdout, &self.stderr].map(|pump| PollFd::new(pump.fd(), PollFlags::POLLIN));
        if poll(&mut pipes, PollTimeout::ZERO) != Ok(0) {
            self.stdout.drain();
            self.stderr.drain();
        }
    }

    /// Forwards all output so far, including unterminated lines.
    pub(super) fn finish(&self) {
        self.drain();
        self.end_lines();
    }

    fn end_lines(&self) {
        self.stdout.finish_line();
        self.stderr.finish_line();
    }
}

/// Maps output lines to runs.
#[derive(Debug)]
pub(super) struct Runs {
    lines: Arc<Lines>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    by_number: HashMap<u64, Arc<ActivationLog>>,
    /// The run that lines without a number belong to.
    alone: Option<u64>,
    /// At least one run has begun.
    begun: bool,
    left_behind: LeftBehind,
    /// The last lines of stderr with their run's number, which is `None` before the first run.
    tail: VecDeque<(Option<u64>, String)>,
}

impl Runs {
    pub(super) fn line(&self, stream: Stream, line: &[u8]) {
        let mut state = self.state.lock();
        let (before, named) = split(line);
        if !before.is_empty() || named.is_none() {
            let alone = state.alone;
            self.emit(&mut state, stream, alone, before);
        }
        if let Some((number, text)) = named {
            self.emit(&mut state, stream, Some(number), text);
        }
    }

    fn emit(&self, state: &mut State, stream: Stream, number: Option<u64>, text: &[u8]) {
        let log = number.and_then(|number| state.by_number.get(&number));
        match log {
            Some(log) => log.line(stream, text),
            None if state.begun => self.lines.anybodys(stream, text),
            None => self.lines.unattributed(stream, text),
        }
        if stream == Stream::Stderr && (log.is_some() || !state.begun) {
            if state.tail.len() == TAIL_LINES {
                state.tail.pop_front();
            }
            let (start, rest) = text.split_at(fitting(text, TAIL_LINE_BYTES));
            let more = if rest.is_empty() { "" } else { "…" };
            state.tail.push_back((number, String::from_utf8_lossy(start).into_owned() + more));
        }
    }
}

/// Splits a line at the launcher's prefix. Returns the text before it, which a child process may have left
/// unterminated, and the run's number and text.
fn split(line: &[u8]) -> (&[u8], Option<(u64, &[u8])>) {
    let marked = line.iter().enumerate().filter(|(_, byte)| **byte == MARK).find_map(|(at, _)| {
        let end = at + line[at..].iter().take(MARK_BYTES).position(|byte| *byte == b'\x1f')?;
        let number = std::str::from_utf8(&line[at + 1..end]).ok()?.parse().ok()?;
        Some((at, number, &line[end + 1..]))
    });
    match marked {
        Some((at, number, text)) => (&line[..at], Some((number, text))),
        None => (line, None),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Write;

    use super::*;
    use crate::contract::ANYBODY;
    use crate::lines::Captured;
    use crate::proxy::left_behind::tests::CHILDREN;

    struct Printed {
        output: Output,
        stdout: io::PipeWriter,
        stderr: io::PipeWriter,
        out: Captured,
        _alone: tokio::sync::MutexGuard<'static, ()>,
        lines: Arc<Lines>,
    }

    async fn printed() -> Printed {
        let _alone = CHILDREN.lock().await;
        let (out, _, lines) = Captured::pair(true);
        let ((stdout_end, stdout), (stderr_end, stderr)) = (io::pipe().unwrap(), io::pipe().unwrap());
        Printed {
            output: Output::of(stdout_end, stderr_end, lines.clone()).unwrap(),
            stdout,
            stderr,
            out,
            lines,
            _alone,
        }
    }

    impl Printed {
        fn begin(&self, number: u64) {
            self.output.begin(number, &Arc::new(ActivationLog::new(self.lines.clone(), &id(number))));
        }

        /// The output so far. Each line is prefixed with the last digit of its activation's id.
        fn seen(&self) -> Vec<String> {
            let text = self.out.text();
            let mark = |line: &str| match line.strip_prefix('\x1e') {
                Some(line) => format!("{}:{}", &line[31..32], &line[33..]),
                None => line.to_owned(),
            };
            text.lines().map(mark).filter(|line| !line.contains("XXX_THE_END")).collect()
        }
    }

    fn id(number: u64) -> String {
        format!("{number:032x}")
    }

    #[tokio::test]
    async fn lines_without_a_number_are_the_only_runs_and_end_with_it() {
        let mut printed = printed().await;
        printed.stdout.write_all(b"loading\n").unwrap();
        printed.output.ready();
        printed.begin(1);
        printed.stdout.write_all(b"of a child, no newline").unwrap();
        assert_eq!(printed.output.end(1), 1);
        printed.stdout.write_all(b"late").unwrap();
        printed.begin(2);
        printed.stdout.write_all(b"left open \x1e2\x1fits own\n\x1e1\x1flate as well\n").unwrap();
        assert_eq!(printed.output.end(2), 2);
        let expected = ["loading", "1:of a child, no newline", "f:late", "2:left open ", "2:its own", "f:late as well"];
        assert_eq!(printed.seen(), expected);
        assert_eq!(ANYBODY.len(), id(1).len());
    }

    #[tokio::test]
    async fn of_runs_that_overlap_only_lines_with_a_number_are_told_apart() {
        let mut printed = printed().await;
        printed.output.ready();
        printed.begin(1);
        printed.stdout.write_all(b"alone\n").unwrap();
        printed.begin(2);
        printed.stdout.write_all(b"whose?\n\x1e1\x1fone\n\x1e2\x1ftwo\n").unwrap();
        assert_eq!((printed.output.end(1), printed.output.end(2)), (2, 1));
        assert_eq!(printed.seen(), ["1:alone", "f:whose?", "1:one", "2:two"]);
    }

    #[tokio::test]
    async fn the_last_words_of_a_run_are_its_own() {
        let mut printed = printed().await;
        printed.stderr.write_all(b"loading\n").unwrap();
        assert_eq!(printed.output.last_words(None), "loading");
        printed.output.ready();
        for (number, text) in [(1, "a secret\n"), (2, "")] {
            printed.begin(number);
            printed.stderr.write_all(text.as_bytes()).unwrap();
            assert_eq!(printed.output.last_words(Some(number)), text.trim_end());
            printed.output.end(number);
        }
    }

    #[test]
    fn a_mark_is_found_wherever_it_stands_and_what_only_looks_like_one_is_text() {
        assert_eq!(split(b"\x1e7\x1ftext"), (&b""[..], Some((7, &b"text"[..]))));
        assert_eq!(split(b"a\x1e\x1f\x1e12\x1f"), (&b"a\x1e\x1f"[..], Some((12, &b""[..]))));
        for text in [&b""[..], b"plain", b"\x1e", b"\x1e7", b"\x1ex\x1f"] {
            assert_eq!(split(text), (text, None));
        }
    }
}
