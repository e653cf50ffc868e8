//! Lets an engine tell a new version that is plainly broken from one that still works on its start, as in a migration, and
//! tells its deployer why it is not ready.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use embermesh_engine::ContainerSpec;
use embermesh_engine::logs::{LogSink, Stream};
use embermesh_engine::service::{Hurry, IT_SAID, NOT_READY, Progress, RUN_ON};
use embermesh_types::annotations::START_TIMEOUT;
use embermesh_types::text::shortened;
use parking_lot::Mutex;

use super::{Containers, LocalContainer, prices};
use crate::actions::Actions;

/// A new version may always take so many of its service's usual starts.
const USUAL_STARTS: u64 = 2;
const LAST_LINES: usize = 4;
const MOST_LINE_CHARS: usize = 200;

/// The output of a trial's container.
#[derive(Debug)]
struct WatchedLines {
    count: AtomicU64,
    /// The oldest first. Of lines that differ only in their digits, such as those of each check, it has the last.
    last: Mutex<VecDeque<String>>,
    local: Weak<LocalContainer>,
    sink: Arc<dyn LogSink>,
}

impl Containers {
    /// Gives a trial up early if nobody is served meanwhile, as in a switch, or if it names a service that does not exist. A
    /// `--start-timeout` that the user has given holds all the same.
    pub(super) fn watch_trial(&self, container: u64, spec: &mut ContainerSpec) {
        let Some((service, local)) = spec.service.as_mut().zip(self.get(container)) else { return };
        let entry = local.entry.clone();
        let lines = Arc::new(WatchedLines {
            count: AtomicU64::new(0),
            last: Mutex::default(),
            local: Arc::downgrade(&local),
            sink: spec.logs.clone(),
        });
        spec.logs = lines.clone();
        if entry.annotation(START_TIMEOUT).is_some() {
            return;
        }
        let is_switch = self.switches_from(&entry).is_some();
        let usual_ms = prices::of(&self.context, &entry.namespace, &entry.name).map_or(0, |price| price.start_ms);
        let actions = Arc::downgrade(&self.actions);
        let engine = Arc::downgrade(&self.engine);
        let ids = [spec.id.to_string()];
        let progress = move || {
            if !is_switch && wrong_host(&*lines.local.upgrade()?, &*actions.upgrade()?).is_none() {
                return None;
            }
            // It is zero if the agent can't see the container's processes.
            let computed = engine.upgrade()?.processor_times(&ids)?.containers.pop().filter(|time| !time.is_zero())?;
            Some(Progress { computed, lines: lines.count.load(Ordering::Relaxed) })
        };
        service.hurry =
            Some(Hurry { after: Duration::from_millis(USUAL_STARTS * usual_ms), progress: Arc::new(progress) });
    }

    /// Adds the likely cause to the error of a trial's start.
    pub(super) fn with_wrong_host(&self, container: u64, error: String) -> String {
        match self.get(container).and_then(|local| wrong_host(&local, &self.actions)) {
            Some(mistake) => format!("{error}\n{mistake}"),
            None => error,
        }
    }
}

impl WatchedLines {
    fn keep(&self, text: &str) {
        let is_no_digit = |byte: &u8| !byte.is_ascii_digit();
        let mut last = self.last.lock();
        last.retain(|kept| kept.bytes().filter(is_no_digit).ne(text.bytes().filter(is_no_digit)));
        if last.len() == LAST_LINES {
            last.pop_front();
        }
        last.push_back(text.to_owned());
    }

    /// `deploy` shows this line, so it has no secrets.
    fn with_last_lines(&self, not_ready: &str, local: &LocalContainer) -> String {
        let last = Vec::from_iter(self.last.lock().clone());
        let last = local.log.masked_lines(&last);
        let last = Vec::from_iter(last.iter().map(|line| shortened(line.trim(), MOST_LINE_CHARS))).join(" | ");
        let not_ready = local.log.masked(not_ready);
        if last.is_empty() || not_ready.contains(IT_SAID) {
            not_ready
        } else {
            format!("{not_ready}; it has printed: {last}")
        }
    }
}

impl LogSink for WatchedLines {
    fn line(&self, stream: Stream, activation: Option<&str>, text: &str) {
        if let Some(local) = self.local.upgrade().filter(|local| local.start.get().is_none()) {
            if text.starts_with(NOT_READY) {
                return self.sink.line(stream, activation, &self.with_last_lines(text, &local));
            }
            if text.starts_with(RUN_ON) {
                return self.sink.line(stream, activation, text);
            }
            self.count.fetch_add(1, Ordering::Relaxed);
            self.keep(text);
            local.named_hosts.note_line(text);
        }
        self.sink.line(stream, activation, text);
    }

    fn end(&self, stream: Stream, activation: &str) {
        self.sink.end(stream, activation);
    }
}

fn wrong_host(local: &LocalContainer, actions: &Actions) -> Option<String> {
    let published = actions.registry().internal_names(&local.entry.namespace).into_iter().map(|(_, host)| host);
    // A service may name itself before it is published.
    let known = Vec::from_iter(BTreeSet::from_iter(published.chain(local.entry.internal_host())));
    local.named_hosts.mistake(&known)
}
