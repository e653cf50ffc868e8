//! The node's HTTP API: OpenWhisk's REST API under `/api/v1`, the mesh API under `/mesh/v1`, health probes and metrics.
//!
//! | module | contents |
//! | --- | --- |
//! | `router`, `request` | from a request to its handler; transaction ids and common headers |
//! | `body`, `query`, `error` | input validation and errors |
//! | `content`, `media_type` | the compression, charset and type of a body |
//! | `invoke` | the hot path of invocations |
//! | `actions`, `action_json` | actions and their JSON format |
//! | `deploy`, `secrets` | deployments, history and rollbacks; secrets |
//! | `packages` | packages and bindings |
//! | `entities` | what actions and packages share: common fields, changes, lists |
//! | `web` | web actions: an HTTP request as the argument, the result as the response |
//! | `sharing` | what other namespaces see of a shared package |
//! | `triggers`, `rules`, `schedules` | these entities, and fires |
//! | `unsupported` | the API gateway, refused by name |
//! | `activations`, `unanswered` | records of the whole mesh; which nodes did not answer |
//! | `calls` | cancelling calls, and their logs while they run |
//! | `about` | namespaces, limits and the API's description |
//! | `tenants` | the limits of namespaces, and who used what |
//! | `trust` | tokens, issuers, ejection and rotation |
//! | `mesh`, `nodes`, `events` | mesh state, operator commands and the event stream |
//! | `overview`, [`page`] | the mesh at a glance, and the page that shows it |
//! | `faults` | fault injection |
//! | `health` | `/livez`, `/readyz`, `/metrics` |
//! | `callback` | OpenWhisk's paths for actions in containers without a network |
//! | `access`, `keys` | what each route demands of an API key; the routes that manage keys |
//! | `acceptor`, `certificate`, `strangers` | TLS, and the bounds on connections without a key |
//! | `surveys` | the turns of requests that ask all nodes |
//! | `room` | the bound on the memory of large bodies |
//! | `server`, `crowd` | connections, their bounds and their end |
//!
//! In an open mesh every caller is `guest` and may do everything. A loopback listener then rejects requests from web
//! pages of other sites (see `request::ApiState`), because a local browser can reach the port. Only web actions are
//! open to such pages.

use std::future::Future;
use std::io;
use std::sync::Arc;

use http::Method;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use crate::actions::Actions;
use crate::activations::records::Records;
use crate::containers::Containers;
use crate::context::Context;
use crate::events::Events;
use crate::invoke::Invoker;
use crate::operate::Operations;
use crate::peers::membership::Membership;
use crate::security::Security;

mod about;
mod acceptor;
mod access;
pub mod action_json;
mod actions;
mod activations;
mod body;
pub(crate) mod callback;
mod calls;
mod certificate;
mod content;
mod crowd;
mod deploy;
mod entities;
mod error;
mod events;
mod faults;
mod health;
mod invoke;
mod keys;
mod media_type;
mod mesh;
mod nodes;
mod overview;
mod packages;
pub mod page;
mod query;
mod request;
mod room;
mod router;
mod rules;
mod schedules;
mod secrets;
mod server;
mod sharing;
mod strangers;
mod surveys;
mod tenants;
mod triggers;
mod trust;
mod unanswered;
mod unsupported;
mod web;

use acceptor::Acceptor;
use access::Access::{Administer, AnyKey, Host, Invoke, Public, Write};
use access::Guard;
pub(crate) use certificate::ApiCertificate;
pub use certificate::CertificateError;
use request::ApiState;
pub(crate) use room::Rooms;
use router::{Route, Router, route};
use strangers::Strangers;

const GET: &[Method] = &[Method::GET, Method::HEAD];
const PUT: &[Method] = &[Method::PUT];
const POST: &[Method] = &[Method::POST];
const DELETE: &[Method] = &[Method::DELETE];
/// HAProxy's health check asks with OPTIONS, by default for `/`.
const PROBE: &[Method] = &[Method::GET, Method::HEAD, Method::OPTIONS];
const OPTIONS: &[Method] = &[Method::OPTIONS];
const WEB: &[Method] =
    &[Method::GET, Method::HEAD, Method::PUT, Method::POST, Method::DELETE, Method::PATCH, Method::OPTIONS];

/// The limit on concurrent large uploads. Each holds several copies of its code in memory.
const LARGE_UPLOADS: usize = 2;

/// The parts of a node that its API calls.
#[derive(Clone)]
pub(crate) struct Backend {
    pub(crate) actions: Arc<Actions>,
    pub(crate) containers: Arc<Containers>,
    pub(crate) invoker: Arc<Invoker>,
    pub(crate) events: Arc<Events>,
    pub(crate) records: Arc<Records>,
    pub(crate) operations: Arc<Operations>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) security: Arc<Security>,
    pub(crate) rooms: Arc<Rooms>,
    pub(crate) context: Arc<Context>,
}

/// Serves the API until `shutdown`, then gives in-flight requests a few seconds to finish.
pub(crate) async fn serve(
    listener: TcpListener,
    certificate: Option<ApiCertificate>,
    node: Backend,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let front = Front::new(node.clone(), listener.local_addr()?.ip().is_loopback());
    let router = Router::new(openwhisk_routes().into_iter().chain(mesh_routes()), front);
    let acceptor = certificate.map(|certificate| {
        let strangers = Strangers::new(server::MAX_CONNECTIONS / 2);
        Arc::new(Acceptor { certificate, strangers, refusals: node.context.metrics().api_refusals.clone() })
    });
    if let Some(acceptor) = acceptor.clone() {
        node.context.lifecycle().until_stopped(async move { acceptor.certificate.follow_files().await });
    }
    server::run(listener, acceptor, router, move |from| node.containers.engine().is_own_container(from), shutdown)
        .await;
    Ok(())
}

/// What every handler has.
struct Front {
    node: Backend,
    state: ApiState,
    uploads: Arc<Semaphore>,
    surveys: surveys::Surveys,
    overviews: overview::Overviews,
}

type Shared = Arc<Front>;

impl Front {
    fn new(node: Backend, local_pages_only: bool) -> Self {
        let state = match node.security.authenticator().cloned() {
            Some(authenticator) => {
                ApiState::secured(Guard { authenticator, refusals: node.context.metrics().api_refusals.clone() })
            }
            None => ApiState::new(local_pages_only).with_names(&node.context.config().listen.names),
        };
        Self {
            state: state.with_rooms(node.rooms.clone()).with_tenants(node.actions.tenants().clone()),
            node,
            uploads: Arc::new(Semaphore::new(LARGE_UPLOADS)),
            surveys: Default::default(),
            overviews: Default::default(),
        }
    }
}

impl AsRef<ApiState> for Front {
    fn as_ref(&self) -> &ApiState {
        &self.state
    }
}

fn mesh_routes() -> Vec<Route<Front>> {
    vec![
        route(GET, "/mesh/v1/members", Administer, mesh::members),
        route(GET, "/mesh/v1/containers", Administer, mesh::containers),
        route(POST, "/mesh/v1/containers/{id}/pause", Administer, mesh::pause),
        route(POST, "/mesh/v1/containers/{id}/remove", Administer, mesh::remove),
        route(GET, "/mesh/v1/leases", Administer, mesh::leases),
        route(POST, "/mesh/v1/leases/{id}/release", Administer, mesh::release),
        route(GET, "/mesh/v1/intents", Administer, mesh::intents),
        route(POST, "/mesh/v1/intents/{id}/veto", Administer, mesh::veto),
        route(GET, "/mesh/v1/entities", Administer, mesh::entities),
        route(GET, "/mesh/v1/status", Administer, nodes::status),
        route(POST, "/mesh/v1/drain", Administer, nodes::drain),
        route(POST, "/mesh/v1/leave", Administer, nodes::leave),
        route(POST, "/mesh/v1/undrain", Administer, nodes::undrain),
        route(GET, "/mesh/v1/links", Administer, nodes::links),
        route(GET, "/mesh/v1/host", Administer, nodes::host),
        route(GET, "/mesh/v1/nodes/{node}/status", Administer, nodes::status),
        route(GET, "/mesh/v1/nodes/{node}/events", Administer, events::events),
        route(POST, "/mesh/v1/nodes/{node}/drain", Administer, nodes::drain),
        route(POST, "/mesh/v1/nodes/{node}/undrain", Administer, nodes::undrain),
        route(POST, "/mesh/v1/nodes/{node}/leave", Administer, nodes::leave),
        route(POST, "/mesh/v1/nodes/{node}/forget", Administer, nodes::forget),
        route(POST, "/mesh/v1/nodes/{node}/containers/{id}/pause", Administer, mesh::pause_at),
        route(POST, "/mesh/v1/nodes/{node}/containers/{id}/veto", Administer, mesh::veto_at),
        route(GET, "/mesh/v1/faults", Administer, faults::shown),
        route(POST, "/mesh/v1/faults", Administer, faults::change),
        route(DELETE, "/mesh/v1/faults", Administer, faults::heal),
        route(GET, "/mesh/v1/faults/history", Administer, faults::history),
        route(GET, "/mesh/v1/trust", Administer, trust::view),
        route(POST, "/mesh/v1/trust/rotate", Administer, trust::rotate),
        route(POST, "/mesh/v1/trust/seal", Administer, trust::seal),
        route(POST, "/mesh/v1/trust/tokens", Host, trust::create_token),
        route(DELETE, "/mesh/v1/trust/tokens/{id}", Host, trust::revoke_token),
        route(POST, "/mesh/v1/trust/issuers", Host, trust::add_issuer),
        route(POST, "/mesh/v1/trust/eject", Host, trust::eject),
        route(GET, "/mesh/v1/trust/backup", Host, trust::backup),
        route(GET, "/mesh/v1/events", Administer, events::events),
        route(GET, "/mesh/v1/keys", Administer, keys::list),
        route(POST, "/mesh/v1/keys", Administer, keys::create),
        route(DELETE, "/mesh/v1/keys/{id}", Administer, keys::revoke),
        route(GET, "/mesh/v1/limits", Administer, tenants::list),
        route(GET, "/mesh/v1/limits/{namespace}", AnyKey, tenants::get),
        route(PUT, "/mesh/v1/limits/{namespace}", Administer, tenants::set),
        route(POST, "/mesh/v1/limits/{namespace}", Administer, tenants::set),
        route(GET, "/mesh/v1/limits/{namespace}/use", AnyKey, tenants::in_use),
        route(GET, "/mesh/v1/usage", AnyKey, tenants::usage),
        route(POST, "/mesh/v1/namespaces/{namespace}/cancel", Write, calls::cancel),
        route(GET, "/mesh/v1/namespaces/{namespace}/logs/{id}", AnyKey, calls::logs),
        route(PUT, "/mesh/v1/namespaces/{namespace}/deploy/{name}", Write, deploy::deploy),
        route(PUT, "/mesh/v1/namespaces/{namespace}/deploy/{package}/{name}", Write, deploy::deploy),
        route(GET, "/mesh/v1/namespaces/{namespace}/history/{name}", Write, deploy::history),
        route(GET, "/mesh/v1/namespaces/{namespace}/history/{package}/{name}", Write, deploy::history),
        route(POST, "/mesh/v1/namespaces/{namespace}/rollback/{name}", Write, deploy::rollback),
        route(POST, "/mesh/v1/namespaces/{namespace}/rollback/{package}/{name}", Write, deploy::rollback),
        route(GET, "/mesh/v1/namespaces/{namespace}/secrets", Write, secrets::list),
        route(PUT, "/mesh/v1/namespaces/{namespace}/secrets/{name}", Write, secrets::set),
        route(DELETE, "/mesh/v1/namespaces/{namespace}/secrets/{name}", Write, secrets::delete),
        route(GET, "/mesh/v1/namespaces/{namespace}/schedules", AnyKey, schedules::list),
        route(GET, "/mesh/v1/namespaces/{namespace}/schedules/{name}", AnyKey, schedules::get),
        route(PUT, "/mesh/v1/namespaces/{namespace}/schedules/{name}", Write, schedules::put),
        route(DELETE, "/mesh/v1/namespaces/{namespace}/schedules/{name}", Write, schedules::delete),
        route(POST, "/mesh/v1/namespaces/{namespace}/schedules/{name}/run", Invoke, schedules::run),
        route(POST, "/mesh/v1/namespaces/{namespace}/schedules/{name}/move", Write, schedules::move_here),
        route(GET, "/mesh/v1/stopped-schedules", AnyKey, schedules::stopped),
        route(GET, "/mesh/v1/addresses", AnyKey, nodes::addresses),
        route(GET, "/mesh/v1/settings", Administer, nodes::settings),
        route(GET, "/mesh/v1/overview", AnyKey, overview::overview),
        route(GET, "/ui", Public, page::serve),
        route(GET, "/ui/{file}", Public, page::serve),
        route(GET, "/ca.pem", Public, keys::ca),
        route(PROBE, "/livez", Public, health::livez),
        route(PROBE, "/readyz", Public, health::readyz),
        route(OPTIONS, "/", Public, health::readyz),
        route(GET, "/metrics", AnyKey, health::metrics),
    ]
}

fn openwhisk_routes() -> Vec<Route<Front>> {
    vec![
        route(GET, "/", Public, about::root),
        route(GET, "/api/v1", Public, about::version),
        route(GET, "/api/v1/namespaces", AnyKey, about::namespaces),
        route(GET, "/api/v1/namespaces/{namespace}/limits", AnyKey, about::limits),
        route(WEB, "/api/v1/web/{*path}", Public, web::serve).cross_site(),
        route(GET, "/api/v1/namespaces/{namespace}/packages", AnyKey, packages::list).or_shared(),
        route(GET, "/api/v1/namespaces/{namespace}/packages/{name}", Write, packages::get).or_shared(),
        route(PUT, "/api/v1/namespaces/{namespace}/packages/{name}", Write, packages::put),
        route(DELETE, "/api/v1/namespaces/{namespace}/packages/{name}", Write, packages::delete),
        route(GET, "/api/v1/namespaces/{namespace}/triggers", AnyKey, triggers::list),
        route(GET, "/api/v1/namespaces/{namespace}/triggers/{name}", Write, triggers::get),
        route(PUT, "/api/v1/namespaces/{namespace}/triggers/{name}", Write, triggers::put),
        route(DELETE, "/api/v1/namespaces/{namespace}/triggers/{name}", Write, triggers::delete),
        route(POST, "/api/v1/namespaces/{namespace}/triggers/{name}", Invoke, triggers::fire),
        route(GET, "/api/v1/namespaces/{namespace}/rules", AnyKey, rules::list),
        route(GET, "/api/v1/namespaces/{namespace}/rules/{name}", AnyKey, rules::get),
        route(PUT, "/api/v1/namespaces/{namespace}/rules/{name}", Write, rules::put),
        route(DELETE, "/api/v1/namespaces/{namespace}/rules/{name}", Write, rules::delete),
        route(POST, "/api/v1/namespaces/{namespace}/rules/{name}", Write, rules::switch),
        route(GET, "/api/v1/namespaces/{namespace}/actions", AnyKey, actions::list),
        route(GET, "/api/v1/namespaces/{namespace}/actions/{name}", Write, actions::get).or_shared(),
        route(PUT, "/api/v1/namespaces/{namespace}/actions/{name}", Write, actions::put),
        route(DELETE, "/api/v1/namespaces/{namespace}/actions/{name}", Write, actions::delete),
        route(POST, "/api/v1/namespaces/{namespace}/actions/{name}", Invoke, invoke::invoke),
        route(GET, "/api/v1/namespaces/{namespace}/actions/{package}/{name}", Write, actions::get).or_shared(),
        route(PUT, "/api/v1/namespaces/{namespace}/actions/{package}/{name}", Write, actions::put),
        route(DELETE, "/api/v1/namespaces/{namespace}/actions/{package}/{name}", Write, actions::delete),
        route(POST, "/api/v1/namespaces/{namespace}/actions/{package}/{name}", Invoke, invoke::invoke).or_shared(),
        route(GET, "/api/v1/namespaces/{namespace}/activations", AnyKey, activations::list),
        route(GET, "/api/v1/namespaces/{namespace}/activations/{id}", AnyKey, activations::get),
        route(GET, "/api/v1/namespaces/{namespace}/activations/{id}/logs", AnyKey, activations::logs),
        route(GET, "/api/v1/namespaces/{namespace}/activations/{id}/result", AnyKey, activations::result),
    ]
}
