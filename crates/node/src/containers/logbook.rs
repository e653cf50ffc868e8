//! Buffers containers' log lines until they are added to activation records.
//!
//! An activation's lines stay here until its record is created or, if its origin is a peer, until that peer fetches
//! them. A container's own output, such as startup messages, is marked and added to the record of its next run. Lines
//! from an unidentified activation go into no record. The last of them are logged when the container is removed.
//!
//! A runtime counts the lines of a run and marks their end. Native executables and images do so only partly or not at
//! all, so lines may still arrive after a run that reported none. The node waits briefly for such lines if the
//! container is new or has recently written some.

mod secret_mask;

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use embermesh_core::share::Holdings;
use embermesh_engine::Runtime;
use embermesh_engine::logs::{END_MARK, LogSink, Stream};
use embermesh_host::clock::{log_stamp, wall_ms};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::secret_mask::SecretMask;

/// The maximum number of activations with buffered lines.
const MOST_ACTIVATIONS: usize = 10_000;
/// The maximum size of all buffered lines.
const MOST_TOTAL_BYTES: usize = 64 << 20;
const MOST_PEEKED_BYTES: usize = 256 << 10;
/// The maximum number of lines in each of a container's two buffers of unattributed lines.
const MOST_UNATTRIBUTED: usize = 200;
/// How many of the lines left out of all records are logged, and how many characters of each.
const MOST_LOGGED: usize = 20;
const MOST_LOGGED_CHARS: usize = 300;
/// How many recent activations a container remembers.
const MOST_RAN: usize = 1024;
/// The minimum retention of an activation's lines, counted from the first line. It must cover the run and the origin's
/// fetch.
const RETENTION: Duration = Duration::from_secs(600);
/// How long to wait for the end marks of a run's lines.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long to wait for lines that the runtime did not report.
const UNTOLD_PATIENCE: Duration = Duration::from_millis(20);
/// How many runs that report no lines still wait for some, after a container's start and after each unmarked line.
const DOUBTED_RUNS: u32 = 3;

#[derive(Debug)]
pub(crate) struct LogBook {
    pages: Mutex<Pages>,
    ended: Notify,
}

#[derive(Debug)]
struct Pages {
    kept: Duration,
    by_activation: HashMap<String, Page>,
    /// Oldest first. May include activations whose pages were already removed.
    order: VecDeque<(Instant, String)>,
    bytes: usize,
}

#[derive(Debug, Default)]
struct Page {
    namespace: Arc<str>,
    lines: Vec<String>,
    bytes: usize,
    cut: usize,
    /// How many streams have delivered their end mark.
    ended: u8,
    /// For a peer's run: the container's log, and the line count that the runtime reported.
    left: Option<(Weak<ContainerLog>, Option<u32>)>,
}

impl LogBook {
    /// Creates a log book whose retention covers runs of up to `longest_run`.
    pub(crate) fn new(longest_run: Duration) -> Self {
        let kept = RETENTION.max(2 * longest_run);
        let pages = Pages { kept, by_activation: HashMap::new(), order: VecDeque::new(), bytes: 0 };
        Self { pages: Mutex::new(pages), ended: Notify::new() }
    }

    /// The sink for one container's lines. `limit_bytes` is what an activation may write.
    pub(crate) fn container(
        self: &Arc<Self>,
        id: Arc<str>,
        unmarked: Unmarked,
        limit_bytes: usize,
    ) -> Arc<ContainerLog> {
        let state = Mutex::new(ContainerState { doubted: DOUBTED_RUNS, ..ContainerState::default() });
        Arc::new(ContainerLog {
            secrets: OnceLock::new(),
            namespace: OnceLock::new(),
            book: self.clone(),
            id,
            unmarked,
            limit_bytes: limit_bytes.into(),
            state,
        })
    }

    /// Keeps the lines of a peer's run until the peer fetches them.
    pub(crate) fn leave(&self, activation: &str, log: &Arc<ContainerLog>, own: Option<u32>) {
        self.pages.lock().page(activation, log).left = Some((Arc::downgrade(log), own));
    }

    /// Removes and returns the lines of a peer's activation.
    pub(crate) async fn fetch(&self, activation: &str) -> Vec<String> {
        let left = self.pages.lock().by_activation.get_mut(activation).and_then(|page| page.left.take());
        let Some((log, own)) = left else { return Vec::new() };
        match log.upgrade() {
            Some(log) => log.take(activation, own).await,
            // The container was removed, so all its output has been read.
            None => self.lines(activation, own),
        }
    }

    /// Copies the next lines of a run that goes on, up to about `MOST_PEEKED_BYTES`.
    pub(crate) fn peek(&self, activation: &str, skip: usize) -> Vec<String> {
        let (pages, mut bytes) = (self.pages.lock(), 0);
        let lines = pages.by_activation.get(activation).and_then(|page| page.lines.get(skip..)).unwrap_or_default();
        let fits = |line: &&String| {
            bytes += line.len();
            bytes - line.len() < MOST_PEEKED_BYTES
        };
        lines.iter().take_while(fits).cloned().collect()
    }

    /// Waits for an activation's end marks, or for a timeout. `own` is the line count that the runtime reported. If it
    /// is zero, the runtime writes no end mark.
    async fn written(&self, activation: &str, own: Option<u32>) {
        let deadline = Instant::now() + if own == Some(0) { UNTOLD_PATIENCE } else { PATIENCE };
        loop {
            let mut ended = std::pin::pin!(self.ended.notified());
            ended.as_mut().enable();
            let complete = self.pages.lock().by_activation.get(activation).is_some_and(|page| page.ended >= 2);
            if complete || tokio::time::timeout_at(deadline, ended).await.is_err() {
                return;
            }
        }
    }

    fn lines(&self, activation: &str, own: Option<u32>) -> Vec<String> {
        self.pages.lock().remove(activation).unwrap_or_default().into_lines(own)
    }

    fn add(&self, activation: &str, line: String, log: &ContainerLog) {
        let mut pages = self.pages.lock();
        let page = pages.page(activation, log);
        if page.bytes + line.len() > log.limit_bytes.load(Ordering::Relaxed) {
            page.cut += 1;
            return;
        }
        page.bytes += line.len();
        pages.bytes += line.len();
        if let Some(page) = pages.by_activation.get_mut(activation) {
            page.lines.push(line);
        }
        if pages.bytes > MOST_TOTAL_BYTES {
            pages.make_room(MOST_TOTAL_BYTES, |page| page.bytes);
        }
    }

    fn end(&self, activation: &str, log: &ContainerLog) {
        let both = {
            let mut pages = self.pages.lock();
            let page = pages.page(activation, log);
            page.ended = page.ended.saturating_add(1);
            page.ended >= 2
        };
        if both {
            self.ended.notify_waiters();
        }
    }
}

impl Pages {
    fn page(&mut self, activation: &str, log: &ContainerLog) -> &mut Page {
        if !self.by_activation.contains_key(activation) {
            let now = Instant::now();
            while let Some((since, oldest)) = self.order.front()
                && (now - *since > self.kept || !self.by_activation.contains_key(oldest))
            {
                let oldest = oldest.clone();
                self.remove(&oldest);
                self.order.pop_front();
            }
            if self.by_activation.len() >= MOST_ACTIVATIONS {
                self.make_room(MOST_ACTIVATIONS, |_| 1);
            }
            if self.order.len() >= 2 * MOST_ACTIVATIONS {
                self.order.retain(|(_, activation)| self.by_activation.contains_key(activation));
            }
            self.order.push_back((now, activation.to_owned()));
        }
        let new = || Page { namespace: log.namespace.get().cloned().unwrap_or_default(), ..Page::default() };
        self.by_activation.entry(activation.to_owned()).or_insert_with(new)
    }

    fn remove(&mut self, activation: &str) -> Option<Page> {
        let page = self.by_activation.remove(activation)?;
        self.bytes -= page.bytes;
        Some(page)
    }

    /// Evicts the oldest pages of the namespaces that have more than their fair part of `most`, until a sixteenth is free.
    fn make_room(&mut self, most: usize, size: fn(&Page) -> usize) {
        let goal = most - most / 16;
        let mut total: usize = self.by_activation.values().map(size).sum();
        let mut holdings = Holdings::default();
        self.by_activation.values().for_each(|page| holdings.add(&*page.namespace, size(page) as u64));
        let share = holdings.fair_part(goal as u64);
        self.order.retain(|(_, activation)| {
            let Some(page) = self.by_activation.get(activation) else { return false };
            if total <= goal || holdings.of(&*page.namespace) <= share {
                return true;
            }
            total -= size(page);
            holdings.remove(&*page.namespace, size(page) as u64);
            self.bytes -= page.bytes;
            self.by_activation.remove(activation);
            false
        });
    }
}

impl Page {
    /// The lines, and a note on those that are missing. `own` is the count that the runtime reported.
    fn into_lines(mut self, own: Option<u32>) -> Vec<String> {
        let lost = (own.unwrap_or(0) as usize).saturating_sub(self.lines.len() + self.cut);
        if self.cut > 0 {
            self.lines.push(note(&format!("{} more lines were cut: over the action's limit", self.cut)));
        }
        self.lines.extend((lost > 0).then(|| missing_lines(lost)));
        self.lines
    }
}

pub(crate) fn missing_lines(count: usize) -> String {
    note(&format!("{count} lines are missing: the node did not get them in time, or had no room"))
}

/// A log line of the node's own, among those of an activation.
fn note(text: &str) -> String {
    format!("{} stderr: [{text}]", log_stamp(wall_ms()))
}

/// The source of lines that carry no activation id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unmarked {
    /// The container itself, since its runtime marks all lines of runs.
    Containers,
    /// The current run, since the container executes one at a time.
    TheRuns,
    /// Any of several concurrent runs.
    AnyRuns,
}

impl Unmarked {
    pub(crate) fn of(runtime: Runtime, concurrency: u32) -> Self {
        match concurrency {
            _ if runtime.marks_lines() => Self::Containers,
            1 => Self::TheRuns,
            _ => Self::AnyRuns,
        }
    }
}

/// The log sink of one container.
#[derive(Debug)]
pub(crate) struct ContainerLog {
    book: Arc<LogBook>,
    id: Arc<str>,
    unmarked: Unmarked,
    limit_bytes: AtomicUsize,
    state: Mutex<ContainerState>,
    namespace: OnceLock<Arc<str>>,
    secrets: OnceLock<SecretMask>,
}

#[derive(Debug, Default)]
struct ContainerState {
    running: Option<String>,
    /// Whether any run has started in the container.
    begun: bool,
    /// The container's recent activations. Lines that name any other activation count as unattributed.
    ran: VecDeque<String>,
    /// The container's own output since the last record.
    own: LineBuffer,
    /// Lines from unidentified runs.
    any_runs: LineBuffer,
    /// How many more runs wait for lines even if they report none.
    doubted: u32,
}

/// A bounded buffer of the most recent lines.
#[derive(Debug, Default)]
struct LineBuffer {
    lines: VecDeque<String>,
    /// How many older lines were evicted.
    dropped: usize,
}

impl ContainerLog {
    /// For a stem cell that gets its action.
    pub(crate) fn set_limit(&self, bytes: usize) {
        self.limit_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn set_namespace(&self, namespace: &str) {
        self.namespace.get_or_init(|| namespace.into());
    }

    pub(crate) fn mask<'a>(&self, secrets: impl Iterator<Item = &'a String>) {
        self.secrets.get_or_init(|| SecretMask::new(&Vec::from_iter(secrets)));
    }

    /// What the container has said, without its secrets.
    pub(crate) fn masked(&self, said: &str) -> String {
        self.secrets.get().map_or_else(|| said.to_owned(), |mask| mask.apply(said))
    }

    /// The lines are searched together, so that one bound holds for all.
    pub(crate) fn masked_lines(&self, lines: &[String]) -> Vec<String> {
        self.masked(&lines.join("\n")).lines().map(str::to_owned).collect()
    }

    /// Starts attributing lines to the activation.
    pub(crate) fn run_begins(&self, activation: &str) {
        let mut state = self.state.lock();
        state.begun = true;
        if self.unmarked == Unmarked::TheRuns {
            state.running = Some(activation.to_owned());
        }
        if state.ran.len() >= MOST_RAN {
            state.ran.pop_front();
        }
        state.ran.push_back(activation.to_owned());
    }

    /// Notes that a previous incarnation of the agent has used the container.
    pub(crate) fn had_runs(&self) {
        self.state.lock().begun = true;
    }

    /// Handles a rejected run: the lines collected for it become unattributed.
    pub(crate) fn run_never_began(&self, activation: &str) {
        let mut state = self.state.lock();
        state.close(activation);
        for line in self.book.lines(activation, None) {
            state.any_runs.push(line);
        }
    }

    /// Whether a finished run has no lines to collect. If so, any lines that arrive later are unattributed.
    pub(crate) fn was_silent(&self, activation: &str, own: Option<u32>) -> bool {
        let mut state = self.state.lock();
        if own != Some(0) {
            return false;
        }
        if state.doubted > 0 {
            state.doubted -= 1;
            return false;
        }
        state.close(activation);
        true
    }

    /// Waits for a finished run's lines, and returns them with the container's own buffered output.
    pub(crate) async fn take(&self, activation: &str, own: Option<u32>) -> Vec<String> {
        self.book.written(activation, own).await;
        let mut state = self.state.lock();
        state.close(activation);
        let mut lines = self.book.lines(activation, own);
        lines.extend(state.own.take());
        lines
    }

    /// Removes and returns the container's own buffered output.
    pub(crate) fn take_own(&self) -> Vec<String> {
        self.state.lock().own.take().collect()
    }
}

impl ContainerState {
    /// Stops attributing lines to the activation.
    fn close(&mut self, activation: &str) {
        self.running.take_if(|running| running == activation);
        // The oldest run usually ends first.
        if let Some(at) = self.ran.iter().position(|ran| ran == activation) {
            self.ran.remove(at);
        }
    }
}

impl LineBuffer {
    fn push(&mut self, line: String) {
        if self.lines.len() >= MOST_UNATTRIBUTED {
            self.lines.pop_front();
            self.dropped += 1;
        }
        self.lines.push_back(line);
    }

    fn take(&mut self) -> impl Iterator<Item = String> {
        let dropped = std::mem::take(&mut self.dropped);
        let note =
            (dropped > 0).then(|| format!("{} stderr: [unattributed] [{dropped} lines dropped]", log_stamp(wall_ms())));
        note.into_iter().chain(self.lines.drain(..))
    }
}

impl Drop for ContainerLog {
    /// Logs the remaining lines, since no record can collect them any more.
    fn drop(&mut self) {
        let mut state = self.state.lock();
        let ContainerState { own, any_runs, .. } = &mut *state;
        let left: Vec<String> = own.take().chain(any_runs.take()).collect();
        let skipped = left.len().saturating_sub(MOST_LOGGED);
        if skipped > 0 {
            tracing::info!(container = %self.id, lines = skipped, "earlier unattributed lines of a container are omitted");
        }
        for line in self.masked_lines(&left[skipped..]) {
            let line: String = line.chars().take(MOST_LOGGED_CHARS).collect();
            tracing::info!(container = %self.id, line, "unattributed container output");
        }
    }
}

impl LogSink for ContainerLog {
    fn line(&self, stream: Stream, activation: Option<&str>, text: &str) {
        let name = match stream {
            Stream::Stdout => "stdout",
            Stream::Stderr => "stderr",
        };
        let stamp = log_stamp(wall_ms());
        let mut state = self.state.lock();
        // Third-party images write an end mark without an activation id.
        if activation.is_none() && text == END_MARK {
            return state.running.iter().for_each(|running| self.book.end(running, self));
        }
        // Search from the newest, since lines usually arrive while their activation runs.
        let attributed = match activation {
            Some(activation) => state.ran.iter().rev().find(|ran| *ran == activation).cloned(),
            None => state.running.clone(),
        };
        if activation.is_none() {
            state.doubted = DOUBTED_RUNS;
        }
        // Hold the lock, so that no line is added after the page has been collected.
        if let Some(activation) = attributed {
            return self.book.add(&activation, format!("{stamp} {name}: {text}"), self);
        }
        let containers = activation.is_none() && (self.unmarked == Unmarked::Containers || !state.begun);
        let kept = if containers { &mut state.own } else { &mut state.any_runs };
        kept.push(format!("{stamp} {name}: [unattributed] {text}"));
    }

    fn end(&self, _: Stream, activation: &str) {
        let state = self.state.lock();
        if state.ran.iter().rev().any(|ran| ran == activation) {
            self.book.end(activation, self);
        }
    }
}

#[cfg(test)]
mod tests;
