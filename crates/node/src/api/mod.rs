//! The node's HTTP API: OpenWhisk's REST API under `/api/v1`, the mesh API under `/mesh/v1`, health probes and metrics.
//!
//! | module | contents |
//! | --- | --- |
//! | `router`, `request` | from a request to its handler; transaction ids and common headers |
//! | `body`, `query`, `error` | input validation and errors |
//! | `invoke` | the hot path of invocations |
//! | `actions`, `action_json` | actions and their JSON format |
//! | `packages` | packages and bindings |
//! | `entities` | what actions and packages share: common fields, changes, lists |
//! | `web` | web actions: an HTTP request as the argument, the result as the response |
//! | `unsupported` | triggers, rules and the API gateway, refused by name |
//! | `activations`, `unanswered` | records of the whole mesh; which nodes did not answer |
//! | `about` | namespaces, limits and the API's description |
//! | `mesh`, `events` | mesh state, operator commands and the event stream |
//! | `trust` | tokens, issuers, ejection and rotation |
//! | `faults` | fault injection |
//! | `health` | `/livez`, `/readyz`, `/metrics` |
//! | `callback` | OpenWhisk's paths for actions in containers without a network |
//! | `server` | connections, their bounds and their end |
//!
//! There is no authentication yet. The REST API ignores the `Authorization` header, every caller is `guest`, and the
//! namespace `_` means `guest`. Agents therefore bind to loopback by default. A loopback listener also rejects requests
//! from web pages of other sites (see `request::ApiState`), because a local browser can reach the port. Only web
//! actions are open to such pages.

use std::future::Future;
use std::io;
use std::sync::Arc;

use http::Method;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use crate::Node;

mod about;
pub mod action_json;
mod actions;
mod activations;
mod body;
mod callback;
mod entities;
mod error;
mod events;
mod faults;
mod health;
mod invoke;
mod mesh;
mod packages;
mod query;
mod request;
mod router;
mod server;
mod trust;
mod unanswered;
mod unsupported;
mod web;

use request::ApiState;
use router::{Route, Router, route};

const GET: &[Method] = &[Method::GET, Method::HEAD];
const PUT: &[Method] = &[Method::PUT];
const POST: &[Method] = &[Method::POST];
const DELETE: &[Method] = &[Method::DELETE];
const REST: &[Method] = &[Method::GET, Method::HEAD, Method::PUT, Method::POST, Method::DELETE];
const WEB: &[Method] =
    &[Method::GET, Method::HEAD, Method::PUT, Method::POST, Method::DELETE, Method::PATCH, Method::OPTIONS];

/// The limit on concurrent large uploads. Each holds several copies of its code in memory.
const LARGE_UPLOADS: usize = 2;

/// Serves the API until `shutdown`, then gives in-flight requests a few seconds to finish.
pub async fn serve(
    listener: TcpListener,
    node: Node,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let front = Front::new(node.clone(), listener.local_addr()?.ip().is_loopback());
    let router = Router::new(openwhisk_routes().into_iter().chain(mesh_routes()), front);
    server::run(listener, router, move |from| node.engine().is_own_container(from), shutdown).await;
    Ok(())
}

/// What every handler has.
struct Front {
    node: Node,
    state: ApiState,
    uploads: Arc<Semaphore>,
}

type Shared = Arc<Front>;

impl Front {
    fn new(node: Node, local_pages_only: bool) -> Self {
        Self { node, state: ApiState::new(local_pages_only), uploads: Arc::new(Semaphore::new(LARGE_UPLOADS)) }
    }
}

impl AsRef<ApiState> for Front {
    fn as_ref(&self) -> &ApiState {
        &self.state
    }
}

fn mesh_routes() -> Vec<Route<Front>> {
    vec![
        route(GET, "/mesh/v1/members", mesh::members),
        route(GET, "/mesh/v1/containers", mesh::containers),
        route(POST, "/mesh/v1/containers/{id}/pause", mesh::pause),
        route(POST, "/mesh/v1/containers/{id}/remove", mesh::remove),
        route(GET, "/mesh/v1/leases", mesh::leases),
        route(POST, "/mesh/v1/leases/{id}/release", mesh::release),
        route(GET, "/mesh/v1/intents", mesh::intents),
        route(POST, "/mesh/v1/intents/{id}/veto", mesh::veto),
        route(GET, "/mesh/v1/entities", mesh::entities),
        route(GET, "/mesh/v1/status", mesh::status),
        route(POST, "/mesh/v1/drain", mesh::drain),
        route(POST, "/mesh/v1/leave", mesh::leave),
        route(GET, "/mesh/v1/faults", faults::shown),
        route(POST, "/mesh/v1/faults", faults::change),
        route(DELETE, "/mesh/v1/faults", faults::heal),
        route(GET, "/mesh/v1/trust", trust::view),
        route(POST, "/mesh/v1/trust/rotate", trust::rotate),
        route(POST, "/mesh/v1/trust/seal", trust::seal),
        route(POST, "/mesh/v1/trust/tokens", trust::create_token),
        route(DELETE, "/mesh/v1/trust/tokens/{id}", trust::revoke_token),
        route(POST, "/mesh/v1/trust/issuers", trust::add_issuer),
        route(POST, "/mesh/v1/trust/eject", trust::eject),
        route(GET, "/mesh/v1/trust/backup", trust::backup),
        route(GET, "/mesh/v1/events", events::events),
        route(GET, "/livez", health::livez),
        route(GET, "/readyz", health::readyz),
        route(GET, "/metrics", health::metrics),
    ]
}

fn openwhisk_routes() -> Vec<Route<Front>> {
    vec![
        route(GET, "/", about::root),
        route(GET, "/api/v1", about::version),
        route(GET, "/api/v1/namespaces", about::namespaces),
        route(GET, "/api/v1/namespaces/{namespace}/limits", about::limits),
        route(WEB, "/api/v1/web/{*path}", web::serve).cross_site(),
        route(GET, "/api/v1/namespaces/{namespace}/packages", packages::list),
        route(GET, "/api/v1/namespaces/{namespace}/packages/{name}", packages::get),
        route(PUT, "/api/v1/namespaces/{namespace}/packages/{name}", packages::put),
        route(DELETE, "/api/v1/namespaces/{namespace}/packages/{name}", packages::delete),
        route(GET, "/api/v1/namespaces/{namespace}/triggers", unsupported::list_triggers),
        route(REST, "/api/v1/namespaces/{namespace}/triggers/{*name}", unsupported::trigger),
        route(GET, "/api/v1/namespaces/{namespace}/rules", unsupported::list_rules),
        route(REST, "/api/v1/namespaces/{namespace}/rules/{*name}", unsupported::rule),
        route(GET, "/api/v1/namespaces/{namespace}/actions", actions::list),
        route(GET, "/api/v1/namespaces/{namespace}/actions/{name}", actions::get),
        route(PUT, "/api/v1/namespaces/{namespace}/actions/{name}", actions::put),
        route(DELETE, "/api/v1/namespaces/{namespace}/actions/{name}", actions::delete),
        route(POST, "/api/v1/namespaces/{namespace}/actions/{name}", invoke::invoke),
        route(GET, "/api/v1/namespaces/{namespace}/actions/{package}/{name}", actions::get),
        route(PUT, "/api/v1/namespaces/{namespace}/actions/{package}/{name}", actions::put),
        route(DELETE, "/api/v1/namespaces/{namespace}/actions/{package}/{name}", actions::delete),
        route(POST, "/api/v1/namespaces/{namespace}/actions/{package}/{name}", invoke::invoke),
        route(GET, "/api/v1/namespaces/{namespace}/activations", activations::list),
        route(GET, "/api/v1/namespaces/{namespace}/activations/{id}", activations::get),
        route(GET, "/api/v1/namespaces/{namespace}/activations/{id}/logs", activations::logs),
        route(GET, "/api/v1/namespaces/{namespace}/activations/{id}/result", activations::result),
    ]
}
