//! What the mesh keeps of activations: their `records`, and the `replication` of journal entries.

pub(crate) mod records;
pub(crate) mod replication;

use embermesh_store::annotations::Annotations;
use embermesh_store::journal::AcceptedCall;
use embermesh_store::{ActivationRecord, ActivationResponse, ActivationStatus, Journal};
use embermesh_types::name;
use tonic::Status;

use crate::containers::outcome::Outcome;
use crate::context::Context;

/// The record of an accepted call that ends without a run of its action.
pub(crate) fn failure_record(accepted: &AcceptedCall, why: &str, indeterminate: bool, now_ms: u64) -> ActivationRecord {
    let outcome = Outcome::failed(ActivationStatus::InternalError, why);
    let mut annotations = Annotations::default();
    let (owner, name) = name::called(&accepted.namespace, &accepted.name);
    annotations.add("path", format!("{owner}/{name}"));
    if indeterminate {
        annotations.add("indeterminate", true);
    }
    let end_ms = now_ms.max(accepted.accepted_ms);
    ActivationRecord {
        activation_id: accepted.id.to_string(),
        namespace: accepted.namespace.clone(),
        name: name.to_owned(),
        cause: None,
        version: accepted.version.clone(),
        subject: accepted.subject.clone(),
        start_ms: accepted.accepted_ms,
        end_ms,
        duration_ms: end_ms - accepted.accepted_ms,
        publish: false,
        logs: Vec::new(),
        annotations,
        response: ActivationResponse::new(outcome.status, outcome.result),
    }
}

/// Fails unless this node can store copies for peers. `FAILED_PRECONDITION` means that it is draining or leaving.
fn check_takes_copies(journal: &Journal, context: &Context) -> Result<(), Status> {
    if journal.promises_no_more() || context.driver().look(|core| core.draining()) {
        return Err(Status::failed_precondition("the node is draining or leaving"));
    }
    if context.driver().look(|core| core.verdicts().is_sick(context.id())) {
        return Err(Status::unavailable("the node is sick"));
    }
    check_journal(journal)
}

fn check_journal(journal: &Journal) -> Result<(), Status> {
    journal.trouble().map_or(Ok(()), |trouble| Err(Status::unavailable(trouble)))
}
