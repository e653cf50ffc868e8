//! An engine whose containers outlive the agent. Removals of the current agent's containers never finish in time.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use embermesh_engine::{Adoption, ContainerSpec, Engine, EngineError, EngineEvent, Found, Reply, Runtime};
use futures::future::BoxFuture;
use tokio::sync::mpsc;

use crate::engine::EchoEngine;

#[derive(Clone, Default)]
pub(crate) struct Outliving {
    inner: EchoEngine,
    containers: Arc<Mutex<BTreeMap<String, Found>>>,
    agent_is_gone: Arc<AtomicBool>,
}

impl Outliving {
    /// The engine as the restarted agent sees it, with the same containers.
    pub(crate) fn next_life(&self) -> Self {
        Self { containers: self.containers.clone(), ..Self::default() }
    }

    /// Makes the old agent's removals succeed without effect, so that it stops retrying them.
    pub(crate) fn agent_is_gone(&self) {
        self.agent_is_gone.store(true, Ordering::Relaxed);
    }

    pub(crate) fn left(&self) -> usize {
        self.containers.lock().unwrap().len()
    }
}

#[async_trait]
impl Engine for Outliving {
    fn name(&self) -> &'static str {
        "outliving"
    }

    fn supports(&self, runtime: Runtime, concurrency: u32) -> Result<(), EngineError> {
        self.inner.supports(runtime, concurrency)
    }

    async fn start(&self, spec: ContainerSpec) -> Result<(), EngineError> {
        let found = Found {
            swap_mb: 0,
            id: spec.id.to_string(),
            namespace: spec.namespace.clone(),
            action: spec.action.clone(),
            revision: spec.revision.clone(),
            paused: false,
            was_running: false,
            epochs: Vec::new(),
            charge_mb: None,
            lacks_guards: false,
        };
        self.containers.lock().unwrap().insert(found.id.clone(), found);
        self.inner.start(spec).await
    }

    async fn init(&self, id: &str, body: Bytes, longest: Duration) -> Result<Reply, EngineError> {
        self.inner.init(id, body, longest).await
    }

    fn run<'a>(&'a self, id: &'a str, body: Bytes, longest: Duration) -> BoxFuture<'a, Result<Reply, EngineError>> {
        self.inner.run(id, body, longest)
    }

    async fn pause(&self, id: &str) -> Result<u64, EngineError> {
        self.inner.pause(id).await
    }

    async fn resume(&self, id: &str) -> Result<(), EngineError> {
        self.inner.resume(id).await
    }

    async fn remove(&self, _: &str) -> Result<(), EngineError> {
        if self.agent_is_gone.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(EngineError::Indeterminate("the engine does not answer".to_owned()))
    }

    fn events(&self) -> Option<mpsc::Receiver<EngineEvent>> {
        None
    }

    async fn shutdown(&self) {}

    fn is_own_container(&self, _: IpAddr) -> bool {
        false
    }

    fn adoption(&self) -> Option<&dyn Adoption> {
        Some(self)
    }
}

#[async_trait]
impl Adoption for Outliving {
    fn outlasts_stop(&self) -> bool {
        true
    }

    fn adopts_services(&self) -> bool {
        false
    }

    async fn hand_over(&self, _: &[String], _: bool) {}

    async fn found(&self) -> Result<Vec<Found>, EngineError> {
        Ok(self.containers.lock().unwrap().values().cloned().collect())
    }

    async fn adopt(&self, found: &Found, _: ContainerSpec) -> Result<u32, EngineError> {
        Err(EngineError::Unknown(found.id.clone()))
    }

    async fn runs_left(&self, id: &str) -> Result<u32, EngineError> {
        Err(EngineError::Unknown(id.to_owned()))
    }

    async fn discard(&self, found: &Found) -> Result<(), EngineError> {
        self.containers.lock().unwrap().remove(&found.id);
        Ok(())
    }
}
