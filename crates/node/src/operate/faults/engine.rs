//! A container engine that can stall, refuse all starts, or break a server. In a stall its operations wait, and runs go on.

use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use embermesh_engine::archives::{Archives, CodeFolder};
use embermesh_engine::service::{Body, Heir, Work};
use embermesh_engine::{
    Adoption, ContainerSpec, Engine, EngineError, EngineEvent, Files, Growth, Images, Preparation, ProcessorTimes,
    Reply, Runtime, Services, Sleep,
};
use embermesh_http::Stream;
use embermesh_http::exec::Command;
use embermesh_types::fault_api::Symptom;
use embermesh_types::ports::Endpoint;
use futures::future::BoxFuture;
use tokio::time::sleep;

use super::{Faults, LOOK_AGAIN};

const BROKEN_SERVER: &str = "an injected fault has broken the server";

pub(super) struct FaultyEngine {
    pub(super) inner: Arc<dyn Engine>,
    pub(super) faults: Arc<Faults>,
}

impl FaultyEngine {
    fn check_runtime(&self) -> Result<(), EngineError> {
        let broken = || EngineError::Refused("an injected fault has broken this host's runtimes".to_owned());
        if self.faults.runtime_broken.load(Ordering::Relaxed) { Err(broken()) } else { Ok(()) }
    }

    async fn goes_on(&self) {
        while self.faults.engine_stalled.load(Ordering::Relaxed) {
            sleep(LOOK_AGAIN).await;
        }
    }
}

#[async_trait]
impl Engine for FaultyEngine {
    fn name(&self) -> &'static str {
        self.inner.name()
    }

    fn supports(&self, runtime: Runtime, concurrency: u32) -> Result<(), EngineError> {
        self.inner.supports(runtime, concurrency)
    }

    fn check(&self, runtime: Runtime) -> Option<Result<(), EngineError>> {
        Some(self.check_runtime().and_then(|()| self.inner.check(runtime).unwrap_or(Ok(()))))
    }

    fn members(&self) -> Vec<&'static str> {
        self.inner.members()
    }

    fn processor_percent(&self) -> Option<u32> {
        self.inner.processor_percent()
    }

    fn processor_times(&self, ids: &[String]) -> Option<ProcessorTimes> {
        self.inner.processor_times(ids)
    }

    async fn start(&self, spec: ContainerSpec) -> Result<(), EngineError> {
        self.goes_on().await;
        self.check_runtime()?;
        if spec.service.is_some() {
            self.faults.servers.lock().note_start(&spec.id, &spec.action);
        }
        self.inner.start(spec).await
    }

    async fn init(&self, id: &str, body: Bytes, timeout: Duration) -> Result<Reply, EngineError> {
        self.inner.init(id, body, timeout).await
    }

    fn run<'a>(&'a self, id: &'a str, body: Bytes, timeout: Duration) -> BoxFuture<'a, Result<Reply, EngineError>> {
        self.inner.run(id, body, timeout)
    }

    async fn pause(&self, id: &str) -> Result<u64, EngineError> {
        self.goes_on().await;
        self.inner.pause(id).await
    }

    async fn resume(&self, id: &str) -> Result<(), EngineError> {
        self.goes_on().await;
        self.inner.resume(id).await
    }

    async fn remove(&self, id: &str) -> Result<(), EngineError> {
        self.goes_on().await;
        self.faults.servers.lock().note_removal(id);
        self.inner.remove(id).await
    }

    fn is_own_container(&self, from: IpAddr) -> bool {
        self.inner.is_own_container(from)
    }

    fn trouble(&self) -> Option<String> {
        self.inner.trouble()
    }

    fn offers(&self, runtime: Runtime) -> bool {
        self.inner.offers(runtime)
    }

    fn network_refused(&self) -> Option<String> {
        self.inner.network_refused()
    }

    fn slow(&self) -> Option<String> {
        self.inner.slow()
    }

    fn events(&self) -> Option<tokio::sync::mpsc::Receiver<EngineEvent>> {
        self.inner.events()
    }

    async fn shutdown(&self) {
        self.inner.shutdown().await;
    }

    fn preparation(&self) -> Option<&dyn Preparation> {
        self.inner.preparation().and(Some(self))
    }

    fn services(&self) -> Option<&dyn Services> {
        self.inner.services().and(Some(self))
    }

    fn sleep(&self) -> Option<&dyn Sleep> {
        self.inner.sleep()
    }

    /// Passed through, since runs depend on it.
    fn growth(&self) -> Option<&dyn Growth> {
        self.inner.growth()
    }

    fn files(&self) -> Option<&dyn Files> {
        self.inner.files()
    }

    fn images(&self) -> Option<&dyn Images> {
        self.inner.images()
    }

    fn adoption(&self) -> Option<&dyn Adoption> {
        self.inner.adoption()
    }
}

#[async_trait]
impl Preparation for FaultyEngine {
    fn keeps_cells(&self) -> bool {
        self.inner.preparation().is_some_and(Preparation::keeps_cells)
    }

    async fn prepare(&self, spec: &ContainerSpec) -> Result<(), EngineError> {
        self.goes_on().await;
        offered(self.inner.preparation())?.prepare(spec).await
    }

    fn archives(&self) -> Option<Arc<Archives>> {
        self.inner.preparation()?.archives()
    }

    fn code_folder(&self, id: &str) -> Option<CodeFolder> {
        self.inner.preparation()?.code_folder(id)
    }
}

#[async_trait]
impl Services for FaultyEngine {
    async fn request(&self, id: &str, request: http::Request<Body>) -> Result<http::Response<Body>, EngineError> {
        let symptom = self.faults.servers.lock().strike(id);
        match symptom {
            Some(Symptom::Error) => {
                let mut response = http::Response::default();
                *response.status_mut() = http::StatusCode::SERVICE_UNAVAILABLE;
                Ok(response)
            }
            Some(Symptom::Hang) => pending().await,
            Some(Symptom::Close) => Err(EngineError::Indeterminate(BROKEN_SERVER.to_owned())),
            None => offered(self.inner.services())?.request(id, request).await,
        }
    }

    async fn connect(&self, id: &str, endpoint: Option<&Endpoint>) -> Result<Box<dyn Stream>, EngineError> {
        offered(self.inner.services())?.connect(id, endpoint).await
    }

    async fn exec(&self, id: &str, command: &Command) -> Result<Box<dyn Stream>, EngineError> {
        offered(self.inner.services())?.exec(id, command).await
    }

    async fn await_bytes(&self, id: &str) {
        match self.inner.services() {
            Some(inner) => inner.await_bytes(id).await,
            None => pending().await,
        }
    }

    async fn check_ready(&self, id: &str) -> Result<(), EngineError> {
        let symptom = self.faults.servers.lock().symptom(id);
        match symptom {
            Some(Symptom::Error | Symptom::Close) => Err(EngineError::Refused(BROKEN_SERVER.to_owned())),
            Some(Symptom::Hang) => pending().await,
            None => offered(self.inner.services())?.check_ready(id).await,
        }
    }

    async fn while_frozen(&self, id: &str, work: Work) -> Result<(), EngineError> {
        self.goes_on().await;
        offered(self.inner.services())?.while_frozen(id, work).await
    }

    fn name_heir(&self, id: &str, heir: Heir) {
        if let Some(inner) = self.inner.services() {
            inner.name_heir(id, heir);
        }
    }

    async fn release_volume(&self, volume: &str, heir: Option<&str>) -> Result<(), EngineError> {
        offered(self.inner.services())?.release_volume(volume, heir).await
    }

    async fn stop(&self, id: &str, may_thaw: bool) {
        self.goes_on().await;
        if let Some(inner) = self.inner.services() {
            inner.stop(id, may_thaw).await;
        }
    }
}

/// Never fails in practice, because the wrapper offers only the abilities of the inner engine.
fn offered<T>(ability: Option<T>) -> Result<T, EngineError> {
    ability.ok_or_else(|| EngineError::lacks("this call"))
}
