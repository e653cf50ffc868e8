//! Both engines in one node: Docker runs the images, and the `process` engine all else.
//!
//! The core has one budget for all containers. Only the kernel's [`SharedLimit`] exists twice, since Docker's containers lie
//! outside the agent's cgroups. `portions` divides it.

mod portions;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use embermesh_core::node::PageOut;
use embermesh_host::processor;
use embermesh_http::Stream;
use embermesh_http::exec::Command;
use embermesh_types::ports::Endpoint;
use futures::future::BoxFuture;
use http::{Request, Response};
use tokio::sync::mpsc;

pub(crate) use self::portions::Demand;
use crate::docker::DockerEngine;
use crate::files::{Disks, Footprint};
use crate::process::ProcessEngine;
use crate::service::{Body, Heir, VolumeSpec, Work};
use crate::shared_limit::Portion;
use crate::{
    Adoption, ContainerSpec, Engine, EngineError, EngineEvent, Files, Found, Growth, HostSwap, Images, Paged,
    Preparation, ProcessorTimes, Reply, Runtime, Services, SharedLimit, Sleep,
};

#[derive(Debug)]
pub struct BothEngines {
    process: ProcessEngine,
    docker: DockerEngine,
    limit: Option<SharedLimit>,
}

/// What each of the two engines can do.
trait Member: Engine + Services + Sleep + Growth + Files + Adoption {}

impl Member for ProcessEngine {}
impl Member for DockerEngine {}

impl BothEngines {
    /// The engines have folders of their own, and the same `limit`.
    pub fn new(process: ProcessEngine, docker: DockerEngine, limit: Option<SharedLimit>) -> Self {
        Self { process, docker, limit }
    }

    fn engine_for(&self, runtime: Runtime) -> &dyn Member {
        if runtime.is_image() { &self.docker } else { &self.process }
    }

    fn owner_of(&self, id: &str) -> &dyn Member {
        if self.docker.has(id) { &self.docker } else { &self.process }
    }

    fn finder_of(&self, found: &Found) -> &dyn Member {
        if self.docker.has_found(&found.id) { &self.docker } else { &self.process }
    }

    fn portions(&self) -> [Portion; 2] {
        // Without room in the swap the kernel would kill at a portion's limit. The core's charges then keep both within the memory.
        let Some(limit) = self.limit.filter(|_| HostSwap::read().free_mb > 0) else {
            return [Portion::WHOLE; 2];
        };
        portions::of(limit.memory_mb, [self.process.demand(), self.docker.demand()])
    }
}

#[async_trait]
impl Engine for BothEngines {
    fn name(&self) -> &'static str {
        "both"
    }

    fn members(&self) -> Vec<&'static str> {
        vec![self.process.name(), self.docker.name()]
    }

    fn supports(&self, runtime: Runtime, concurrency: u32) -> Result<(), EngineError> {
        self.engine_for(runtime).supports(runtime, concurrency)
    }

    fn offers(&self, runtime: Runtime) -> bool {
        self.engine_for(runtime).offers(runtime)
    }

    fn check(&self, runtime: Runtime) -> Option<Result<(), EngineError>> {
        self.engine_for(runtime).check(runtime)
    }

    fn processor_percent(&self) -> Option<u32> {
        processor::percent(|| [self.process.all_processes(), self.docker.all_processes()].concat())
    }

    fn processor_times(&self, ids: &[String]) -> Option<ProcessorTimes> {
        let time = |id: &String| self.process.processor_time(id) + self.docker.processor_time(id);
        ProcessorTimes::read(self.process.cpu_cgroup(), ids.iter().map(time))
    }

    async fn start(&self, spec: ContainerSpec) -> Result<(), EngineError> {
        self.engine_for(spec.runtime).start(spec).await
    }

    async fn init(&self, id: &str, body: Bytes, timeout: Duration) -> Result<Reply, EngineError> {
        self.owner_of(id).init(id, body, timeout).await
    }

    fn run<'a>(&'a self, id: &'a str, body: Bytes, timeout: Duration) -> BoxFuture<'a, Result<Reply, EngineError>> {
        self.owner_of(id).run(id, body, timeout)
    }

    async fn pause(&self, id: &str) -> Result<u64, EngineError> {
        self.owner_of(id).pause(id).await
    }

    async fn resume(&self, id: &str) -> Result<(), EngineError> {
        self.owner_of(id).resume(id).await
    }

    async fn remove(&self, id: &str) -> Result<(), EngineError> {
        self.owner_of(id).remove(id).await
    }

    fn is_own_container(&self, from: IpAddr) -> bool {
        self.docker.is_own_container(from)
    }

    fn network_refused(&self) -> Option<String> {
        self.process.network_refused()
    }

    /// Docker's outage is only a warning, since the node still runs folders.
    fn slow(&self) -> Option<String> {
        self.docker.trouble().or_else(|| self.docker.slow())
    }

    fn events(&self) -> Option<mpsc::Receiver<EngineEvent>> {
        let (sender, receiver) = mpsc::channel(1);
        for mut events in [self.process.events()?, self.docker.events()?] {
            let sender = sender.clone();
            tokio::spawn(async move {
                while let Some(event) = events.recv().await
                    && sender.send(event).await.is_ok()
                {}
            });
        }
        Some(receiver)
    }

    async fn shutdown(&self) {
        tokio::join!(self.process.shutdown(), self.docker.shutdown());
    }

    /// An image is never prepared.
    fn preparation(&self) -> Option<&dyn Preparation> {
        Some(&self.process)
    }

    fn services(&self) -> Option<&dyn Services> {
        Some(self)
    }

    fn sleep(&self) -> Option<&dyn Sleep> {
        Some(self)
    }

    fn growth(&self) -> Option<&dyn Growth> {
        Some(self)
    }

    fn files(&self) -> Option<&dyn Files> {
        Some(self)
    }

    fn images(&self) -> Option<&dyn Images> {
        Some(&self.docker)
    }

    fn adoption(&self) -> Option<&dyn Adoption> {
        Some(self)
    }
}

#[async_trait]
impl Services for BothEngines {
    async fn request(&self, id: &str, request: Request<Body>) -> Result<Response<Body>, EngineError> {
        self.owner_of(id).request(id, request).await
    }

    async fn connect(&self, id: &str, endpoint: Option<&Endpoint>) -> Result<Box<dyn Stream>, EngineError> {
        self.owner_of(id).connect(id, endpoint).await
    }

    async fn exec(&self, id: &str, command: &Command) -> Result<Box<dyn Stream>, EngineError> {
        self.owner_of(id).exec(id, command).await
    }

    async fn await_bytes(&self, id: &str) {
        self.owner_of(id).await_bytes(id).await;
    }

    async fn check_ready(&self, id: &str) -> Result<(), EngineError> {
        self.owner_of(id).check_ready(id).await
    }

    async fn stop(&self, id: &str, may_thaw: bool) {
        self.owner_of(id).stop(id, may_thaw).await;
    }

    async fn while_frozen(&self, id: &str, work: Work) -> Result<(), EngineError> {
        self.owner_of(id).while_frozen(id, work).await
    }

    fn name_heir(&self, id: &str, heir: Heir) {
        self.owner_of(id).name_heir(id, heir);
    }

    async fn release_volume(&self, volume: &str, heir: Option<&str>) -> Result<(), EngineError> {
        self.docker.release_volume(volume, heir).await.and(self.process.release_volume(volume, heir).await)
    }
}

impl Sleep for BothEngines {
    fn host_swap(&self) -> Result<HostSwap, EngineError> {
        let [of_process, of_docker] = self.portions();
        let process = self.process.impose(of_process);
        let docker = self.docker.impose(of_docker)?;
        let process = process?;
        Ok(HostSwap {
            own_mb: process.own_mb + docker.own_mb,
            faults: process.faults + docker.faults,
            compressed_mb: process.compressed_mb + docker.compressed_mb,
            ..process
        })
    }

    fn protect(&self, id: &str, is_protected: bool) {
        self.owner_of(id).protect(id, is_protected);
    }

    fn end_first_request(&self, id: &str) {
        self.owner_of(id).end_first_request(id);
    }

    fn page_out(&self, id: &str, what: PageOut) -> Paged {
        self.owner_of(id).page_out(id, what)
    }

    fn measure_paused(&self) {
        self.process.measure_paused();
        self.docker.measure_paused();
    }
}

#[async_trait]
impl Growth for BothEngines {
    /// A container of Docker's that can have no allowance is charged its limit.
    fn check_host(&self) -> Result<(), EngineError> {
        self.process.check_host()
    }

    async fn allow(&self, id: &str, allowance_mb: u64) -> Result<u64, EngineError> {
        self.owner_of(id).allow(id, allowance_mb).await
    }

    fn held_mb(&self, id: &str) -> Option<u64> {
        self.owner_of(id).held_mb(id)
    }
}

#[async_trait]
impl Files for BothEngines {
    fn disks(&self) -> Disks {
        self.process.disks().into_iter().chain(self.docker.disks()).collect()
    }

    async fn footprint(&self, id: &str) -> Option<Footprint> {
        self.owner_of(id).footprint(id).await
    }

    async fn databases(&self, id: &str) -> Result<Vec<PathBuf>, EngineError> {
        self.owner_of(id).databases(id).await
    }

    async fn written_since(&self, id: &str, since: SystemTime) -> Result<Vec<PathBuf>, EngineError> {
        self.owner_of(id).written_since(id, since).await
    }

    async fn copy_to_volume(&self, id: &str, volume: &VolumeSpec) -> Result<String, EngineError> {
        self.owner_of(id).copy_to_volume(id, volume).await
    }

    fn end(&self, id: &str, reason: String) {
        self.owner_of(id).end(id, reason);
    }
}

#[async_trait]
impl Adoption for BothEngines {
    fn outlasts_stop(&self) -> bool {
        false
    }

    fn adopts_services(&self) -> bool {
        self.process.adopts_services()
    }

    async fn hand_over(&self, idle: &[String], with_services: bool) {
        let in_docker = self.docker.hand_over(idle, with_services && self.docker.adopts_services());
        tokio::join!(self.process.hand_over(idle, with_services), in_docker);
    }

    async fn found(&self) -> Result<Vec<Found>, EngineError> {
        let in_docker = self.docker.found().await?;
        Ok([self.process.found().await?, in_docker].concat())
    }

    async fn adopt(&self, found: &Found, spec: ContainerSpec) -> Result<u32, EngineError> {
        let finder = self.finder_of(found);
        if finder.name() != self.engine_for(spec.runtime).name() {
            finder.discard(found).await?;
            return Err(EngineError::Refused("it was started with another engine.kind".to_owned()));
        }
        finder.adopt(found, spec).await
    }

    async fn runs_left(&self, id: &str) -> Result<u32, EngineError> {
        self.owner_of(id).runs_left(id).await
    }

    async fn discard(&self, found: &Found) -> Result<(), EngineError> {
        self.finder_of(found).discard(found).await
    }
}
