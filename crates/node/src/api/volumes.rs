//! `…/volumes`. A deployment makes them. Their files go up or down in parts.

use bytes::Bytes;
use embermesh_proto::v1::TarPart;
use embermesh_proto::v1::volume_request::Step;
use embermesh_types::volume::{MAX_PART_BYTES, MoveRequest, RecoverRequest};
use http::StatusCode;

use super::bundles::intake;
use super::error::ApiError;
use super::request::{Answer, Request, empty, json, with_body};
use super::room::Booking;
use super::{Shared, mesh};
use crate::volumes::VolumeKey;

pub(super) async fn list(front: Shared, request: Request) -> Answer {
    let _turn = front.surveys.turn(request.grant()?).await?;
    json(StatusCode::OK, &front.node.operations.mesh_volumes().list(request.namespace()?).await)
}

pub(super) async fn delete(front: Shared, request: Request) -> Answer {
    front.node.operations.mesh_volumes().delete_volume(&key(&request)?).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

pub(super) async fn move_to(front: Shared, mut request: Request) -> Answer {
    let MoveRequest { to } = mesh::body(&mut request).await?;
    json(
        StatusCode::OK,
        &front.node.operations.mesh_volumes().move_volume(&key(&request)?, to.unwrap_or_default()).await?,
    )
}

pub(super) async fn recover(front: Shared, mut request: Request) -> Answer {
    let RecoverRequest { copy } = mesh::body(&mut request).await?;
    json(StatusCode::OK, &front.node.operations.mesh_volumes().recover_volume(&key(&request)?, copy).await?)
}

pub(super) async fn begin_save(front: Shared, request: Request) -> Answer {
    json(StatusCode::OK, &front.node.operations.mesh_volumes().begin_transfer(&key(&request)?, Step::Save(true)).await?)
}

pub(super) async fn begin_fill(front: Shared, request: Request) -> Answer {
    let of_pieces = request.query().flag("pieces", false)?;
    let force = request.query().flag("force", false)?;
    json(StatusCode::OK, &front.node.operations.mesh_volumes().begin_fill(&key(&request)?, of_pieces, force).await?)
}

pub(super) async fn snapshots(front: Shared, request: Request) -> Answer {
    let _turn = front.surveys.turn(request.grant()?).await?;
    json(StatusCode::OK, &front.node.operations.mesh_volumes().snapshots(&key(&request)?).await?)
}

pub(super) async fn restore(front: Shared, mut request: Request) -> Answer {
    let wanted = mesh::body(&mut request).await?;
    json(StatusCode::OK, &front.node.operations.mesh_volumes().restore_snapshot(&key(&request)?, wanted).await?)
}

pub(super) async fn begin_pull(front: Shared, request: Request) -> Answer {
    json(StatusCode::OK, &front.node.operations.mesh_volumes().begin_transfer(&key(&request)?, Step::Pull(0)).await?)
}

pub(super) async fn add_known(front: Shared, mut request: Request) -> Answer {
    let _turn = front.piece_turns.take(request.namespace()?).await?;
    let step = Step::Known(part(&mut request).await?.into());
    front.node.operations.mesh_volumes().continue_transfer(key(&request)?, request.path("transfer")?, step).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

pub(super) async fn pull_part(front: Shared, request: Request) -> Answer {
    let step = Step::PullPart(request.query().number("part", 0..=u64::MAX)?.unwrap_or(0));
    send_part(&front, &request, step).await
}

pub(super) async fn read_part(front: Shared, request: Request) -> Answer {
    send_part(&front, &request, Step::Read(offset(&request)?)).await
}

pub(super) async fn write_part(front: Shared, mut request: Request) -> Answer {
    let _turn = front.piece_turns.take(request.namespace()?).await?;
    let data = part(&mut request).await?;
    let step = Step::Write(TarPart { offset: offset(&request)?, data });
    front.node.operations.mesh_volumes().continue_transfer(key(&request)?, request.path("transfer")?, step).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

pub(super) async fn fill(front: Shared, request: Request) -> Answer {
    let step = Step::Fill(request.query().flag("check", true)?);
    front.node.operations.mesh_volumes().continue_transfer(key(&request)?, request.path("transfer")?, step).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

async fn send_part(front: &Shared, request: &Request, step: Step) -> Answer {
    let _turn = front.piece_turns.take(request.namespace()?).await?;
    let reply =
        front.node.operations.mesh_volumes().continue_transfer(key(request)?, request.path("transfer")?, step).await?;
    Ok(with_body(StatusCode::OK, "application/octet-stream", reply.data))
}

async fn part(request: &mut Request) -> Result<Bytes, ApiError> {
    request.read_bytes(&intake("the part", MAX_PART_BYTES, "cut smaller parts"), &mut Booking::Needless).await
}

fn key(request: &Request) -> Result<VolumeKey, ApiError> {
    Ok(VolumeKey { namespace: request.namespace()?.to_owned(), id: request.path("id")?.to_owned() })
}

fn offset(request: &Request) -> Result<u64, ApiError> {
    Ok(request.query().number("offset", 0..=u64::MAX)?.unwrap_or(0))
}
