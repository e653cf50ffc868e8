//! One trace for one call.

mod standard;

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use embermesh_types::trace::TraceParent;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use opentelemetry_proto::tonic::trace::v1::Span;
use serde_json::json;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

use super::{builtin, create, says, with_front_door};
use crate::services::Site;
use crate::support::{soon, until};

#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<Span>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let scopes = request.into_inner().resource_spans.into_iter().flat_map(|node| node.scope_spans);
        self.0.lock().unwrap().extend(scopes.flat_map(|scope| scope.spans));
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

/// Answers its first batch with `Unavailable`.
#[derive(Clone, Default)]
struct Restarting(Collector, Arc<AtomicBool>);

#[tonic::async_trait]
impl TraceService for Restarting {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        if self.1.swap(true, Relaxed) { self.0.export(request).await } else { Err(Status::unavailable("starting")) }
    }
}

/// Returns its URL.
fn serve(runtime: &tokio::runtime::Runtime, collector: impl TraceService) -> String {
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let server = tonic::transport::Server::builder();
    runtime.spawn(server.serve_with_incoming(TraceServiceServer::new(collector), TcpListenerStream::new(listener)));
    endpoint
}

#[test]
#[ignore = "needs Python"]
fn a_request_to_a_service_has_spans_that_reach_a_collector_which_was_unavailable_at_first() {
    let (runtime, collector) = (tokio::runtime::Runtime::new().unwrap(), Restarting::default());
    let site = Site::start(with_front_door().set("EMBERMESH_TRACING_ENDPOINT", &serve(&runtime, collector.clone())));
    site.deploy("");
    let given = TraceParent { trace_id: 7, span_id: 9, is_sampled: true };
    let about = site.about(2, &format!("/ -H 'traceparent: {given}'"));
    let passed = TraceParent::parse(about["headers"]["traceparent"].as_str().unwrap()).unwrap();
    until("the spans have arrived", || collector.0.0.lock().unwrap().len() == 3);
    let spans = collector.0.0.lock().unwrap();
    let span = |name: &str| spans.iter().find(|span| span.name == name).unwrap();
    assert_eq!(span("guest/web").parent_span_id, given.span_id.to_be_bytes());
    assert_eq!(span("run").span_id, passed.span_id.to_be_bytes());
    assert_eq!(span("queue").end_time_unix_nano, span("run").start_time_unix_nano);
}

#[test]
fn invoke_prints_the_way_of_a_call_across_nodes_without_a_collector() {
    let mesh = with_front_door().start();
    create(&mesh, "hello", builtin("echo"));
    let spans = |at: usize| {
        let said = says(&mesh[at], 0, "invoke hello --trace --result");
        let rows = said.lines().filter(|line| line.contains('█'));
        let mut spans = Vec::from_iter(rows.map(|row| Vec::from_iter(row.split_whitespace().take(2)).join(" ")));
        spans.sort();
        spans
    };
    assert_eq!(spans(2), ["call n2", "init n1", "lease n1", "queue n2", "run n1", "start n1"]);
    assert_eq!(spans(1), ["call n1", "queue n1", "run n1"]);
    assert!(mesh[1].run("hello", &json!({})).annotation("trace").is_null());
}

#[test]
#[ignore = "needs Python and Node.js"]
fn each_action_of_a_sequence_gets_its_run_span_and_a_lost_collector_fails_no_call() {
    let (runtime, collector) = (tokio::runtime::Runtime::new().unwrap(), Collector::default());
    let endpoint = serve(&runtime, collector.clone());
    let mesh = with_front_door()
        .set("EMBERMESH_TRACING_ENDPOINT", &endpoint)
        .each(|mut node| {
            node.env.push(("EMBERMESH_TRACING_SAMPLE", if node.id == "n2" { "1" } else { "0" }.into()));
            node
        })
        .start();
    create(
        &mesh,
        "py",
        json!({"kind": "python:3", "code": "import os\ndef main(a): return {'py': os.getenv('__OW_TRACEPARENT')}"}),
    );
    create(
        &mesh,
        "js",
        json!({"kind": "nodejs:20", "code": "function main(a) { return {...a, js: process.env.__OW_TRACEPARENT} }"}),
    );
    mesh[2].create("both", &json!({"exec": {"kind": "sequence", "components": ["/_/py", "/_/js"]}}));
    let ran = mesh[2].run("both", &json!({}));
    for action in ["py", "js"] {
        let given = TraceParent::parse(ran.text(action)).unwrap();
        let (mut next, mut ancestors) = (given.span_id.to_be_bytes().to_vec(), Vec::new());
        while !next.is_empty() {
            let span = soon("the span arrives", || {
                collector.0.lock().unwrap().iter().find(|span| span.span_id == next).cloned()
            });
            assert_eq!(span.trace_id, given.trace_id.to_be_bytes());
            ancestors.push(span.name);
            next = span.parent_span_id;
        }
        assert_eq!(ancestors, ["run", &format!("guest/{action}"), "run", "guest/both"]);
    }
    assert_eq!(mesh[1].run("both", &json!({})).result, json!({"py": null}), "a later call without a trace");
    drop(runtime);
    mesh[2].run("py", &json!({}));
    until("the loss is counted", || {
        String::from_utf8_lossy(&mesh[2].get("/metrics").body).contains("embermesh_traces_dropped_total 1")
    });
}
