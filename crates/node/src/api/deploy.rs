//! `…/deploy`, `…/history`, `…/rollback` and `…/restart`.

use std::sync::Arc;

use embermesh_host::blocking::aside;
use embermesh_types::deploy_api::{History, Rollback};
use http::StatusCode;

use super::error::{ApiError, bad_request};
use super::request::{Answer, Request, json};
use super::{Shared, actions, deploy_stacks, deploy_volumes, entities, mesh};
use crate::actions::registry::entity::Action;
use crate::actions::registry::{ActionChange, Draft, RegistryError};
use crate::operate::Trial;

pub(super) async fn deploy(front: Shared, mut request: Request) -> Answer {
    let (mut change, code, turn) = actions::upload(&front, &mut request).await?;
    change.supersedes = request.query().text("supersedes")?.map(|revision| revision.to_string());
    let force = request.query().flag("force", false)?;
    entities::authorize_action(&front, &request, &mut change)?;
    let (namespace, name) = (request.namespace()?.to_owned(), request.entity_name()?);
    let (names, actions) = ((&*namespace, &*name), &front.node.actions);
    actions.look_up_at_peers(&namespace, &name).await;
    Box::pin(deploy_stacks::prepare(&front, names, &mut change)).await?;
    let secret = change.stack().map(|stack| stack.secret.clone());
    let deployed = async {
        let draft = actions.draft(&namespace, &name, change, code).await?;
        drop(turn);
        Box::pin(deploy_volumes::deploy(front.clone(), request, draft, force)).await
    };
    let deployed = deployed.await;
    if let Some(own) = secret {
        actions.delete_unused_secrets(names, own.as_slice()).await;
    }
    let mut deployed = deployed?;
    deployed.warnings.extend(front.node.services.open_ports_for(deployed.published.keys()));
    json(StatusCode::OK, &deployed)
}

/// The list of revisions, or with `version` that one as an action.
pub(super) async fn history(front: Shared, request: Request) -> Answer {
    let newest = newest(&front, &request).await?;
    if let Some(wanted) = request.query().text("version")? {
        return actions::show_stored(
            &front,
            revision(&newest, &wanted)?,
            request.query().flag("code", true)?,
            actions::Notes::default(),
        )
        .await;
    }
    aside(|| {
        let all: Vec<_> = newest.revisions().collect();
        let revisions =
            all.iter().enumerate().map(|(at, revision)| revision.view(all.get(at + 1).map(Arc::as_ref))).collect();
        json(StatusCode::OK, &History { revisions })
    })
}

pub(super) async fn rollback(front: Shared, mut request: Request) -> Answer {
    let Rollback { to, force } = mesh::body(&mut request).await?;
    let newest = newest(&front, &request).await?;
    let draft = draft_of(&front, &request, revision(&newest, &to)?).await?;
    if !force && !draft.is_unchanged() {
        front.node.operations.check_drops_no_data(&[newest]).await?;
    }
    let trial = if force { Trial::Skipped } else { Trial::Start };
    json(StatusCode::OK, &front.node.operations.deploy(draft, trial, force).await?)
}

pub(super) async fn restart(front: Shared, request: Request) -> Answer {
    let newest = newest(&front, &request).await?;
    if !newest.kind.has_containers() {
        let why = format!("`{}` has no containers of its own: restart the actions that it calls", newest.name);
        return Err(bad_request(why));
    }
    let force = request.query().flag("force", false)?;
    if !force {
        front.node.operations.check_drops_no_data(std::slice::from_ref(&newest)).await?;
    }
    let draft = draft_of(&front, &request, newest).await?;
    json(StatusCode::OK, &front.node.operations.restart(draft, force).await?)
}

/// The next revision, with the code and settings of an earlier one.
async fn draft_of(front: &Shared, request: &Request, earlier: Arc<Action>) -> Result<Draft, ApiError> {
    if earlier.code().is_some() && front.node.actions.code_file(&earlier).await.is_none() {
        return Err(ApiError::CodeUnavailable { namespace: earlier.namespace.clone(), name: earlier.name.clone() });
    }
    let mut change = ActionChange { kind: Some(earlier.kind), restores: Some(earlier.clone()), ..Default::default() };
    entities::authorize_action(front, request, &mut change)?;
    Ok(front.node.actions.draft(&earlier.namespace, &earlier.name, change, None).await?)
}

/// Asks the peers, because a rollback from an outdated revision would not hold.
async fn newest(front: &Shared, request: &Request) -> Result<Arc<Action>, ApiError> {
    let (namespace, name) = (request.namespace()?, request.entity_name()?);
    front.node.actions.look_up_at_peers(namespace, &name).await;
    Ok(front.node.actions.registry().get_as(namespace, &name)?)
}

fn revision(newest: &Arc<Action>, wanted: &str) -> Result<Arc<Action>, RegistryError> {
    let found =
        aside(|| newest.revisions().find(|entry| entry.version == wanted || entry.revision.to_string() == wanted));
    found.ok_or_else(|| RegistryError::NoRevision { name: newest.name.clone(), wanted: wanted.to_owned() })
}
