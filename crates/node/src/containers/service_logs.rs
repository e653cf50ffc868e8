//! The last lines that each service has printed on this node. They are kept in memory, beyond their container's end.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use embermesh_core::ActionId;
use embermesh_engine::logs::{LogSink, Stream};
use embermesh_host::clock::wall_us;
use embermesh_types::mesh_api::ServiceLine;
use parking_lot::Mutex;

/// Of one service.
const MOST_BYTES: usize = 256 << 10;
/// What a line takes besides its text.
const LINE_BYTES: usize = 128;
/// How many services without a container keep their lines. Those that have been silent longest go first.
const MOST_ENDED: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct ServiceLogs(Mutex<HashMap<ActionId, Arc<Mutex<Lines>>>>);

#[derive(Debug, Default)]
struct Lines {
    kept: VecDeque<ServiceLine>,
    bytes: usize,
    last_us: u64,
}

#[derive(Debug)]
struct Sink {
    container: Arc<str>,
    lines: Arc<Mutex<Lines>>,
    next: Arc<dyn LogSink>,
}

impl ServiceLogs {
    /// Keeps a container's lines, and passes them on to `next`.
    pub(super) fn sink(&self, service: ActionId, container: Arc<str>, next: Arc<dyn LogSink>) -> Arc<dyn LogSink> {
        let mut all = self.0.lock();
        let lines = all.entry(service).or_default().clone();
        let ended = all.iter().filter(|(_, lines)| Arc::strong_count(lines) == 1);
        let mut ended = Vec::from_iter(ended.map(|(service, lines)| (lines.lock().last_us, service.clone())));
        ended.sort_unstable();
        for (_, service) in ended.iter().rev().skip(MOST_ENDED) {
            all.remove(service);
        }
        Arc::new(Sink { container, lines, next })
    }

    /// Adds a line of the node's own.
    pub(super) fn add(&self, service: ActionId, container: &str, text: &str) {
        let lines = self.0.lock().entry(service).or_default().clone();
        lines.lock().add(container, Stream::Stderr, text);
    }

    pub(crate) fn after(&self, service: &ActionId, time_us: u64) -> Vec<ServiceLine> {
        let Some(lines) = self.0.lock().get(service).cloned() else { return Vec::new() };
        lines.lock().kept.iter().filter(|line| line.time_us > time_us).cloned().collect()
    }
}

impl Lines {
    fn add(&mut self, container: &str, stream: Stream, text: &str) {
        let time_us = wall_us().max(self.last_us + 1);
        self.last_us = time_us;
        self.bytes += LINE_BYTES + text.len();
        self.kept.push_back(ServiceLine {
            time_us,
            container: container.to_owned(),
            stderr: stream == Stream::Stderr,
            text: text.to_owned(),
        });
        while self.bytes > MOST_BYTES
            && let Some(oldest) = self.kept.pop_front()
        {
            self.bytes -= LINE_BYTES + oldest.text.len();
        }
    }
}

impl LogSink for Sink {
    fn line(&self, stream: Stream, _: Option<&str>, text: &str) {
        self.next.line(stream, None, text);
        self.lines.lock().add(&self.container, stream, text);
    }

    fn end(&self, _: Stream, _: &str) {}
}
