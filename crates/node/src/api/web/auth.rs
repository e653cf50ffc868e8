//! Who may call a web action: the annotation `require-whisk-auth`.

use embermesh_core::api_keys::Right;
use embermesh_http::Headers;
use embermesh_types::annotations::REQUIRE_AUTH;

use super::WebError;
use crate::actions::registry::entity::Action;
use crate::api::access::{KEY_BYTES, challenge, sent_key};
use crate::api::request::{ApiState, Request};
use crate::security::guest::API_KEY;

const SECRET_HEADER: &str = "x-require-whisk-auth";
const SECRET_CHALLENGE: &str = "X-Require-Whisk-Auth realm=\"Embermesh\"";

/// The namespace of the caller's API key, if that key may invoke the actions of `namespace`.
pub(super) fn user(state: &ApiState, request: &Request, namespace: &str) -> Option<String> {
    let grant = &request.caller.as_ref()?.grant;
    let may_invoke = match state.guard {
        Some(_) => grant.check_right(Right::Invoke).and(grant.check_namespace(namespace)).is_ok(),
        // The guest's key is public, so it counts only from callers that may use the REST API anyway.
        None => sent_key(request.headers(), &mut [0; KEY_BYTES]) == Some(API_KEY) && state.admits(request),
    };
    may_invoke.then(|| grant.namespace.clone())
}

/// Whether the credentials look like an API key. One that this node does not know may be valid at another.
pub(super) fn has_api_key(headers: &Headers) -> bool {
    let mut buffer = [0; KEY_BYTES];
    let parts = sent_key(headers, &mut buffer).and_then(|key| key.split_once(':'));
    parts.is_some_and(|(id, secret)| uuid::Uuid::try_parse(id).is_ok() && secret.len() == 64)
}

pub(super) fn is_required(action: &Action) -> bool {
    action.annotation(REQUIRE_AUTH).is_some_and(|required| required.get() != "false")
}

/// Enforces the annotation. `true` requires a valid API key. A string or number is the secret that the caller must
/// send. `null`, an array or an object rejects every caller.
pub(super) fn check(action: &Action, headers: &Headers, user: Option<&str>) -> Result<(), WebError> {
    let Some(required) = action.annotation(REQUIRE_AUTH) else { return Ok(()) };
    let admitted = match required.get() {
        "false" => true,
        "true" => user.is_some(),
        other if other == "null" || other.starts_with(['[', '{']) => false,
        _ => headers.get(SECRET_HEADER).is_some_and(|sent| is_same_secret(sent, &required.to_text())),
    };
    let challenge = || if required.get() == "true" { challenge(headers) } else { SECRET_CHALLENGE };
    if admitted { Ok(()) } else { Err(WebError::Unauthorized { challenge: challenge() }) }
}

/// Compares hashes, which blake3 does in constant time.
fn is_same_secret(sent: &[u8], secret: &str) -> bool {
    blake3::hash(sent) == blake3::hash(secret.as_bytes())
}
