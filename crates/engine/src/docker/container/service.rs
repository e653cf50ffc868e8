//! A service's container. It joins the network of a second, small container, which runs its [`warden`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bollard::models::{ContainerCreateBody, ImageConfig};
use bollard::query_parameters::KillContainerOptionsBuilder;
use embermesh_types::image::CAPABILITIES;
use tokio::net::UnixListener;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::Container;
use super::outbound::{firewall_of, no_network};
use crate::docker::api::{CHANGE, Failure, QUERY_TIMEOUT};
use crate::docker::engine::Shared;
use crate::docker::first_process::{FirstProcess, stop_signal_of};
use crate::docker::spec::{self, Access};
use crate::folder::{BUSY_SOCKET, WARDEN_SOCKET};
use crate::network::door::Door;
use crate::network::firewall::Firewall;
use crate::network::internal;
use crate::network::siblings::{self, Listener};
use crate::network::warden::{self, Plan};
use crate::service::server::{HardStop, Place, Server};
use crate::service::{BUSY_VARIABLE, ServiceSpec, USUAL_ENV, USUAL_PORT, VOLUME_VARIABLE};
use crate::{ContainerSpec, EngineError, Reply};

const EXIT_POLL: Duration = Duration::from_millis(100);

impl Container {
    /// Starts the warden, and turns the create request of a custom image into that of a service.
    pub(super) async fn set_up_service(
        &self,
        engine: &Shared,
        spec: &ContainerSpec,
        service: &ServiceSpec,
        body: &mut ContainerCreateBody,
    ) -> Result<(), Failure> {
        let image = engine.api.image(body.image.as_deref().unwrap_or_default()).await?.config.unwrap_or_default();
        let exposed =
            image.exposed_ports.iter().flatten().filter_map(|port| port.trim_end_matches("/tcp").parse().ok());
        let port =
            service.settings.port.unwrap_or(if let [only] = Vec::from_iter(exposed)[..] { only } else { USUAL_PORT });

        let siblings_address = siblings::address(Some(port));
        let host = body.host_config.get_or_insert_default();
        if self.warden_id.get().is_none() {
            // A server that is stopped after an absence may need its network to save its work.
            let patience = engine.config.max_absence.map(|it| it + service.stop_timeout + CHANGE).unwrap_or_default();
            let network = host.network_mode.take();
            let host_name = service.host_name.clone();
            let firewall = firewall_of(spec).await?;
            let awaits_warden =
                self.start_warden(engine, firewall, network, host_name, patience, body.stop_timeout).await?;
            let door = self.open_door(awaits_warden, port, spec, service).await?;
            self.server.iter().for_each(|server| server.set_place(Place { port, door: Some(door.clone()) }));
        }
        host.network_mode = self.warden_id.get().map(|id| format!("container:{id}"));
        // Read-only, so that the program can put no file on the node's disk.
        (host.binds, host.mounts) = spec::socket_folder_mount(&self.folder.run(), engine.flavour, Access::ReadOnly);
        host.cap_add = Some(CAPABILITIES.map(str::to_owned).into());
        // As with `docker run -d`, a program that reads its input finds the end.
        body.open_stdin = Some(false);
        match service.settings.image_command(port) {
            Some(options) if options.first().is_some_and(|first| first.starts_with('-')) => body.cmd = Some(options),
            // With an entry point of its own, a container does not get the image's arguments.
            command => body.entrypoint = command,
        }

        let port = port.to_string();
        let volume = service.volume.iter().filter_map(|volume| Some((VOLUME_VARIABLE, volume.paths.first()?.as_str())));
        body.env = Some(environment(USUAL_ENV, &image, service, volume.chain([("PORT", &*port)]), siblings_address));
        Ok(())
    }

    /// Waits for the warden, and makes the sockets that the program calls.
    pub(super) async fn open_door(
        &self,
        awaits_warden: UnixListener,
        port: u16,
        spec: &ContainerSpec,
        service: &ServiceSpec,
    ) -> Result<Arc<Door>, Failure> {
        let door = Arc::new(Door::accept(awaits_warden).await.map_err(no_network)?);
        let listener = door.clone().listen(siblings::address(Some(port))).await.map_err(no_network)?;
        siblings::spawn(spec, Listener::Tcp(listener), self.gone.clone());
        internal::follow(spec, door.clone(), self.gone.clone()).await;
        self.listen_for_busy(service).await.map(|()| door)
    }

    pub(super) async fn listen_for_busy(&self, service: &ServiceSpec) -> Result<(), Failure> {
        let (folder, service) = (self.folder.clone(), service.clone());
        let listening =
            spawn_blocking(move || folder.listen_for_busy(&service)).await.unwrap_or_else(|error| Err(error.into()));
        listening.map(drop).map_err(|error| Failure::Refused(format!("its busy socket can't be made: {error}")))
    }

    /// Returns the socket to which it will connect. Containers that join its network get its host name. A stop of Docker
    /// signals all containers at once, so the warden needs the `stop_timeout` of the one that it serves.
    pub(super) async fn start_warden(
        &self,
        engine: &Shared,
        firewall: Firewall,
        network: Option<String>,
        hostname: Option<String>,
        patience: Duration,
        stop_timeout: Option<i64>,
    ) -> Result<UnixListener, Failure> {
        let image = engine.images.of_this_program().await.map_err(no_network)?;
        let plan = Plan {
            socket: [spec::SOCKET_FOLDER, WARDEN_SOCKET].iter().collect(),
            user: spec::owner(),
            firewall,
            patience,
        };
        let command = [warden::COMMAND.to_owned(), serde_json::to_string(&plan).map_err(no_network)?];
        let listener = self.listen(WARDEN_SOCKET).await.map_err(no_network)?;
        let body = spec::warden_body(&engine.config, engine.flavour, image, command.into(), &self.folder, network);
        let id = engine
            .api
            .create(&engine.owner.warden_name(&self.id), ContainerCreateBody { hostname, stop_timeout, ..body })
            .await?;
        engine.api.start(self.warden_id.get_or_init(|| id)).await?;
        Ok(listener)
    }

    /// Returns when a service is ready. `None` for a function.
    pub(in crate::docker) async fn await_service(
        self: &Arc<Self>,
        patience: Duration,
    ) -> Option<Result<Reply, EngineError>> {
        let server = self.server.as_ref()?;
        let container = self.clone();
        let processes = move || container.processes();
        let serves = server.await_readiness(&self.ended, patience, processes);
        let ready = match &self.stack {
            _ if self.is_one_off => Ok(()),
            Some(stack) => Box::pin(self.await_members(stack, patience, serves)).await,
            None => serves.await,
        };
        if ready.is_ok() {
            self.note_deafness();
            self.leave_record(self.terms.to_json(), Vec::new()).await;
        }
        Some(ready.map(|()| Reply { status: 200, body: Default::default(), log_lines: None }))
    }

    pub(in crate::docker) fn server(&self) -> Result<&Server, EngineError> {
        self.server.as_ref().ok_or_else(EngineError::no_service)
    }

    pub(in crate::docker) async fn stop(self: &Arc<Self>, engine: &Arc<Shared>, may_thaw: bool) {
        let Some(server) = self.server.as_ref().filter(|_| !self.is_one_off) else { return };
        if (self.wants_pause() || self.account.used.is_stalled()) && !may_thaw {
            if !self.ended.initialized() {
                server.tell_of_hard_stop(HardStop::Frozen);
            }
            return;
        }
        server.close_idle();
        let stop = async {
            if let Some(stack) = &self.stack {
                Box::pin(self.stop_members(engine, stack, may_thaw)).await;
                return Ok(());
            }
            let id = self.ready_id()?;
            let is_first = !self.removal.is_cancelled();
            self.removal.cancel();
            if is_first {
                self.withdraw_record().await;
                if may_thaw {
                    self.lift_allowance();
                }
                self.resume(engine).await?;
                let _resumed = self.pausing.lock().await;
                let container = engine.api.inspect(id).await?;
                let first = FirstProcess::of(&container);
                if let Some(first) = first.as_ref().filter(|first| first.is_deaf()) {
                    // The kernel would drop the signal, and the grace would pass in vain.
                    if first.is_alone() {
                        server.tell_of_hard_stop(HardStop::Deaf);
                        return Ok(());
                    }
                    if first.stop_programs_behind(&engine.api).await {
                        return Ok(());
                    }
                }
                let takes_only_sigterm = first.as_ref().is_some_and(FirstProcess::takes_only_sigterm);
                let signal = if takes_only_sigterm { "SIGTERM" } else { stop_signal_of(&container) };
                let signal = KillContainerOptionsBuilder::new().signal(signal).build();
                engine.api.within(QUERY_TIMEOUT, engine.api.docker().kill_container(id, Some(signal))).await?;
            }
            while engine.api.inspect(id).await?.state.is_some_and(|state| state.running == Some(true)) {
                sleep(EXIT_POLL).await;
            }
            Ok::<_, EngineError>(())
        };
        if timeout(server.stop_timeout, stop).await.is_err() {
            server.tell_of_hard_stop(HardStop::Late);
        }
    }

    pub(super) fn note_deafness(&self) {
        if let Some(first) = self.first_process.get() {
            first.note_deafness();
        }
    }

    /// Docker has signalled the first process. If that begins a stop of its own, this brings the signal to the program, and lets
    /// the warden go after it.
    pub(in crate::docker) fn on_signal(self: &Arc<Self>, engine: &Arc<Shared>, signal: Option<i32>) {
        let container = self.clone();
        let api = engine.api.clone();
        tokio::spawn(async move {
            // Docker resumes a paused container for its stop, but does not know that the members are frozen.
            if let Some(freezer) = container.freezer_of_stack()
                && signal == Some(libc::SIGTERM)
            {
                let _no_copy_runs = container.pausing.lock().await;
                if !container.lacks_lease() && !container.is_preparing_inheritance() {
                    freezer.set(false).await.ok();
                }
            }
            let Some((server, first)) = container.server.as_ref().zip(container.first_process.get()) else { return };
            if container.removal.is_cancelled() || signal != Some(first.stop_signal as i32) {
                return;
            }
            let end = async {
                first.complete_stop(&api).await;
                first.until_ended().await;
                server.close();
            };
            timeout(server.stop_timeout + CHANGE, end).await.ok();
        });
    }
}

/// The variables of an image's container. Each of `usual`, the image, the service and `own` overrides those before it.
pub(super) fn environment<'a>(
    usual: impl IntoIterator<Item = (&'a str, &'a str)>,
    image: &'a ImageConfig,
    service: &'a ServiceSpec,
    own: impl Iterator<Item = (&'a str, &'a str)>,
    siblings_address: SocketAddr,
) -> Vec<String> {
    let busy_socket = format!("{}/{BUSY_SOCKET}", spec::SOCKET_FOLDER);
    let siblings_url = format!("http://{siblings_address}");
    let mut env: BTreeMap<&str, &str> = usual.into_iter().collect();
    env.extend(image.env.iter().flatten().filter_map(|variable| variable.split_once('=')));
    env.extend(service.env.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    own.for_each(|(name, value)| _ = env.insert(name, value));
    env.extend([(BUSY_VARIABLE, &*busy_socket), (siblings::VARIABLE, &siblings_url)]);
    env.iter().map(|(name, value)| format!("{name}={value}")).collect()
}
