//! Health checks and Prometheus metrics.

use embermesh_core::api_keys::Grant;
use http::{Method, StatusCode};
use serde_json::json;

use super::Shared;
use super::error::ApiError;
use super::request::{Answer, Request, apart_if, empty, json, with_body};

const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Always succeeds, since any response proves liveness.
pub(super) async fn livez(_front: Shared, _request: Request) -> Answer {
    json(StatusCode::OK, &json!({ "live": true }))
}

/// Reports whether this node is ready for requests.
pub(super) async fn readyz(front: Shared, request: Request) -> Answer {
    // A browser's preflight is no check.
    if request.method() == Method::OPTIONS && request.headers().get("origin").is_some() {
        return Ok(empty(StatusCode::OK));
    }
    let not_ready = front.node.operations.not_ready();
    // The reasons may name files and addresses.
    let administers = request.grant().is_ok_and(Grant::administers) && front.state.admits(&request);
    if !not_ready.is_empty() {
        let hidden = || vec!["`embermesh status` tells an administrator why".to_owned()];
        return Err(ApiError::NotReady(if administers { not_ready } else { hidden() }));
    }
    let mut body = json!({ "ready": true, "not_ready": not_ready });
    if let Some(slow) = front.node.containers.engine().slow().filter(|_| administers) {
        body["slow"] = slow.into();
    }
    json(StatusCode::OK, &body)
}

pub(super) async fn metrics(front: Shared, request: Request) -> Answer {
    let grant = request.grant()?;
    let only = (!grant.administers()).then(|| grant.namespace.clone());
    let (operations, context) = (&front.node.operations, front.node.context.clone());
    let ailments = if only.is_none() { operations.ailment_metrics() } else { String::new() };
    let down = operations.down_services.metrics(only.as_deref()).await;
    let text = operations.render_metrics() + &ailments + &down + &operations.usage_metrics(only.as_deref());
    apart_if(true, move || {
        Ok(with_body(StatusCode::OK, PROMETHEUS, text + &context.telemetry().calls().metrics(only.as_deref())))
    })
    .await
}
