//! Lets an engine tell a new version that is plainly broken from one that still works on its start, as in a migration.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use embermesh_engine::ContainerSpec;
use embermesh_engine::logs::{LogSink, Stream};
use embermesh_engine::service::{Hurry, Progress};
use embermesh_types::annotations::START_TIMEOUT;

use super::{Containers, prices};
use crate::actions::registry::entity::Action;

/// A new version may always take so many of its service's usual starts.
const USUAL_STARTS: u64 = 2;

#[derive(Debug)]
struct CountedLines {
    count: AtomicU64,
    sink: Arc<dyn LogSink>,
}

impl Containers {
    /// Nobody is served during the trial of a switch. A `--start-timeout` that the user has given holds all the same.
    pub(super) fn hurry_switch(&self, entry: &Arc<Action>, spec: &mut ContainerSpec) {
        let is_urgent = self.switches_from(entry).is_some() && entry.annotation(START_TIMEOUT).is_none();
        let Some(service) = spec.service.as_mut().filter(|_| is_urgent) else { return };
        let lines = Arc::new(CountedLines { count: AtomicU64::new(0), sink: spec.logs.clone() });
        spec.logs = lines.clone();
        let engine = Arc::downgrade(&self.engine);
        let ids = [spec.id.to_string()];
        let progress = move || {
            // It is zero if the agent can't see the container's processes.
            let computed = engine.upgrade()?.processor_times(&ids)?.containers.pop().filter(|time| !time.is_zero())?;
            Some(Progress { computed, lines: lines.count.load(Ordering::Relaxed) })
        };
        let usual_ms = prices::of(&self.context, &entry.namespace, &entry.name).map_or(0, |price| price.start_ms);
        service.hurry =
            Some(Hurry { after: Duration::from_millis(USUAL_STARTS * usual_ms), progress: Arc::new(progress) });
    }
}

impl LogSink for CountedLines {
    fn line(&self, stream: Stream, activation: Option<&str>, text: &str) {
        self.count.fetch_add(1, Ordering::Relaxed);
        self.sink.line(stream, activation, text);
    }

    fn end(&self, stream: Stream, activation: &str) {
        self.sink.end(stream, activation);
    }
}
