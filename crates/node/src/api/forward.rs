//! `…/forward`: gives the caller's connection to a TCP service, or to any port of a service or a member.

use embermesh_http::Response;
use embermesh_types::service::FORWARD_PROTOCOL;

use super::error::{ApiError, bad_request};
use super::request::{Answer, Request};
use super::{Shared, members};
use crate::operate::OperatorError;
use crate::services::Error;

pub(super) async fn forward(front: Shared, request: Request) -> Answer {
    request.check_upgrade(FORWARD_PROTOCOL, "forward")?;
    let namespace = request.namespace()?;
    let name = request.service()?;
    let (action, member) = members::resolve(&front, namespace, &name).await?;
    let service = action.service().filter(|_| action.namespace == namespace);
    let service = service.ok_or_else(|| bad_request(format!("`{name}` is no TCP service of this namespace")))?;
    let given = request.query().number("port", 1..=u16::MAX.into())?.and_then(|port| port.try_into().ok());
    let endpoint = service.forwarded(member, given).map_err(|why| bad_request(format!("`{name}` {why}")))?;
    let opened = Box::pin(front.node.services.connect(&action, endpoint, None)).await.map_err(|error| match error {
        Error::Refused(error) => ApiError::from(error),
        other => OperatorError::Unavailable(other.to_string()).into(),
    })?;
    Ok(Response::upgrade(FORWARD_PROTOCOL, Box::new(|caller| Box::pin(opened.attend(caller)))))
}
