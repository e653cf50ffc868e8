//! `GET /mesh/v1/events`: streams the node's new events as server-sent events.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_http::{Content, Response};
use futures::{Stream, StreamExt, stream};
use http::StatusCode;
use serde::Serialize;
use tokio::sync::broadcast::{Receiver, error::RecvError};
use tokio::time::timeout;

use super::Shared;
use super::request::{Answer, Request, with_body};
use crate::api_types::Event;
use crate::clock::wall_ms;

/// The interval of keep-alive comments, which show both ends and any proxies that the connection is alive.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

pub(super) async fn events(front: Shared, _request: Request) -> Answer {
    let events = follow(front.node.events(), front.node.id().to_string());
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
    Response { body: Content::Stream(pieces.boxed()), ..response }
}

/// Streams the events. Events that a slow reader missed are replaced by one `lagged` event with their count.
fn follow(receiver: Receiver<Arc<Event>>, node_id: String) -> impl Stream<Item = Arc<Event>> {
    stream::unfold((receiver, node_id), |(mut receiver, node_id)| async move {
        let event = match receiver.recv().await {
            Ok(event) => event,
            Err(RecvError::Lagged(lost)) => Arc::new(lagged(&node_id, lost)),
            Err(RecvError::Closed) => return None,
        };
        Some((event, (receiver, node_id)))
    })
}

fn lagged(node_id: &str, lost: u64) -> Event {
    Event {
        at_ms: wall_ms(),
        node_id: node_id.to_owned(),
        kind: "lagged".to_owned(),
        container_id: None,
        action: None,
        peer: None,
        detail: Some(format!("{lost} events were lost: they came faster than they were read")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::sync::broadcast;

    use super::*;

    #[tokio::test]
    async fn a_slow_reader_is_told_how_much_it_missed_and_gets_what_is_left() {
        let (sender, receiver) = broadcast::channel(2);
        for number in 0..5 {
            let kind = format!("event_{number}");
            sender.send(Arc::new(Event { kind, ..lagged("n1", 0) })).unwrap();
        }
        drop(sender);
        let events: Vec<_> = follow(receiver, "n1".to_owned()).collect().await;
        let kinds: Vec<_> = events.iter().map(|event| event.kind.as_str()).collect();
        assert_eq!(kinds, ["lagged", "event_3", "event_4"]);
        assert!(events[0].detail.as_ref().unwrap().starts_with("3 events"), "{events:?}");
    }
}
