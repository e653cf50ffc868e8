//! Recognises the refusals of a deployment for which `deploy` has a hint.

use embermesh_core::quota::Limit;
use hyper::StatusCode;
use serde::Deserialize;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The node's release has no services.
    NoServices,
    /// The namespace may not have so much code.
    CodeLimit,
}

#[derive(Deserialize)]
struct Body {
    error: String,
    limit: Option<String>,
}

impl Refusal {
    pub(super) fn of(status: StatusCode, body: &[u8]) -> Option<Self> {
        let body: Body = serde_json::from_slice(body).ok()?;
        match body.limit {
            Some(limit) => (limit == Limit::Code.name()).then_some(Self::CodeLimit),
            None => Self::from_text_of_older_node(status, &body.error),
        }
    }

    /// Nodes up to release 0.4 tell the cause only in their message.
    fn from_text_of_older_node(status: StatusCode, error: &str) -> Option<Self> {
        if status == StatusCode::BAD_REQUEST && error.contains("runtime 'service'") {
            return Some(Self::NoServices);
        }
        error.contains("code_bytes").then_some(Self::CodeLimit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(body: &str) -> Option<Refusal> {
        Refusal::of(StatusCode::BAD_REQUEST, body.as_bytes())
    }

    #[test]
    fn the_named_limit_decides_whatever_the_message_says() {
        assert_eq!(of(r#"{"error": "too much", "limit": "code_bytes"}"#), Some(Refusal::CodeLimit));
        assert_eq!(of(r#"{"error": "namespace `code_bytes`", "limit": "actions"}"#), None);
    }

    #[test]
    fn an_older_nodes_refusal_is_known_by_its_message() {
        assert_eq!(of(r#"{"error": "needs 2 of the limit `code_bytes`"}"#), Some(Refusal::CodeLimit));
        assert_eq!(of(r#"{"error": "runtime 'service' is not supported"}"#), Some(Refusal::NoServices));
    }
}
