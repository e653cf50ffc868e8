//! Remembers why the last container of each action did not start, for the calls that fail because of it.

use std::collections::HashMap;

use embermesh_core::NodeId;
use embermesh_store::ActivationStatus;
use parking_lot::Mutex;

use super::outcome::Outcome;
use crate::actions::registry::entity::Action;

/// Actions whose last failure to start is remembered.
const MOST_START_ERRORS: usize = 1000;

pub(crate) struct StartErrors {
    /// By namespace and name.
    by_action: Mutex<HashMap<(String, String), StartError>>,
    node: NodeId,
}

struct StartError {
    message: String,
    logs: Vec<String>,
}

impl StartErrors {
    pub(super) fn new(node: NodeId) -> Self {
        Self { by_action: Mutex::default(), node }
    }

    /// The outcome of an activation whose action's containers do not start, neither here nor at the peers that were `asked`.
    pub(crate) fn outcome(&self, action: &Action, status: ActivationStatus, asked: &[NodeId]) -> Outcome {
        let own = &self.node;
        let peers = asked.iter().map(NodeId::as_str).collect::<Vec<_>>().join(", ");
        let also = if asked.is_empty() { peers } else { format!("; also tried on {peers}: see the log there") };
        match self.by_action.lock().get(&(action.namespace.clone(), action.name.clone())) {
            Some(error) => Outcome {
                start_logs: error.logs.clone(),
                ..Outcome::failed(status, &format!("{} (on node {own}{also})", error.message))
            },
            None => Outcome::failed(
                status,
                &format!("The action's container started neither on node {own} nor on a peer{also}"),
            ),
        }
    }

    pub(super) fn note(&self, namespace: &str, name: &str, message: String, logs: Vec<String>) {
        let mut errors = self.by_action.lock();
        if errors.len() >= MOST_START_ERRORS {
            errors.clear();
        }
        errors.insert((namespace.to_owned(), name.to_owned()), StartError { message, logs });
    }
}
