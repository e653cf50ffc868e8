//! Sends a request to the next node if it only reads, or certainly had no effect.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use embermesh_node::invoke::invocation::InvokeError;
use embermesh_types::trace::TraceParent;
use hyper::{Method, StatusCode};

use super::{Answer, Client, ClientError, Payload};

#[derive(Debug)]
pub(super) struct Nodes {
    all: Vec<Client>,
    /// The one that answered last.
    current: AtomicUsize,
}

impl Client {
    /// A client that begins with the first of these.
    pub(crate) fn of_any(all: Vec<Client>) -> Option<Self> {
        let first = all.first()?.clone();
        Some(Self { failover: Some(Arc::new(Nodes { all, current: AtomicUsize::new(0) })), ..first })
    }

    /// The client of the node that has answered last.
    pub(crate) fn current(&self) -> &Self {
        self.failover.as_ref().map_or(self, |nodes| &nodes.all[nodes.current.load(Ordering::Relaxed)])
    }
}

impl Nodes {
    /// Tries each node once. If none serves, the first one's failure counts.
    pub(super) async fn send(
        &self,
        trace: Option<TraceParent>,
        method: Method,
        path: &str,
        body: Option<Payload>,
        deadline: Duration,
    ) -> Result<Answer, ClientError> {
        let (mut first, current) = (None, self.current.load(Ordering::Relaxed));
        for at in (current..self.all.len()).chain(0..current) {
            let outcome =
                self.all[at].clone().with_trace(trace).send_once(method.clone(), path, body.clone(), deadline).await;
            if !may_repeat(&method, &outcome) {
                self.current.store(at, Ordering::Relaxed);
                return outcome;
            }
            first.get_or_insert(outcome);
        }
        first.expect("there is at least one node")
    }
}

fn may_repeat(method: &Method, outcome: &Result<Answer, ClientError>) -> bool {
    match outcome {
        Err(ClientError::Connect { .. } | ClientError::Tls { .. }) => true,
        Err(ClientError::Broken { .. } | ClientError::Deadline { .. }) => method == Method::GET,
        // After other answers with this status, such as a proxy's, the call may have run.
        Ok(answer) if answer.status == StatusCode::SERVICE_UNAVAILABLE => {
            matches!(answer.clone().into_error(), ClientError::Api { error, .. } if error == InvokeError::Draining.to_string())
        }
        _ => false,
    }
}
