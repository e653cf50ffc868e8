//! `/mesh/v1/faults`: fault injection, for agents started with `--enable-fault-injection`.

use embermesh_types::fault_api::FaultsRequest;
use http::StatusCode;

use super::Shared;
use super::body::{self, Intake};
use super::request::{Answer, Request, empty, json, with_body};

const MAX_BODY_BYTES: u64 = 1 << 20;

pub(super) async fn shown(front: Shared, _request: Request) -> Answer {
    json(StatusCode::OK, &front.node.operations.injected_faults()?)
}

/// Changes what the request names and leaves the rest as it is.
pub(super) async fn change(front: Shared, mut request: Request) -> Answer {
    let intake = Intake::new("the request", MAX_BODY_BYTES, "send only the documented fields");
    let bytes = request.read(&intake).await?;
    let request: FaultsRequest = body::parse("the request", &bytes)?;
    front.node.operations.change_faults(request)?;
    json(StatusCode::OK, &front.node.operations.injected_faults()?)
}

pub(super) async fn heal(front: Shared, _request: Request) -> Answer {
    front.node.operations.heal_faults()?;
    Ok(empty(StatusCode::NO_CONTENT))
}

pub(super) async fn history(front: Shared, request: Request) -> Answer {
    let offset = request.query().number("offset", 0..=u64::MAX / 2)?.unwrap_or(0);
    Ok(with_body(StatusCode::OK, "application/jsonl", front.node.operations.history_from(offset).await?))
}
