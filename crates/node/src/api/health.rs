//! Health probes and Prometheus metrics.

use http::StatusCode;
use serde_json::json;

use super::Shared;
use super::error::ApiError;
use super::request::{Answer, Request, json, with_body};

const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Always succeeds, since any response proves liveness.
pub(super) async fn livez(_front: Shared, _request: Request) -> Answer {
    json(StatusCode::OK, &json!({ "live": true }))
}

/// Reports whether this node is ready for requests.
pub(super) async fn readyz(front: Shared, _request: Request) -> Answer {
    let not_ready = front.node.not_ready();
    if !not_ready.is_empty() {
        return Err(ApiError::NotReady(not_ready));
    }
    let mut told = json!({ "ready": true, "not_ready": not_ready });
    if let Some(slow) = front.node.engine().slow() {
        told["slow"] = slow.into();
    }
    json(StatusCode::OK, &told)
}

pub(super) async fn metrics(front: Shared, _request: Request) -> Answer {
    Ok(with_body(StatusCode::OK, PROMETHEUS, front.node.render_metrics()))
}
