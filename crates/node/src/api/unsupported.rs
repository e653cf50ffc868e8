//! The parts of OpenWhisk's API that Embermesh lacks. Their lists are empty, since `wsk list` asks for them, and every
//! other call is refused with the feature's name.

use http::{Method, StatusCode};

use super::error::ApiError;
use super::request::{Answer, Request};
use super::{Shared, action_json, entities};

pub(super) async fn list_triggers(_front: Shared, request: Request) -> Answer {
    entities::list(&request, "triggers", &[], action_json::summary)
}

pub(super) async fn list_rules(_front: Shared, request: Request) -> Answer {
    entities::list(&request, "rules", &[], action_json::summary)
}

pub(super) async fn trigger(_front: Shared, request: Request) -> Answer {
    Err(refusal(&request, "triggers and feeds"))
}

pub(super) async fn rule(_front: Shared, request: Request) -> Answer {
    Err(refusal(&request, "rules"))
}

/// The refusal for a missing action that OpenWhisk's clients call to set up a feed or an API route.
pub(super) fn system_action(namespace: &str, name: &str) -> Option<ApiError> {
    let feature = match (namespace, name.split_once('/')?.0) {
        ("whisk.system", "alarms") => "alarm feeds and triggers",
        ("whisk.system", "apimgmt") => "API gateway routes",
        _ => return None,
    };
    Some(ApiError::Unsupported { feature, status: StatusCode::NOT_FOUND })
}

/// Clients that clean up expect a 404 for an entity that does not exist.
fn refusal(request: &Request, feature: &'static str) -> ApiError {
    let status = if request.method() == Method::PUT { StatusCode::BAD_REQUEST } else { StatusCode::NOT_FOUND };
    ApiError::Unsupported { feature, status }
}
