//! `…/forward`: gives the caller's connection to a TCP service.

use embermesh_http::Response;
use embermesh_types::service::FORWARD_PROTOCOL;

use super::error::ApiError;
use super::request::{Answer, Request};
use super::{Shared, actions};
use crate::operate::OperatorError;
use crate::services::Error;

pub(super) async fn forward(front: Shared, request: Request) -> Answer {
    let bad = |why: String| ApiError::from(OperatorError::BadRequest(why));
    if !request.headers().text("upgrade").is_some_and(|protocol| protocol.eq_ignore_ascii_case(FORWARD_PROTOCOL)) {
        return Err(bad(format!(
            "the request lacks `Upgrade: {FORWARD_PROTOCOL}`: use `embermesh forward`, and have a proxy pass that header on, as for WebSockets"
        )));
    }
    let namespace = request.namespace()?;
    let name = request.query().text("service")?.ok_or_else(|| bad("give `service`, a name".to_owned()))?;
    let action = actions::resolve(&front, namespace, &name).await?.action;
    if action.internal_host().is_none() || action.namespace != namespace {
        return Err(bad(format!("`{name}` is no TCP service of this namespace")));
    }
    let opened = Box::pin(front.node.services.connect(&action, None)).await.map_err(|error| match error {
        Error::Refused(error) => ApiError::from(error),
        other => OperatorError::Unavailable(other.to_string()).into(),
    })?;
    Ok(Response::upgrade(FORWARD_PROTOCOL, Box::new(|caller| Box::pin(opened.attend(caller)))))
}
