//! The node's HTTP API: OpenWhisk's REST API under `/api/v1`, the mesh API under `/mesh/v1`, health checks and metrics.
//!
//! | module | contents |
//! | --- | --- |
//! | `routes` | each route's methods, path, access and handler |
//! | `router`, `request` | from a request to its handler; transaction ids and common headers |
//! | `body`, `query`, `error` | input validation and errors |
//! | `content`, `media_type` | the compression, charset and type of a body |
//! | `invoke` | the hot path of invocations |
//! | `actions`, `action_json` | actions and their JSON format |
//! | `deploy`, `secrets` | deployments, history and rollbacks; secrets |
//! | `bundles` | manifests and pieces of large code |
//! | `packages` | packages and bindings |
//! | `entities` | what actions and packages share: common fields, changes, lists |
//! | `web` | web actions: an HTTP request as the argument, the result as the response |
//! | `sharing` | what other namespaces see of a shared package |
//! | `triggers`, `rules`, `schedules` | these entities, and fires |
//! | `unsupported` | the API gateway, refused by name |
//! | `activations`, `unanswered` | records of the whole mesh; which nodes did not answer |
//! | `calls` | cancelling calls, and their logs while they run |
//! | `about` | namespaces, limits and the API's description |
//! | `openapi` | the OpenAPI document, which has to describe each route and its answers |
//! | `tenants` | the limits of namespaces, and who used what |
//! | `trust` | tokens, issuers, ejection and rotation |
//! | `mesh`, `nodes`, `events` | mesh state, operator commands and the event stream |
//! | `overview`, [`page`] | the mesh at a glance, and the page that shows it |
//! | `exec` | commands in the containers of services |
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
use crate::services::Services;

mod about;
mod acceptor;
mod access;
pub mod action_json;
mod actions;
mod activations;
mod backup;
mod body;
mod bundles;
pub(crate) mod callback;
mod calls;
mod certificate;
mod content;
mod crowd;
mod deploy;
mod deploy_stacks;
mod deploy_volumes;
mod entities;
mod error;
mod events;
mod exec;
mod faults;
mod forward;
mod health;
mod invoke;
mod keys;
mod media_type;
mod members;
mod mesh;
mod nodes;
mod openapi;
mod overview;
mod packages;
pub mod page;
mod query;
mod request;
mod room;
mod router;
mod routes;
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
mod volumes;
mod web;

pub use crate::certificates::pem::CertificateError;
use acceptor::Acceptor;
pub(crate) use acceptor::{TLS_HANDSHAKE, is_remote};
pub(crate) use certificate::ApiCertificate;
pub(crate) use crowd::Crowd;
use request::ApiState;
pub(crate) use room::Rooms;
use router::Router;
pub(crate) use server::{ACCEPT_PAUSE, concerns_one_connection};
use strangers::Strangers;
pub(crate) use web::caller::describe as describe_caller;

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
    pub(crate) services: Arc<Services>,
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
    let router = Router::new(routes::all(), front);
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
    piece_turns: bundles::Turns,
    surveys: surveys::Surveys,
    overviews: overview::Overviews,
}

type Shared = Arc<Front>;

impl Front {
    fn new(node: Backend, local_pages_only: bool) -> Self {
        Self {
            state: ApiState::of(&node, local_pages_only),
            node,
            uploads: Arc::new(Semaphore::new(LARGE_UPLOADS)),
            piece_turns: bundles::Turns::new(),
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
