//! The node's HTTP API: OpenWhisk's REST API under `/api/v1`, the mesh API under `/mesh/v1`, health probes and metrics.
//!
//! | module | contents |
//! | --- | --- |
//! | `request` | common request handling: transaction id, headers, error responses |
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
//! | `faults` | fault injection |
//! | `health` | `/livez`, `/readyz`, `/metrics` |
//! | `callback` | OpenWhisk's paths for actions in containers without a network |
//! | `server`, `hang_up` | connections and disconnect detection |
//!
//! There is no authentication yet. The REST API ignores the `Authorization` header, every caller is `guest`, and the
//! namespace `_` means `guest`. Agents therefore bind to loopback by default. A loopback listener also rejects requests
//! from web pages of other sites (see `request::ApiState`), because a local browser can reach the port. Only web
//! actions are open to such pages.

use std::future::Future;
use std::io;
use std::sync::Arc;

use axum::Router;
use axum::routing::MethodFilter;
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
mod hang_up;
mod health;
mod invoke;
mod mesh;
mod packages;
mod query;
mod request;
mod server;
mod unanswered;
mod unsupported;
mod web;

use request::{ApiState, HasDesk, no_such_method, no_such_path, on};

const GET: MethodFilter = MethodFilter::GET;
const PUT: MethodFilter = MethodFilter::PUT;
const POST: MethodFilter = MethodFilter::POST;
const DELETE: MethodFilter = MethodFilter::DELETE;

/// The limit on concurrent large uploads. Each holds several copies of its code in memory.
const LARGE_UPLOADS: usize = 2;

/// All routes of a node. Cross-site requests are not rejected, because that check depends on the listener's address.
pub fn router(node: Node) -> Router {
    routes(node, ApiState::new(false))
}

/// Serves the API until `shutdown`, then gives in-flight requests a few seconds to finish.
pub async fn serve(
    listener: TcpListener,
    node: Node,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let desk = ApiState::new(listener.local_addr()?.ip().is_loopback());
    let closing = desk.closing().clone();
    let asked = node.clone();
    server::run(listener, routes(node, desk), move |from| asked.engine().is_own_container(from), closing, shutdown)
        .await;
    Ok(())
}

/// The state shared by all handlers.
struct Front {
    node: Node,
    desk: ApiState,
    uploads: Arc<Semaphore>,
}

type Shared = Arc<Front>;

impl HasDesk for Shared {
    fn desk(&self) -> &ApiState {
        &self.desk
    }
}

fn routes(node: Node, desk: ApiState) -> Router {
    let mesh = Router::new()
        .route("/mesh/v1/members", on(GET, mesh::members))
        .route("/mesh/v1/containers", on(GET, mesh::containers))
        .route("/mesh/v1/containers/{id}/pause", on(POST, mesh::pause))
        .route("/mesh/v1/containers/{id}/remove", on(POST, mesh::remove))
        .route("/mesh/v1/leases", on(GET, mesh::leases))
        .route("/mesh/v1/leases/{id}/release", on(POST, mesh::release))
        .route("/mesh/v1/intents", on(GET, mesh::intents))
        .route("/mesh/v1/intents/{id}/veto", on(POST, mesh::veto))
        .route("/mesh/v1/entities", on(GET, mesh::entities))
        .route("/mesh/v1/status", on(GET, mesh::status))
        .route("/mesh/v1/drain", on(POST, mesh::drain))
        .route("/mesh/v1/leave", on(POST, mesh::leave))
        .route(
            "/mesh/v1/faults",
            on(GET, faults::shown).merge(on(POST, faults::change)).merge(on(DELETE, faults::heal)),
        )
        .route("/mesh/v1/events", on(GET, events::events));
    let probes = Router::new()
        .route("/livez", on(GET, health::livez))
        .route("/readyz", on(GET, health::readyz))
        .route("/metrics", on(GET, health::metrics));
    with_node(openwhisk_routes().merge(mesh).merge(probes), node, desk)
}

fn openwhisk_routes() -> Router<Shared> {
    let action = on(GET, actions::get)
        .merge(on(PUT, actions::put))
        .merge(on(DELETE, actions::delete))
        .merge(on(POST, invoke::invoke));
    let package = on(GET, packages::get).merge(on(PUT, packages::put)).merge(on(DELETE, packages::delete));
    let any = GET.or(PUT).or(DELETE).or(POST);
    let web = any.or(MethodFilter::PATCH).or(MethodFilter::HEAD).or(MethodFilter::OPTIONS);
    Router::new()
        .route("/", on(GET, about::root))
        .route("/api/v1", on(GET, about::version))
        .route("/api/v1/", on(GET, about::version))
        .route("/api/v1/namespaces", on(GET, about::namespaces))
        .route("/api/v1/namespaces/{namespace}/limits", on(GET, about::limits))
        .route("/api/v1/web/{*path}", axum::routing::on(web, web::serve))
        .route("/api/v1/namespaces/{namespace}/packages", on(GET, packages::list))
        .route("/api/v1/namespaces/{namespace}/packages/{name}", package)
        .route("/api/v1/namespaces/{namespace}/triggers", on(GET, unsupported::list_triggers))
        .route("/api/v1/namespaces/{namespace}/triggers/{*name}", on(any, unsupported::trigger))
        .route("/api/v1/namespaces/{namespace}/rules", on(GET, unsupported::list_rules))
        .route("/api/v1/namespaces/{namespace}/rules/{*name}", on(any, unsupported::rule))
        .route("/api/v1/namespaces/{namespace}/actions", on(GET, actions::list))
        .route("/api/v1/namespaces/{namespace}/actions/{name}", action.clone())
        .route("/api/v1/namespaces/{namespace}/actions/{package}/{name}", action)
        .route("/api/v1/namespaces/{namespace}/activations", on(GET, activations::list))
        .route("/api/v1/namespaces/{namespace}/activations/{id}", on(GET, activations::get))
        .route("/api/v1/namespaces/{namespace}/activations/{id}/logs", on(GET, activations::logs))
        .route("/api/v1/namespaces/{namespace}/activations/{id}/result", on(GET, activations::result))
}

fn with_node(routes: Router<Shared>, node: Node, desk: ApiState) -> Router {
    routes
        .fallback(no_such_path::<Shared>)
        .method_not_allowed_fallback(no_such_method::<Shared>)
        .with_state(Arc::new(Front { node, desk, uploads: Arc::new(Semaphore::new(LARGE_UPLOADS)) }))
}
