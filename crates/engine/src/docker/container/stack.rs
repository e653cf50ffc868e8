//! A container that is a stack: its start, its readiness, its adoption and its stop. [`stacks`] shows its parts.
//!
//! - `request`: the create requests of the anchor and the members.
//! - `mounts`: gives the members their folders; `shipped` the files that come with the revision.
//! - `supervisor`: starts one member, and starts it again; `health` runs its health check.
//! - `status`: what the states of the members mean for each other, and for the stack's start.
//! - `estate`: leaves members to the next revision; `durability` tells which databases can be.

mod durability;
mod estate;
mod health;
mod mounts;
mod request;
mod shipped;
mod status;
mod supervisor;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bollard::models::ImageConfig;
use embermesh_types::stack::Stack as Model;
use futures::future::join_all;
use tokio::sync::{RwLock, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

pub(in crate::docker) use self::estate::Estates;
use self::estate::{Inheritance, Will};
use self::status::{Goal, Statuses, Verdict};
use self::supervisor::Supervisor;
use super::lines::Output;
use super::outbound::{firewall_of, no_network};
use super::start::{isolated_network, make_folder, unless_removed};
use super::{Container, volume};
use crate::docker::api::Failure;
use crate::docker::engine::Shared;
use crate::docker::meter::{self, Meter};
use crate::docker::parent;
use crate::docker::stacks::{self, Cgroup};
use crate::logs::{LogSink, Stream};
use crate::network::gateway::{Addresses, Gateway, Station, Subnet};
use crate::network::{internal, siblings};
use crate::service::{NOT_READY, VolumeSpec};
use crate::{ActionImage, ContainerSpec, EngineError};

/// A stack's limit is often its node's whole memory. Its share of the processors is at most that of this limit.
pub(super) const MOST_WEIGHT_MB: u64 = 1024;
/// How long a start is silent about the member that it waits for.
const SILENCE: Duration = Duration::from_secs(3);
/// Outside a trial, a front that serves waits so long for members that are still busy with their starts.
const OTHERS_PATIENCE: Duration = Duration::from_secs(5);
const EXIT_POLL: Duration = Duration::from_millis(50);

pub(super) struct Stack {
    pub(super) model: Arc<Model>,
    pub(super) cgroup: Cgroup,
    is_trial: bool,
    /// Until its start has waited for the members.
    is_starting: AtomicBool,
    anchor_pid: OnceLock<i32>,
    addresses: OnceLock<Addresses>,
    /// A one-off container has only one.
    members: OnceLock<BTreeMap<String, Member>>,
    statuses: watch::Sender<Statuses>,
    /// Shared by the starts of members. One that has to be alone takes it, and so does the stop.
    starts: RwLock<()>,
    logs: Arc<dyn LogSink>,
    will: Will,
    inheritance: Option<Inheritance>,
}

/// A member as it exists on the engine.
pub(super) struct Member {
    pub(super) docker_id: String,
    station: Arc<Station>,
    /// Its first process and that one's parent. Both are 0 while it does not run.
    pid: AtomicI32,
    shim: AtomicI32,
    /// Its image's settings.
    image: ImageConfig,
}

/// Docker's id of a member, and its image's settings.
type Created = (String, ImageConfig);

/// A member's image on the engine.
struct Image {
    name: String,
    config: ImageConfig,
}

impl Stack {
    /// `None` unless the container is one.
    pub(super) fn of(spec: &ContainerSpec, cgroup: impl FnOnce() -> Cgroup) -> Option<Self> {
        let stack = spec.stack()?;
        Some(Self {
            model: stack.model.clone(),
            cgroup: cgroup(),
            is_trial: stack.is_trial,
            is_starting: AtomicBool::new(false),
            anchor_pid: OnceLock::new(),
            addresses: OnceLock::new(),
            members: OnceLock::new(),
            statuses: watch::Sender::new(Statuses::of(&stack.model)),
            starts: RwLock::default(),
            logs: spec.logs.clone(),
            will: Will::of(spec),
            inheritance: None,
        })
    }

    pub(super) fn members(&self) -> impl Iterator<Item = (&str, &Member)> {
        self.members.get().into_iter().flatten().map(|(name, member)| (name.as_str(), member))
    }

    pub(super) fn shims(&self) -> Vec<i32> {
        self.members().map(|(_, member)| member.shim.load(Ordering::Relaxed)).filter(|pid| *pid != 0).collect()
    }

    /// Comes before [`Self::address_of`].
    fn assign_addresses(&self, subnet: Subnet, earlier: &Addresses) {
        self.addresses.get_or_init(|| subnet.assign(self.model.members.keys(), earlier));
    }

    fn address_of(&self, member: &str) -> Ipv4Addr {
        self.addresses.wait()[self.model.network_owner(member)]
    }

    fn tell(&self, text: &str) {
        self.logs.line(Stream::Stderr, None, text);
    }

    /// Fails if the stack can't get there any more. `obstacle` is what to report if the start times out meanwhile.
    async fn until(&self, goal: Goal, obstacle: &mut String) -> Result<(), String> {
        let mut changes = self.statuses.subscribe();
        let mut told = String::new();
        loop {
            match changes.borrow_and_update().judge(&self.model, goal, self.is_trial) {
                Verdict::Reached => return Ok(()),
                Verdict::Failed(why) => return Err(why),
                Verdict::Pending(why) => *obstacle = why,
            }
            if timeout(SILENCE, changes.changed()).await.is_err() && told != *obstacle && goal != Goal::Never {
                self.tell(&format!("{NOT_READY}{obstacle}"));
                told.clone_from(obstacle);
            }
        }
    }
}

impl Container {
    /// Returns when the members exist, and start in their order. Calls of the engine are not cancelled, so that the agent knows
    /// what was created.
    pub(super) async fn start_stack(
        self: &Arc<Self>,
        engine: &Arc<Shared>,
        stack: &Arc<Stack>,
        spec: &ContainerSpec,
    ) -> Result<(), EngineError> {
        let lack = |why| EngineError::Refused(format!("this node can't run a stack, since {why}"));
        meter::check_access(&engine.config.socket).await.map_err(lack)?;
        stack.is_starting.store(true, Ordering::Relaxed);
        let (gateway, created) = match &stack.inheritance {
            Some(Inheritance { gateway, members, .. }) => {
                self.govern(engine, stack, spec).await?;
                self.store_binding(spec).await?;
                let images = unless_removed(self, images_of(engine, spec, members)).await?;
                let subnet = async { Ok(gateway.subnet) };
                let (_, mut created) = Box::pin(self.create_members(engine, stack, spec, &images, subnet)).await?;
                created.extend(members.clone());
                (gateway.clone(), created)
            }
            None => Box::pin(self.create_stack(engine, stack, spec)).await?,
        };
        self.serve_members(stack, spec, gateway, created).await?;
        let mut outputs = self.wake_inherited(engine, stack).await?;
        // Only now, since the end of a stall would thaw the inherited members.
        self.enforce_allowance(engine, spec);
        if !self.is_one_off {
            stack
                .members()
                .for_each(|(name, _)| Supervisor::spawn(engine, self, stack, spec, name, outputs.remove(name)));
        }
        Ok(())
    }

    async fn create_stack(
        self: &Arc<Self>,
        engine: &Arc<Shared>,
        stack: &Stack,
        spec: &ContainerSpec,
    ) -> Result<(Arc<Gateway>, BTreeMap<String, Created>), EngineError> {
        let images = unless_removed(self, images_of(engine, spec, &BTreeMap::new())).await?;
        make_folder(self).await?;
        volume::release(engine, &volume_of(spec)?.id).await?;
        let labels = engine.owner.labels_of_stack(&self.label, &stack.cgroup.0);
        let subnet = async {
            stacks::make_network(&engine.api, &engine.owner.name(&self.label), labels).await.map_err(no_network)
        };
        let (anchor, members) = tokio::join!(
            Box::pin(self.start_anchor(engine, stack, spec)),
            Box::pin(self.create_members(engine, stack, spec, &images, subnet)),
        );
        let ((), (subnet, created)) = (anchor?, members?);
        let gateway = self.gateway(stack, subnet)?;
        self.connect_gateway(stack, spec, gateway.clone()).await?;
        Ok((gateway, created))
    }

    /// Those that have these images. Their files are prepared while `subnet` makes their network.
    async fn create_members(
        &self,
        engine: &Shared,
        stack: &Stack,
        spec: &ContainerSpec,
        images: &BTreeMap<String, Image>,
        subnet: impl Future<Output = Result<Subnet, Failure>>,
    ) -> Result<(Subnet, BTreeMap<String, Created>), EngineError> {
        let inherited = stack.inheritance.iter().flat_map(|it| it.members.keys().cloned()).collect();
        let (subnet, mounts) = tokio::join!(subnet, mounts::prepare(engine, &self.folder, spec, images, &inherited));
        let (subnet, mounts) = (subnet?, mounts?);
        stack.assign_addresses(subnet, stack.inheritance.as_ref().map_or(&Addresses::new(), |it| &it.addresses));
        unless_removed(self, async { Ok(()) }).await?;
        let create = async |(member, image): (&String, &Image)| {
            let parts = request::Parts { engine, container: self, stack, spec, subnet };
            let body = parts.member(member, image, &mounts[member]).await?;
            let created = engine.api.create(&format!("{}.{member}", engine.owner.name(&self.label)), body).await;
            let id = created.map_err(|failure| match failure {
                Failure::Unreachable(_) | Failure::Unknown(_) => failure,
                _ => Failure::Refused(format!("member {member} can't be created: {failure}")),
            })?;
            Ok::<_, EngineError>((member.clone(), (id, image.config.clone())))
        };
        Ok((subnet, join_all(images.iter().map(create)).await.into_iter().collect::<Result<_, _>>()?))
    }

    async fn start_anchor(
        self: &Arc<Self>,
        engine: &Arc<Shared>,
        stack: &Stack,
        spec: &ContainerSpec,
    ) -> Result<(), EngineError> {
        if let Some(slice) = stack.cgroup.slice() {
            // systemd would undo the limit when it reloads.
            let limit = format!("StopWhenUnneeded=yes\n[Slice]\nMemoryMax={}M\n", spec.memory_mb);
            parent::describe_slice(slice, &limit).map_err(|error| EngineError::Refused(format!("{slice}: {error}")))?;
        }
        let (image, network) = (engine.images.of_this_program().await?, isolated_network(engine).await?);
        let body = request::anchor(engine, stack, spec, image, network)?;
        let id = engine.api.create(&engine.owner.name(&self.label), body).await?;
        engine.api.start(self.docker_id.get_or_init(|| id)).await?;
        self.govern(engine, stack, spec).await
    }

    /// Puts the cgroup of the anchor, which runs, under this container's limit and lease.
    async fn govern(
        self: &Arc<Self>,
        engine: &Arc<Shared>,
        stack: &Stack,
        spec: &ContainerSpec,
    ) -> Result<(), EngineError> {
        let id = self.docker_id().ok_or_else(EngineError::starting)?;
        self.find_anchor(engine, stack, id).await?;
        if let Some(Meter { memory, .. }) = self.meter.get() {
            let limited = memory.configure(spec.memory_mb << 20, engine.parent.is_some());
            limited.map_err(|error| EngineError::Refused(format!("its stack gets no limit: {error}")))?;
            memory.kill_singly();
            // The revision before may have been paged out.
            memory.end_page_out(spec.memory_mb << 20).ok();
        }
        engine.parent.iter().for_each(|parent| parent.note(self.meter.get()));
        self.follow_lease(engine, id)
    }

    /// Finds the stack's meter and freezer.
    pub(super) async fn find_anchor(&self, engine: &Shared, stack: &Stack, id: &str) -> Result<(), EngineError> {
        let state = engine.api.inspect(id).await?.state.unwrap_or_default();
        let meter = Meter::of(&state, id).and_then(|meter| meter.of_stack(stack.cgroup.placement()));
        let (meter, freezer) = meter.zip(stack.cgroup.freezer()).ok_or_else(|| {
            EngineError::Refused(format!(
                "its anchor does not run in the cgroup2 {}, as the agent sees it",
                stack.cgroup.0
            ))
        })?;
        self.meter.get_or_init(|| meter);
        self.freezer.get_or_init(|| freezer);
        stack.anchor_pid.get_or_init(|| state.pid.and_then(|pid| pid.try_into().ok()).unwrap_or_default());
        Ok(())
    }

    fn gateway(&self, stack: &Stack, subnet: Subnet) -> Result<Arc<Gateway>, Failure> {
        let pid = stack.anchor_pid.get().copied().unwrap_or_default();
        // The pid may have gone to a process of the host meanwhile.
        let network = network_of(pid).ok().filter(|_| self.processes().contains(&pid));
        let network = network.ok_or_else(|| no_network("its anchor has ended"))?;
        Ok(Arc::new(Gateway::new(network, subnet, self.hosts_folder())))
    }

    async fn connect_gateway(&self, stack: &Stack, spec: &ContainerSpec, gateway: Arc<Gateway>) -> Result<(), Failure> {
        let firewall = firewall_of(spec).await?;
        let offline = stack.model.members.iter().filter(|(_, member)| member.is_offline);
        let offline = Vec::from_iter(offline.map(|(name, _)| stack.address_of(name)));
        // The agent may be in another network than Docker.
        let shim = self
            .meter
            .get()
            .and_then(Meter::shim)
            .ok_or_else(|| no_network("the agent can't see its anchor's shim"))?;
        let connected = spawn_blocking(move || gateway.connect(&network_of(shim)?, &firewall, &offline)).await;
        connected.map_err(no_network)?.map_err(no_network)
    }

    /// Takes the members that exist on the engine, and makes the sockets that they call.
    async fn serve_members(
        &self,
        stack: &Stack,
        spec: &ContainerSpec,
        gateway: Arc<Gateway>,
        created: BTreeMap<String, Created>,
    ) -> Result<(), EngineError> {
        let mut by_address = BTreeMap::new();
        let members = stack.members.get_or_init(|| {
            let member = |(name, (docker_id, image)): (String, _)| {
                let address = stack.address_of(&name);
                let new = || Arc::new(Station { gateway: gateway.clone(), address, pid: AtomicI32::new(0) });
                let station = by_address.entry(address).or_insert_with(new).clone();
                (name, Member { docker_id, station, pid: AtomicI32::new(0), shim: AtomicI32::new(0), image })
            };
            created.into_iter().map(member).collect()
        });
        self.server()?
            .set_stations(members.iter().map(|(name, member)| (name.clone(), member.station.clone())).collect());
        let listener = gateway.socket().and_then(|socket| siblings::listen(socket, gateway.subnet.siblings()));
        siblings::spawn(spec, siblings::Listener::Tcp(listener.map_err(no_network)?), self.gone.clone());
        internal::follow(spec, gateway, self.gone.clone()).await;
        Ok(self.listen_for_busy(spec.service.as_ref().ok_or_else(EngineError::no_service)?).await?)
    }

    fn hosts_folder(&self) -> PathBuf {
        self.folder.path().join("hosts")
    }

    /// `serves` returns when the front's server is ready.
    pub(super) async fn await_members(
        &self,
        stack: &Stack,
        patience: Duration,
        serves: impl Future<Output = Result<(), EngineError>>,
    ) -> Result<(), EngineError> {
        let mut obstacle = String::new();
        let ready = async {
            stack.until(Goal::FrontStarted, &mut obstacle).await.map_err(EngineError::Refused)?;
            tokio::select! {
                served = serves => served?,
                failed = stack.until(Goal::Never, &mut obstacle) => failed.map_err(EngineError::Refused)?,
            }
            let others = stack.until(Goal::AllUp, &mut obstacle);
            let others =
                if stack.is_trial { others.await } else { timeout(OTHERS_PATIENCE, others).await.unwrap_or(Ok(())) };
            others.map_err(EngineError::Refused)
        };
        tokio::select! {
            biased;
            reason = self.ended.wait() => return Err(EngineError::Died(reason.clone())),
            () = self.account.used.start_timeout(patience).expiry() => {}
            ready = Box::pin(ready) => return ready.inspect(|()| stack.is_starting.store(false, Ordering::Relaxed)),
        }
        Err(EngineError::Refused(format!("the stack was not ready within its --start-timeout: {obstacle}")))
    }

    /// `resume` gives a member's output since the last agent has gone. The stack stays paused.
    pub(super) async fn take_over_members(
        self: &Arc<Self>,
        engine: &Arc<Shared>,
        stack: &Arc<Stack>,
        spec: &ContainerSpec,
        resume: impl Fn(&str) -> Output,
    ) -> Result<(), EngineError> {
        let subnet = stack.cgroup.subnet(&engine.api).await?.ok_or_else(|| no_network("it has been removed"))?;
        let (mut found, mut states, mut addresses) = (BTreeMap::new(), BTreeMap::new(), Addresses::new());
        for name in stack.model.members.keys() {
            let inspected = engine.api.inspect(&format!("{}.{name}", engine.owner.name(&self.label))).await?;
            let image = engine.api.image(&inspected.image.unwrap_or_default()).await?.config.unwrap_or_default();
            found.insert(name.clone(), (inspected.id.unwrap_or_default(), image));
            states.insert(name.as_str(), inspected.state.unwrap_or_default());
            let networks = inspected.network_settings.and_then(|settings| settings.networks).unwrap_or_default();
            let address = networks.into_values().find_map(|network| network.ipam_config?.ipv4_address?.parse().ok());
            addresses.extend(address.map(|address| (name.clone(), address)));
        }
        stack.assign_addresses(subnet, &addresses);
        if states.values().any(|state| state.paused == Some(true)) {
            return Err(EngineError::Refused("the last agent has gone while it started a member".to_owned()));
        }
        self.serve_members(stack, spec, self.gateway(stack, subnet)?, found).await?;
        for ((name, member), state) in stack.members().zip(states.into_values()) {
            let output = (!supervisor::is_unstarted(&state)).then(|| resume(&member.docker_id));
            Supervisor::spawn(engine, self, stack, spec, name, output);
        }
        Ok(())
    }

    /// Also after the anchor's end: when Docker shuts down, it signals all containers at once. The caller sets the deadline.
    pub(super) async fn stop_members(self: &Arc<Self>, engine: &Arc<Shared>, stack: &Arc<Stack>, may_thaw: bool) {
        let is_first = !self.removal.is_cancelled();
        self.removal.cancel();
        if self.is_preparing_inheritance() {
            return;
        }
        if is_first {
            self.withdraw_record().await;
            if may_thaw {
                self.lift_allowance();
            }
            self.resume(engine).await.ok();
            let resumed = self.pausing.lock().await;
            let _none_starts = stack.starts.write().await;
            let chooser = stack.clone();
            let survivors = spawn_blocking(move || chooser.choose_survivors()).await.unwrap_or_default();
            if survivors.is_empty() {
                stack.cgroup.stop_members(&engine.api).await.ok();
            } else {
                let spared = stack.members().filter(|(name, _)| survivors.contains(*name));
                let spared = Vec::from_iter(spared.map(|(_, member)| &*member.docker_id));
                let stopped = stack.cgroup.stop_members_except(&engine.api, &spared).await;
                drop(resumed);
                if stopped.is_err() || !self.freeze_survivors(engine, stack, survivors).await {
                    self.resume(engine).await.ok();
                    stack.cgroup.stop_members(&engine.api).await.ok();
                }
            }
        }
        while !stack.will.has_survivors() && self.processes().iter().any(|pid| Some(pid) != stack.anchor_pid.get()) {
            sleep(EXIT_POLL).await;
        }
    }
}

fn network_of(pid: i32) -> io::Result<File> {
    File::open(format!("/proc/{pid}/ns/net"))
}

fn volume_of(spec: &ContainerSpec) -> Result<&VolumeSpec, EngineError> {
    let volume = spec.service.as_ref().and_then(|service| service.volume.as_ref());
    volume.filter(|it| !it.folders.is_empty()).ok_or_else(|| EngineError::Refused("its stack has no volume".to_owned()))
}

/// Those of the members that are still to be created.
async fn images_of(
    engine: &Shared,
    spec: &ContainerSpec,
    present: &BTreeMap<String, Created>,
) -> Result<BTreeMap<String, Image>, EngineError> {
    let stack = spec.stack().ok_or_else(EngineError::no_service)?;
    let only = spec.one_off().map(|command| command.member.as_ref().unwrap_or(&stack.model.front));
    let mut images = BTreeMap::new();
    let is_wanted = |name: &String| !present.contains_key(name) && only.is_none_or(|only| only == name);
    for (member, settings) in stack.model.members.iter().filter(|(name, _)| is_wanted(name)) {
        let wanted = ActionImage {
            name: Some(&settings.image),
            upload: stack.uploads.get(member),
            of_revision: [&spec.namespace, &spec.action, &spec.revision],
            must_be_pulled: stack.must_be_pulled.contains(&settings.image),
        };
        let name = Box::pin(engine.images.of_action(&wanted))
            .await
            .map_err(|error| match error {
                EngineError::Refused(why) => EngineError::Refused(format!("member {member} has no image: {why}")),
                other => other,
            })?
            .name();
        let config = engine.api.image(&name).await?.config.unwrap_or_default();
        images.insert(member.clone(), Image { name, config });
    }
    Ok(images)
}
