//! What a node reports about itself: metrics, causes in the log, events for subscribers, and the history for checkers.

pub(crate) mod call_book;
pub(crate) mod event_view;
pub mod history;
mod log_pace;
pub(crate) mod metrics;
pub(crate) mod otlp;
pub(crate) mod request_log;

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::Arc;

use embermesh_core::history::{Fact, Record};
use embermesh_core::output::{Event, IntentEnd};
use embermesh_core::{Epoch, NodeId};
use embermesh_host::clock::Clock;
use embermesh_types::mesh_api;
use parking_lot::Mutex;
use tokio::sync::broadcast;
use tokio::time::Instant;

use crate::config::TracingSection;
use crate::telemetry::history::HistorySink;
use crate::telemetry::metrics::Metrics;
use call_book::CallBook;
use event_view::Source;
use log_pace::LogPace;
use request_log::RequestLog;

/// How many events a slow subscriber may lag behind.
const EVENT_BACKLOG: usize = 1024;
pub(crate) const MOST_NOTABLE: usize = 12;

pub(crate) struct Telemetry {
    source: Source,
    metrics: Metrics,
    events: broadcast::Sender<Arc<mesh_api::EventView>>,
    core_events: broadcast::Sender<Event>,
    history: Option<Arc<dyn HistorySink>>,
    log_pace: LogPace,
    calls: CallBook,
    requests: RequestLog,
    /// Newest first.
    notable: Mutex<VecDeque<mesh_api::EventView>>,
    traces: otlp::Traces,
}

impl Telemetry {
    pub(crate) fn new(
        node: NodeId,
        epoch: Epoch,
        metrics: Metrics,
        history: Option<Arc<dyn HistorySink>>,
        tracing: &TracingSection,
    ) -> Self {
        Self {
            source: Source { node, epoch },
            metrics,
            events: broadcast::channel(EVENT_BACKLOG).0,
            core_events: broadcast::channel(EVENT_BACKLOG).0,
            history,
            log_pace: LogPace::default(),
            calls: CallBook::new(),
            requests: RequestLog::default(),
            notable: Mutex::default(),
            traces: otlp::Traces::new(tracing),
        }
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    pub(crate) fn calls(&self) -> &CallBook {
        &self.calls
    }

    pub(crate) fn requests(&self) -> &RequestLog {
        &self.requests
    }

    /// The latest events that leave nothing behind for an overview to see.
    pub(crate) fn notable_events(&self) -> Vec<mesh_api::EventView> {
        self.notable.lock().clone().into()
    }

    /// Subscribes to this node's events.
    pub(crate) fn events(&self) -> broadcast::Receiver<Arc<mesh_api::EventView>> {
        self.events.subscribe()
    }

    pub(crate) fn core_events(&self) -> broadcast::Receiver<Event> {
        self.core_events.subscribe()
    }

    pub(crate) fn publish_event(&self, event: Event) {
        self.metrics.event(&event);
        self.log(&event);
        if is_notable(&event) {
            let mut notable = self.notable.lock();
            notable.push_front(event_view::of(&self.source, event.clone()));
            notable.truncate(MOST_NOTABLE);
        }
        if self.core_events.receiver_count() > 0 {
            self.core_events.send(event.clone()).ok();
        }
        if self.events.receiver_count() > 0 {
            self.events.send(Arc::new(event_view::of(&self.source, event))).ok();
        }
    }

    /// `name` is empty if the request is for no known action.
    pub(crate) fn refused(&self, namespace: &str, name: &str, reason: &'static str, error: &dyn Display) {
        self.metrics.refused(reason);
        if !name.is_empty() {
            self.calls.count(namespace, name, |calls| {
                calls.refused += 1;
                *calls.refusal_reasons.entry(reason.to_owned()).or_default() += 1;
            });
        }
        if let Some(left_out) = self.log_pace.admit("refusal", reason, Instant::now()) {
            tracing::warn!(action = %format_args!("{namespace}/{name}"), reason, left_out, "a call was refused: {error}");
        }
    }

    fn log(&self, event: &Event) {
        match event {
            Event::ColdStart { action, at, cause } => {
                if let Some(left_out) = self.log_pace.admit("cold start", cause.name(), Instant::now()) {
                    tracing::info!(%action, %at, reason = cause.name(), left_out, "a cold start: {cause}");
                }
            }
            Event::Evicted { action, for_action, .. } => {
                if let Some(left_out) = self.log_pace.admit("eviction", "", Instant::now()) {
                    let for_action = for_action.as_ref().map(tracing::field::display);
                    tracing::info!(%action, for_action, left_out, "a paused container is removed to make room");
                }
            }
            _ => {}
        }
    }

    pub(crate) fn write_history(&self, record: &Record) {
        if let Some(history) = &self.history {
            history.write(record);
        }
    }

    /// Adds an event that happened outside the core's steps to the history.
    pub(crate) fn record_history(&self, clock: &Clock, what: Fact) {
        if let Some(history) = &self.history {
            let (at, node, epoch) = (clock.now(), self.source.node.clone(), self.source.epoch);
            history.write(&Record { at, node, epoch, step: 0, what });
        }
    }

    pub(crate) fn end_history(&self) {
        if let Some(history) = &self.history {
            history.end();
        }
    }
}

fn is_notable(event: &Event) -> bool {
    match event {
        Event::IntentClosed { end: IntentEnd::Vetoed { .. }, .. }
        | Event::Evicted { .. }
        | Event::ProgramOverruled { .. }
        | Event::ContainerReplaced { .. } => true,
        // The deployment reports a failed trial, and `--install` fails one on purpose to learn the platform.
        Event::ContainerDied { action, .. } | Event::ContainerFailed { action, .. } => !action.is_on_trial(),
        _ => false,
    }
}
