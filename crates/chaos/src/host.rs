//! Whether the host kept up with a run on real agents: measured each second, and kept in the report.

use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::evidence::{self, Evidence, ReportError};

const FILE: &str = "host.jsonl";
const PRESSURE: &str = "/proc/pressure/cpu";
const TICK: Duration = Duration::from_millis(50);
const SAMPLE_MS: u64 = 1_000;
/// A host is overloaded while processes wait for a processor for this share of the time.
const OVERLOADED_SHARE: f64 = 0.5;
/// Most of a run's default veto window.
const STALL_MS: u64 = 250;

/// One line of `host.jsonl`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Sample {
    pub from_ms: u64,
    pub to_ms: u64,
    /// The share of this time in which a process waited for a processor, if the kernel tells it.
    pub waited: Option<f64>,
    /// The most that a timer was late.
    pub late_ms: u64,
}

/// Measures until it is finished or dropped. It has a thread of its own, so that the run's tasks don't delay it.
#[derive(Debug)]
pub struct Watch {
    running: mpsc::Sender<()>,
    thread: JoinHandle<Vec<Sample>>,
}

impl Sample {
    pub(crate) fn has_stall(&self) -> bool {
        self.late_ms >= STALL_MS
    }

    pub(crate) fn is_overloaded(&self) -> bool {
        self.has_stall() || self.waited.is_some_and(|share| share >= OVERLOADED_SHARE)
    }
}

impl Evidence {
    pub(crate) fn host_during_calls(&self) -> &[Sample] {
        &self.host[..self.host.partition_point(|sample| sample.from_ms < self.run.calls_ended_ms)]
    }

    /// For how much of this time the host was in such a state.
    pub(crate) fn host_ms(&self, during: Range<u64>, is_such: fn(&Sample) -> bool) -> u64 {
        let later = &self.host[self.host.partition_point(|sample| sample.to_ms <= during.start)..];
        let samples = later.iter().take_while(|sample| sample.from_ms < during.end);
        let such = samples.filter(|sample| is_such(sample));
        such.map(|sample| sample.to_ms.min(during.end).saturating_sub(sample.from_ms.max(during.start))).sum()
    }
}

impl Watch {
    pub fn start(began: Instant) -> Self {
        let (running, ended) = mpsc::channel();
        Self { running, thread: thread::spawn(move || measure(began, &ended)) }
    }

    /// Writes the samples into a report's folder.
    pub fn finish(self, folder: &Path) -> Result<(), ReportError> {
        drop(self.running);
        evidence::write_lines(&folder.join(FILE), &self.thread.join().unwrap_or_default())
    }
}

/// The simulator's reports have no samples.
pub(crate) fn read(folder: &Path) -> Result<Vec<Sample>, ReportError> {
    let path = folder.join(FILE);
    if path.exists() { evidence::read_lines(&path) } else { Ok(Vec::new()) }
}

fn measure(began: Instant, ended: &mpsc::Receiver<()>) -> Vec<Sample> {
    let (mut samples, mut waited_before) = (Vec::new(), waited_us());
    let (mut from_ms, mut ticked_ms, mut late_ms) = (0, 0, 0);
    loop {
        let goes_on = ended.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout);
        let to_ms = began.elapsed().as_millis() as u64;
        late_ms = late_ms.max((to_ms - ticked_ms).saturating_sub(TICK.as_millis() as u64));
        ticked_ms = to_ms;
        if to_ms - from_ms >= SAMPLE_MS || !goes_on && to_ms > from_ms {
            let (waited_now, all_us) = (waited_us(), (to_ms - from_ms) as f64 * 1000.0);
            let waited = waited_now.zip(waited_before).map(|(now, before)| now.saturating_sub(before) as f64 / all_us);
            samples.push(Sample { from_ms, to_ms, waited: waited.map(|share| share.min(1.0)), late_ms });
            (from_ms, late_ms, waited_before) = (to_ms, 0, waited_now);
        }
        if !goes_on {
            return samples;
        }
    }
}

/// For how long some process has waited for a processor since the host's start.
fn waited_us() -> Option<u64> {
    std::fs::read_to_string(PRESSURE).ok()?.lines().next()?.split_once("total=")?.1.parse().ok()
}
