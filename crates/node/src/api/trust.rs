//! `/mesh/v1/trust`: tokens, issuers, ejection, rotation and the backup of a secured mesh.

use std::sync::Arc;

use http::StatusCode;
use serde::de::DeserializeOwned;

use super::Shared;
use super::body::{self, Intake};
use super::error::ApiError;
use super::request::{Answer, Request, json};
use crate::security::trust::views::{Changed, NodeRequest, RotateRequest};
use crate::security::trust::{Trust, TrustError, Unconfirmed};

const MAX_BODY_BYTES: u64 = 4 << 10;

pub(super) async fn view(front: Shared, _request: Request) -> Answer {
    json(StatusCode::OK, &secured(&front)?.view())
}

pub(super) async fn backup(front: Shared, _request: Request) -> Answer {
    json(StatusCode::OK, &secured(&front)?.backup()?)
}

pub(super) async fn create_token(front: Shared, request: Request) -> Answer {
    json(StatusCode::OK, &secured(&front)?.create_token(read(request).await?).await?)
}

pub(super) async fn revoke_token(front: Shared, request: Request) -> Answer {
    let id = request.path("id")?.to_owned();
    secured(&front)?.revoke_token(id).await?;
    changed(Vec::new())
}

pub(super) async fn eject(front: Shared, request: Request) -> Answer {
    let keeps_ca = request.query().flag("keep_ca", false)?;
    let (trust, NodeRequest { node_id }) = (secured(&front)?, read(request).await?);
    if keeps_ca {
        trust.check_ejection_keeps_ca(&node_id)?;
    }
    let before = trust.ca_pin();
    let unconfirmed = trust.eject(node_id).await?;
    let new_ca_pin = Some(trust.ca_pin()).filter(|pin| *pin != before).map(|pin| pin.to_string());
    json(StatusCode::OK, &Changed { unconfirmed, new_ca_pin })
}

pub(super) async fn rotate(front: Shared, request: Request) -> Answer {
    let RotateRequest { certificates } = read(request).await?;
    changed(secured(&front)?.rotate(certificates).await?)
}

pub(super) async fn add_issuer(front: Shared, request: Request) -> Answer {
    let NodeRequest { node_id } = read(request).await?;
    changed(secured(&front)?.add_issuer(node_id).await?)
}

pub(super) async fn seal(front: Shared, _request: Request) -> Answer {
    changed(secured(&front)?.seal().await?)
}

/// To be called before a user's secret is stored.
pub(super) async fn prepare_for_secret(front: &Shared) -> Result<(), TrustError> {
    match front.node.security.trust() {
        Some(trust) => trust.prepare_for_secret().await,
        None => Ok(()),
    }
}

pub(super) fn status_of(error: &TrustError) -> StatusCode {
    match error {
        TrustError::NoMember(_) | TrustError::NoToken(_) => StatusCode::NOT_FOUND,
        TrustError::ReplacesCa(_) => StatusCode::PRECONDITION_FAILED,
        TrustError::UselessToken => StatusCode::BAD_REQUEST,
        TrustError::Disk { .. } | TrustError::ShuttingDown => StatusCode::SERVICE_UNAVAILABLE,
        TrustError::Crypto(_) => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::CONFLICT,
    }
}

pub(super) fn secured(front: &Shared) -> Result<Arc<Trust>, ApiError> {
    front.node.security.trust().cloned().ok_or(TrustError::NotSecured.into())
}

fn changed(unconfirmed: Unconfirmed) -> Answer {
    json(StatusCode::OK, &Changed { unconfirmed, new_ca_pin: None })
}

pub(super) async fn read<T: DeserializeOwned>(mut request: Request) -> Result<T, ApiError> {
    let intake = Intake::new("the request", MAX_BODY_BYTES, "send only the documented fields");
    body::parse("the request", &request.read(&intake).await?)
}
