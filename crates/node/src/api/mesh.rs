//! `/mesh/v1`: the node's view of the mesh, and operator commands.

use std::time::Duration;

use embermesh_core::output::IntentKind;
use embermesh_host::detached::Detached;
use embermesh_types::mesh_api::{Entities, EntityRef, IntentOutcome, IntentRequest, VetoRequest};
use http::StatusCode;
use serde::de::DeserializeOwned;

use super::Shared;
use super::body::{self, Intake};
use super::error::ApiError;
use super::nodes::member;
use super::request::{Answer, Request, apart_if, empty, json};
use crate::actions::registry::MESH_NAMESPACE;
use crate::actions::registry::entity::Secret;
use crate::peers::known_peers::is_alone;
use crate::peers::predecessor;

const MAX_BODY_BYTES: u64 = 64 << 10;

pub(super) async fn members(front: Shared, _request: Request) -> Answer {
    json(StatusCode::OK, &front.node.operations.members())
}

pub(super) async fn containers(front: Shared, request: Request) -> Answer {
    let all_nodes = request.query().flag("all_nodes", false)?;
    json(StatusCode::OK, &front.node.operations.containers(all_nodes).await)
}

pub(super) async fn leases(front: Shared, _request: Request) -> Answer {
    json(StatusCode::OK, &front.node.operations.leases())
}

pub(super) async fn intents(front: Shared, _request: Request) -> Answer {
    json(StatusCode::OK, &front.node.operations.intents())
}

pub(super) async fn entities(front: Shared, _request: Request) -> Answer {
    let list = move || {
        let digest = front.node.actions.registry().digest();
        let is_confirmed = front.node.membership.peers().all().iter().any(|(_, peer)| peer.exchange.agrees(digest));
        let entities = front.node.actions.registry().in_creation_order().into_iter().map(|entry| EntityRef {
            collection: entry.collection,
            namespace: entry.namespace.clone(),
            name: entry.shown_name().to_owned(),
        });
        let unconfirmed = entities.len() == 0 && !is_confirmed && !is_alone(front.node.context.config());
        let secrets = front.node.actions.registry().all::<Secret>(|secret| secret.namespace != MESH_NAMESPACE).len();
        json(StatusCode::OK, &predecessor::entities(Entities { entities: entities.collect(), unconfirmed, secrets }))
    };
    apart_if(true, list).await
}

pub(super) async fn pause(front: Shared, request: Request) -> Answer {
    open_intent(front, request, IntentKind::Pause).await
}

pub(super) async fn remove(front: Shared, request: Request) -> Answer {
    open_intent(front, request, IntentKind::Remove).await
}

pub(super) async fn veto(front: Shared, mut request: Request) -> Answer {
    let options: VetoRequest = body(&mut request).await?;
    front.node.operations.veto(request.path("id")?, options.hold_ms.map(Duration::from_millis)).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

pub(super) async fn pause_at(front: Shared, mut request: Request) -> Answer {
    nothing(&mut request).await?;
    let outcome = member(&front, &request)?.pause(request.path("id")?).await?;
    json(intent_status(&outcome), &outcome)
}

pub(super) async fn veto_at(front: Shared, mut request: Request) -> Answer {
    nothing(&mut request).await?;
    member(&front, &request)?.veto(request.path("id")?).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

pub(super) async fn release(front: Shared, mut request: Request) -> Answer {
    nothing(&mut request).await?;
    front.node.operations.release(request.path("id")?).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

async fn open_intent(front: Shared, mut request: Request, kind: IntentKind) -> Answer {
    let options: IntentRequest = body(&mut request).await?;
    let (node, id) = (front.node.clone(), request.path("id")?.to_owned());
    let outcome = Detached::new(async move { node.operations.open_intent(&id, kind, options.force).await }).await?;
    json(intent_status(&outcome), &outcome)
}

fn intent_status(outcome: &IntentOutcome) -> StatusCode {
    match outcome.outcome.as_str() {
        "committed" | "retired" => StatusCode::OK,
        _ => StatusCode::CONFLICT,
    }
}

/// Reads the body of a request that takes no fields. An unread body would close the client's connection.
pub(super) async fn nothing(request: &mut Request) -> Result<(), ApiError> {
    #[derive(Default, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Nothing {}
    body::<Nothing>(request).await.map(|_| ())
}

/// Parses the request body. An empty body yields the defaults.
pub(super) async fn body<T: DeserializeOwned + Default>(request: &mut Request) -> Result<T, ApiError> {
    let bytes = request.read(&Intake::new("the request", MAX_BODY_BYTES, "send only the documented fields")).await?;
    if bytes.is_empty() { Ok(T::default()) } else { body::parse("the request", &bytes) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use embermesh_types::mesh_api::DrainRequest;

    #[test]
    fn only_an_intent_that_was_carried_out_is_ok() {
        for (outcome, status) in [("committed", 200), ("retired", 200), ("vetoed", 409), ("cancelled", 409)] {
            let outcome = IntentOutcome {
                intent_id: "n1-7-1-r1".to_owned(),
                container_id: "n1-7-1".to_owned(),
                kind: "remove".to_owned(),
                outcome: outcome.to_owned(),
                reason: String::new(),
                vetoes: Vec::new(),
            };
            assert_eq!(intent_status(&outcome).as_u16(), status);
        }
    }

    #[test]
    fn a_misspelt_field_is_an_error_that_names_it() {
        let error = body::parse::<DrainRequest>("the request", br#"{"dead_line_ms": 5}"#).unwrap_err();
        assert_eq!(error.status(), StatusCode::BAD_REQUEST);
        assert!(error.to_string().contains("dead_line_ms"), "{error}");
    }
}
