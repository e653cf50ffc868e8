//! `/mesh/v1/limits` and `/mesh/v1/usage`.

use std::collections::BTreeMap;

use embermesh_host::detached::Detached;
use embermesh_types::action::KeyValue;
use embermesh_types::json::Json;
use embermesh_types::tenant_api::{DOMAINS, LimitsBody, LimitsSet, PORTS};
use http::{Method, StatusCode};

use super::request::{Answer, Request, json};
use super::{Shared, mesh};
use crate::actions::registry::entity::NamespaceLimits;
use crate::actions::registry::{Change, LIMITS_ENTRY, check_limit, check_name};
use crate::operate::OperatorError;

pub(super) async fn list(front: Shared, _request: Request) -> Answer {
    let entries = front.node.actions.registry().all::<NamespaceLimits>(|limits| !limits.set.is_empty());
    let all = entries.iter().map(|entry| (&entry.namespace, front.node.operations.limits(&entry.namespace)));
    json(StatusCode::OK, &all.collect::<BTreeMap<_, _>>())
}

pub(super) async fn get(front: Shared, request: Request) -> Answer {
    json(StatusCode::OK, &front.node.operations.limits(request.namespace()?))
}

pub(super) async fn in_use(front: Shared, request: Request) -> Answer {
    check_name("namespace", request.namespace()?)?;
    let _turn = front.surveys.turn(request.grant()?).await?;
    json(StatusCode::OK, &front.node.operations.limits_in_use(request.namespace()?).await)
}

/// A POST changes the limits that it names, and a PUT removes all others. Domains and ports go only by name, since services go
/// offline with them.
pub(super) async fn set(front: Shared, mut request: Request) -> Answer {
    let (LimitsBody { limits }, namespace) = (mesh::body(&mut request).await?, request.namespace()?.to_owned());
    let named = limits.into_iter().map(|(name, value)| KeyValue::new(&name, value.unwrap_or_else(|| Json::of(&()))));
    let mut named: Vec<_> = named.collect();
    named.iter().try_for_each(check_limit)?;
    let mut dropped: Vec<_> =
        named.extract_if(.., |limit| limit.value.get() == "null").map(|limit| limit.key).collect();
    // All limits are one entry, so a change of an outdated one would undo others.
    check_name("namespace", &namespace)?;
    front.node.actions.look_up_at_peers(&namespace, LIMITS_ENTRY).await;
    if request.method() == Method::PUT {
        let present = front.node.operations.limits(&namespace).limits;
        if !present.is_empty() && !request.query().flag("overwrite", true)? {
            return Err(OperatorError::Conflict(format!(
                "namespace `{namespace}` has limits: replace them with overwrite=true"
            ))
            .into());
        }
        dropped.extend(present.into_keys().filter(|name| name != DOMAINS && name != PORTS));
    }
    let changes_domains = named.iter().map(|limit| &limit.key).chain(&dropped).any(|name| name == DOMAINS);
    let served = if changes_domains { front.node.actions.registry().served_hosts() } else { BTreeMap::new() };
    let change = Change::Limits { set: named, dropped };
    Detached::new(async move {
        front.node.actions.put(&namespace, LIMITS_ENTRY, change, None, true).await?;
        let set = front.node.operations.limits(&namespace);
        tracing::info!(namespace, limits = %Json::of(&set.limits), "a namespace's limits were set");
        json(
            StatusCode::OK,
            &LimitsSet { limits: set.limits, warnings: front.node.actions.registry().changed_hosts(served) },
        )
    })
    .await
}

pub(super) async fn usage(front: Shared, request: Request) -> Answer {
    let _turn = front.surveys.turn(request.grant()?).await?;
    let mut usage = front.node.operations.usage(request.query().unix_ms("since")?.unwrap_or(0)).await?;
    let grant = request.grant()?;
    if !grant.administers() {
        usage.keep_only(&grant.namespace);
    }
    json(StatusCode::OK, &usage)
}
