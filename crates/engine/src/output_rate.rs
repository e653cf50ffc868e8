//! Bounds what one stream of a service's output costs its node.
//!
//! A second with too much output begins a *flood*. Then only the last lines of each second are passed on, behind a count of the
//! others. The first second within the rate ends it.

use std::borrow::Cow;
use std::time::Duration;

use tokio::task::coop::consume_budget;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout_at};

const WINDOW: Duration = Duration::from_secs(1);
const MOST_LINES: usize = 10_000;
const MOST_BYTES: usize = 2 << 20;
/// Enough for the trace of a crash, and few enough for the count to stay in the service's log.
const TAIL_LINES: usize = 200;
const TAIL_BYTES: usize = 32 << 10;
/// Output that is there already needs no wait, so its reader would keep the thread.
const BYTES_PER_TURN: usize = 8 << 10;
/// A flood is read at no more than 32 MB/s. A program that prints faster waits.
const BYTES_PER_REST: usize = 64 << 10;
const REST: Duration = Duration::from_millis(2);

#[derive(Debug)]
pub(crate) struct OutputRate {
    /// A function's lines belong to its records, which have limits of their own.
    is_service: bool,
    window_ends: Instant,
    lines: usize,
    bytes: usize,
    flood: Option<Flood>,
    /// What the reader has read since it last let other tasks run.
    bytes_of_turn: usize,
}

#[derive(Debug, Default)]
struct Flood {
    tail: Vec<u8>,
    /// Since lines were last passed on.
    lines: usize,
    is_cut: bool,
}

/// How a reader waits for more output.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Wait {
    ends_turn: bool,
    until: Option<Instant>,
}

impl OutputRate {
    pub(crate) fn new(is_service: bool) -> Self {
        Self { is_service, window_ends: Instant::now() + WINDOW, lines: 0, bytes: 0, flood: None, bytes_of_turn: 0 }
    }

    /// Returns what is to be passed on now. `bytes` is empty after a wait that has timed out.
    pub(crate) fn pass<'b>(&mut self, bytes: &'b [u8]) -> Cow<'b, [u8]> {
        self.bytes_of_turn += bytes.len();
        if !self.is_service {
            return bytes.into();
        }
        self.lines += count_lines(bytes);
        self.bytes += bytes.len();
        let is_too_much = self.lines > MOST_LINES || self.bytes > MOST_BYTES;
        let has_window_ended = Instant::now() >= self.window_ends;
        if has_window_ended {
            *self = Self { flood: self.flood.take(), ..Self::new(true) };
        }
        let Some(flood) = &mut self.flood else {
            let (passed, held) = bytes.split_at(if is_too_much { whole_lines(bytes) } else { bytes.len() });
            self.flood = is_too_much.then(|| Flood { tail: held.to_vec(), ..Flood::default() });
            return passed.into();
        };
        flood.add(bytes);
        match (has_window_ended, is_too_much) {
            (false, _) => Cow::default(),
            (true, true) => flood.take_lines().into(),
            (true, false) => self.finish().into(),
        }
    }

    /// Returns what a flood has held back.
    pub(crate) fn finish(&mut self) -> Vec<u8> {
        self.flood.take().map_or(Vec::new(), |mut flood| [flood.take_lines(), flood.tail].concat())
    }

    pub(crate) fn wait(&mut self) -> Wait {
        let most = if self.flood.is_some() { BYTES_PER_REST } else { BYTES_PER_TURN };
        let ends_turn = self.bytes_of_turn >= most;
        self.bytes_of_turn %= most;
        Wait { ends_turn, until: self.flood.as_ref().map(|_| self.window_ends) }
    }
}

impl Flood {
    fn add(&mut self, bytes: &[u8]) {
        self.lines += count_lines(bytes);
        self.tail.extend_from_slice(bytes);
        if self.tail.len() > 2 * TAIL_BYTES {
            self.tail.drain(..self.tail.len() - TAIL_BYTES);
            self.is_cut = true;
        }
    }

    /// Leaves an unfinished line.
    fn take_lines(&mut self) -> Vec<u8> {
        let whole = Vec::from_iter(self.tail.drain(..whole_lines(&self.tail)));
        let lines = Vec::from_iter(whole.split_inclusive(|byte| *byte == b'\n').skip(self.is_cut.into()));
        let kept = &lines[lines.len().saturating_sub(TAIL_LINES)..];
        self.is_cut &= whole.is_empty();
        let note = match std::mem::take(&mut self.lines) - kept.len() {
            0 => String::new(),
            dropped => format!(
                "embermesh: {dropped} lines were dropped here, since the service prints over {MOST_LINES} lines or {} MiB a second\n",
                MOST_BYTES >> 20
            ),
        };
        [note.into_bytes(), kept.concat()].concat()
    }
}

impl Wait {
    /// For a reader of two streams.
    pub(crate) fn or(self, other: Self) -> Self {
        Self { ends_turn: self.ends_turn || other.ends_turn, until: self.until.into_iter().chain(other.until).min() }
    }

    /// `None` if held lines are due first.
    pub(crate) async fn for_output<T>(self, output: impl Future<Output = T>) -> Option<T> {
        match (self.ends_turn, self.until) {
            (true, Some(_)) => sleep(REST).await,
            (true, None) => yield_now().await,
            (false, _) => consume_budget().await,
        }
        match self.until {
            Some(until) => timeout_at(until, output).await.ok(),
            None => Some(output.await),
        }
    }
}

fn count_lines(bytes: &[u8]) -> usize {
    memchr::memchr_iter(b'\n', bytes).count()
}

/// The length without an unfinished line.
fn whole_lines(bytes: &[u8]) -> usize {
    memchr::memrchr(b'\n', bytes).map_or(0, |last| last + 1)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// Prints the numbers below 200,000, with that pause after each 1,000 bytes.
    async fn passed(is_service: bool, pause_ms: u64) -> String {
        let (mut rate, mut passed) = (OutputRate::new(is_service), Vec::new());
        for chunk in String::from_iter((0..200_000).map(|n| format!("{n}\n"))).as_bytes().chunks(1_000) {
            passed.extend_from_slice(&rate.pass(chunk));
            tokio::time::advance(Duration::from_millis(pause_ms)).await;
        }
        String::from_utf8([passed, rate.finish()].concat()).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn each_line_of_a_flood_is_passed_on_whole_or_counted_in_its_place() {
        let (passed, mut next) = (passed(true, 3).await, 0);
        for line in passed.lines() {
            next += line.split(' ').nth(1).map_or(1, |dropped| dropped.parse().unwrap());
            assert!(line.starts_with("embermesh: ") || line == (next - 1).to_string(), "{line} before {next}");
        }
        assert!(passed.ends_with("\n199999\n") && passed.lines().count() < 12_000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_function_and_a_service_within_the_rate_lose_no_line() {
        assert_eq!([passed(false, 3).await, passed(true, 30).await].map(|text| text.lines().count()), [200_000; 2]);
    }
}
