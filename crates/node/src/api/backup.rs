//! `/mesh/v1/backup`: what a whole backup needs beside the entities and the volumes. Only the host's key gets the secrets.

use embermesh_host::detached::Detached;
use embermesh_types::backup::{Extras, LEDGER_PREFIX, RestoredSecret, SavedSecret};
use embermesh_types::deploy_api::SECRET_MAX_BYTES;
use http::StatusCode;

use super::Shared;
use super::body::Intake;
use super::error::ApiError;
use super::request::{Answer, Request, apart_if, empty, json};
use crate::actions::registry::entity::{Collected as _, Secret};
use crate::actions::registry::{Change, LAST_BACKUP, MESH_NAMESPACE, check_name};
use crate::certificates::is_order;
use crate::peers::predecessor::AGE_MARKS;

/// JSON escapes a byte in six at most.
const MAX_BODY_BYTES: u64 = 7 * SECRET_MAX_BYTES as u64;

pub(super) async fn extras(front: Shared, request: Request) -> Answer {
    let searches = request.query().flag("local_data", false)?;
    let local_data = if searches { front.node.operations.local_data().await } else { Vec::new() };
    let list = move || {
        let is_passing = |secret: &Secret| {
            secret.namespace == MESH_NAMESPACE && (secret.shown_name() == LAST_BACKUP || is_order(secret.shown_name()))
        };
        let all = front.node.actions.registry().all::<Secret>(|secret| !is_passing(secret));
        let secrets = all.iter().filter_map(|secret| {
            let value = secret.value.clone()?;
            Some(SavedSecret { namespace: secret.namespace.clone(), name: secret.shown_name().to_owned(), value })
        });
        json(StatusCode::OK, &Extras { secrets: secrets.collect(), age_marks: AGE_MARKS, local_data })
    };
    apart_if(true, list).await
}

pub(super) async fn note_done(front: Shared, _request: Request) -> Answer {
    let change = Change::Secret { value: "done".to_owned(), key: None };
    let name = Secret::entry_name(LAST_BACKUP);
    Detached::new(async move { front.node.actions.put(MESH_NAMESPACE, &name, change, None, true).await }).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

pub(super) async fn restore_secret(front: Shared, mut request: Request) -> Answer {
    let overwrite = request.query().flag("overwrite", false)?;
    let force = request.query().flag("force", false)?;
    let body =
        request.read(&Intake::new("the secret", MAX_BODY_BYTES, "send it as `GET /mesh/v1/backup` has it")).await?;
    // The parser's error may quote the value.
    let bad = || ApiError::BadJson { what: "the secret", why: "send `namespace`, `name` and `value`".to_owned() };
    let saved =
        serde_json::from_slice(&body).ok().filter(|it: &SavedSecret| !it.value.is_empty() && !it.value.contains('\0'));
    let SavedSecret { namespace, name, value } = saved.ok_or_else(bad)?;
    check_name("namespace", &namespace)?;
    let shown_name = name;
    let name = Secret::entry_name(&shown_name);
    front.node.actions.look_up_at_peers(&namespace, &name).await;
    let present = front.node.actions.registry().get(&namespace, &name);
    let present = present.as_ref().and_then(Secret::of).and_then(|secret| secret.value.as_ref());
    let outcome = match present {
        Some(present) if *present == value => RestoredSecret::Unchanged,
        Some(_) if !overwrite => RestoredSecret::Conflict,
        _ => {
            if !force {
                front.node.operations.check_secret_drops_no_data(&namespace, &shown_name).await?;
            }
            // Every backup writes the ledger, which has nothing to hide.
            if namespace != MESH_NAMESPACE || !shown_name.starts_with(LEDGER_PREFIX) {
                super::trust::prepare_for_secret(&front).await?;
            }
            let change = Change::Secret { value, key: Some(request.caller()?.key_name()) };
            Detached::new(async move { front.node.actions.put(&namespace, &name, change, None, true).await }).await?;
            RestoredSecret::Written
        }
    };
    json(StatusCode::OK, &outcome)
}
