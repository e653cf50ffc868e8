//! The parts of OpenWhisk's API that Embermesh lacks. Their lists are empty, since `wsk list` asks for them, and every
//! other call is refused with the feature's name.

use axum::http::{Method, StatusCode};

use super::error::ApiError;
use super::request::{Answer, Request};
use super::{Shared, action_json, entities};

pub(super) async fn list_triggers(_front: Shared, asked: Request) -> Answer {
    entities::list(&asked, "triggers", &[], action_json::summary)
}

pub(super) async fn list_rules(_front: Shared, asked: Request) -> Answer {
    entities::list(&asked, "rules", &[], action_json::summary)
}

pub(super) async fn trigger(_front: Shared, asked: Request) -> Answer {
    Err(refusal(&asked, "triggers and feeds"))
}

pub(super) async fn rule(_front: Shared, asked: Request) -> Answer {
    Err(refusal(&asked, "rules"))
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
fn refusal(asked: &Request, feature: &'static str) -> ApiError {
    let status = if asked.method() == Method::PUT { StatusCode::BAD_REQUEST } else { StatusCode::NOT_FOUND };
    ApiError::Unsupported { feature, status }
}
