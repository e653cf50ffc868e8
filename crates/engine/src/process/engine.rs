//! The process engine's `Engine` implementation.

use std::fmt;
use std::future::pending;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use embermesh_core::node::PageOut;
use embermesh_host::boxed::boxed;
use embermesh_host::supervision::vital;
use embermesh_host::{pace, processor};
use embermesh_http::Stream;
use embermesh_http::exec::Command;
use embermesh_types::ports::Endpoint;
use futures::future::{BoxFuture, join_all};
use http::{Request, Response};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::TaskTracker;

use super::cgroups::Cgroups;
use super::confinement::Confinement;
use super::container::{Container, lifecycle};
use super::control::Control;
use super::interpreters::Interpreters;
use super::launch::{Binary, COMPILED_LAUNCHER};
use super::leftover::{self, Leftover};
use super::terms::Terms;
use super::{Isolation, ProcessEngineConfig, watcher};
use crate::archives::{Archives, CodeFolder};
use crate::both::Demand;
use crate::cgroup::Placement;
use crate::cpu_weight::Starts;
use crate::files::{self, Disks, Footprint};
use crate::folder::{Folder, Needs, Roots};
use crate::http::Connecting;
use crate::processors::time_of_container;
use crate::service::server::Server;
use crate::service::{Body, VolumeSpec, Work, arrivals};
use crate::shared_limit::Portion;
use crate::table::ContainerTable;
use crate::{
    Adoption, ContainerSpec, Engine, EngineError, EngineEvent, Files, Found, Growth, HostSwap, Paged, Preparation,
    ProcessorTimes, Reply, Runtime, Services, Sleep, start_pages,
};

/// The time for killing a container's processes, and for deleting its folder. The caller may then ask again.
const REMOVE_DEADLINE: Duration = Duration::from_secs(8);
/// Nobody asks again after a shutdown, and a busy disk needs 20 s to delete a few thousand folders.
const LAST_REMOVE_DEADLINE: Duration = Duration::from_secs(45);

/// Runs containers as processes of this host.
#[derive(Debug)]
pub struct ProcessEngine {
    shared: Arc<Shared>,
    confinement_refused: Option<String>,
    cgroups_refused: Option<String>,
    /// Why containers have no shared limit.
    swap_refused: Option<String>,
    /// The agent's, whose quota its containers share.
    cpu_cgroup: Option<PathBuf>,
    growth_check: OnceLock<Result<(), String>>,
    starts: Starts,
    /// The containers of earlier agents that have been neither adopted nor stopped.
    leftovers: Arc<Mutex<Vec<Leftover>>>,
    /// Waits for those that are being stopped.
    stops: TaskTracker,
}

/// State shared by the engine and the container tasks.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) config: ProcessEngineConfig,
    pub(super) roots: Roots,
    archives: Option<Arc<Archives>>,
    pub(super) binary: Binary,
    pub(super) isolation: Isolation,
    pub(super) confines: bool,
    pub(super) cgroups: Option<Cgroups>,
    /// Why containers can't have networks of their own.
    pub(super) network_refused: Option<String>,
    /// Whether containers are scheduled as batch processes.
    pub(super) batch: bool,
    pub(super) interpreters: Interpreters,
    pub(super) table: ContainerTable<Container>,
    /// The bytecode of Python's launcher. It is taken from a stem cell, in which nobody's code has run.
    pub(super) launcher: Mutex<Bytes>,
    /// Whether the memory watcher runs.
    watching: Mutex<bool>,
    hands_over: AtomicBool,
}

impl ProcessEngine {
    /// Finds the containers of earlier incarnations, removes what the others have left, and checks the host's isolation. Blocks for some milliseconds.
    pub fn new(config: ProcessEngineConfig) -> Result<Self, EngineError> {
        let refused = |what: &str, path: &std::path::Path, error: &dyn fmt::Display| {
            EngineError::Refused(format!("cannot {what} {}: {error}", path.display()))
        };
        let binary =
            Binary::open(&config.binary).map_err(|error| refused("open the executable", &config.binary, &error))?;
        let unprepared = |error: std::io::Error| refused("prepare the folder for containers", &config.root, &error);
        let roots = Roots::new(&config.root, &config.spare_root).map_err(unprepared)?;
        let leftovers = leftover::connect_all(roots.usual()).map_err(unprepared)?;
        let stay = Vec::from_iter(leftovers.iter().map(|leftover| leftover.head.label.as_str()));
        roots.clear(|label| stay.contains(&label)).map_err(unprepared)?;
        super::volume_link::remove_unused();
        if roots.usual().to_str().is_none() {
            return Err(refused("use the folder", &config.root, &"its path is not UTF-8; choose another data folder"));
        }
        let confinement = Confinement::new();
        // A check without a result is no refusal.
        let checked =
            if config.confine { binary.check(confinement.isolation, Some(confinement.clone())) } else { Ok(None) };
        let confinement_refused = checked.map_err(|error| refused("probe confinement with", &config.binary, &error))?;
        let confines = config.confine && confinement_refused.is_none();
        let isolation = if confines { confinement.isolation } else { binary.strongest_isolation(config.isolation) };
        let (mut cgroups, cgroups_refused) = match config
            .cgroups
            .then(|| binary.usable_cgroups(roots.usual(), &stay, config.scope.as_deref()))
            .transpose()
        {
            Ok(cgroups) => (cgroups, None),
            Err(error) => (None, Some(error.to_string())),
        };
        let swap_refused = match (cgroups.as_mut().zip(config.shared_limit), &cgroups_refused) {
            (Some((cgroups, limit)), _) => cgroups.share(limit).err().map(|error| error.to_string()),
            (None, Some(why)) => Some(format!("containers have no cgroups, since {why}")),
            (None, None) => Some("containers may not swap".to_owned()),
        };
        let network_refused =
            binary.check_network(isolation).map_err(|error| refused("probe networks with", &config.binary, &error))?;
        let batch = binary.may_schedule_as_batch();
        let (interpreters, table) = (Interpreters::new(), ContainerTable::new());
        let shared = Shared {
            archives: Archives::beside(roots.usual(), config.unpack),
            launcher: Mutex::default(),
            config,
            roots,
            binary,
            isolation,
            confines,
            cgroups,
            batch,
            network_refused,
            interpreters,
            table,
            watching: Mutex::default(),
            hands_over: AtomicBool::default(),
        };
        let cpu_cgroup = Placement::of("self").cpu();
        Ok(Self {
            shared: Arc::new(shared),
            cpu_cgroup,
            confinement_refused,
            cgroups_refused,
            swap_refused,
            growth_check: OnceLock::new(),
            starts: Starts::default(),
            leftovers: Arc::new(Mutex::new(leftovers)),
            stops: TaskTracker::new(),
        })
    }

    /// Whether actions are confined.
    pub fn confines(&self) -> bool {
        self.shared.confines
    }

    /// Why the host refuses the confinement that the configuration asks for. The engine then runs only built-in actions.
    pub fn confinement_refused(&self) -> Option<&str> {
        self.confinement_refused.as_deref()
    }

    /// Why containers get no cgroups although the configuration asks for them.
    pub fn cgroups_refused(&self) -> Option<&str> {
        self.cgroups_refused.as_deref()
    }

    /// The isolation in use on this host.
    pub fn isolation(&self) -> Isolation {
        self.shared.isolation
    }

    pub(crate) fn cpu_cgroup(&self) -> Option<&Path> {
        self.cpu_cgroup.as_deref()
    }

    pub(crate) fn all_processes(&self) -> Vec<i32> {
        let processes = |container: Arc<Container>| container.control()?.processes().ok();
        self.shared.table.all().into_iter().filter_map(processes).flatten().collect()
    }

    pub(crate) fn processes_of(&self, id: &str) -> Vec<i32> {
        self.shared.table.get(id).ok().and_then(|it| it.control()?.processes().ok()).unwrap_or_default()
    }

    pub(crate) fn processor_time(&self, id: &str) -> Duration {
        let Ok(container) = self.shared.table.get(id) else { return Duration::ZERO };
        let unified = container.control().and_then(|control| control.cgroup.as_ref()?.unified());
        time_of_container(unified, || self.processes_of(id))
    }

    pub(crate) fn demand(&self) -> Demand {
        let mut demand = Demand::default();
        for container in self.shared.table.all() {
            demand.add(&container.used, container.activity().is_none());
        }
        demand
    }

    /// [`Sleep::host_swap`] for a part of the memory.
    pub(crate) fn impose(&self, portion: Portion) -> Result<HostSwap, EngineError> {
        self.swap_refused.clone().map_or(Ok(()), Err).map_err(EngineError::Refused)?;
        let shared = self.shared.cgroups.as_ref().zip(self.shared.config.shared_limit);
        let (cgroups, limit) = shared.ok_or_else(|| EngineError::lacks("cgroups"))?;
        cgroups.host_swap(limit, portion).map_err(|error| EngineError::Refused(error.to_string()))
    }

    /// Built-in actions run nobody's code.
    fn check_confinement(&self, runtime: Runtime) -> Result<(), EngineError> {
        match &self.confinement_refused {
            Some(why) if runtime != Runtime::Builtin && !runtime.is_image() => Err(EngineError::Refused(format!(
                "node {} runs no functions or commands, since its host can't confine them ({why}): see `embermesh doctor` there",
                self.shared.config.node_id
            ))),
            _ => Ok(()),
        }
    }

    /// Starts the container's lifecycle, and returns when it accepts calls.
    async fn add(&self, spec: ContainerSpec, folder: Folder, leftover: Option<Leftover>) -> Result<(), EngineError> {
        let (caller, started) = oneshot::channel();
        let container = self.shared.table.insert(&spec.id, Container::new(&spec, folder))?;
        self.shared.ensure_memory_watcher();
        // A caller may also give up after the result was sent.
        let abandoned = container.removal_guard();
        tokio::spawn(lifecycle::run(self.shared.clone(), container, spec, leftover, caller));
        started.await.unwrap_or_else(|_| Err(EngineError::shutting_down()))?;
        abandoned.disarm();
        Ok(())
    }

    fn take_leftover(&self, found: &Found) -> Result<Leftover, EngineError> {
        let mut leftovers = self.leftovers.lock();
        let at = leftovers.iter().position(|it| it.record.as_ref().is_some_and(|record| record.id == found.id));
        at.map(|at| leftovers.swap_remove(at)).ok_or_else(|| EngineError::Unknown(found.id.clone()))
    }

    fn stop_leftover(&self, leftover: Leftover) {
        self.stops.spawn(leftover.stop());
    }

    async fn remove_all(&self, containers: &[Arc<Container>], patience: Duration) {
        for outcome in join_all(containers.iter().map(|container| container.remove(patience))).await {
            if let Err(error) = outcome {
                tracing::error!(%error, "a container outlives the engine");
            }
        }
    }
}

impl Drop for ProcessEngine {
    /// Requests the removal of all containers. Call `shutdown` to wait for it.
    fn drop(&mut self) {
        self.shared.table.close().iter().for_each(|container| container.request_removal());
    }
}

#[async_trait]
impl Engine for ProcessEngine {
    fn name(&self) -> &'static str {
        "process"
    }

    /// The first call for Python or Node.js blocks while the interpreter starts.
    fn supports(&self, runtime: Runtime, concurrency: u32) -> Result<(), EngineError> {
        runtime.check_concurrency(concurrency)?;
        self.check_confinement(runtime)?;
        self.shared.interpreters.find(runtime).map(|_| ()).map_err(EngineError::Refused)
    }

    fn offers(&self, runtime: Runtime) -> bool {
        self.check_confinement(runtime).is_ok() && self.shared.interpreters.is_on_path(runtime)
    }

    fn check(&self, runtime: Runtime) -> Option<Result<(), EngineError>> {
        Some(self.shared.interpreters.check(runtime)?.map_err(EngineError::Refused))
    }

    fn processor_percent(&self) -> Option<u32> {
        processor::percent(|| self.all_processes())
    }

    fn processor_times(&self, ids: &[String]) -> Option<ProcessorTimes> {
        ProcessorTimes::read(self.cpu_cgroup(), ids.iter().map(|id| self.processor_time(id)))
    }

    async fn start(&self, spec: ContainerSpec) -> Result<(), EngineError> {
        self.check_confinement(spec.runtime)?;
        let folder = self.shared.roots.new_folder(&spec.id, needs(&spec)).await.map_err(EngineError::Refused)?;
        self.add(spec, folder, None).await
    }

    async fn init(&self, id: &str, body: Bytes, timeout: Duration) -> Result<Reply, EngineError> {
        let container = self.shared.table.get(id)?;
        let _start = container.control().and_then(Control::weight_of_service).map(|it| self.starts.begin(it));
        let reply = container.init(body, timeout).await?;
        container.end_start().await;
        // For the first run's record.
        container.sample_memory().await;
        Ok(reply)
    }

    fn run<'a>(&'a self, id: &'a str, body: Bytes, timeout: Duration) -> BoxFuture<'a, Result<Reply, EngineError>> {
        boxed(|| async move { self.shared.table.get(id)?.post("/run", body, timeout, Connecting::Once).await })
    }

    async fn pause(&self, id: &str) -> Result<u64, EngineError> {
        self.shared.table.get(id)?.pause().await
    }

    async fn resume(&self, id: &str) -> Result<(), EngineError> {
        self.shared.table.get(id)?.resume().await
    }

    async fn remove(&self, id: &str) -> Result<(), EngineError> {
        match self.shared.table.get(id) {
            Ok(container) => container.remove(REMOVE_DEADLINE).await,
            Err(_) => Ok(()),
        }
    }

    fn events(&self) -> Option<mpsc::Receiver<EngineEvent>> {
        self.shared.table.take_events()
    }

    async fn shutdown(&self) {
        let containers = self.shared.table.close();
        std::mem::take(&mut *self.leftovers.lock()).into_iter().for_each(|leftover| self.stop_leftover(leftover));
        join_all(containers.iter().map(|container| container.stop(true))).await;
        self.remove_all(&containers, LAST_REMOVE_DEADLINE).await;
        self.stops.close();
        self.stops.wait().await;
        self.shared.cgroups.iter().for_each(Cgroups::close);
    }

    fn is_own_container(&self, _: IpAddr) -> bool {
        false
    }

    fn network_refused(&self) -> Option<String> {
        self.shared.network_refused.clone()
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

    fn adoption(&self) -> Option<&dyn Adoption> {
        Some(self)
    }
}

#[async_trait]
impl Adoption for ProcessEngine {
    fn outlasts_stop(&self) -> bool {
        false
    }

    fn adopts_services(&self) -> bool {
        !self.shared.config.max_absence.is_zero()
    }

    async fn hand_over(&self, _idle: &[String], _with_services: bool) {
        self.shared.hands_over.store(true, Ordering::Release);
        self.remove_all(&self.shared.table.close(), REMOVE_DEADLINE).await;
    }

    async fn found(&self) -> Result<Vec<Found>, EngineError> {
        let leftovers = self.leftovers.clone();
        let measure = move || Vec::from_iter(leftovers.lock().drain(..).map(|it| (it.found(), it)));
        let measured = tokio::task::spawn_blocking(measure).await.map_err(|_| EngineError::shutting_down())?;
        let mut all = Vec::new();
        for (found, leftover) in measured {
            if found.is_some() {
                self.leftovers.lock().push(leftover);
            } else {
                tracing::info!(was = leftover.head.label, "stopping a container that this version can't take over");
                self.stop_leftover(leftover);
            }
            all.extend(found);
        }
        Ok(all)
    }

    async fn adopt(&self, found: &Found, spec: ContainerSpec) -> Result<u32, EngineError> {
        let leftover = self.take_leftover(found)?;
        let has_same_terms = leftover.terms().is_some_and(|stored| stored.fit(&Terms::of(&spec, &self.shared)));
        if !has_same_terms || !self.adopts_services() || self.check_confinement(spec.runtime).is_err() {
            self.stop_leftover(leftover);
            return Err(EngineError::Refused(
                "settings that it was started with have changed, such as its confinement, its network's rules or the swap".into(),
            ));
        }
        let folder = self.shared.roots.folder_of(&leftover.head.label).map_err(EngineError::Refused)?;
        let (id, is_function) = (spec.id.clone(), spec.service.is_none());
        self.add(spec, folder, Some(leftover)).await?;
        // A run whose caller is lost must not go on at some later resume.
        if found.was_running && is_function {
            let checked = self.resume(&id).await;
            self.pause(&id).await.and(checked)?;
        }
        Ok(0)
    }

    async fn runs_left(&self, _id: &str) -> Result<u32, EngineError> {
        Ok(0)
    }

    async fn discard(&self, found: &Found) -> Result<(), EngineError> {
        self.take_leftover(found).map(|leftover| self.stop_leftover(leftover))
    }
}

#[async_trait]
impl Preparation for ProcessEngine {
    fn keeps_cells(&self) -> bool {
        true
    }

    async fn prepare(&self, spec: &ContainerSpec) -> Result<(), EngineError> {
        let container = self.shared.table.get(&spec.id)?;
        // The disk may have filled since a cell began.
        if !spec.is_cell() && !self.shared.roots.still_has_room(&spec.id, &container.folder, needs(spec)).await {
            return Err(EngineError::Refused("the container's folder has no room for the code".to_owned()));
        }
        container.assign(&self.shared, spec).await;
        container.prepare(spec).await?;
        if spec.is_cell() {
            if let Ok(compiled) = tokio::fs::read(container.folder.work().join(COMPILED_LAUNCHER)).await {
                *self.shared.launcher.lock() = compiled.into();
            }
            container.sample_memory().await;
        }
        Ok(())
    }

    fn archives(&self) -> Option<Arc<Archives>> {
        self.shared.archives.clone()
    }

    fn code_folder(&self, id: &str) -> Option<CodeFolder> {
        let work = self.shared.table.get(id).ok()?.folder.work();
        CodeFolder::new(self.shared.archives.as_ref()?, work.clone(), work)
    }
}

#[async_trait]
impl Services for ProcessEngine {
    async fn request(&self, id: &str, request: Request<Body>) -> Result<Response<Body>, EngineError> {
        let container = self.shared.table.get(id)?;
        container.server()?.request(&container.ended, request).await
    }

    async fn connect(&self, id: &str, endpoint: Option<&Endpoint>) -> Result<Box<dyn Stream>, EngineError> {
        let container = self.shared.table.get(id)?;
        Ok(Box::new(container.server()?.open_connection(&container.ended, endpoint).await?))
    }

    async fn exec(&self, id: &str, command: &Command) -> Result<Box<dyn Stream>, EngineError> {
        self.shared.table.get(id)?.exec(command).await
    }

    async fn await_bytes(&self, id: &str) {
        let Ok(container) = self.shared.table.get(id) else { return pending().await };
        let port = container.server().ok().and_then(Server::port);
        arrivals::await_bytes(port, move || container.control().and_then(|it| it.processes().ok()).unwrap_or_default())
            .await;
    }

    async fn check_ready(&self, id: &str) -> Result<(), EngineError> {
        self.shared.table.get(id)?.server()?.check_again().await
    }

    async fn while_frozen(&self, id: &str, work: Work) -> Result<(), EngineError> {
        self.shared.table.get(id)?.with_control(|control| control.while_frozen(work)).await
    }

    async fn release_volume(&self, _: &str, _: Option<&str>) -> Result<(), EngineError> {
        // One that is not adopted is stopped, and keeps the volume's lock until then.
        Ok(())
    }

    async fn stop(&self, id: &str, may_thaw: bool) {
        if let Ok(container) = self.shared.table.get(id) {
            container.stop(may_thaw).await;
        }
    }
}

#[async_trait]
impl Files for ProcessEngine {
    fn disks(&self) -> Disks {
        files::disks_of(self.shared.roots.disks())
    }

    async fn footprint(&self, id: &str) -> Option<Footprint> {
        let container = self.shared.table.get(id).ok()?;
        let measure = move || {
            let folder = container.folder.path();
            let bytes = files::bytes_of(&[folder.to_owned()], &container.control()?.processes().ok()?);
            Some(Footprint { device: files::device_of(folder)?, bytes })
        };
        tokio::task::spawn_blocking(measure).await.ok()?
    }

    async fn databases(&self, id: &str) -> Result<Vec<PathBuf>, EngineError> {
        self.shared.table.get(id)?.databases().await
    }

    async fn written_since(&self, id: &str, since: SystemTime) -> Result<Vec<PathBuf>, EngineError> {
        self.shared.table.get(id)?.written_since(since).await
    }

    async fn copy_to_volume(&self, id: &str, volume: &VolumeSpec) -> Result<String, EngineError> {
        self.shared.table.get(id)?.copy_to_volume(volume).await
    }

    fn end(&self, id: &str, reason: String) {
        if let Ok(container) = self.shared.table.get(id) {
            container.kill_over_limit(reason);
        }
    }
}

impl Sleep for ProcessEngine {
    fn host_swap(&self) -> Result<HostSwap, EngineError> {
        self.impose(Portion::WHOLE)
    }

    fn protect(&self, id: &str, is_protected: bool) {
        let Ok(container) = self.shared.table.get(id) else { return };
        if let Some(cgroup) = container.control().and_then(|control| control.cgroup.as_ref()) {
            cgroup.memory.protect(is_protected).ok();
        }
    }

    fn end_first_request(&self, id: &str) {
        start_pages::end_first_request(&self.processes_of(id));
    }

    fn page_out(&self, id: &str, what: PageOut) -> Paged {
        let Ok(container) = self.shared.table.get(id) else { return Paged::Wholly };
        container
            .control()
            .map_or(Paged::Wholly, |control| control.page_out(what, &container.folder.compressed_pages()))
    }

    fn measure_paused(&self) {
        for container in self.shared.table.all().iter().filter(|it| it.activity().is_none()) {
            pace::give_way();
            container.control().into_iter().for_each(Control::measure);
        }
    }
}

#[async_trait]
impl Growth for ProcessEngine {
    fn check_host(&self) -> Result<(), EngineError> {
        let check = || match (&self.shared.cgroups, &self.cgroups_refused) {
            (Some(cgroups), _) => cgroups.check_brake().map_err(|error| error.to_string()),
            (None, Some(why)) => Err(format!("containers have no cgroups, since {why}")),
            (None, None) => Err("containers have no cgroups".to_owned()),
        };
        self.growth_check.get_or_init(check).clone().map_err(EngineError::Refused)
    }

    async fn allow(&self, id: &str, allowance_mb: u64) -> Result<u64, EngineError> {
        self.shared.table.get(id)?.with_control(move |control| Ok(control.allowance.set(allowance_mb))).await
    }

    fn held_mb(&self, id: &str) -> Option<u64> {
        self.shared.table.get(id).ok()?.control()?.allowance.held_mb()
    }
}

impl Shared {
    pub(super) fn hands_over(&self) -> bool {
        self.hands_over.load(Ordering::Acquire)
    }

    fn ensure_memory_watcher(self: &Arc<Self>) {
        if !std::mem::replace(&mut *self.watching.lock(), true) {
            tokio::spawn(vital(watcher::watch(Arc::downgrade(self))));
        }
    }

    /// All containers. Returns `None` if there are none, and the watcher must then exit.
    pub(super) fn containers_to_watch(&self) -> Option<Vec<Arc<Container>>> {
        let mut watching = self.watching.lock();
        let containers = self.table.all();
        *watching = !containers.is_empty();
        watching.then_some(containers)
    }
}

/// Room for the code both as received and unpacked.
fn needs(spec: &ContainerSpec) -> Needs {
    Needs { bytes: 2 * spec.code_bytes, executes: spec.runtime.executes_its_code(), links: spec.has_bundle }
}
