//! `GET /mesh/v1/overview`. All viewers of one scope share a survey of the mesh, and each gets a page of its functions.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::api_keys::Right;
use embermesh_types::overview::{Function, Overview, SORTS, Scope};
use http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::Shared;
use super::error::{ApiError, bad_request};
use super::request::{Answer, Request, apart_if, json, real_namespace};
use crate::telemetry::call_book::MOST_MINUTES;

/// Further scopes are surveyed for each request.
const MOST_KEPT: usize = 64;

#[derive(Default)]
pub(super) struct Overviews(Mutex<BTreeMap<Scope, Arc<OnceCell<Arc<Survey>>>>>);

struct Survey {
    functions: Vec<Function>,
    rest: Overview,
    good_until: Instant,
}

pub(super) async fn overview(front: Shared, request: Request) -> Answer {
    let (query, administers, scope) = (request.query(), request.grant()?.administers(), scope(&request)?);
    let (page, filter) = (query.page()?, query.text("filter")?.unwrap_or_default().trim().to_lowercase());
    let sort = query.text("sort")?.unwrap_or(SORTS[0].into()).into_owned();
    if !SORTS.contains(&sort.as_str()) {
        return Err(bad_request(format!("`sort` is `{sort}`: use one of {}", SORTS.join(", "))));
    }
    let kept = front.overviews.of(&scope);
    let survey = async {
        let _turn = front.surveys.turn(request.grant()?).await?;
        let mut rest = front.node.operations.overview(scope).await.ok_or(ApiError::Vanished)?;
        let good_until = Instant::now() + Duration::from_millis(rest.refresh_ms);
        Ok::<_, ApiError>(Arc::new(Survey { functions: std::mem::take(&mut rest.functions), rest, good_until }))
    };
    let survey = kept.get_or_try_init(|| survey).await?.clone();
    let answer = move || {
        let matches =
            |f: &&Function| filter.is_empty() || format!("{}/{}", f.namespace, f.name).to_lowercase().contains(&filter);
        let mut chosen: Vec<_> = survey.functions.iter().filter(matches).collect();
        chosen.sort_by_cached_key(|function| Reverse(function.load.figure(&sort)));
        let mut shown = Overview { administers, function_count: chosen.len() as u64, ..survey.rest.clone() };
        shown.functions.extend(chosen.into_iter().skip(page.skip).take(page.limit).cloned());
        if !administers {
            (shown.nodes, shown.containers, shown.leases, shown.intents, shown.events) = Default::default();
        }
        json(StatusCode::OK, &shown)
    };
    apart_if(true, answer).await
}

fn scope(request: &Request) -> Result<Scope, ApiError> {
    let (query, grant) = (request.query(), request.grant()?);
    let text = |name| Ok::<_, ApiError>(query.text(name)?.unwrap_or_default().into_owned());
    let namespace = match text("namespace")?.as_str() {
        "" if !grant.administers() => grant.namespace.clone(),
        named => real_namespace(named, &grant.namespace).to_owned(),
    };
    grant.check_namespace(&namespace)?;
    let node = text("node")?;
    if !node.is_empty() {
        grant.check_right(Right::Administer)?;
    }
    Ok(Scope {
        namespace,
        action: text("action")?,
        node,
        minutes: query.number("minutes", 1..=MOST_MINUTES)?.unwrap_or(2),
    })
}

impl Overviews {
    fn of(&self, scope: &Scope) -> Arc<OnceCell<Arc<Survey>>> {
        let mut all = self.0.lock();
        all.retain(|_, kept| {
            kept.get().map_or(Arc::strong_count(kept) > 1, |survey| Instant::now() < survey.good_until)
        });
        if all.len() >= MOST_KEPT {
            return all.get(scope).cloned().unwrap_or_default();
        }
        all.entry(scope.clone()).or_default().clone()
    }
}
