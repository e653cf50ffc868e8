//! `…/activations`: the activation records of all nodes.

use std::sync::Arc;

use embermesh_core::ActivationId;
use embermesh_host::blocking::aside_if_large;
use embermesh_store::{ActivationFilter, ActivationLogs, ActivationRecord};
use http::StatusCode;
use serde_json::json;

use super::error::ApiError;
use super::query::{Query, with_next_skip};
use super::request::{Answer, Request, json, json_large};
use super::{Shared, unanswered};
use crate::activations::records::{Gathered, Listed, Scope, Sought};

const ID_DIGITS: usize = 32;

pub(super) async fn list(front: Shared, request: Request) -> Answer {
    let (scope, query) = (scope(&request)?, request.query());
    let filter = filter(query)?;
    let (answer, silent) = match what(query)? {
        Listing::Count => {
            let count = front.node.records.count_records(scope, &filter).await?;
            (json(StatusCode::OK, &json!({ "activations": count.found })), count.unanswered)
        }
        Listing::Records => {
            let Listed { lines, unanswered, next_skip } = front.node.records.list_whole_records(scope, &filter).await?;
            let records: Vec<_> = lines.into_iter().map(shown).collect();
            let about_bytes = records.iter().map(|record| record.approximate_bytes()).sum();
            (with_next_skip(json_large(records, about_bytes).await, next_skip), unanswered)
        }
        Listing::Summaries { unfinished } => {
            let Listed { mut lines, unanswered, next_skip } =
                front.node.records.list_records(scope, &filter, unfinished).await?;
            lines.iter_mut().for_each(|summary| strip_package(&mut summary.name));
            let about_bytes = 512 * lines.len();
            (with_next_skip(json_large(lines, about_bytes).await, next_skip), unanswered)
        }
    };
    let mut answer = answer?;
    unanswered::add_header(&mut answer.headers, &silent);
    Ok(answer)
}

pub(super) async fn get(front: Shared, request: Request) -> Answer {
    let record = shown(find(&front, request).await?);
    let about_bytes = record.approximate_bytes() + 512;
    json_large(record, about_bytes).await
}

pub(super) async fn logs(front: Shared, request: Request) -> Answer {
    let record = find(&front, request).await?;
    json(StatusCode::OK, &ActivationLogs { logs: &record.logs })
}

pub(super) async fn result(front: Shared, request: Request) -> Answer {
    let record = find(&front, request).await?;
    aside_if_large(record.response.result_bytes(), || json(StatusCode::OK, &record.response))
}

/// Records are kept and filtered by `package/action`. OpenWhisk shows the action alone, and its package in `path`.
pub(super) fn strip_package(name: &mut String) {
    if let Some(slash) = name.find('/') {
        name.drain(..=slash);
    }
}

fn shown(mut record: Arc<ActivationRecord>) -> Arc<ActivationRecord> {
    if record.name.contains('/') {
        strip_package(&mut Arc::make_mut(&mut record).name);
    }
    record
}

async fn find(front: &Shared, request: Request) -> Result<Arc<ActivationRecord>, ApiError> {
    let (scope, id) = (scope(&request)?, activation_id(request.path("id")?)?);
    let Gathered { found, unanswered } = front.node.records.find_record(scope, id).await?;
    match found {
        Sought::Record(record) => Ok(record),
        // An unfinished activation may be another namespace's.
        _ if !request.grant()?.administers() => Err(ApiError::NoRecord { id: id.to_string(), unanswered }),
        Sought::Unfinished { at } => Err(ApiError::NotEnded { id: id.to_string(), at }),
        Sought::Unknown => Err(ApiError::NoActivation { id: id.to_string(), unanswered }),
    }
}

pub(super) fn activation_id(text: &str) -> Result<ActivationId, ApiError> {
    let digits = text.len() == ID_DIGITS && text.bytes().all(|b| b.is_ascii_hexdigit());
    let number = digits.then(|| u128::from_str_radix(text, 16).ok()).flatten();
    number.map(ActivationId).ok_or_else(|| ApiError::BadActivationId { id: text.chars().take(100).collect() })
}

/// `all_nodes=false` restricts the query to this node's records.
fn scope(request: &Request) -> Result<Scope<'_>, ApiError> {
    Ok(Scope { namespace: request.namespace()?, all_nodes: request.query().flag("all_nodes", true)? })
}

#[derive(Debug, PartialEq, Eq)]
enum Listing {
    /// `unfinished` includes activations that have not ended.
    Summaries {
        unfinished: bool,
    },
    Records,
    Count,
}

fn what(query: Query<'_>) -> Result<Listing, ApiError> {
    let asked = |name| Ok::<_, ApiError>(query.flag(name, false)?.then_some(name));
    let wanted = [asked("count")?, asked("docs")?, asked("unfinished")?];
    match wanted.into_iter().flatten().collect::<Vec<_>>()[..] {
        [] => Ok(Listing::Summaries { unfinished: false }),
        ["unfinished"] => Ok(Listing::Summaries { unfinished: true }),
        ["count"] => Ok(Listing::Count),
        [_] => Ok(Listing::Records),
        [one, another, ..] => Err(ApiError::Excluding(one, another)),
    }
}

fn filter(query: Query<'_>) -> Result<ActivationFilter, ApiError> {
    let page = query.page()?;
    Ok(ActivationFilter {
        name: query.text("name")?.filter(|name| !name.is_empty()).map(Into::into),
        failed: query.flag("failed", false)?,
        since_ms: query.unix_ms("since")?,
        upto_ms: query.unix_ms("upto")?,
        limit: page.limit,
        skip: page.skip,
        descending: true,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_list_is_narrowed_by_its_query() {
        assert_eq!(filter(Query::new("")).unwrap(), ActivationFilter::default());
        let query = Query::new("docs=true&limit=0&skip=2&since=1000&upto=2000&name=a%20b");
        assert_eq!(what(query).unwrap(), Listing::Records);
        let expected = ActivationFilter {
            name: Some("a b".to_owned()),
            failed: false,
            since_ms: Some(1_000),
            upto_ms: Some(2_000),
            limit: 200,
            skip: 2,
            descending: true,
        };
        assert_eq!(filter(query).unwrap(), expected);
        assert!(filter(Query::new("since=yesterday")).unwrap_err().to_string().contains("`since`"));
    }

    #[test]
    fn a_count_has_no_documents_and_what_has_not_ended_has_neither() {
        assert_eq!(what(Query::new("count=true&docs=false")).unwrap(), Listing::Count);
        assert_eq!(what(Query::new("unfinished=true")).unwrap(), Listing::Summaries { unfinished: true });
        for (query, names) in [
            ("count=true&docs=true", ["`count`", "`docs`"]),
            ("unfinished=true&docs=true", ["`docs`", "`unfinished`"]),
            ("unfinished=true&count=true", ["`count`", "`unfinished`"]),
        ] {
            let error = what(Query::new(query)).unwrap_err();
            assert_eq!(error.status(), StatusCode::BAD_REQUEST);
            assert!(names.iter().all(|name| error.to_string().contains(name)), "{error}");
        }
    }

    #[test]
    fn an_activation_id_has_32_hex_digits_in_either_case() {
        let read = activation_id("00112233445566778899AABBCCDDEEFF").unwrap();
        assert_eq!(read.to_string(), "00112233445566778899aabbccddeeff");
        for bad in ["", "0011", "zz112233445566778899aabbccddeeff", "00112233445566778899aabbccddeeff0"] {
            assert_eq!(activation_id(bad).unwrap_err().status(), StatusCode::BAD_REQUEST, "{bad}");
        }
    }
}
