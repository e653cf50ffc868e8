//! OpenWhisk's API gateway, which Embermesh lacks. Its list of routes is empty, and every other call is refused by name.

use embermesh_types::name::SYSTEM;
use http::StatusCode;
use serde_json::json;

use super::error::ApiError;
use super::request::{Answer, json};

/// The refusal for a missing action that OpenWhisk's clients call to manage API routes.
pub(super) fn system_action(namespace: &str, name: &str) -> Option<ApiError> {
    (namespace == SYSTEM && name.starts_with("apimgmt/")).then_some(ApiError::NoGateway)
}

/// The answer of such a web action.
pub(super) fn gateway(path: &str) -> Answer {
    if path.contains("/apimgmt/getApi") { json(StatusCode::OK, &json!({"apis": []})) } else { Err(ApiError::NoGateway) }
}
