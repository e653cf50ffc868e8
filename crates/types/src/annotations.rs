//! The annotations that change what a node does with an action.

use std::collections::BTreeMap;

use embermesh_core::retry::Retries;

use crate::action::ActionEntry;
use crate::json::Json;

/// Callers can't override the parameters that the action defines.
pub const FINAL: &str = "final";
/// The action gets `__OW_API_KEY`.
pub const PROVIDE_API_KEY: &str = "provide-api-key";
/// The action has a URL under `/api/v1/web`.
pub const WEB_EXPORT: &str = "web-export";
/// A web action gets query and body unparsed.
pub const RAW_HTTP: &str = "raw-http";
/// A web action demands an API key or a secret.
pub const REQUIRE_AUTH: &str = "require-whisk-auth";
/// A web action answers OPTIONS and sets CORS headers itself.
pub const CUSTOM_OPTIONS: &str = "web-custom-options";
/// Sets the concurrency like `limits.concurrency`, for clients that only know annotations.
pub const MAX_CONCURRENT: &str = "max-concurrent";
/// Allows retrying a run whose outcome is unknown.
pub const IDEMPOTENT: &str = "idempotent";
/// The action runs only on nodes with all these labels.
pub const REQUIRE_LABELS: &str = "require-labels";
/// The action's containers start on the nodes with most of these labels, while those have room.
pub const PREFER_LABELS: &str = "prefer-labels";
/// The action is refused at nodes that see at most half of the members.
pub const NEEDS_MAJORITY: &str = "needs-majority";
/// Maps environment variables to the secrets that they get.
pub const SECRET_ENV: &str = "secret-env";
/// How often a failed run that nobody waits for is repeated.
pub const RETRIES: &str = "async-retries";
/// The milliseconds before the first retry.
pub const RETRY_BACKOFF: &str = "async-retry-backoff";
/// The action of the same namespace that is called when such a run has failed for good.
pub const ON_FAILURE: &str = "async-on-failure";
/// On an action: it is a feed. On a trigger: the name of its feed.
pub const FEED: &str = "feed";

impl ActionEntry {
    pub fn annotation(&self, key: &str) -> Option<&Json> {
        self.annotations.iter().find(|annotation| annotation.key == key).map(|annotation| &annotation.value)
    }

    /// Whether the annotation is the boolean `true`.
    pub fn has_flag(&self, key: &str) -> bool {
        self.annotation(key).is_some_and(|value| value.get() == "true")
    }

    /// Whether the user allows retrying a run whose outcome is unknown.
    pub fn idempotent(&self) -> bool {
        self.has_flag(IDEMPOTENT)
    }

    pub fn retries(&self) -> Retries {
        Retries {
            most: self.annotation(RETRIES).and_then(Json::read).unwrap_or(0),
            backoff_ms: self.annotation(RETRY_BACKOFF).and_then(Json::read).unwrap_or(1_000),
            is_idempotent: self.idempotent(),
        }
    }

    pub fn on_failure(&self) -> Option<&str> {
        self.annotation(ON_FAILURE)?.as_str().filter(|name| !name.is_empty())
    }

    pub fn labels(&self, key: &str) -> Vec<String> {
        self.annotation(key).and_then(|value| crate::labels::wanted(value).ok()).unwrap_or_default()
    }

    /// The names of its secrets, by variable.
    pub fn secrets(&self) -> BTreeMap<String, String> {
        self.annotation(SECRET_ENV).filter(|_| self.kind.has_containers()).and_then(Json::read).unwrap_or_default()
    }

    pub fn gets_api_key(&self) -> bool {
        self.annotation(PROVIDE_API_KEY).is_some_and(is_truthy)
    }
}

/// JavaScript's truthiness.
pub fn is_truthy(value: &Json) -> bool {
    !matches!(value.get(), "false" | "null" | "\"\"") && value.get().parse() != Ok(0.0)
}
