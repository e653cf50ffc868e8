//! The annotations that change what a node does with an action.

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
/// On the Docker engine, the function gets a network if `docker.outbound` names its namespace.
pub const OUTBOUND: &str = "outbound";
/// The project from which `deploy` has made a service. A change of it alone makes no new revision.
pub const DEPLOYED_FROM: &str = "deployed-from";
/// Maps environment variables to the secrets that they get.
pub const SECRET_ENV: &str = "secret-env";
/// `$EMBERMESH_VOLUME` is replaced in the values of the service's variables. Without it, stored values stay plain text.
pub const EXPAND_VOLUME: &str = "expand-volume";
/// What a service writes outside its volume may be dropped at any time, also a database file or an image's own `VOLUME`.
pub const DISPOSABLE: &str = "disposable";
/// The host name of a service's containers.
pub const HOST_NAME: &str = "host-name";
/// The milliseconds that a container may take to load its code.
pub const START_TIMEOUT: &str = "start-timeout";
/// The milliseconds between a service's SIGTERM and its SIGKILL.
pub const STOP_TIMEOUT: &str = "stop-timeout";
/// How often a failed run that nobody waits for is repeated.
pub const RETRIES: &str = "async-retries";
/// The milliseconds before the first retry.
pub const RETRY_BACKOFF: &str = "async-retry-backoff";
/// The action of the same namespace that is called when such a run has failed for good.
pub const ON_FAILURE: &str = "async-on-failure";
/// On an action: it is a feed. On a trigger: the name of its feed.
pub const FEED: &str = "feed";

/// JavaScript's truthiness.
pub fn is_truthy(value: &Json) -> bool {
    !matches!(value.get(), "false" | "null" | "\"\"") && value.get().parse() != Ok(0.0)
}
