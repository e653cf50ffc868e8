//! What the node notes of a request: its entry in the request log, its counts and its spans.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::cause::ColdCause;
use embermesh_core::output::Served;
use embermesh_core::{ActionSpec, ActivationId, ContainerId};
use embermesh_host::clock::wall_us;
use embermesh_types::calls::Statuses;
use embermesh_types::requests::{Answerer, Awaited, ID_HEADER};
use embermesh_types::text::shortened;
use embermesh_types::trace::{Span, TraceParent};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use tokio::time::Instant;

use super::Error;
use crate::containers::UpSince;
use crate::context::Context;
use crate::invoke::record::tally;
use crate::telemetry::otlp::TracedCall;
use crate::telemetry::request_log::Entry;

const ID: HeaderName = HeaderName::from_static(ID_HEADER);
const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
const MOST_ID_BYTES: usize = 128;
const MOST_METHOD_BYTES: usize = 32;
const MOST_PATH_CHARS: usize = 256;
const CALLER_LEFT: u16 = 499;

/// Dropping it before an answer or a failure reports that the caller has left.
pub(crate) struct Report {
    context: Arc<Context>,
    pub(super) activation: ActivationId,
    pub(super) spec: Arc<ActionSpec>,
    /// Of the container that got the request.
    pub(super) up_since: UpSince,
    id: HeaderValue,
    arrived: Instant,
    /// `None` once it is reported.
    asked: Option<Asked>,
    /// Set if the collector gets its spans.
    trace: Option<TraceParent>,
    placed: Option<Placed>,
}

struct Asked {
    method: Method,
    path: String,
}

/// The slot that a request has got.
struct Placed {
    container: ContainerId,
    served: Served,
    cold: Option<Arc<ColdCause>>,
    waited: Duration,
}

impl Report {
    /// Gives the request an id, unless a balancer or its client has, and its place in a trace.
    pub(super) fn begin(context: &Arc<Context>, spec: Arc<ActionSpec>, head: &mut Parts) -> Self {
        let activation = context.identity().new_activation_id();
        let id = given_id(&head.headers).unwrap_or_else(|| {
            let mut digits = [0; 32];
            hex::encode_to_slice(activation.0.to_be_bytes(), &mut digits).ok();
            let id = HeaderValue::from_bytes(&digits).unwrap_or(HeaderValue::from_static(""));
            head.headers.insert(ID, id.clone());
            id
        });
        let trace = context.telemetry().has_collector().then(|| join_trace(context, activation, &mut head.headers));
        let method = match head.method.as_str().len() {
            ..=MOST_METHOD_BYTES => head.method.clone(),
            _ => Method::from_bytes(b"_OTHER").unwrap_or_default(),
        };
        let asked = Some(Asked { method, path: shortened(head.uri.path(), MOST_PATH_CHARS).to_string() });
        Self {
            context: context.clone(),
            activation,
            spec,
            up_since: UpSince::default(),
            id,
            arrived: Instant::now(),
            asked,
            trace: trace.flatten(),
            placed: None,
        }
    }

    pub(crate) fn id(&self) -> &HeaderValue {
        &self.id
    }

    pub(super) fn place(&mut self, container: ContainerId, served: Served, cold: Option<Arc<ColdCause>>) {
        self.placed = Some(Placed { container, served, cold, waited: self.arrived.elapsed() });
    }

    /// The request did not run in its slot.
    pub(super) fn unplace(&mut self) {
        self.placed = None;
    }

    /// The server has given a whole response.
    pub(super) fn answer(&mut self, status: StatusCode) {
        let entry = self.end(status.as_u16(), Answerer::Server, None, true);
        self.log(entry);
    }

    /// The server has begun a response. Returns its entry, in case the rest breaks off.
    pub(super) fn begin_answer(&mut self, status: StatusCode) -> Option<Entry> {
        let entry = self.end(status.as_u16(), Answerer::Server, None, true);
        self.log(entry.clone());
        entry
    }

    pub(super) fn fail(&mut self, error: &Error) {
        // A refusal has a count of its own.
        let is_call = !matches!(error, Error::Refused(_) | Error::VolumeAway { .. });
        let entry = self.end(error.status().as_u16(), Answerer::Mesh, Some(error.to_string()), is_call);
        self.log(entry);
    }

    fn log(&self, entry: Option<Entry>) {
        if let Some(entry) = entry {
            self.context.telemetry().requests().add(entry);
        }
    }

    /// Counts and traces the request, unless it has been reported.
    fn end(&mut self, status: u16, answered_by: Answerer, why: Option<String>, is_call: bool) -> Option<Entry> {
        let Asked { method, path } = self.asked.take()?;
        let service = self.spec.action.clone();
        let telemetry = self.context.telemetry();
        let took = self.arrived.elapsed();
        let placed = self.placed.take();
        if is_call {
            telemetry.metrics().invoke_seconds.record(took);
        }
        if let Some(placed) = &placed {
            telemetry.metrics().served(placed.served);
            telemetry.metrics().wait_seconds.record(placed.waited);
        }
        telemetry.calls().count(service.namespace(), service.name(), |calls| {
            calls.add_statuses(Statuses { answered_by, class: status / 100, requests: 1 });
            if is_call {
                let cold = placed.as_ref().and_then(|placed| placed.cold.as_deref());
                tally(calls, took, status >= 500, placed.as_ref().map(|placed| placed.served), cold);
            }
        });
        let took_us = took.as_micros() as u64;
        let entry = Entry {
            service,
            id: self.id.clone(),
            time_us: wall_us().saturating_sub(took_us),
            method,
            path,
            status,
            answered_by,
            why,
            waited_us: placed.as_ref().map_or(took_us, |placed| placed.waited.as_micros() as u64),
            waited_for: placed.as_ref().map(|placed| self.awaited(placed)),
            took_us,
            container: placed.map(|placed| placed.container),
        };
        if let Some(parent) = self.trace {
            telemetry.export(self.traced(parent, &entry));
        }
        Some(entry)
    }

    fn awaited(&self, placed: &Placed) -> Awaited {
        let arrived = Some(self.arrived);
        match self.up_since {
            UpSince { start, .. } if start > arrived => Awaited::Start,
            UpSince { resume, .. } if resume > arrived => Awaited::Resume,
            // Without the owner's word, only the first request after a start or resume is known.
            UpSince { start: None, .. } if placed.cold.is_some() || placed.served == Served::Cold => Awaited::Start,
            UpSince { start: None, .. } if placed.served == Served::Resumed => Awaited::Resume,
            _ => Awaited::Slot,
        }
    }

    fn traced(&self, parent: TraceParent, entry: &Entry) -> TracedCall {
        let span =
            |name: &str, node: &str, from_us, to_us| Span { name: name.into(), node: node.into(), from_us, to_us };
        let origin = self.context.id().as_str();
        let mut spans = vec![span("call", origin, 0, entry.took_us), span("queue", origin, 0, entry.waited_us)];
        spans.extend(entry.container.iter().map(|it| span("run", it.owner.as_str(), entry.waited_us, entry.took_us)));
        let texts = [
            ("http.request.method", Some(entry.method.as_str())),
            ("url.path", Some(entry.path.as_str())),
            ("embermesh.request_id", entry.id.to_str().ok()),
            ("embermesh.answered_by", Some(entry.answered_by.name())),
            ("embermesh.waited_for", entry.waited_for.map(Awaited::name)),
        ];
        let texts = texts.into_iter().filter_map(|(key, text)| Some((key, Value::StringValue(text?.to_owned()))));
        TracedCall {
            parent,
            id: self.activation,
            action: entry.service.to_string(),
            arrived_us: entry.time_us,
            has_failed: entry.status >= 500,
            spans,
            attributes: texts.chain([("http.response.status_code", Value::IntValue(entry.status.into()))]).collect(),
        }
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        if self.asked.is_some() {
            let why = "the caller left before a response began".to_owned();
            let entry = self.end(CALLER_LEFT, Answerer::Nobody, Some(why), false);
            self.log(entry);
        }
    }
}

/// A copy, since the header shares the buffer of its connection.
fn given_id(headers: &HeaderMap) -> Option<HeaderValue> {
    let id = headers.get(ID)?.as_bytes();
    let is_plain = (1..=MOST_ID_BYTES).contains(&id.len()) && id.iter().all(u8::is_ascii_graphic);
    HeaderValue::from_bytes(id).ok().filter(|_| is_plain)
}

/// Returns the request's parent if its spans are exported, and then names the span of its run to the server.
fn join_trace(context: &Context, id: ActivationId, headers: &mut HeaderMap) -> Option<TraceParent> {
    let telemetry = context.telemetry();
    let given = headers.get(TRACEPARENT).and_then(|header| TraceParent::parse(header.to_str().ok()?));
    let parent = given.or_else(|| telemetry.sample(id)).filter(|parent| telemetry.exports(*parent))?;
    headers.insert(TRACEPARENT, HeaderValue::try_from(telemetry.parent_within(id, parent).to_string()).ok()?);
    Some(parent)
}
