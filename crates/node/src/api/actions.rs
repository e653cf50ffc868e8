//! `…/actions`: create, update, get, list and delete.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::api_keys::Right;
use embermesh_host::blocking::{LARGE_BYTES, aside};
use embermesh_host::detached::Detached;
use embermesh_types::annotations::{DISPOSABLE, REQUIRE_AUTH};
use embermesh_types::overview::Price;
use http::StatusCode;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::body::Intake;
use super::entities::{self, METADATA_BODY_BYTES};
use super::error::ApiError;
use super::request::{Answer, Request, apart_if, json_sized};
use super::sharing::{Sight, hide_annotations};
use super::{Shared, action_json, unsupported};
use crate::actions::registry::ActionChange;
use crate::actions::registry::entity::{Action, Head};
use crate::actions::target::Target;
use crate::containers::prices;

/// Uploads of at least this size share a concurrency limit.
const LARGE_UPLOAD_BYTES: u64 = 4 << 20;
/// How long a large upload waits for a permit.
const UPLOAD_WAIT: Duration = Duration::from_secs(30);
/// How long the response to a change waits for code to be fetched from other nodes.
const CODE_WAIT: Duration = Duration::from_secs(3);

/// What this node says of an action beside its revision.
#[derive(Default)]
pub(super) struct Notes {
    warnings: Vec<String>,
    price: Option<Price>,
    urls: Vec<String>,
}

pub(super) async fn list(front: Shared, request: Request) -> Answer {
    let mut actions = front.node.actions.registry().collection::<Action>(request.namespace()?);
    if request.grant()?.check_right(Right::Write).is_err() {
        // The annotation may hold the secret of a web action.
        let guarded = actions.iter_mut().filter(|action| action.annotation(REQUIRE_AUTH).is_some());
        aside(|| guarded.for_each(|action| hide_annotations(&mut Arc::make_mut(action).head, &[REQUIRE_AUTH])));
    }
    entities::list(&request, "actions", &actions, action_json::summary)
}

/// An action with the parameters that it inherits, unless `inherit=false`. `…/actions/{package}/` lists a package.
pub(super) async fn get(front: Shared, request: Request) -> Answer {
    let (with_code, inherit) = (request.query().flag("code", true)?, request.query().flag("inherit", true)?);
    let (namespace, name) = (request.namespace()?, request.entity_name()?);
    Sight::of(&front, &request, namespace, &name)?;
    if request.sent_path().ends_with('/')
        && !name.contains('/')
        && front.node.actions.find_action(namespace, &name).await.is_none()
    {
        let package = front.node.actions.resolve_package(namespace, &name).await?;
        let Head { namespace, name, .. } = &package.provider.head;
        let (sight, mut actions) =
            (Sight::of(&front, &request, namespace, name)?, front.node.actions.registry().contents(namespace, name));
        aside(|| actions.iter_mut().for_each(|action| sight.reduce(action)));
        return entities::list(&request, "actions", &actions, action_json::summary);
    }
    let mut target = resolve(&front, namespace, &name).await?;
    // A binding may lead into another namespace.
    let sight = Sight::of(&front, &request, &target.action.namespace, &target.action.name)?;
    sight.reduce(&mut target.action);
    target.package.iter_mut().for_each(|package| sight.reduce_package(&mut package.provider));
    let mut entry = target.action.clone();
    if inherit {
        Arc::make_mut(&mut entry).head.parameters = target.parameters().into_iter().cloned().collect();
    }
    let price =
        request.query().flag("price", false)?.then(|| prices::of(&front.node.context, &entry.namespace, &entry.name));
    let urls = if request.query().flag("urls", false)? { front.node.actions.urls(&entry) } else { Vec::new() };
    let notes = Notes { price: price.flatten(), urls, ..Notes::default() };
    show_stored(&front, entry, with_code && sight == Sight::Whole, notes).await
}

pub(super) async fn show_stored(front: &Shared, entry: Arc<Action>, with_code: bool, notes: Notes) -> Answer {
    if !with_code || entry.code().is_none() {
        return show(entry, None, notes).await;
    }
    match front.node.actions.code(&entry).await {
        Some(code) => show(entry, Some(code), notes).await,
        None => Err(ApiError::CodeUnavailable { namespace: entry.namespace.clone(), name: entry.name.clone() }),
    }
}

/// Reads an action from the body. A large one comes with the permit for its memory.
pub(super) async fn upload(
    front: &Shared,
    request: &mut Request,
) -> Result<(ActionChange, Option<Bytes>, Option<OwnedSemaphorePermit>), ApiError> {
    // A body of unknown length counts as large.
    let large = request.announced_bytes().is_none_or(|bytes| bytes >= LARGE_UPLOAD_BYTES);
    let turn = match large {
        true => {
            timeout(UPLOAD_WAIT, front.uploads.clone().acquire_owned()).await.map_err(|_| ApiError::UploadsBusy)?.ok()
        }
        false => None,
    };
    let body = request.read(&intake(front)).await?;
    let grant = request.caller()?.grant.clone();
    let (change, code) =
        apart_if(body.len() >= LARGE_BYTES, move || action_json::parse(&body, &grant.namespace)).await?;
    Ok((change, code, turn))
}

pub(super) async fn put(front: Shared, mut request: Request) -> Answer {
    let with_code = request.query().flag("code", true)?;
    let (mut change, code, turn) = upload(&front, &mut request).await?;
    change.is_import = !request.query().flag("check", true)?;
    entities::authorize_action(&front, &request, &mut change)?;
    // Hold the permit until the change completes, even if the client disconnects.
    Detached::new(async move {
        let _turn = turn;
        Box::pin(protect_data(&front, &request, &change, &code)).await?;
        let entry = entities::put(front.clone(), request, change.into(), code).await?.typed()?;
        let warnings = front.node.actions.warnings(&entry);
        show_changed(&front, entry, with_code, warnings).await
    })
    .await
}

pub(super) async fn delete(front: Shared, request: Request) -> Answer {
    let with_code = request.query().flag("code", true)?;
    let entry = entities::delete::<Action>(&front, &request).await?;
    if entry.stack().is_some() {
        let secrets = Vec::from_iter(entry.revisions().flat_map(|revision| revision.secret_names()));
        front.node.actions.delete_unused_secrets((&entry.namespace, &entry.name), &secrets).await;
    }
    show_changed(&front, entry, with_code, Vec::new()).await
}

pub(super) async fn resolve(front: &Shared, namespace: &str, name: &str) -> Result<Target, ApiError> {
    let target = front.node.actions.resolve(namespace, name).await;
    target.map_err(|error| unsupported::system_action(namespace, name).unwrap_or_else(|| error.into()))
}

/// Refuses an update of a service that would drop a database, or whose volume can't be kept as a snapshot.
async fn protect_data(
    front: &Shared,
    request: &Request,
    change: &ActionChange,
    code: &Option<Bytes>,
) -> Result<(), ApiError> {
    let namespace = request.namespace()?;
    let name = request.entity_name()?;
    let force = request.query().flag("force", false)?;
    let service =
        front.node.actions.registry().get_as::<Action>(namespace, &name).ok().filter(|it| it.service().is_some());
    // The update itself tells what is wrong with a change.
    if let Some(service) = service
        && request.query().flag("overwrite", false)?
        && let Ok(draft) = front.node.actions.draft(namespace, &name, change.clone(), code.clone()).await
    {
        if !force && !draft.entry.has_flag(DISPOSABLE) {
            front.node.operations.check_drops_no_data(&[service]).await?;
        }
        front.node.operations.prepare_update(&draft, force).await?;
    }
    Ok(())
}

/// The change has already succeeded, so unavailable code is omitted from the response and causes no error.
async fn show_changed(front: &Shared, entry: Arc<Action>, with_code: bool, warnings: Vec<String>) -> Answer {
    let code = if with_code { timeout(CODE_WAIT, front.node.actions.code(&entry)).await.ok().flatten() } else { None };
    show(entry, code, Notes { warnings, ..Notes::default() }).await
}

async fn show(entry: Arc<Action>, code: Option<Bytes>, notes: Notes) -> Answer {
    let about_bytes = code.as_ref().map_or(0, Bytes::len) / 3 * 4 + 1024;
    let write = move || {
        let mut action = action_json::whole(&entry, code.as_deref());
        (action.warnings, action.price, action.urls) = (notes.warnings, notes.price, notes.urls);
        json_sized(StatusCode::OK, &action, about_bytes)
    };
    apart_if(about_bytes >= LARGE_BYTES, write).await
}

fn intake(front: &Shared) -> Intake {
    let code_max_bytes = front.node.context.limits().code_max.bytes();
    let max_bytes = code_max_bytes.saturating_mul(4) / 3 + METADATA_BODY_BYTES;
    Intake::new(
        "the action",
        max_bytes,
        "leave out of its code what it doesn't need at run time. The setting is `limits.code_max`; `embermesh deploy` sends folders over 48 MB in pieces",
    )
}
