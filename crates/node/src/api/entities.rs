//! What the routes of actions and packages share.

use std::sync::Arc;

use bytes::Bytes;
use embermesh_types::action::{ActionEntry, KeyValue};
use http::StatusCode;
use serde::Serialize;
use serde_json::json;

use super::Shared;
use super::error::ApiError;
use super::query::with_next_skip;
use super::request::{Answer, Request, json, json_sized};
use crate::actions::ActionError;
use crate::actions::registry::{ActionChange, MAX_METADATA_BYTES, RegistryError};

/// The maximum size of a PUT body excluding code: parameters, annotations and the surrounding JSON.
pub(super) const METADATA_BODY_BYTES: u64 = MAX_METADATA_BYTES as u64 + (1 << 20);

/// One page of `entries`, or with `count=true` their number under the name of the collection.
pub(super) fn list<'a, T: Serialize>(
    request: &Request,
    collection: &str,
    entries: &'a [Arc<ActionEntry>],
    summary: impl Fn(&'a ActionEntry) -> T,
) -> Answer {
    let page = request.query().page()?;
    if request.query().flag("count", false)? {
        return json(StatusCode::OK, &json!({ collection: entries.len() }));
    }
    let summaries: Vec<T> = entries.iter().skip(page.skip).take(page.limit).map(|entry| summary(entry)).collect();
    let next_skip = Some(page.skip.saturating_add(page.limit)).filter(|next| *next < entries.len());
    with_next_skip(json_sized(StatusCode::OK, &summaries, 512 * summaries.len()), next_skip)
}

/// Creates or updates the entity that the path names. Callers detach it: a client that hangs up must not leave half a
/// change.
pub(super) async fn put(
    front: Shared,
    request: Request,
    mut change: ActionChange,
    code: Option<Bytes>,
) -> Result<Arc<ActionEntry>, ApiError> {
    let overwrite = request.query().flag("overwrite", false)?;
    let (namespace, name) = (request.namespace()?, request.entity_name()?);
    authorize(&request, &mut change)?;
    let only_new = request.headers().get("if-none-match") == Some(b"*");
    match front.node.actions.put_action(namespace, &name, change, code, overwrite && !only_new).await {
        Err(ActionError::Registry(RegistryError::Conflict { .. })) if only_new => {
            Err(ApiError::Precondition { header: "If-None-Match", why: "the name is taken" })
        }
        put => Ok(put?),
    }
}

/// Notes the caller's key in a change, and checks that it may use what the change refers to. That comes before the
/// registry, whose errors would tell what another namespace has.
pub(super) fn authorize(request: &Request, change: &mut ActionChange) -> Result<(), ApiError> {
    change.key = Some(request.caller()?.key_name());
    let restored = change.restores.iter().flat_map(|earlier| &earlier.components);
    for reference in change.components.iter().flatten().chain(&change.binding).chain(restored) {
        request.grant()?.check_namespace(&reference.namespace)?;
    }
    Ok(())
}

/// Strips JSON whitespace, so that it does not count against the size limit of parameters and annotations.
pub(super) fn compact(pairs: Vec<KeyValue>) -> Vec<KeyValue> {
    pairs.into_iter().map(|pair| KeyValue { value: pair.value.compact(), ..pair }).collect()
}

/// The annotations that a client sent, without the one that the server derives from the entity.
pub(super) fn user_annotations(mut sent: Vec<KeyValue>, derived: &str) -> Vec<KeyValue> {
    sent.retain(|annotation| annotation.key != derived);
    compact(sent)
}
