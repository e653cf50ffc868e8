//! Sends the spans of calls to an OpenTelemetry collector, in batches. A collector that is slow or gone costs only spans.

mod collector;
mod settings;

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use embermesh_core::ActivationId;
use embermesh_types::trace::{self, TraceParent};
use futures::FutureExt as _;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue, any_value};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, Status};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::{Instant, sleep};

use super::Telemetry;
use crate::config::TracingSection;
use collector::Collector;
use settings::{Protocol, Settings};

/// A batch of so many calls stays below a collector's usual limit of 4 MiB.
const MOST_CALLS: usize = 1024;
const INTERVAL: Duration = Duration::from_millis(250);
/// How long the last spans may delay a node's end.
const LAST_PATIENCE: Duration = Duration::from_secs(2);
/// The beginnings of attributes that are not true of the peer at which a call ran.
const OF_ONE_NODE: [&str; 7] =
    ["service.instance.id", "host.", "os.", "process.", "container.", "k8s.pod.", "k8s.node."];

pub(crate) struct TracedCall {
    pub(crate) parent: TraceParent,
    pub(crate) id: ActivationId,
    /// With its namespace.
    pub(crate) action: String,
    /// Unix time.
    pub(crate) arrived_us: u64,
    pub(crate) has_failed: bool,
    pub(crate) spans: Vec<trace::Span>,
    /// Further ones for the span of the whole call.
    pub(crate) attributes: Vec<(&'static str, any_value::Value)>,
}

pub(super) struct Traces {
    settings: Settings,
    batch: Mutex<Vec<TracedCall>>,
}

impl Traces {
    pub(super) fn new(section: &TracingSection) -> Self {
        let (settings, warnings) = Settings::read(section);
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        Self { settings, batch: Mutex::default() }
    }
}

/// Known before the span has ended, so that an action or a component can name it as its parent.
pub(crate) fn span_id(activation: ActivationId, name: &str) -> u64 {
    let hash = blake3::Hasher::new().update(&activation.0.to_be_bytes()).update(name.as_bytes()).finalize();
    bytes::Buf::get_u64(&mut &hash.as_bytes()[..]).max(1)
}

impl Telemetry {
    pub(crate) fn has_collector(&self) -> bool {
        self.traces.settings.destination.is_some()
    }

    /// Begins a trace for a share of the calls. It has the activation's id.
    pub(crate) fn sample(&self, id: ActivationId) -> Option<TraceParent> {
        self.samples(id.0).then_some(TraceParent { trace_id: id.0, span_id: 0, is_sampled: true })
    }

    /// What the program of a call gets. A span that no collector will see can't be a parent.
    pub(crate) fn parent_within(&self, id: ActivationId, parent: TraceParent) -> TraceParent {
        let is_exported = self.exports(parent);
        if !is_exported && parent.span_id != 0 {
            return parent;
        }
        TraceParent { span_id: span_id(id, "run"), is_sampled: parent.is_sampled || is_exported, ..parent }
    }

    /// Whether the trace is in the share that is sampled. Nodes with the same share agree.
    fn samples(&self, trace_id: u128) -> bool {
        let share = self.traces.settings.sampler.share;
        share > 0.0 && span_id(ActivationId(trace_id), "sample") as f64 <= share * u64::MAX as f64
    }

    /// Whether the collector gets the spans of a call with this parent.
    pub(crate) fn exports(&self, parent: TraceParent) -> bool {
        let follows_parent = self.traces.settings.sampler.follows_parent;
        self.has_collector() && if follows_parent { parent.is_sampled } else { self.samples(parent.trace_id) }
    }

    pub(crate) fn export(&self, call: TracedCall) {
        let mut batch = self.traces.batch.lock();
        if batch.len() < MOST_CALLS { batch.push(call) } else { self.lose_traces(1, "the collector does not keep up") }
    }

    /// Sends a last batch after `stopped`.
    pub(crate) async fn send_traces(&self, stopped: impl Future<Output = ()>) {
        let Some(to) = &self.traces.settings.destination else { return };
        // A wrong certificate must neither stop the node nor weaken the check of the collector.
        let mut collector = Collector::new(to).map_err(|error| format!("{error}; fix that and restart the agent"));
        let protocol = if to.protocol == Protocol::Grpc { "grpc" } else { "http/protobuf" };
        match &collector {
            Ok(_) => {
                tracing::info!(host = %to.host, port = to.port, tls = to.is_tls, protocol, "traces go to a collector")
            }
            Err(why) => tracing::warn!("no traces can be sent: {why}"),
        }
        let stopped = stopped.shared();
        let mut too_late = pin!(stopped.clone().then(|()| sleep(LAST_PATIENCE)));
        let mut stops = false;
        while !stops {
            stops = tokio::select! {
                () = sleep(INTERVAL) => false,
                () = stopped.clone() => true,
            };
            let batch = std::mem::take(&mut *self.traces.batch.lock());
            if batch.is_empty() {
                continue;
            }
            let sent = match &mut collector {
                Ok(collector) => tokio::select! {
                    sent = Box::pin(collector.send(self.request(&batch).encode_to_vec())) => sent,
                    () = &mut too_late => return self.lose_traces(batch.len(), "the node stops"),
                },
                Err(why) => Err(why.clone()),
            };
            if let Err(why) = sent {
                self.lose_traces(batch.len(), &why);
            }
        }
    }

    fn lose_traces(&self, calls: usize, why: &str) {
        self.metrics.traces_dropped.increment(calls as u64);
        if let Some(left_out) = self.log_pace.admit("traces", "", Instant::now()) {
            tracing::warn!(
                why,
                left_out,
                "traces are lost: check the collector's URL, protocol, certificate and headers"
            );
        }
    }

    /// Each span belongs to the node at which its time was spent.
    fn request(&self, calls: &[TracedCall]) -> ExportTraceServiceRequest {
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        for call in calls {
            call.spans.iter().for_each(|own| by_node.entry(&own.node).or_default().push(span(call, own)));
        }
        let of_node = |(node, spans): (&String, _)| ResourceSpans {
            resource: Some(self.resource(node)),
            scope_spans: vec![ScopeSpans { spans, ..ScopeSpans::default() }],
            ..ResourceSpans::default()
        };
        ExportTraceServiceRequest { resource_spans: by_node.into_iter().map(of_node).collect() }
    }

    fn resource(&self, node: &str) -> Resource {
        let mut attributes = self.traces.settings.attributes.clone();
        if node != self.source.node.as_str() {
            attributes.retain(|key, _| !OF_ONE_NODE.iter().any(|beginning| key.starts_with(beginning)));
        }
        attributes.entry("service.instance.id".to_owned()).or_insert_with(|| node.to_owned());
        Resource { attributes: attributes.iter().map(|(key, value)| text(key, value)).collect(), ..Resource::default() }
    }
}

fn span(call: &TracedCall, own: &trace::Span) -> Span {
    let bytes = |id: u64| if id == 0 { Vec::new() } else { id.to_be_bytes().to_vec() };
    let part = Span {
        trace_id: call.parent.trace_id.to_be_bytes().to_vec(),
        span_id: bytes(span_id(call.id, &own.name)),
        parent_span_id: bytes(span_id(call.id, "call")),
        name: own.name.clone(),
        kind: SpanKind::Internal.into(),
        start_time_unix_nano: (call.arrived_us + own.from_us) * 1000,
        end_time_unix_nano: (call.arrived_us + own.to_us) * 1000,
        ..Span::default()
    };
    if own.name != "call" {
        return part;
    }
    let names = [text("faas.name", &call.action), text("faas.invocation_id", &call.id.to_string())];
    let further = call.attributes.iter().map(|(key, value)| attribute(key, value.clone()));
    Span {
        parent_span_id: bytes(call.parent.span_id),
        name: call.action.clone(),
        kind: SpanKind::Server.into(),
        attributes: names.into_iter().chain(further).collect(),
        status: call.has_failed.then(|| Status { code: StatusCode::Error.into(), ..Status::default() }),
        ..part
    }
}

fn text(key: &str, value: &str) -> KeyValue {
    attribute(key, any_value::Value::StringValue(value.to_owned()))
}

fn attribute(key: &str, value: any_value::Value) -> KeyValue {
    KeyValue { key: key.to_owned(), value: Some(AnyValue { value: Some(value) }), ..KeyValue::default() }
}
