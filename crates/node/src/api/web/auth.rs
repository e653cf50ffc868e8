//! Who may call a web action: the annotation `require-whisk-auth`.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use embermesh_http::Headers;

use super::WebError;
use crate::guest::{API_KEY, GUEST};
use crate::registry::action::ActionEntry;
use crate::registry::annotations::REQUIRE_AUTH;

const SECRET_HEADER: &str = "x-require-whisk-auth";

/// The namespace of the API key that the caller sent, if the key is valid.
pub(super) fn user(headers: &Headers) -> Option<&'static str> {
    let (scheme, encoded) = headers.text("authorization")?.split_once(' ')?;
    let key = BASE64_STANDARD.decode(encoded.trim()).ok()?;
    (scheme.eq_ignore_ascii_case("basic") && is_same_secret(&key, API_KEY)).then_some(GUEST)
}

/// Enforces the annotation. `true` requires a valid API key. A string or number is the secret that the caller must
/// send. `null`, an array or an object rejects every caller.
pub(super) fn check(action: &ActionEntry, headers: &Headers, user: Option<&str>) -> Result<(), WebError> {
    let Some(required) = action.annotation(REQUIRE_AUTH) else { return Ok(()) };
    let admitted = match required.get() {
        "false" => true,
        "true" => user.is_some(),
        other if other == "null" || other.starts_with(['[', '{']) => false,
        _ => headers.get(SECRET_HEADER).is_some_and(|sent| is_same_secret(sent, &required.to_text())),
    };
    if admitted { Ok(()) } else { Err(WebError::Unauthorized) }
}

/// Compares hashes, which blake3 does in constant time.
fn is_same_secret(sent: &[u8], secret: &str) -> bool {
    blake3::hash(sent) == blake3::hash(secret.as_bytes())
}
