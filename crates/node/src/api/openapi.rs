//! Serves the API's OpenAPI document, `crates/node/openapi.json`.
//!
//! The document is not generated. The test below compares it with the route table, and `cluster-tests/openapi` with
//! the answers of real agents.

use std::sync::LazyLock;

use http::StatusCode;

use super::Shared;
use super::request::{Answer, JSON, Request, with_body};

pub(super) const PATH: &str = "/openapi.json";

static DOCUMENT: LazyLock<String> =
    LazyLock::new(|| include_str!("../../openapi.json").replacen("RELEASE", embermesh_types::RELEASE, 1));

pub(super) async fn serve(_front: Shared, _request: Request) -> Answer {
    Ok(with_body(StatusCode::OK, JSON, DOCUMENT.as_str()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeSet;

    use serde_json::{Value, json};

    use super::*;
    use crate::api::access::Access;
    use crate::api::routes;

    /// Each method and path of the route table, with the key that it demands.
    fn routed() -> BTreeSet<String> {
        let mut all = BTreeSet::new();
        for route in routes::all() {
            let security = match route.access {
                Access::Public => json!([]),
                Access::AnyKey => json!([{"key": []}]),
                Access::Invoke => json!([{"key": ["invoke"]}]),
                Access::Write => json!([{"key": ["write"]}]),
                Access::Administer => json!([{"key": ["administer"]}]),
                Access::Host => json!([{"hostKey": []}]),
            };
            // OpenAPI has no wildcards.
            let path = route.pattern.replace("/web/{*path}", "/web/{namespace}/{package}/{action}");
            all.extend(route.methods.iter().map(|method| format!("{method} {path} {security}")));
        }
        all
    }

    fn documented() -> BTreeSet<String> {
        let (document, mut all): (Value, _) = (serde_json::from_str(&DOCUMENT).unwrap(), BTreeSet::new());
        for (path, item) in document["paths"].as_object().unwrap() {
            // The router ignores a trailing slash.
            let path = path.strip_suffix('/').filter(|rest| !rest.is_empty()).unwrap_or(path);
            for (method, operation) in item.as_object().unwrap().iter().filter(|(key, _)| *key != "parameters") {
                let security = operation.get("security").unwrap_or(&document["security"]);
                all.insert(format!("{} {path} {security}", method.to_uppercase()));
                // The document says this once for all paths.
                if method == "get" {
                    all.insert(format!("HEAD {path} {security}"));
                }
            }
        }
        all
    }

    #[test]
    fn the_document_has_the_methods_paths_and_rights_of_the_route_table() {
        let (routed, documented) = (routed(), documented());
        let (missing, surplus): (Vec<_>, Vec<_>) =
            (routed.difference(&documented).collect(), documented.difference(&routed).collect());
        assert!(
            missing.is_empty() && surplus.is_empty(),
            "crates/node/openapi.json lacks {missing:#?}, and the route table lacks {surplus:#?}"
        );
    }
}
