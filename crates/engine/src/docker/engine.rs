//! The Docker engine's `Engine` implementation.

use std::future::pending;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use async_trait::async_trait;
use bytes::Bytes;
use embermesh_core::node::PageOut;
use embermesh_host::boxed::boxed;
use embermesh_host::supervision::vital;
use embermesh_host::{pace, processor};
use embermesh_http::Stream;
use embermesh_http::exec::Command;
use embermesh_types::ports::Endpoint;
use futures::StreamExt;
use futures::future::BoxFuture;
use http::{Request, Response};
use ipnet::IpNet;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Mutex as AsyncMutex, Semaphore, mpsc, oneshot, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::adoption::Leftover;
use super::api::{Api, Failure};
use super::container::{self, Container, Estates};
use super::flavour::Flavour;
use super::images::ImageStore;
use super::isolation::Isolation;
use super::keeper::{Absence, Keeper};
use super::labels::{self, Owner};
use super::open_commands::Holder;
use super::parent::Parent;
use super::{DockerEngineConfig, Pull, meter, monitor, network, spec, stacks};
use crate::archives::{Archives, CodeFolder};
use crate::both::Demand;
use crate::cpu_weight::Starts;
use crate::files::{self, Disks, Footprint};
use crate::folder::{Folder, Needs, Roots};
use crate::http::Connecting;
use crate::service::server::Server;
use crate::service::{Body, Heir, VolumeSpec, Work, arrivals};
use crate::shared_limit::Portion;
use crate::table::ContainerTable;
use crate::{
    ActionImage, Adoption, ContainerSpec, Engine, EngineError, EngineEvent, Files, Found, Growth, HostSwap, Images,
    NeededImages, Paged, Preparation, ProcessorTimes, Reply, Runtime, Services, Sleep, UploadedImage, start_pages,
};

/// How long a start waits for an unavailable engine to recover.
const OUTAGE_WAIT: Duration = Duration::from_secs(3);
/// More concurrent removals would only queue inside the engine and delay starts.
const PARALLEL_REMOVALS: usize = 4;
/// Each needs a container that no limit or quota counts.
const PARALLEL_HANG_UPS: usize = 4;
/// Timeout for removing all containers at shutdown.
const SHUTDOWN: Duration = Duration::from_secs(60);

/// Runs containers on this host's Docker engine.
#[derive(Debug)]
pub struct DockerEngine {
    shared: Arc<Shared>,
    growth_check: Result<(), String>,
    keeper: Option<Keeper>,
}

/// State shared by the engine, the monitor and the container tasks.
pub(super) struct Shared {
    pub(super) config: DockerEngineConfig,
    roots: Roots,
    archives: Option<Arc<Archives>>,
    pub(super) api: Api,
    pub(super) flavour: Flavour,
    /// Without it, containers may not swap.
    pub(super) parent: Option<Parent>,
    /// A folder on the disk that takes what images write. An agent that can't see Docker's assumes its own disk.
    pub(super) layers_disk: PathBuf,
    pub(super) isolation: Isolation,
    starts: Starts,
    pub(super) owner: Owner,
    pub(super) images: ImageStore,
    pub(super) removals: Semaphore,
    pub(super) hang_ups: Semaphore,
    pub(super) holder: OnceLock<Holder>,
    /// Why the engine is unavailable, if it is.
    pub(super) trouble: watch::Sender<Option<String>>,
    pub(super) stop: CancellationToken,
    /// Container subnets. Every agent of this host that uses this engine rejects requests from them.
    blocked_subnets: RwLock<Vec<IpNet>>,
    listing_networks: AsyncMutex<()>,
    /// The last network listing failed, and the failure has been logged.
    networks_unlisted: AtomicBool,
    pub(super) table: ContainerTable<Container>,
    /// Containers of earlier incarnations that are not yet adopted or discarded. Locked before the table.
    pub(super) leftovers: Mutex<Vec<Leftover>>,
    pub(super) estates: Estates,
}

impl DockerEngine {
    /// Connects, and looks for containers of earlier incarnations of this agent.
    pub async fn connect(config: DockerEngineConfig) -> Result<Self, EngineError> {
        let unusable = |root: &Path, error: io::Error| {
            EngineError::Refused(format!("cannot prepare the folder for containers {}: {error}", root.display()))
        };
        let roots = Roots::new(&config.root, &config.spare_root).map_err(|error| unusable(&config.root, error))?;
        // A bind's source ends at the first colon.
        let root = roots.usual().to_str().filter(|root| !root.contains(':'));
        if root.is_none() {
            let root = config.root.display();
            return Err(EngineError::Refused(format!(
                "cannot use the folder {root}: Docker takes no path with `:` or without UTF-8; choose another data folder"
            )));
        }
        let api = Api::connect(&config.socket).await?;
        let (flavour, layers) = api.flavour().await;
        if flavour.rootless && nix::unistd::geteuid().is_root() {
            return Err(EngineError::Refused(format!(
                "the engine at {} is an ordinary user's, whose containers can't use this agent's folders: run the agent as \
                 that user, or give the socket of root's engine with docker.socket",
                config.socket.display()
            )));
        }
        let growth_check = meter::check_access(&config.socket).await;
        let shared_limit = config.shared_limit.filter(|_| growth_check.is_ok() || flavour.rootless);
        let shared = Arc::new(Shared {
            parent: shared_limit.map(|limit| Parent::new(limit, &config.instance, flavour)),
            // SELinux labels a file for one container, so none can be shared.
            archives: Archives::beside(roots.usual(), config.unpack.filter(|_| !flavour.selinux)),
            layers_disk: layers.filter(|folder| folder.is_dir()).unwrap_or_else(|| roots.usual().to_owned()),
            owner: Owner::new(&config),
            images: ImageStore::new(api.clone(), config.clone()),
            api,
            flavour,
            isolation: Isolation::default(),
            starts: Starts::default(),
            config,
            roots,
            removals: Semaphore::new(PARALLEL_REMOVALS),
            hang_ups: Semaphore::new(PARALLEL_HANG_UPS),
            holder: OnceLock::new(),
            trouble: watch::Sender::new(None),
            stop: CancellationToken::new(),
            blocked_subnets: RwLock::default(),
            listing_networks: AsyncMutex::default(),
            networks_unlisted: AtomicBool::default(),
            table: ContainerTable::new(),
            leftovers: Mutex::default(),
            estates: Estates::default(),
        });
        shared.try_refresh_blocked_subnets().await;
        let (keeper, absence) = shared.start_keeper().await.unzip();
        shared.holder.get_or_init(|| keeper.as_ref().map(Keeper::holder).unwrap_or_default());
        let leftovers = shared.list_leftovers(&absence.unwrap_or_default()).await?;
        shared
            .roots
            .clear(|name| leftovers.iter().any(|leftover| leftover.label == name))
            .map_err(|error| unusable(&shared.config.root, error))?;
        *shared.leftovers.lock() = leftovers;
        tokio::spawn(vital(monitor::watch(shared.clone())));
        tokio::spawn(vital(meter::watch(shared.clone())));
        let engine = shared.clone();
        tokio::spawn(async move { engine.check_isolation_at_startup().await });
        Ok(Self { shared, growth_check, keeper })
    }

    pub(crate) fn has(&self, id: &str) -> bool {
        self.shared.table.contains(id)
    }

    /// Whether that container of an earlier agent waits here to be adopted or discarded.
    pub(crate) fn has_found(&self, id: &str) -> bool {
        self.shared.leftovers.lock().iter().any(|leftover| leftover.found.id == id)
    }

    pub(crate) fn all_processes(&self) -> Vec<i32> {
        self.shared.table.all().iter().flat_map(|container| container.processes()).collect()
    }

    pub(crate) fn processes_of(&self, id: &str) -> Vec<i32> {
        self.shared.table.get(id).map(|container| container.processes()).unwrap_or_default()
    }

    pub(crate) fn processor_time(&self, id: &str) -> Duration {
        self.shared.table.get(id).map_or(Duration::ZERO, |container| container.processor_time())
    }

    pub(crate) fn demand(&self) -> Demand {
        let mut demand = Demand::default();
        for container in self.shared.table.all() {
            demand.add(&container.account.used, container.wants_pause());
        }
        demand
    }

    /// [`Sleep::host_swap`] for a part of the memory.
    pub(crate) fn impose(&self, portion: Portion) -> Result<HostSwap, EngineError> {
        let lack = || self.growth_check.clone().err().unwrap_or_else(|| "containers may not swap".to_owned());
        let parent = self.shared.parent.as_ref().ok_or_else(lack);
        parent.and_then(|it| it.host_swap(portion)).map_err(EngineError::Refused)
    }
}

impl Drop for DockerEngine {
    /// Containers outlive an engine that was not shut down; the next one on this data folder finds them.
    fn drop(&mut self) {
        self.shared.stop.cancel();
    }
}

#[async_trait]
impl Engine for DockerEngine {
    fn name(&self) -> &'static str {
        "docker"
    }

    /// A missing image is detected only at the first start.
    fn supports(&self, runtime: Runtime, concurrency: u32) -> Result<(), EngineError> {
        runtime.check_concurrency(concurrency)?;
        match runtime {
            Runtime::Service => Err(runs_no_commands()),
            Runtime::Image | Runtime::ServiceImage if self.shared.isolation.is_missing() => {
                Err(EngineError::Refused(format!("containers on `{}` reach each other", self.shared.config.network)))
            }
            Runtime::Image | Runtime::ServiceImage => self.shared.supports_custom_images(),
            _ => Ok(()),
        }
    }

    fn processor_percent(&self) -> Option<u32> {
        processor::percent(|| self.all_processes())
    }

    fn processor_times(&self, ids: &[String]) -> Option<ProcessorTimes> {
        // Docker's containers are outside the agent's quota.
        ProcessorTimes::read(None, ids.iter().map(|id| self.processor_time(id)))
    }

    async fn start(&self, spec: ContainerSpec) -> Result<(), EngineError> {
        // Fail early during an outage instead of waiting for the start's timeout.
        if timeout(OUTAGE_WAIT, self.shared.until_available()).await.is_err()
            && let Some(why) = self.trouble()
        {
            return Err(EngineError::Away(why));
        }
        let (caller, started) = oneshot::channel();
        let container = self.shared.insert(&spec).await?;
        tokio::spawn(container::start_container(self.shared.clone(), container, spec, caller));
        let receipt = started.await.unwrap_or_else(|_| Err(EngineError::shutting_down()))?;
        receipt.send(()).map_err(|()| EngineError::shutting_down())
    }

    async fn init(&self, id: &str, body: Bytes, timeout: Duration) -> Result<Reply, EngineError> {
        let container = self.shared.table.get(id)?;
        let _start = container.weight_of_service().map(|weight| self.shared.starts.begin(weight));
        let reply = match container.await_service(timeout).await {
            Some(ready) => ready,
            None => container.post("/init", body, timeout, Connecting::UntilTimeout).await,
        };
        container.end_start().await;
        // For the first run's record.
        container.sample_memory();
        reply
    }

    fn run<'a>(&'a self, id: &'a str, body: Bytes, timeout: Duration) -> BoxFuture<'a, Result<Reply, EngineError>> {
        boxed(|| async move { self.shared.table.get(id)?.post("/run", body, timeout, Connecting::Once).await })
    }

    async fn pause(&self, id: &str) -> Result<u64, EngineError> {
        self.shared.table.get(id)?.pause(&self.shared).await
    }

    async fn resume(&self, id: &str) -> Result<(), EngineError> {
        let container = self.shared.table.get(id)?;
        container.resume(&self.shared).await?;
        container.finish_adoption(&self.shared).await
    }

    async fn remove(&self, id: &str) -> Result<(), EngineError> {
        match self.shared.table.get(id) {
            Ok(container) => container.remove(&self.shared).await,
            Err(_) => Ok(()),
        }
    }

    fn is_own_container(&self, from: IpAddr) -> bool {
        network::is_in(&self.shared.blocked_subnets.read(), from)
    }

    fn trouble(&self) -> Option<String> {
        self.shared.trouble.borrow().clone()
    }

    fn slow(&self) -> Option<String> {
        self.shared.api.health.warning()
    }

    fn events(&self) -> Option<mpsc::Receiver<EngineEvent>> {
        self.shared.table.take_events()
    }

    async fn shutdown(&self) {
        let containers = self.shared.table.close();
        futures::future::join_all(containers.iter().map(|container| container.stop(&self.shared, true))).await;
        let end = async {
            let ends = containers.iter().map(|container| container.remove(&self.shared));
            for outcome in futures::future::join_all(ends).await {
                if let Err(error) = outcome {
                    tracing::error!(%error, "a container outlives the agent: its next start finds it");
                }
            }
            if let Err(error) = self.shared.remove_own_containers().await {
                tracing::warn!(%error, "leftover containers could not be listed or removed");
            }
            self.shared.parent.iter().for_each(Parent::remove);
            self.shared.images.uploads.forget_unused_loads();
            // Wait for a running isolation check, which uses the network.
            self.shared.isolation.forget().await;
            network::remove_if_unused(&self.shared.api, &self.shared.config.network).await;
        };
        if timeout(SHUTDOWN, end).await.is_err() {
            tracing::error!("containers outlive the agent: its next start finds them");
        }
        self.shared.stop.cancel();
    }

    fn files(&self) -> Option<&dyn Files> {
        Some(self)
    }

    fn preparation(&self) -> Option<&dyn Preparation> {
        Some(self)
    }

    fn services(&self) -> Option<&dyn Services> {
        Some(self)
    }

    fn growth(&self) -> Option<&dyn Growth> {
        Some(self)
    }

    fn sleep(&self) -> Option<&dyn Sleep> {
        Some(self)
    }

    fn images(&self) -> Option<&dyn Images> {
        Some(self)
    }

    fn adoption(&self) -> Option<&dyn Adoption> {
        Some(self)
    }
}

#[async_trait]
impl Preparation for DockerEngine {
    fn keeps_cells(&self) -> bool {
        self.shared.config.pull != Pull::Always
    }

    async fn prepare(&self, spec: &ContainerSpec) -> Result<(), EngineError> {
        self.shared.table.get(&spec.id)?.prepare(&self.shared, spec).await
    }

    fn archives(&self) -> Option<Arc<Archives>> {
        self.shared.archives.clone()
    }

    fn code_folder(&self, id: &str) -> Option<CodeFolder> {
        let folder = self.shared.table.get(id).ok()?.folder.path().to_owned();
        CodeFolder::new(self.shared.archives.as_ref()?, folder, spec::SOCKET_FOLDER.into())
    }
}

#[async_trait]
impl Services for DockerEngine {
    async fn request(&self, id: &str, request: Request<Body>) -> Result<Response<Body>, EngineError> {
        let container = self.shared.table.get(id)?;
        container.server()?.request(&container.ended, request).await
    }

    async fn connect(&self, id: &str, endpoint: Option<&Endpoint>) -> Result<Box<dyn Stream>, EngineError> {
        let container = self.shared.table.get(id)?;
        Ok(Box::new(container.server()?.open_connection(&container.ended, endpoint).await?))
    }

    async fn exec(&self, id: &str, command: &Command) -> Result<Box<dyn Stream>, EngineError> {
        self.shared.table.get(id)?.exec(self.shared.clone(), command).await
    }

    async fn await_bytes(&self, id: &str) {
        let Ok(container) = self.shared.table.get(id) else { return pending().await };
        let port = container.server().ok().and_then(Server::port);
        arrivals::await_bytes(port, move || container.processes()).await;
    }

    async fn check_ready(&self, id: &str) -> Result<(), EngineError> {
        self.shared.table.get(id)?.server()?.check_again().await
    }

    async fn while_frozen(&self, id: &str, work: Work) -> Result<(), EngineError> {
        self.shared.table.get(id)?.while_frozen(self.shared.clone(), work).await
    }

    fn name_heir(&self, id: &str, heir: Heir) {
        if let Ok(container) = self.shared.table.get(id) {
            container.name_heir(heir);
        }
    }

    async fn release_volume(&self, volume: &str, heir: Option<&str>) -> Result<(), EngineError> {
        if heir.is_some_and(|heir| self.shared.estates.waits_for(volume, heir)) {
            return Ok(());
        }
        container::volume::release(&self.shared, volume).await.map_err(|error| EngineError::Away(error.to_string()))
    }

    async fn stop(&self, id: &str, may_thaw: bool) {
        if let Ok(container) = self.shared.table.get(id) {
            container.stop(&self.shared, may_thaw).await;
        }
    }
}

#[async_trait]
impl Files for DockerEngine {
    fn disks(&self) -> Disks {
        files::disks_of(self.shared.roots.disks().chain([&*self.shared.layers_disk]))
    }

    async fn footprint(&self, id: &str) -> Option<Footprint> {
        self.shared.table.get(id).ok()?.footprint(&self.shared).await
    }

    async fn databases(&self, id: &str) -> Result<Vec<PathBuf>, EngineError> {
        self.shared.table.get(id)?.databases(&self.shared).await
    }

    async fn written_since(&self, id: &str, since: SystemTime) -> Result<Vec<PathBuf>, EngineError> {
        self.shared.table.get(id)?.written_since(&self.shared, since).await
    }

    async fn copy_to_volume(&self, id: &str, volume: &VolumeSpec) -> Result<String, EngineError> {
        Box::pin(self.shared.table.get(id)?.copy_to_volume(self.shared.clone(), volume)).await
    }

    fn end(&self, id: &str, reason: String) {
        if let Ok(container) = self.shared.table.get(id) {
            container.end_now(self.shared.clone(), reason);
        }
    }
}

impl Sleep for DockerEngine {
    fn host_swap(&self) -> Result<HostSwap, EngineError> {
        self.impose(Portion::WHOLE)
    }

    fn protect(&self, id: &str, is_protected: bool) {
        if let Ok(container) = self.shared.table.get(id) {
            container.protect(is_protected);
        }
    }

    fn end_first_request(&self, id: &str) {
        start_pages::end_first_request(&self.processes_of(id));
    }

    fn page_out(&self, id: &str, what: PageOut) -> Paged {
        self.shared.table.get(id).map_or(Paged::Wholly, |container| container.page_out(what))
    }

    fn measure_paused(&self) {
        for container in self.shared.table.all().iter().filter(|container| container.wants_pause()) {
            pace::give_way();
            container.sample_memory();
        }
    }
}

#[async_trait]
impl Growth for DockerEngine {
    /// Some of what a host lacks shows only in a container.
    fn check_host(&self) -> Result<(), EngineError> {
        let lack = self.shared.table.all().iter().find_map(|container| container.allowance_lack());
        lack.map_or_else(|| self.growth_check.clone(), Err).map_err(EngineError::Refused)
    }

    async fn allow(&self, id: &str, allowance_mb: u64) -> Result<u64, EngineError> {
        self.shared.table.get(id)?.allow(allowance_mb).await
    }

    fn held_mb(&self, id: &str) -> Option<u64> {
        self.shared.table.get(id).ok()?.allowance.held_mb()
    }
}

#[async_trait]
impl Images for DockerEngine {
    async fn load_image(&self, image: &UploadedImage) -> Result<(), EngineError> {
        self.shared.images.uploaded(image).await.map(drop)
    }

    async fn pull_image(&self, name: &str, of_revision: [&str; 3]) -> Result<(), EngineError> {
        self.shared.images.named_by_action(name, of_revision).await.map(drop)
    }

    async fn unkept_paths(&self, image: &ActionImage<'_>, kept: &[String]) -> Result<Vec<String>, EngineError> {
        let image = self.shared.images.of_action(image).await?.name();
        // It may make a container, which has to be removed even if the caller goes away.
        let inspected = tokio::spawn(super::container::volume::unkept_paths(self.shared.clone(), image, kept.to_vec()));
        Ok(inspected.await.map_err(|error| EngineError::Indeterminate(error.to_string()))??)
    }

    async fn remove_unused_images(&self, needed: NeededImages<'_>) {
        self.shared.images.uploads.remove_unused(needed).await;
    }
}

#[async_trait]
impl Adoption for DockerEngine {
    fn outlasts_stop(&self) -> bool {
        true
    }

    fn adopts_services(&self) -> bool {
        self.keeper.is_some() && self.shared.config.max_absence.is_some_and(|it| !it.is_zero())
    }

    async fn hand_over(&self, idle: &[String], with_services: bool) {
        let all = self.shared.table.close().into_iter();
        let services = all.filter(|container| container.server.is_some() && !with_services);
        let ends = services.map(|container| async move {
            container.stop(&self.shared, true).await;
            timeout(SHUTDOWN, container.remove(&self.shared)).await
        });
        futures::future::join_all(ends).await;
        self.shared.hand_over(idle);
        self.shared.stop.cancel();
    }

    async fn found(&self) -> Result<Vec<Found>, EngineError> {
        // Startup is now committed: the agent holds its ports and its node id.
        self.shared.forget_idle_record();
        if let Some(keeper) = &self.keeper
            && let Err(error) = keeper.end_absence().await
        {
            tracing::warn!(%error, "services may end as soon as this agent does");
        }
        Ok(self.shared.leftovers.lock().iter().map(|leftover| leftover.found.clone()).collect())
    }

    async fn adopt(&self, found: &Found, spec: ContainerSpec) -> Result<u32, EngineError> {
        self.shared.adopt(found, &spec).await
    }

    async fn runs_left(&self, id: &str) -> Result<u32, EngineError> {
        self.shared.table.get(id)?.runs_left().await
    }

    async fn discard(&self, found: &Found) -> Result<(), EngineError> {
        self.shared.discard(found).await
    }
}

impl Shared {
    async fn start_keeper(&self) -> Option<(Keeper, Absence)> {
        let started = Keeper::start(&self.config, &self.api, self.config.max_absence?).await;
        started.inspect_err(|error| tracing::warn!(%error, "services will not outlive a restart of this agent")).ok()
    }

    /// Fails if this engine is known to be unable to run custom images.
    pub(super) fn supports_custom_images(&self) -> Result<(), EngineError> {
        if self.flavour.rootless {
            return Err(EngineError::Refused(
                "the agent can't reach the bridges of a rootless engine: custom images need an engine that root runs"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    /// Checks isolation in the background at startup. An existing bridge means that custom images are in use, so the
    /// operator should be warned early. Without a bridge, the first start of a custom image runs the check.
    async fn check_isolation_at_startup(&self) {
        if let Err(error) = self.supports_custom_images() {
            tracing::warn!(%error, "custom images are not run");
            return;
        }
        let Ok(Some(network)) = network::look_up(&self.api, &self.config.network).await else { return };
        match self.isolation.holds(self, &network.id.clone().unwrap_or_default()).await {
            Ok(true) => {}
            Ok(false) => tracing::warn!("{}", network::not_isolated(&network)),
            Err(error) => tracing::warn!(%error, "the isolation probe failed: the first custom image retries it"),
        }
    }

    /// Refreshes the blocked subnets. Must be called before a container may start on a new subnet.
    pub(super) async fn refresh_blocked_subnets(&self) -> Result<(), Failure> {
        // Serialize listings, so that an older one can't overwrite a newer one.
        let _alone = self.listing_networks.lock().await;
        let subnets = network::subnets(&self.api, &self.config.network).await?;
        let mut blocked_subnets = self.blocked_subnets.write();
        if *blocked_subnets != subnets {
            tracing::info!(?subnets, "this agent ignores requests from container subnets");
            *blocked_subnets = subnets;
        }
        Ok(())
    }

    /// A best-effort refresh, for when no start depends on it. On failure the known subnets stay blocked.
    pub(super) async fn try_refresh_blocked_subnets(&self) {
        let listed = self.refresh_blocked_subnets().await;
        let was_logged = self.networks_unlisted.swap(listed.is_err(), Ordering::Relaxed);
        if let Err(error) = listed
            && !was_logged
        {
            tracing::warn!(%error, "the engine's networks can't be listed: containers of images are not started meanwhile");
        }
    }

    /// Removes all containers of this agent, including those of earlier incarnations.
    async fn remove_own_containers(&self) -> Result<usize, Failure> {
        if let Err(error) = stacks::remove_selected(&self.api, &self.owner.filter()).await {
            tracing::warn!(%error, "the stacks of earlier agents could not be removed yet");
        }
        remove_all(&self.api, self.own_containers().await?.into_iter().map(|(docker_id, _)| docker_id)).await
    }

    /// Lists this agent's containers as pairs of Docker id and Embermesh id.
    pub(super) async fn own_containers(&self) -> Result<Vec<(String, String)>, Failure> {
        let listed = self.api.list(&self.owner.filter()).await?;
        let own = |container: &bollard::models::ContainerSummary| {
            Some((container.id.clone()?, self.owner.own_id(container)?))
        };
        Ok(listed.iter().filter_map(own).collect())
    }

    pub(super) fn folder(&self, label: &str) -> Result<Folder, EngineError> {
        self.roots.folder_of(label).map_err(EngineError::Refused)
    }

    async fn insert(&self, spec: &ContainerSpec) -> Result<Arc<Container>, EngineError> {
        let bytes = spec.stack().and_then(|stack| stack.files.as_ref()).map_or(0, |files| files.manifest().bytes());
        let needs = Needs { links: spec.has_bundle, bytes, ..Needs::default() };
        if let Some(folder) = self.estates.folder_for(spec)
            && self.roots.still_has_room(&spec.id, &folder, needs).await
            && let Some(heir) = self.inherit(spec)?
        {
            return Ok(heir);
        }
        let folder = self.roots.new_folder(&spec.id, needs).await.map_err(EngineError::Refused)?;
        self.table.insert(&spec.id, Container::new(spec, folder, self))
    }

    /// Atomically moves a container from `leftovers` to `table`, so that the monitor never sees it as unknown.
    pub(super) fn insert_leftover(
        &self,
        spec: &ContainerSpec,
        id: &str,
    ) -> Result<(Arc<Container>, Leftover), EngineError> {
        let mut leftovers = self.leftovers.lock();
        let unknown = || EngineError::Unknown(id.to_owned());
        let leftover = leftovers.iter().find(|leftover| leftover.found.id == id).cloned().ok_or_else(unknown)?;
        let folder = self.folder(&leftover.label)?;
        let container = self.table.insert(&spec.id, Container::from_leftover(spec, &leftover, folder, self))?;
        leftovers.retain(|other| other.label != leftover.label);
        Ok((container, leftover))
    }

    pub(super) fn is_unavailable(&self) -> bool {
        self.trouble.borrow().is_some()
    }

    /// Waits until the engine is available.
    pub(super) async fn until_available(&self) {
        let mut trouble = self.trouble.subscribe();
        trouble.wait_for(Option::is_none).await.ok();
    }

    /// Finds a container by the id in its labels.
    pub(super) fn find_labelled(&self, label: &str) -> Option<Arc<Container>> {
        self.table.find(|container| *container.label == *label)
    }

    /// Whether that label's container is in the table, or waits to be adopted, discarded or inherited.
    pub(super) fn knows(&self, label: &str) -> bool {
        let leftovers = self.leftovers.lock();
        leftovers.iter().any(|leftover| leftover.label == label) || self.is_in_table_or_estate(label)
    }
}

pub(super) fn runs_no_commands() -> EngineError {
    EngineError::Refused(
        "the Docker engine runs a service only from an image: give --image, or start a node with --engine both"
            .to_owned(),
    )
}

/// Removes all containers of a cluster, whichever node owned them, and the bridge if it is unused. Meant for tools that
/// create a whole cluster, such as the demo. Returns the number of containers.
pub async fn remove_cluster(socket: &Path, cluster: &str, network: &str) -> Result<usize, EngineError> {
    let api = Api::connect(socket).await?;
    let count = remove_labelled(&api, labels::CLUSTER, cluster).await?;
    stacks::remove_selected(&api, &labels::filter(labels::CLUSTER, cluster)).await?;
    network::remove_if_unused(&api, network).await;
    Ok(count)
}

pub(super) async fn remove_labelled(api: &Api, label: &str, value: &str) -> Result<usize, Failure> {
    let listed = api.list(&labels::filter(label, value)).await?;
    remove_all(api, listed.into_iter().filter_map(|container| container.id)).await
}

pub(super) async fn remove_all(api: &Api, ids: impl Iterator<Item = String>) -> Result<usize, Failure> {
    let removals = futures::stream::iter(ids.map(|id| async move { api.remove(&id).await }));
    let outcomes: Vec<_> = removals.buffer_unordered(PARALLEL_REMOVALS).collect().await;
    let count = outcomes.len();
    outcomes.into_iter().collect::<Result<(), Failure>>().map(|()| count)
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("config", &self.config).field("containers", &self.table).finish_non_exhaustive()
    }
}
