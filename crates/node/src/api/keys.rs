//! `/mesh/v1/keys`, and `/ca.pem` for the clients that use the keys.

use std::collections::BTreeSet;
use std::sync::Arc;

use embermesh_core::api_keys::{ApiKeys, Grant, KeyError, Right};
use embermesh_host::detached::Detached;
use http::StatusCode;

use super::Shared;
use super::error::{ApiError, bad_request};
use super::request::{Answer, Request, json, real_namespace, with_body};
use super::trust::{read, secured};
use crate::actions::registry::check_name;
use crate::operate::OperatorError;
use crate::security::api_keys::views::{CreatedKey, KeyList, KeyRequest, KeyView, RevokedKey};
use crate::security::api_keys::{KeyKind, PlainKey};
use crate::security::trust::{Trust, Unconfirmed};

const MAX_COMMENT_BYTES: usize = 100;
/// Of the names of a visitor's services together. Members exchange all keys in one message.
const MAX_VISIT_BYTES: usize = 256;

pub(super) async fn list(front: Shared, _request: Request) -> Answer {
    let mut keys: Vec<_> = secured(&front)?.api_keys().iter().map(|(id, key)| KeyView::of(id, key)).collect();
    keys.sort_by_key(|key| key.created_at_ms);
    json(StatusCode::OK, &KeyList { keys })
}

pub(super) async fn create(front: Shared, request: Request) -> Answer {
    let (trust, creator) = (secured(&front)?, request.caller()?.clone());
    let KeyRequest { namespace, rights, visit, comment } = read(request).await?;
    check_name("namespace", &namespace)?;
    if comment.len() > MAX_COMMENT_BYTES {
        let why = format!("the comment has {} bytes: shorten it to {MAX_COMMENT_BYTES}", comment.len());
        return Err(bad_request(why));
    }
    let grant = grant_of(real_namespace(&namespace, &creator.grant.namespace), rights, &visit)?;
    let plain = PlainKey::random().map_err(|error| OperatorError::Unavailable(error.to_string()))?;
    let (id, key) = (
        plain.id.clone(),
        plain.hashed(grant, comment, front.node.context.id().as_str(), front.node.context.wall_ms()),
    );
    let view = KeyView::of(&id, &key);
    let ca_pin = front.node.context.config().listen.tls_cert.is_none().then(|| trust.ca_pin().to_string());
    // The body may have come slowly. A key that was revoked meanwhile must not leave a successor.
    let add = move |keys: &mut ApiKeys| match creator.kind {
        KeyKind::User(own) if keys.get(&own.to_string()).is_none() => Err(KeyError::Unknown(own.to_string())),
        _ => keys.add(id, key),
    };
    let unconfirmed = change(trust, add).await?;
    tracing::info!(id = view.id, namespace = view.namespace, rights = ?view.rights, by = ?creator.kind, "an API key was created");
    json(StatusCode::OK, &CreatedKey { view, key: plain.text(), ca_pin, unconfirmed })
}

pub(super) async fn revoke(front: Shared, request: Request) -> Answer {
    let (id, by) = (request.path("id")?.to_owned(), request.caller()?.kind);
    let revoked = id.clone();
    let unconfirmed = change(secured(&front)?, move |keys| keys.revoke(&revoked)).await?;
    tracing::info!(id, ?by, "an API key was revoked");
    json(StatusCode::OK, &RevokedKey { id, unconfirmed })
}

pub(super) async fn ca(front: Shared, _request: Request) -> Answer {
    Ok(with_body(StatusCode::OK, "application/x-pem-file", secured(&front)?.ca_pem()))
}

fn grant_of(namespace: &str, rights: BTreeSet<Right>, visit: &[String]) -> Result<Grant, ApiError> {
    if visit.is_empty() {
        return Ok(Grant::new(namespace, rights));
    }
    if !rights.is_empty() {
        return Err(bad_request("a key with `visit` has no rights: leave `rights` empty"));
    }
    if visit.join(",").len() > MAX_VISIT_BYTES {
        let why = format!("the names of the services have over {MAX_VISIT_BYTES} bytes: make several keys");
        return Err(bad_request(why));
    }
    for part in visit.iter().flat_map(|name| name.splitn(2, '/')) {
        check_name("service", part)?;
    }
    Ok(Grant::of_visitor(namespace, visit))
}

/// Detached, so that the peers get the change even if the client hangs up.
async fn change(
    trust: Arc<Trust>,
    change: impl FnOnce(&mut ApiKeys) -> Result<(), KeyError> + Send + 'static,
) -> Result<Unconfirmed, ApiError> {
    match Detached::new(async move { trust.change_api_keys(change).await }).await? {
        (Ok(()), unconfirmed) => Ok(unconfirmed),
        (Err(error @ KeyError::Unknown(_)), _) => Err(OperatorError::NotFound(error.to_string()).into()),
        (Err(error), _) => Err(OperatorError::Conflict(error.to_string()).into()),
    }
}
