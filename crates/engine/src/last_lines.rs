//! Keeps a container's last stderr lines, to explain its exit.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::ContainerSpec;
use crate::logs::{LogSink, Stream};
use crate::output_rate::OutputRate;
use crate::service::IT_SAID;

/// How long to wait for the end of a container's output after its exit. Its runs wait a second for the reason.
pub(super) const AFTER_EXIT: Duration = Duration::from_millis(500);
/// The same after a failed start, which only the output explains. A busy Docker engine delivers it late.
pub(super) const AFTER_FAILED_START: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(1);
const KEPT_LINES: usize = 8;
/// Generous, because the advice in an error message is often at its end.
const KEPT_CHARS: usize = 2000;

/// Forwards all lines, and keeps the last stderr lines that are not tagged with an activation.
#[derive(Debug)]
pub(super) struct LastLines {
    sink: Arc<dyn LogSink>,
    /// Untagged stderr lines. `None` if they could be the output of concurrent activations.
    stderr: Mutex<Option<VecDeque<String>>>,
    marked: bool,
    concurrency: u32,
    is_service: bool,
    /// No other line of a member's reaches an error.
    keeps_stdout: bool,
}

impl LogSink for LastLines {
    fn line(&self, stream: Stream, activation: Option<&str>, text: &str) {
        if (stream == Stream::Stderr || self.keeps_stdout)
            && activation.is_none()
            && let Some(kept) = &mut *self.stderr.lock()
        {
            if kept.len() == KEPT_LINES {
                kept.pop_front();
            }
            kept.push_back(text.chars().take(KEPT_CHARS).collect());
        }
        self.sink.line(stream, activation, text);
    }

    fn end(&self, stream: Stream, activation: &str) {
        self.sink.end(stream, activation);
    }
}

impl LastLines {
    pub(super) fn new(spec: &ContainerSpec) -> Arc<Self> {
        let (marked, concurrency) = (spec.runtime.marks_lines(), spec.concurrency);
        Arc::new(Self {
            sink: spec.logs.clone(),
            stderr: Mutex::new(Some(VecDeque::new())),
            marked,
            concurrency,
            is_service: spec.service.is_some(),
            keeps_stdout: false,
        })
    }

    /// For one run of a stack's member.
    pub(super) fn of_member(sink: Arc<dyn LogSink>) -> Arc<Self> {
        let stderr = Mutex::new(Some(VecDeque::new()));
        Arc::new(Self { sink, stderr, marked: true, concurrency: 1, is_service: true, keeps_stdout: true })
    }

    pub(super) fn new_rate(&self) -> OutputRate {
        OutputRate::new(self.is_service)
    }

    /// Discards lines that may belong to another activation, so that they don't appear in this activation's error.
    pub(super) fn run_begins(&self) {
        if !self.marked {
            let alone = self.concurrency == 1;
            *self.stderr.lock() = alone.then(VecDeque::new);
        }
    }

    /// Waits until the readers have reached the end of their streams and dropped their references.
    pub(super) async fn wait_for_readers(self: &Arc<Self>, patience: Duration) {
        let deadline = Instant::now() + patience;
        while Arc::strong_count(self) > 1 && Instant::now() < deadline {
            sleep(POLL).await;
        }
    }

    pub(super) fn error_suffix(&self) -> String {
        let kept = self.stderr.lock();
        let lines: Vec<&str> = kept.iter().flatten().map(String::as_str).collect();
        if lines.is_empty() { String::new() } else { format!("{IT_SAID}{}", lines.join(" | ")) }
    }
}
