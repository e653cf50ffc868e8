//! `GET /mesh/v1/events`: streams the node's new events as server-sent events.

use std::time::Duration;

use bytes::Bytes;
use embermesh_http::{Content, Response};
use futures::{Stream, StreamExt, stream};
use http::StatusCode;
use serde::Serialize;
use tokio::time::timeout;

use super::Shared;
use super::request::{Answer, Request, with_body};

/// The interval of keep-alive comments, which show both ends and any proxies that the connection is alive.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

pub(super) async fn events(front: Shared, request: Request) -> Answer {
    let events = super::nodes::member(&front, &request)?.events().await?;
    // An endless stream would block the server's shutdown.
    let events = events.take_until(front.state.closing().clone().cancelled_owned());
    Ok(event_stream(events))
}

/// A response with each value as one server-sent event.
fn event_stream(values: impl Stream<Item = impl Serialize + 'static> + Send + 'static) -> Response {
    let pieces = stream::unfold(values.boxed(), |mut values| async move {
        let piece = match timeout(KEEP_ALIVE, values.next()).await {
            Ok(value) => format!("data: {}\n\n", serde_json::to_string(&value?).ok()?).into(),
            Err(_) => Bytes::from_static(b":\n\n"),
        };
        Some((piece, values))
    });
    let mut response = with_body(StatusCode::OK, "text/event-stream", "");
    response.headers.append("cache-control", "no-cache");
    // nginx would hold the events back until its buffer is full.
    response.headers.append("x-accel-buffering", "no");
    Response { body: Content::Stream(pieces.boxed()), ..response }
}
