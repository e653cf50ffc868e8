//! Sends the spans of calls to an OpenTelemetry collector, in batches. A collector that is slow or gone costs only spans.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use embermesh_core::ActivationId;
use embermesh_host::names;
use embermesh_types::trace::{self, TraceParent};
use hyper_util::rt::TokioIo;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue, any_value};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, Status};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Endpoint, Uri};

use super::Telemetry;

/// A batch of so many calls stays below a collector's usual limit of 4 MiB.
const MOST_CALLS: usize = 1024;
const INTERVAL: Duration = Duration::from_millis(250);
const PATIENCE: Duration = Duration::from_secs(2);

pub(crate) struct TracedCall {
    pub(crate) parent: TraceParent,
    pub(crate) id: ActivationId,
    /// With its namespace.
    pub(crate) action: String,
    /// Unix time.
    pub(crate) arrived_us: u64,
    pub(crate) has_failed: bool,
    pub(crate) spans: Vec<trace::Span>,
}

pub(super) type Batch = Mutex<Vec<TracedCall>>;

/// Known before the span has ended, so that an action or a component can name it as its parent.
pub(crate) fn span_id(activation: ActivationId, name: &str) -> u64 {
    let hash = blake3::Hasher::new().update(&activation.0.to_be_bytes()).update(name.as_bytes()).finalize();
    bytes::Buf::get_u64(&mut &hash.as_bytes()[..]).max(1)
}

impl Telemetry {
    pub(crate) fn export(&self, call: TracedCall) {
        let mut batch = self.traces.lock().unwrap_or_else(PoisonError::into_inner);
        if batch.len() < MOST_CALLS { batch.push(call) } else { self.lose_traces(1, "the collector does not keep up") }
    }

    /// Sends a last batch after `stopped`.
    pub(crate) async fn send_traces(&self, endpoint: Endpoint, stopped: impl Future<Output = ()>) {
        let channel = endpoint.connect_timeout(PATIENCE).connect_with_connector_lazy(tower::service_fn(connect));
        let mut client = TraceServiceClient::new(channel);
        let (mut stopped, mut stops) = (std::pin::pin!(stopped), false);
        while !stops {
            stops = tokio::select! {
                () = sleep(INTERVAL) => false,
                () = &mut stopped => true,
            };
            let batch = std::mem::take(&mut *self.traces.lock().unwrap_or_else(PoisonError::into_inner));
            if batch.is_empty() {
                continue;
            }
            match timeout(PATIENCE, client.export(request(&batch))).await {
                Ok(Ok(_)) => {}
                Ok(Err(status)) => self.lose_traces(batch.len(), status.message()),
                Err(_) => self.lose_traces(batch.len(), "the collector does not answer"),
            }
        }
    }

    fn lose_traces(&self, calls: usize, why: &str) {
        self.metrics.traces_dropped.increment(calls as u64);
        if let Some(left_out) = self.log_pace.admit("traces", "", Instant::now()) {
            tracing::warn!(why, left_out, "traces are lost: check that `tracing.endpoint` takes OTLP over gRPC");
        }
    }
}

async fn connect(collector: Uri) -> io::Result<TokioIo<TcpStream>> {
    let (host, port) = (collector.host().unwrap_or_default(), collector.port_u16().unwrap_or(80));
    let stream = names::connect(&format!("{host}:{port}")).await?;
    stream.set_nodelay(true)?;
    Ok(TokioIo::new(stream))
}

/// Each span belongs to the node at which its time was spent.
fn request(calls: &[TracedCall]) -> ExportTraceServiceRequest {
    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    for call in calls {
        call.spans.iter().for_each(|own| by_node.entry(&own.node).or_default().push(span(call, own)));
    }
    let of_node = |(node, spans): (&String, _)| ResourceSpans {
        resource: Some(Resource {
            attributes: vec![text("service.name", "embermesh"), text("service.instance.id", node)],
            ..Resource::default()
        }),
        scope_spans: vec![ScopeSpans { spans, ..ScopeSpans::default() }],
        ..ResourceSpans::default()
    };
    ExportTraceServiceRequest { resource_spans: by_node.into_iter().map(of_node).collect() }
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
    Span {
        parent_span_id: bytes(call.parent.span_id),
        name: call.action.clone(),
        kind: SpanKind::Server.into(),
        attributes: vec![text("faas.name", &call.action), text("faas.invocation_id", &call.id.to_string())],
        status: call.has_failed.then(|| Status { code: StatusCode::Error.into(), ..Status::default() }),
        ..part
    }
}

fn text(key: &str, value: &str) -> KeyValue {
    let value = Some(AnyValue { value: Some(any_value::Value::StringValue(value.to_owned())) });
    KeyValue { key: key.to_owned(), value, ..KeyValue::default() }
}
