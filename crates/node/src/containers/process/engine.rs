//! The process engine's container table and its `Engine` implementation.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use super::container::{self, Container};
use super::interpreters::Interpreters;
use super::launch::Binary;
use super::{Isolation, ProcessEngineConfig, memory};
use crate::containers::folder::{Folder, Needs, Roots};
use crate::containers::http::Connecting;
use crate::containers::{ContainerSpec, Engine, EngineError, EngineEvent, Reply, Runtime};

/// Capacity of the event channel. Senders wait when it is full, so no exit is lost.
const MAX_EVENTS: usize = 64;

/// Runs containers as processes of this host.
#[derive(Debug)]
pub struct ProcessEngine {
    shared: Arc<Shared>,
    reports: Mutex<Option<mpsc::Receiver<EngineEvent>>>,
}

/// State shared by the engine and the container tasks.
pub(super) struct Shared {
    pub(super) config: ProcessEngineConfig,
    roots: Roots,
    pub(super) binary: Binary,
    pub(super) isolation: Isolation,
    pub(super) interpreters: Interpreters,
    pub(super) events: mpsc::Sender<EngineEvent>,
    table: RwLock<Table>,
}

#[derive(Default)]
struct Table {
    containers: HashMap<Arc<str>, Arc<Container>>,
    /// Whether the memory watcher runs.
    watching: bool,
    closed: bool,
}

impl ProcessEngine {
    /// Removes the folders of earlier incarnations and probes the host's isolation. Blocks for some milliseconds.
    pub fn new(config: ProcessEngineConfig) -> Result<Self, EngineError> {
        let refused = |what: &str, path: &std::path::Path, error: &dyn fmt::Display| {
            EngineError::Refused(format!("cannot {what} {}: {error}", path.display()))
        };
        let binary =
            Binary::open(&config.binary).map_err(|error| refused("open the executable", &config.binary, &error))?;
        let roots = Roots::new(&config.root, &config.spare_root)
            .and_then(|roots| roots.clear(|_| false).map(|()| roots))
            .map_err(|error| refused("prepare the folder for containers", &config.root, &error))?;
        if roots.usual().to_str().is_none() {
            return Err(refused("use the folder", &config.root, &"its path is not UTF-8; choose another data folder"));
        }
        let isolation = binary.strongest_isolation(config.isolation);
        let (events, reports) = mpsc::channel(MAX_EVENTS);
        let (interpreters, table) = (Interpreters::new(), RwLock::default());
        let shared = Shared { config, roots, binary, isolation, interpreters, events, table };
        Ok(Self { shared: Arc::new(shared), reports: Mutex::new(Some(reports)) })
    }

    /// The isolation in use on this host.
    pub fn isolation(&self) -> Isolation {
        self.shared.isolation
    }
}

impl Drop for ProcessEngine {
    /// Requests the removal of all containers. Call `shutdown` to wait for it.
    fn drop(&mut self) {
        let mut table = self.shared.write();
        table.closed = true;
        table.containers.values().for_each(|container| container.abandon());
    }
}

#[async_trait]
impl Engine for ProcessEngine {
    fn name(&self) -> &'static str {
        "process"
    }

    /// The first call for Python or Node.js blocks while the interpreter starts.
    fn supports(&self, runtime: Runtime, concurrency: u32) -> Result<(), EngineError> {
        if runtime == Runtime::ActionLoop && concurrency > 1 {
            return Err(EngineError::Refused(format!(
                "concurrency {concurrency}: an ActionLoop executable takes one activation at a time; use 1"
            )));
        }
        self.shared.interpreters.find(runtime).map(|_| ()).map_err(EngineError::Refused)
    }

    async fn start(&self, spec: ContainerSpec) -> Result<(), EngineError> {
        let (tell, told) = oneshot::channel();
        // Room for the code both as received and unpacked.
        let needs = Needs { bytes: 2 * spec.code_bytes, executes: spec.runtime.executes_its_code() };
        let folder = self.shared.roots.new_folder(&spec.id, needs).await.map_err(EngineError::Refused)?;
        let container = self.shared.enlist(&spec, folder)?;
        tokio::spawn(container::live(self.shared.clone(), container, spec, tell));
        told.await.unwrap_or_else(|_| Err(EngineError::Refused("the start was given up: the agent is ending".into())))
    }

    async fn init(&self, id: &str, body: Bytes, timeout: Duration) -> Result<Reply, EngineError> {
        self.shared.find(id)?.post("/init", body, timeout, Connecting::UntilTimeout).await
    }

    async fn run(&self, id: &str, body: Bytes, timeout: Duration) -> Result<Reply, EngineError> {
        self.shared.find(id)?.post("/run", body, timeout, Connecting::Once).await
    }

    async fn pause(&self, id: &str) -> Result<(), EngineError> {
        self.shared.find(id)?.set_paused(true).await
    }

    async fn resume(&self, id: &str) -> Result<(), EngineError> {
        self.shared.find(id)?.set_paused(false).await
    }

    async fn remove(&self, id: &str) -> Result<(), EngineError> {
        match self.shared.find(id) {
            Ok(container) => container.remove().await,
            Err(_) => Ok(()),
        }
    }

    fn events(&self) -> Option<mpsc::Receiver<EngineEvent>> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    async fn shutdown(&self) {
        let containers: Vec<_> = {
            let mut table = self.shared.write();
            table.closed = true;
            table.containers.values().cloned().collect()
        };
        let ends = containers.iter().map(|container| container.remove());
        for outcome in futures::future::join_all(ends).await {
            if let Err(error) = outcome {
                tracing::error!(%error, "a container outlives the engine");
            }
        }
    }
}

impl Shared {
    /// Takes a new container into the table.
    fn enlist(self: &Arc<Self>, spec: &ContainerSpec, folder: Folder) -> Result<Arc<Container>, EngineError> {
        let mut table = self.write();
        if table.closed {
            return Err(EngineError::Refused("the engine is shutting down".into()));
        }
        if table.containers.contains_key(&spec.id) {
            return Err(EngineError::Refused(format!("container {} exists already", spec.id)));
        }
        let container = Arc::new(Container::new(spec, folder, self.config.max_processes));
        table.containers.insert(spec.id.clone(), container.clone());
        if !table.watching {
            table.watching = true;
            tokio::spawn(memory::watch(Arc::downgrade(self)));
        }
        Ok(container)
    }

    pub(super) fn forget(&self, id: &str) {
        self.write().containers.remove(id);
    }

    /// All containers. Returns `None` if there are none, and the watcher must then exit.
    pub(super) fn containers_to_watch(&self) -> Option<Vec<Arc<Container>>> {
        let mut table = self.write();
        if table.containers.is_empty() {
            table.watching = false;
            return None;
        }
        Some(table.containers.values().cloned().collect())
    }

    fn find(&self, id: &str) -> Result<Arc<Container>, EngineError> {
        self.read().containers.get(id).cloned().ok_or_else(|| EngineError::Unknown(id.to_owned()))
    }

    fn read(&self) -> RwLockReadGuard<'_, Table> {
        self.table.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Table> {
        self.table.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids: Vec<_> = self.read().containers.keys().cloned().collect();
        f.debug_struct("Shared")
            .field("config", &self.config)
            .field("isolation", &self.isolation)
            .field("containers", &ids)
            .finish()
    }
}
