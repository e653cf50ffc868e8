//! Adopts containers of earlier incarnations of the agent.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use embermesh_core::ContainerId;
use tokio::net::{TcpSocket, UnixListener};
use tokio::sync::Mutex as AsyncMutex;

use super::lines::read_lines;
use super::stack::Stack;
use super::start::{PORT, own_address};
use super::{Container, Pausing};
use crate::docker::adoption::Leftover;
use crate::docker::engine::Shared;
use crate::docker::freezer::Freezer;
use crate::docker::meter::Meter;
use crate::docker::spec;
use crate::folder::{API_SOCKET, Folder, SIBLINGS_SOCKET};
use crate::http::{Address, Client, Connecting};
use crate::network::siblings::{self, Listener};
use crate::{ContainerSpec, EngineError, call};

impl Container {
    /// Represents a container that already exists on the engine.
    pub(in crate::docker) fn from_leftover(
        spec: &ContainerSpec,
        leftover: &Leftover,
        folder: Folder,
        engine: &Shared,
    ) -> Self {
        let container = Self {
            label: leftover.label.as_str().into(),
            docker_id: OnceLock::from(leftover.docker_id.clone()),
            pausing: Arc::new(AsyncMutex::new(Pausing::new(leftover.found.paused))),
            wants_pause: AtomicBool::new(leftover.found.paused),
            adoption_pending: AtomicBool::new(leftover.found.paused && spec.service.is_none()),
            stack: leftover.stack.clone().and_then(|cgroup| Stack::of(spec, || cgroup)).map(Arc::new),
            ..Self::new(spec, folder, engine)
        };
        if let Some(held) = leftover.held {
            container.account.charge(held);
        }
        container
    }

    /// Takes the container into service. Returns how many runs of earlier incarnations are still active in it. A paused
    /// container has none, and receives `/adopt` when it is resumed.
    pub(in crate::docker) async fn adopt(
        self: &Arc<Self>,
        engine: &Arc<Shared>,
        spec: &ContainerSpec,
        leftover: &Leftover,
    ) -> Result<u32, EngineError> {
        if self.server.is_some() {
            self.find_warden(engine).await;
        }
        let id = self.docker_id().ok_or_else(|| EngineError::Unknown(self.id.to_string()))?;
        self.follow_lease(engine, id)?;
        let paused = leftover.found.paused;
        match &self.stack {
            Some(stack) => self.find_anchor(engine, stack, id).await?,
            None => self.find_meter(engine, id).await,
        }
        self.connect(engine, id, spec).await?;
        if paused
            && self.stack.is_none()
            && Freezer::of(&engine.api, id).await.is_some_and(|freezer| freezer.is_thawed())
        {
            // A run may have started in the container.
            return Err(EngineError::Refused("the previous agent run was resuming the container".into()));
        }
        if let Some(meter) = self.meter.get() {
            if meter.parent.is_some() != engine.parent.is_some() {
                return Err(EngineError::Refused("it was started with another engine.swap".into()));
            }
            if let Some(parent) = &engine.parent {
                parent.note(Some(meter));
                meter.memory.end_page_out(spec.memory_mb << 20).ok();
            }
        }
        if let Some(Ok(brake)) = self.meter.get().map(Meter::brake) {
            let released = if paused && self.stack.is_some() { brake.end_throttling() } else { brake.release(paused) };
            released.map_err(|error| EngineError::Refused(format!("its allowance could not be lifted: {error}")))?;
        }
        if self.server.is_some() {
            Box::pin(self.take_over_service(engine, spec, leftover)).await?;
            self.note_deafness();
        } else if self.custom_image && !paused && !leftover.idle {
            return Err(EngineError::Refused("a custom image can't report whether it is idle".into()));
        }
        let runs = match if paused { Ok(0) } else { self.attach_and_fence(engine).await } {
            // A CPU-bound handler may block its runtime. Assume one run, so that the query is repeated.
            Err(EngineError::Timeout(_)) => 1,
            runs => runs?,
        };
        match self.begin_serving() {
            Some(reason) => Err(EngineError::Died(reason.clone())),
            None => Ok(runs),
        }
    }

    /// Completes the adoption of a container that was adopted while paused.
    pub(in crate::docker) async fn finish_adoption(self: &Arc<Self>, engine: &Arc<Shared>) -> Result<(), EngineError> {
        if self.adoption_pending.swap(false, Ordering::AcqRel) && self.attach_and_fence(engine).await? > 0 {
            return Err(EngineError::Refused("the container still has runs from before the restart".into()));
        }
        Ok(())
    }

    /// Attaches to the container's output and fences off requests from earlier epochs.
    async fn attach_and_fence(self: &Arc<Self>, engine: &Arc<Shared>) -> Result<u32, EngineError> {
        let id = self.docker_id().ok_or_else(|| EngineError::Unknown(self.id.to_string()))?;
        let output = engine.api.attach(id).await?.output;
        tokio::spawn(read_lines(engine.api.clone(), self.clone(), output));
        self.runs_left().await
    }

    /// How many runs of earlier epochs are still active in the container.
    pub(in crate::docker) async fn runs_left(&self) -> Result<u32, EngineError> {
        if self.custom_image {
            return Ok(0);
        }
        call::runs_left(self.post("/adopt", Bytes::new(), call::ADOPT, Connecting::Once).await?)
    }

    /// Finds the container's address and creates its client.
    pub(super) async fn connect(&self, engine: &Shared, id: &str, spec: &ContainerSpec) -> Result<(), EngineError> {
        if self.server.is_some() {
            return Ok(());
        }
        let address = match self.custom_image {
            false => Address::Unix(self.folder.socket()),
            true => Address::Tcp(SocketAddr::new(own_address(engine, self, id).await?, PORT)),
        };
        // A third-party server may close an idle connection at any time and break a run, so don't pool connections.
        let idle = if self.custom_image { 0 } else { self.concurrency + 1 };
        let client = Client::new(address, idle, self.max_answer_bytes).with_stalls_of(self.account.used.clone());
        let epoch = self.id.parse::<ContainerId>().ok().filter(|_| !self.custom_image).map(|id| id.epoch.0);
        self.client.get_or_init(|| match epoch {
            Some(epoch) => client.of_epoch(epoch),
            None => client,
        });
        self.serve_callbacks(spec).await
    }

    /// Serves a function's siblings, and the API if it may call that.
    pub(super) async fn serve_callbacks(&self, spec: &ContainerSpec) -> Result<(), EngineError> {
        if self.custom_image
            && let Some(Ok(socket)) = self.in_network(TcpSocket::new_v4).await
            && let Ok(listener) = siblings::listen(socket, siblings::address(None))
        {
            siblings::spawn(spec, Listener::Tcp(listener), self.gone.clone());
        }
        if self.custom_image || spec.is_cell() {
            return Ok(());
        }
        siblings::spawn(spec, Listener::Unix(self.listen(SIBLINGS_SOCKET).await?), self.gone.clone());
        if let Some(api) = spec.api.clone() {
            let listener = self.listen(API_SOCKET).await?;
            tokio::spawn(self.removal.clone().run_until_cancelled_owned(async move { api.serve(listener).await }));
        }
        Ok(())
    }

    pub(super) async fn listen(&self, socket: &'static str) -> Result<UnixListener, EngineError> {
        let folder = self.folder.clone();
        let listener = tokio::task::spawn_blocking(move || folder.listen(socket, spec::owner())).await;
        listener.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
            EngineError::Refused(format!("cannot listen on `{socket}` in {}: {error}", self.folder.path().display()))
        })
    }

    /// Closes the connections and leaves the container in place.
    pub(in crate::docker) fn disconnect(&self) {
        self.gone.cancel();
        if let Some(client) = self.client.get() {
            client.close();
        }
    }
}
