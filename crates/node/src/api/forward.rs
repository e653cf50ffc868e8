//! `…/forward`: gives the caller's connection to a TCP service.

use embermesh_http::Response;
use embermesh_types::service::FORWARD_PROTOCOL;

use super::error::{ApiError, bad_request};
use super::request::{Answer, Request};
use super::{Shared, actions};
use crate::operate::OperatorError;
use crate::services::Error;

pub(super) async fn forward(front: Shared, request: Request) -> Answer {
    request.check_upgrade(FORWARD_PROTOCOL, "forward")?;
    let namespace = request.namespace()?;
    let name = request.service()?;
    let action = actions::resolve(&front, namespace, &name).await?.action;
    if action.internal_host().is_none() || action.namespace != namespace {
        return Err(bad_request(format!("`{name}` is no TCP service of this namespace")));
    }
    let opened = Box::pin(front.node.services.connect(&action, None)).await.map_err(|error| match error {
        Error::Refused(error) => ApiError::from(error),
        other => OperatorError::Unavailable(other.to_string()).into(),
    })?;
    Ok(Response::upgrade(FORWARD_PROTOCOL, Box::new(|caller| Box::pin(opened.attend(caller)))))
}
