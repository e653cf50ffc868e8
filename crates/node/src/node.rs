//! A running node: builds its parts, connects them, and stops them.
//!
//! A part holds the parts that it calls. A call that goes the other way passes through a trait, a callback or a
//! channel, which `start` connects.

mod mesh_port;
mod mesh_service;
mod outputs;
mod shutdown;
mod start;

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use embermesh_core::output::IntentKind;
use embermesh_core::{ContainerId, Epoch, NodeId, Time};
use embermesh_engine::CallbackApi;
use embermesh_engine::network::internal::Names;
use embermesh_engine::network::siblings::{Listener, Siblings};
use embermesh_engine::service::Body;
use embermesh_http::Stream;
use embermesh_store::volumes::Marker;
use embermesh_store::{ActivationFilter, ActivationRecord, ActivationSummary, Journal, StoreError};
use embermesh_types::action::Collection;
use embermesh_types::event_api::{ScheduleBody, ScheduleView};
use embermesh_types::fault_api::{FaultsRequest, FaultsView};
use embermesh_types::mesh_api;
use embermesh_types::name::EntityName;
use embermesh_types::volume::Place;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use serde_json::{Map, Value};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;

use crate::actions::registry::entity::{Action, Entity};
use crate::actions::registry::{ActionChange, Change};
use crate::actions::{ActionError, Actions};
use crate::activations::records::Records;
use crate::activations::replication::Replication;
use crate::api::{self, Backend};
use crate::certificates::Certificates;
use crate::config::NodeConfig;
use crate::containers::Containers;
use crate::containers::outcome::Outcome;
use crate::context::Context;
use crate::events::{EventError, Events, Put, schedules};
use crate::ingress::Ingress;
use crate::invoke::invocation::{Call, InvokeError, Invoked, Wait};
use crate::invoke::system::SystemActions;
use crate::invoke::{Activation, Invoker};
use crate::leases::Leases;
use crate::operate::{Operations, OperatorError};
use crate::peers::links;
use crate::peers::membership::Membership;
use crate::security::Security;
use crate::security::api_keys::{Caller, KeyKind};
use crate::security::trust::{Keyring, Trust};
use crate::services::Services;
use crate::tenure::Tenures;
use crate::volumes::{VolumeKey, Volumes};

pub use start::{Dependencies, StartError};

/// A running node; clones are handles to the same one.
#[derive(Debug, Clone)]
pub struct Node(Arc<Parts>);

struct Parts {
    ingress: Arc<Ingress>,
    tenures: Arc<Tenures>,
    certificates: Arc<Certificates>,
    operations: Arc<Operations>,
    events: Arc<Events>,
    volumes: Arc<Volumes>,
    services: Arc<Services>,
    invoker: Arc<Invoker>,
    replication: Arc<Replication>,
    records: Arc<Records>,
    journal: Arc<Journal>,
    leases: Arc<Leases>,
    containers: Arc<Containers>,
    actions: Arc<Actions>,
    security: Arc<Security>,
    keyring: Option<Arc<Keyring>>,
    membership: Arc<Membership>,
    rooms: Arc<api::Rooms>,
    context: Arc<Context>,
}

// What the agent, the simulator and tests ask of a node. Users go through the API.
//
// Large futures are boxed, so that each crate that awaits them does not compile them again.
impl Node {
    pub fn config(&self) -> &NodeConfig {
        self.0.context.config()
    }

    pub fn id(&self) -> &NodeId {
        self.0.context.id()
    }

    pub fn epoch(&self) -> Epoch {
        self.0.context.epoch()
    }

    pub fn api_addr(&self) -> SocketAddr {
        self.0.context.identity().api_addr()
    }

    pub fn mesh_addr(&self) -> SocketAddr {
        self.0.context.identity().mesh_addr()
    }

    pub fn data_dir(&self) -> &Path {
        self.0.context.identity().data_dir()
    }

    /// `None` in an open mesh.
    pub fn trust(&self) -> Option<&Arc<Trust>> {
        self.0.security.trust()
    }

    /// Gives tests and checkers read access to the core and its clock. Protocol decisions must not depend on it.
    pub fn look<T>(&self, with: impl FnOnce(&embermesh_core::Node, Time) -> T) -> T {
        let driver = self.0.context.driver();
        let now = driver.clock.now();
        driver.look(|core| with(core, now))
    }

    /// Makes the timer recompute its deadline. Call this after adjusting the node's clock.
    pub fn clock_changed(&self) {
        self.0.context.driver().clock_changed();
    }

    /// Probes the node's links in the background until it stops, and logs each new problem.
    pub fn monitor_links(&self) {
        links::monitor(&self.0.membership);
    }

    pub fn put_action<'a>(
        &'a self,
        namespace: &'a str,
        name: &'a str,
        change: ActionChange,
        code: Option<Bytes>,
        overwrite: bool,
    ) -> BoxFuture<'a, Result<Arc<Action>, ActionError>> {
        Box::pin(async move { Ok(self.put(namespace, name, change.into(), code, overwrite).await?.typed()?) })
    }

    pub fn put<'a>(
        &'a self,
        namespace: &'a str,
        name: &'a str,
        change: Change,
        code: Option<Bytes>,
        overwrite: bool,
    ) -> BoxFuture<'a, Result<Entity, ActionError>> {
        Box::pin(self.0.actions.put(namespace, name, change, code, overwrite))
    }

    /// Deploys a new revision with a trial or a switch, even if `change` changes nothing.
    pub fn deploy<'a>(
        &'a self,
        namespace: &'a str,
        name: &'a str,
        change: ActionChange,
    ) -> BoxFuture<'a, Result<(), ActionError>> {
        Box::pin(async move {
            self.0.actions.look_up_at_peers(namespace, name).await;
            let draft = self.0.actions.draft(namespace, name, change, None).await?;
            self.0.operations.restart(draft, false).await.map(drop)
        })
    }

    /// Makes an empty volume here, for a service that is to name it.
    pub fn create_volume(&self, marker: Marker) -> BoxFuture<'_, Result<Place, OperatorError>> {
        Box::pin(async move { Ok(self.0.volumes.create(marker).await?) })
    }

    /// Moves a volume to this node.
    pub fn fetch_volume(&self, namespace: String, id: String) -> BoxFuture<'_, Result<(), OperatorError>> {
        Box::pin(async move {
            self.0
                .operations
                .mesh_volumes()
                .move_volume(&VolumeKey { namespace, id }, self.id().to_string())
                .await
                .map(drop)
        })
    }

    pub async fn delete_action(&self, namespace: &str, name: &str) -> Result<Arc<Action>, ActionError> {
        Ok(self.0.actions.delete(Collection::Actions, namespace, name).await?.typed()?)
    }

    pub async fn find_action(&self, namespace: &str, name: &str) -> Option<Arc<Action>> {
        self.0.actions.find_action(namespace, name).await
    }

    pub fn actions(&self, namespace: &str, skip: usize, limit: usize) -> Vec<Arc<Action>> {
        self.0.actions.registry().list(namespace, skip, limit)
    }

    pub fn action_count(&self, namespace: &str) -> usize {
        self.0.actions.registry().count(namespace)
    }

    pub async fn code(&self, entry: &Action) -> Option<Bytes> {
        self.0.actions.code(entry).await
    }

    /// Creates or updates a schedule.
    pub fn put_schedule(&self, name: EntityName, body: ScheduleBody) -> BoxFuture<'_, Result<(), EventError>> {
        let (change, put) = (schedules::change_of(body, &name.namespace), Put { overwrite: true, is_import: false });
        Box::pin(async move { self.0.events.put_schedule(&name, change, put).await.map(drop) })
    }

    pub fn schedule(&self, name: EntityName) -> BoxFuture<'_, Result<ScheduleView, EventError>> {
        Box::pin(async move { Ok(self.0.events.schedule_view(&*self.0.events.schedule(&name).await?).await) })
    }

    /// Runs an action. Dropping the future of a blocking call counts as a disconnect.
    pub fn invoke(&self, call: Call, wait: Wait) -> BoxFuture<'_, Result<Invoked, InvokeError>> {
        self.0.invoker.invoke(call, wait)
    }

    /// Sends a request to a service, as the ingress does after its checks. The error is the node's own answer.
    pub fn request(
        &self,
        service: Arc<Action>,
        request: Request<Body>,
    ) -> BoxFuture<'_, Result<Response<Body>, (StatusCode, String)>> {
        Box::pin(async move {
            let (mut head, body) = request.into_parts();
            let mut report = self.0.services.report(&service, &mut head);
            let called = self.0.services.call(&service, Request::from_parts(head, body), &mut report).await;
            called.map_err(|error| (error.status(), error.to_string()))
        })
    }

    /// Joins a connection of this node's container with a TCP service, until it ends. The error tells why it never began.
    pub fn connect(
        &self,
        service: Arc<Action>,
        client: Option<ContainerId>,
        connection: Box<dyn Stream>,
    ) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let endpoint = service.service().and_then(|it| it.main_endpoint()).ok_or("it is no TCP service")?;
            let opened =
                self.0.services.connect(&service, endpoint, client).await.map_err(|error| error.to_string())?;
            opened.attend(connection).await;
            Ok(())
        })
    }

    /// This node's record of an activation.
    pub async fn activation(&self, namespace: &str, id: &str) -> Result<Option<Arc<ActivationRecord>>, StoreError> {
        self.0.records.get(namespace, id).await
    }

    pub async fn activation_summaries(
        &self,
        namespace: &str,
        filter: ActivationFilter,
    ) -> Result<Vec<ActivationSummary>, StoreError> {
        self.0.records.summaries(namespace, filter).await
    }

    pub async fn activation_count(&self, namespace: &str, filter: ActivationFilter) -> Result<u64, StoreError> {
        self.0.records.count(namespace, filter).await
    }

    pub fn status(&self) -> mesh_api::Status {
        self.0.operations.status()
    }

    pub fn members(&self) -> mesh_api::Members {
        self.0.operations.members()
    }

    pub fn leases(&self) -> mesh_api::Leases {
        self.0.operations.leases()
    }

    pub async fn containers(&self, all_nodes: bool) -> mesh_api::Containers {
        self.0.operations.containers(all_nodes).await
    }

    pub fn not_ready(&self) -> Vec<String> {
        self.0.operations.not_ready()
    }

    pub fn render_metrics(&self) -> String {
        self.0.operations.render_metrics()
    }

    pub fn drain(
        &self,
        deadline: Option<Duration>,
        force: bool,
    ) -> BoxFuture<'_, Result<mesh_api::DrainOutcome, OperatorError>> {
        Box::pin(self.0.operations.drain(deadline, force))
    }

    pub fn pause<'a>(&'a self, container: &'a str) -> BoxFuture<'a, Result<mesh_api::IntentOutcome, OperatorError>> {
        Box::pin(self.0.operations.open_intent(container, IntentKind::Pause, false))
    }

    pub fn injected_faults(&self) -> Result<FaultsView, OperatorError> {
        self.0.operations.injected_faults()
    }

    pub fn change_faults(&self, request: FaultsRequest) -> Result<(), OperatorError> {
        self.0.operations.change_faults(request)
    }

    pub fn leave(&self, force: bool) {
        self.0.operations.leave(force);
    }
}

impl Parts {
    fn backend(&self) -> Backend {
        Backend {
            actions: self.actions.clone(),
            containers: self.containers.clone(),
            invoker: self.invoker.clone(),
            events: self.events.clone(),
            records: self.records.clone(),
            operations: self.operations.clone(),
            services: self.services.clone(),
            membership: self.membership.clone(),
            security: self.security.clone(),
            rooms: self.rooms.clone(),
            context: self.context.clone(),
        }
    }
}

#[async_trait]
impl CallbackApi for Parts {
    async fn serve(&self, listener: UnixListener) {
        api::callback::serve(self.backend(), listener).await;
    }
}

#[async_trait]
impl Siblings for Parts {
    async fn serve_siblings(&self, container: &str, namespace: &str, listener: Listener) {
        let first_contact = async {
            if let Ok(ContainerId { number, .. }) = container.parse() {
                self.containers.volumes.note_contact(number).await;
            }
        };
        self.ingress.serve_siblings(namespace.into(), listener, first_contact).await;
    }

    fn names(&self, namespace: &str) -> Names {
        self.actions.registry().internal_names(namespace)
    }

    fn changes_of_names(&self) -> watch::Receiver<()> {
        self.actions.registry().changes_of_internal_names()
    }

    async fn serve_connections(&self, container: &str, listener: TcpListener) {
        self.services.serve_connections(container, listener).await;
    }
}

#[async_trait]
impl SystemActions for Parts {
    async fn alarm(&self, feed: &str, params: Map<String, Value>) -> Result<Value, String> {
        let key = params.get("authKey").and_then(Value::as_str).unwrap_or_default();
        // A parameter may come from anywhere, so the host's key does not count.
        let caller = self.security.authenticator().map_or(Some(Caller::host()), |keys| {
            keys.identify(key, true).filter(|caller| caller.kind != KeyKind::Host)
        });
        self.events.alarm(feed, params, &caller.ok_or("the parameter authKey is no valid API key")?.grant).await
    }

    async fn send_tick(&self, tick: &Activation) -> Outcome {
        self.services.send_tick(tick).await
    }

    async fn may_resume(&self, namespace: &str, tick: embermesh_core::ActivationId, is_handler: bool) -> bool {
        self.events.may_resume(namespace, tick, is_handler).await
    }

    async fn cancel(&self, namespace: &str, id: embermesh_core::ActivationId) {
        self.operations.cancel(namespace, embermesh_core::input::Calls::One(id)).await;
    }

    fn api_url(&self) -> String {
        let (mut api, scheme) =
            (self.context.identity().api_addr(), if self.keyring.is_some() { "https" } else { "http" });
        if api.ip().is_unspecified() {
            api.set_ip(self.context.identity().mesh_addr().ip());
        }
        format!("{scheme}://{api}")
    }
}

impl fmt::Debug for Parts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Parts")
            .field("id", self.context.id())
            .field("epoch", &self.context.epoch())
            .finish_non_exhaustive()
    }
}
