//! The spans of a call. Its origin makes all of them when it ends, by its own clock, so that they fit together.

use embermesh_core::ActivationId;
use embermesh_store::ActivationStatus;
use embermesh_types::trace::{Span, Trace, TraceParent};

use super::record::Ended;
use super::{Activation, Invoker};
use crate::telemetry::otlp::TracedCall;

impl Invoker {
    pub(super) fn sample(&self, id: ActivationId) -> Option<Box<TraceParent>> {
        self.context.telemetry().sample(id).map(Box::new)
    }

    /// What an action, or a sequence's component, gets.
    pub(super) fn parent_within(&self, activation: &Activation) -> Option<TraceParent> {
        Some(self.context.telemetry().parent_within(activation.id, **activation.call.trace.as_ref()?))
    }

    /// Empty for a call without a trace.
    pub(super) fn traceparent(&self, activation: &Activation) -> String {
        self.parent_within(activation).map_or(String::new(), |parent| parent.to_string())
    }

    pub(super) fn trace(&self, activation: &Activation, ended: &Ended) -> Option<Trace> {
        let parent = **activation.call.trace.as_ref()?;
        let is_exported = self.context.telemetry().exports(parent);
        if !parent.is_sampled && !is_exported {
            return None;
        }
        let spans = spans(self.context.id().as_str(), ended, activation.arrived.elapsed().as_micros() as u64);
        if is_exported {
            self.context.telemetry().export(TracedCall {
                parent,
                id: activation.id,
                action: format!("{}/{}", activation.call.namespace, activation.call.name),
                arrived_us: activation.arrived_ms * 1000,
                has_failed: ended.outcome.status != ActivationStatus::Success,
                spans: spans.clone(),
                attributes: Vec::new(),
            });
        }
        Some(Trace { id: format!("{:032x}", parent.trace_id), spans })
    }
}

/// A run at a peer is placed at the call's end, so `lease` has both ways over the network.
fn spans(origin: &str, ended: &Ended, end_us: u64) -> Vec<Span> {
    let span =
        |name: &str, node: &str, from_us, to_us| Span { name: name.to_owned(), node: node.to_owned(), from_us, to_us };
    let [sent_us, took_us] = [ended.waited, ended.outcome.took].map(|time| end_us.min(time.as_micros() as u64));
    let mut spans = vec![span("call", origin, 0, end_us), span("queue", origin, 0, sent_us)];
    let (mut owner, mut run_us) = (origin, sent_us);
    if let Some(peer) = &ended.ran_at {
        (owner, run_us) = (peer.as_str(), sent_us.max(end_us - took_us));
        spans.push(span("lease", owner, sent_us, run_us));
    }
    if let Some(ago) = &ended.outcome.start {
        let [start, init, warm] = [ago.start_us, ago.init_us, ago.warm_us].map(|ago_us| run_us.saturating_sub(ago_us));
        spans.extend(
            [span("start", owner, start, init), span("init", owner, init, warm)]
                .into_iter()
                .filter(|span| span.from_us < span.to_us),
        );
    }
    if ended.served.is_some() || ended.components.is_some() {
        spans.push(span("run", owner, run_us, end_us.min(run_us + took_us)));
    }
    spans.sort_by_key(|span| span.from_us);
    spans
}
