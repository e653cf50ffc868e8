//! `…/secrets`: set, list and delete. No answer has a value.

use embermesh_host::blocking::aside;
use embermesh_host::detached::Detached;
use embermesh_types::deploy_api::{SECRET_MAX_BYTES, Secrets};
use http::StatusCode;
use serde_json::Value;

use super::Shared;
use super::body::Intake;
use super::error::ApiError;
use super::request::{Answer, Request, empty, json};
use crate::actions::registry::Change;
use crate::actions::registry::entity::Secret;

/// JSON escapes a byte in six at most.
const MAX_BODY_BYTES: u64 = 7 * SECRET_MAX_BYTES as u64;

pub(super) async fn list(front: Shared, request: Request) -> Answer {
    aside(|| json(StatusCode::OK, &Secrets { secrets: front.node.actions.registry().secrets(request.namespace()?) }))
}

pub(super) async fn set(front: Shared, mut request: Request) -> Answer {
    let body = request
        .read(&Intake::new("the secret", MAX_BODY_BYTES, "store large data elsewhere, and only its access key here"))
        .await?;
    // The parser's error may quote the value.
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let value =
        body["value"].as_str().filter(|value| (1..=SECRET_MAX_BYTES).contains(&value.len()) && !value.contains('\0'));
    let why = || {
        format!("send {{\"value\": TEXT}} with 1 to {SECRET_MAX_BYTES} bytes and no NUL; encode binary data as base64")
    };
    let value = value.ok_or_else(|| ApiError::BadJson { what: "the secret", why: why() })?.to_owned();
    let change = Change::Secret { value, key: Some(request.caller()?.key_name()) };
    let (namespace, name) = find(&front, &request).await?;
    if !request.query().flag("force", false)? {
        front.node.operations.check_secret_drops_no_data(&namespace, &name).await?;
    }
    super::trust::prepare_for_secret(&front).await?;
    Detached::new(async move {
        front.node.actions.put(&namespace, &Secret::entry_name(&name), change, None, true).await?;
        json(
            StatusCode::OK,
            &aside(|| front.node.actions.registry().secrets(&namespace)).into_iter().find(|view| view.name == name),
        )
    })
    .await
}

pub(super) async fn delete(front: Shared, request: Request) -> Answer {
    let (namespace, name) = find(&front, &request).await?;
    Detached::new(async move { front.node.actions.delete_secret(&namespace, &name).await }).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

/// Returns namespace and name. Asks the peers, because the change of an outdated secret could lose to an earlier value.
async fn find(front: &Shared, request: &Request) -> Result<(String, String), ApiError> {
    let (namespace, name) = (request.namespace()?, request.path("name")?);
    front.node.actions.look_up_at_peers(namespace, &Secret::entry_name(name)).await;
    Ok((namespace.to_owned(), name.to_owned()))
}
