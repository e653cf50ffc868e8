//! `…/volumes`: list and delete. A deployment makes them.

use http::StatusCode;

use super::Shared;
use super::request::{Answer, Request, empty, json};

pub(super) async fn list(front: Shared, request: Request) -> Answer {
    let _turn = front.surveys.turn(request.grant()?).await?;
    json(StatusCode::OK, &front.node.operations.volumes(request.namespace()?).await)
}

pub(super) async fn delete(front: Shared, request: Request) -> Answer {
    front.node.operations.delete_volume(request.namespace()?, request.path("id")?).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}
