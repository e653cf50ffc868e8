//! `…/bundles` and `…/pieces`: large code and images go up and down in pieces.

use std::time::Duration;

use embermesh_host::data_dir::is_full;
use embermesh_store::CodeError;
use embermesh_store::bundles::MAX_MANIFEST_BYTES;
use embermesh_types::bundle::MAX_PIECE_BYTES;
use http::StatusCode;

use super::Shared;
use super::body::Intake;
use super::error::ApiError;
use super::request::{Answer, Request, empty, json_large, with_body};
use super::room::Booking;
use crate::actions::registry::check_name;
use crate::code::bundles::BundleError;
use crate::tenants::shared_room::{SharedRoom, Taken};

const TURNS: u32 = 6;
/// So that one namespace's slow clients can't take all.
const TURNS_OF_NAMESPACE: u32 = 4;
const TURN_WAIT: Duration = Duration::from_secs(60);
/// A client's pieces share its link, so one of them may be silent for a while.
const IDLE: Duration = Duration::from_secs(30);
/// A whole piece needs 56 kbit/s.
const TOTAL: Duration = Duration::from_secs(600);
const JSON_BYTES_PER_PIECE: usize = 100;

/// Bounds the memory of the manifests and pieces that clients are sending or waiting for.
pub(super) struct Turns(SharedRoom);

pub(super) async fn announce(front: Shared, mut request: Request) -> Answer {
    check_name("namespace", request.namespace()?)?;
    let _turn = front.piece_turns.take(request.namespace()?).await?;
    let json = request.read(&intake("the manifest", MAX_MANIFEST_BYTES, "cut larger pieces")).await?;
    let upload = front.node.actions.bundles().announce(request.namespace()?, json).await?;
    let about_bytes = upload.missing.len() * JSON_BYTES_PER_PIECE;
    json_large(upload, about_bytes).await
}

pub(super) async fn put_piece(front: Shared, mut request: Request) -> Answer {
    let _turn = front.piece_turns.take(request.namespace()?).await?;
    let content =
        request.read_bytes(&intake("the piece", MAX_PIECE_BYTES, "cut smaller pieces"), &mut Booking::Needless).await?;
    front.node.actions.bundles().put_piece(request.namespace()?, request.path("hash")?, content).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

pub(super) async fn manifest(front: Shared, request: Request) -> Answer {
    let _turn = front.piece_turns.take(request.namespace()?).await?;
    let manifest = front.node.actions.bundles().manifest(request.namespace()?, request.path("hash")?).await;
    let manifest = manifest.map_err(BundleError::from)?;
    let about_bytes = manifest.pieces().count() * JSON_BYTES_PER_PIECE;
    json_large(manifest, about_bytes).await
}

pub(super) async fn piece(front: Shared, request: Request) -> Answer {
    let _turn = front.piece_turns.take(request.namespace()?).await?;
    let content = front.node.actions.bundles().piece(request.namespace()?, request.path("hash")?).await;
    Ok(with_body(StatusCode::OK, "application/octet-stream", content.map_err(BundleError::from)?))
}

pub(super) fn status_of(error: &BundleError) -> StatusCode {
    match error {
        BundleError::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        BundleError::Unannounced | BundleError::Unknown => StatusCode::NOT_FOUND,
        BundleError::Incomplete(_) => StatusCode::FAILED_DEPENDENCY,
        BundleError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        BundleError::Store(CodeError::Io { source, .. }) if !is_full(source) => StatusCode::INTERNAL_SERVER_ERROR,
        BundleError::Store(CodeError::Io { .. } | CodeError::NoRoom(_)) => StatusCode::INSUFFICIENT_STORAGE,
        BundleError::Store(_) => StatusCode::BAD_REQUEST,
    }
}

pub(super) fn intake(what: &'static str, max_bytes: u64, advice: &'static str) -> Intake {
    Intake { idle: IDLE, total: TOTAL, ..Intake::new(what, max_bytes, advice) }
}

impl Turns {
    pub(super) fn new() -> Self {
        Self(SharedRoom::new(TURNS, TURNS_OF_NAMESPACE))
    }

    pub(super) async fn take(&self, namespace: &str) -> Result<Taken, ApiError> {
        self.0.take(namespace, 1, TURN_WAIT).await.ok_or(ApiError::UploadsBusy)
    }
}

impl From<BundleError> for ApiError {
    fn from(error: BundleError) -> Self {
        Self::Action(error.into())
    }
}
