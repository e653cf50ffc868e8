//! A node's events as a stream, for watchers over HTTP and gRPC.

use std::sync::Arc;

use embermesh_host::clock::wall_ms;
use embermesh_types::mesh_api::EventView;
use futures::{Stream, stream};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use crate::context::Context;

pub(super) fn of(context: &Context) -> impl Stream<Item = Arc<EventView>> + use<> {
    follow(context.telemetry().events(), context.id().to_string())
}

/// Streams the events. Events that a slow reader missed are replaced by one `lagged` event with their count.
fn follow(receiver: Receiver<Arc<EventView>>, node_id: String) -> impl Stream<Item = Arc<EventView>> {
    stream::unfold((receiver, node_id), |(mut receiver, node_id)| async move {
        let event = match receiver.recv().await {
            Ok(event) => event,
            Err(RecvError::Lagged(lost)) => Arc::new(lagged(&node_id, lost)),
            Err(RecvError::Closed) => return None,
        };
        Some((event, (receiver, node_id)))
    })
}

fn lagged(node_id: &str, lost: u64) -> EventView {
    EventView {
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

    use futures::StreamExt as _;
    use tokio::sync::broadcast;

    use super::*;

    #[tokio::test]
    async fn a_slow_reader_is_told_how_much_it_missed_and_gets_what_is_left() {
        let (sender, receiver) = broadcast::channel(2);
        for number in 0..5 {
            let kind = format!("event_{number}");
            sender.send(Arc::new(EventView { kind, ..lagged("n1", 0) })).unwrap();
        }
        drop(sender);
        let events: Vec<_> = follow(receiver, "n1".to_owned()).collect().await;
        let kinds: Vec<_> = events.iter().map(|event| event.kind.as_str()).collect();
        assert_eq!(kinds, ["lagged", "event_3", "event_4"]);
        assert!(events[0].detail.as_ref().unwrap().starts_with("3 events"), "{events:?}");
    }
}
