//! Commands for one node: for this one under `/mesh/v1`, and for any member under `/mesh/v1/nodes/{node}`.

use std::net::SocketAddr;

use embermesh_types::image;
use embermesh_types::mesh_api::{Addresses, LeaveRequest};
use http::StatusCode;

use super::Shared;
use super::error::ApiError;
use super::mesh::{body, nothing};
use super::request::{Answer, Request, empty, json};
use crate::operate::remote::{Member, forget_everywhere};
use crate::peers::predecessor;

/// The member that the path names, else this node.
pub(super) fn member<'a>(front: &'a Shared, request: &Request) -> Result<Member<'a>, ApiError> {
    let name = request.optional_path("node")?.unwrap_or(front.node.context.id().as_str());
    Ok(Member::find(&front.node.operations, name)?)
}

pub(super) async fn status(front: Shared, request: Request) -> Answer {
    json(StatusCode::OK, &member(&front, &request)?.status().await?)
}

pub(super) async fn drain(front: Shared, mut request: Request) -> Answer {
    let options = body(&mut request).await?;
    let outcome = member(&front, &request)?.drain(options).await?;
    json(if outcome.drained { StatusCode::OK } else { StatusCode::CONFLICT }, &outcome)
}

pub(super) async fn undrain(front: Shared, mut request: Request) -> Answer {
    nothing(&mut request).await?;
    member(&front, &request)?.undrain().await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

pub(super) async fn leave(front: Shared, mut request: Request) -> Answer {
    let LeaveRequest { force } = body(&mut request).await?;
    member(&front, &request)?.leave(force).await?;
    Ok(empty(StatusCode::ACCEPTED))
}

pub(super) async fn forget(front: Shared, mut request: Request) -> Answer {
    nothing(&mut request).await?;
    json(StatusCode::OK, &forget_everywhere(&front.node.operations, request.path("node")?).await?)
}

pub(super) async fn links(front: Shared, _request: Request) -> Answer {
    json(StatusCode::OK, &front.node.membership.check_links().await)
}

pub(super) async fn host(front: Shared, _request: Request) -> Answer {
    json(StatusCode::OK, &front.node.operations.own_view().await)
}

pub(super) async fn settings(front: Shared, _request: Request) -> Answer {
    json(StatusCode::OK, &front.node.operations.disagreements().await)
}

pub(super) async fn addresses(front: Shared, _request: Request) -> Answer {
    let mut addresses = Addresses::default();
    for member in front.node.operations.members().members {
        let (Ok(mut api), Ok(mesh)) = (member.api_addr.parse::<SocketAddr>(), member.mesh_addr.parse::<SocketAddr>())
        else {
            continue;
        };
        if api.ip().is_unspecified() {
            api.set_ip(mesh.ip());
        }
        if member.node_id == front.node.context.id().as_str() {
            addresses.own = api.to_string();
        } else if member.state == "live" && (mesh.ip().is_loopback() || !api.ip().is_loopback()) {
            addresses.others.push(api.to_string());
        }
    }
    json(StatusCode::OK, &addresses)
}

pub(super) async fn image_support(front: Shared, _request: Request) -> Answer {
    let mut support = image::Support::default();
    for member in front.node.operations.members().members.iter().filter(|member| member.state == "live") {
        if member.labels.iter().any(|label| label == "engine=docker") {
            support.archs.extend(member.labels.iter().filter_map(|it| it.strip_prefix("arch=")).map(str::to_owned));
        }
    }
    json(StatusCode::OK, &predecessor::image_support(support))
}
