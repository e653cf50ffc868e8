//! A test fixture: one engine with its own cluster, instance and folder, and helpers that query the host's Docker.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bollard::Docker;
use bollard::models::{ContainerInspectResponse, ContainerSummary};
use bollard::query_parameters::{
    InspectContainerOptions, ListContainersOptionsBuilder, ListNetworksOptionsBuilder, RemoveImageOptionsBuilder,
};
use bytes::Bytes;
use embermesh_engine::docker::{DockerEngine, DockerEngineConfig};
use embermesh_engine::{ContainerSpec, Engine, EngineError, EngineEvent, Reply, Runtime};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::fixture::{LONG, Lines, refused, spec};
use crate::images::TestImages;
use crate::relay::Relay;
use crate::relay_at;

const CONNECT_TRIES: usize = 5;

pub(crate) struct Bench {
    pub(crate) docker: Docker,
    pub(crate) folder: tempfile::TempDir,
    pub(crate) config: DockerEngineConfig,
    pub(crate) engine: DockerEngine,
    pub(crate) lines: Arc<Lines>,
    pub(crate) id: String,
    images: TestImages,
}

impl Bench {
    pub(crate) async fn new(images: &TestImages) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(1);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let folder = tempfile::tempdir().unwrap();
        let unique = format!("test-{}-{number}", std::process::id());
        let mut config = DockerEngineConfig::new(
            "/proc/self/exe",
            ["containers", "spare"].map(|name| folder.path().join(name)),
            format!("instance-{unique}"),
            unique.clone(),
            "n1",
            "http://127.0.0.1:3233",
        );
        config.network = unique;
        config.images.python = images.name("own");
        let engine = connect(config.clone()).await.unwrap();
        let (docker, id) = (images.docker.clone(), format!("n1-{number}-1"));
        Self { docker, folder, config, engine, lines: Arc::default(), id, images: images.clone() }
    }

    /// Shuts the engine down and returns its leftovers on the host.
    pub(crate) async fn end(self) -> Vec<String> {
        self.engine.shutdown().await;
        let mut left: Vec<String> = self.listed().await.into_iter().filter_map(|container| container.id).collect();
        let filter = HashMap::from([("name", vec![self.config.network.clone()])]);
        let options = ListNetworksOptionsBuilder::new().filters(&filter).build();
        let networks = self.docker.list_networks(Some(options)).await.unwrap();
        // Docker matches the filter as a substring.
        let is_own = |name: &String| {
            let rest = name.strip_prefix(&self.config.network);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
        };
        left.extend(networks.into_iter().filter_map(|network| network.name).filter(is_own));
        if let Ok(folders) = std::fs::read_dir(&self.config.root) {
            left.extend(folders.map(|folder| folder.unwrap().path().display().to_string()));
        }
        // It has to outlive the agent.
        left.retain(|file| !file.ends_with(".pulled-images"));
        left
    }

    pub(crate) fn image(&self, what: &str) -> String {
        self.images.name(what)
    }

    pub(crate) async fn other(
        &self,
        change: impl FnOnce(&mut DockerEngineConfig),
    ) -> Result<DockerEngine, EngineError> {
        let mut config = self.config.clone();
        config.root = self.folder.path().join("other");
        // Two engines with the same instance would treat each other's containers as leftovers.
        config.instance.push_str("-other");
        change(&mut config);
        connect(config).await
    }

    /// Another engine, which reaches Docker through the relay.
    pub(crate) async fn behind_a_relay(&self) -> (Relay, DockerEngine) {
        let relay = relay_at(&self.folder.path().join("relay.sock"));
        let engine = self.other(|config| config.socket = relay.path().to_owned()).await.unwrap();
        (relay, engine)
    }

    pub(crate) fn spec(&self) -> ContainerSpec {
        spec(&self.id, self.lines.clone())
    }

    pub(crate) fn of_image(&self, id: &str, image: &str) -> ContainerSpec {
        ContainerSpec { runtime: Runtime::Image, image: Some(image.to_owned()), ..spec(id, self.lines.clone()) }
    }

    pub(crate) async fn remove_image(&self, image: &str) {
        let options = RemoveImageOptionsBuilder::new().force(true).build();
        self.docker.remove_image(image, Some(options), None).await.unwrap();
    }

    pub(crate) fn stock(&self, what: &str) -> ContainerSpec {
        self.of_image(&self.id, &self.image(what))
    }

    pub(crate) async fn start(&self) {
        start(&self.engine, self.spec()).await.unwrap();
    }

    pub(crate) async fn refusal(&self, spec: ContainerSpec) -> String {
        let id = spec.id.clone();
        let outcome = start(&self.engine, spec).await;
        // The failure is reported before its cleanup has finished.
        self.engine.remove(&id).await.unwrap();
        refused(outcome)
    }

    pub(crate) async fn ask(&self, body: Value, timeout: Duration) -> Result<Reply, EngineError> {
        self.engine.run(&self.id, Bytes::from(body.to_string()), timeout).await
    }

    pub(crate) async fn run(&self, body: Value) -> Value {
        let reply = self.ask(body, LONG).await.unwrap();
        assert_eq!(reply.status, 200);
        serde_json::from_slice(&reply.body).unwrap()
    }

    pub(crate) async fn echo(&self) -> Value {
        self.run(json!({"do": "echo"})).await
    }

    /// The cluster's containers, as Docker lists them.
    pub(crate) async fn listed(&self) -> Vec<ContainerSummary> {
        let filter = HashMap::from([("label", vec![format!("embermesh.cluster={}", self.config.cluster)])]);
        let options = ListContainersOptionsBuilder::new().all(true).filters(&filter).build();
        self.docker.list_containers(Some(options)).await.unwrap()
    }

    pub(crate) fn docker_name(&self) -> String {
        format!("embermesh-{}-{}", self.config.cluster, self.id)
    }

    pub(crate) async fn inspect(&self) -> ContainerInspectResponse {
        self.docker.inspect_container(&self.docker_name(), None::<InspectContainerOptions>).await.unwrap()
    }

    /// A container's address on a network.
    pub(crate) async fn address(&self, container: &str, network: &str) -> Ipv4Addr {
        let inspected = self.docker.inspect_container(container, None::<InspectContainerOptions>).await.unwrap();
        let networks = inspected.network_settings.unwrap().networks.unwrap();
        networks[network].ip_address.as_ref().unwrap().parse().unwrap()
    }

    pub(crate) async fn is_paused(&self) -> bool {
        self.inspect().await.state.unwrap().paused.unwrap()
    }

    pub(crate) fn container_folder(&self) -> PathBuf {
        self.config.root.join(&self.id)
    }
}

/// Connects, and retries if the host's Docker takes longer to respond than an agent waits.
async fn connect(config: DockerEngineConfig) -> Result<DockerEngine, EngineError> {
    for _ in 1..CONNECT_TRIES {
        match DockerEngine::connect(config.clone()).await {
            Err(EngineError::Indeterminate(_)) => {}
            outcome => return outcome,
        }
    }
    DockerEngine::connect(config).await
}

/// Starts a container once the engine is healthy. After a slow ping the engine briefly refuses requests.
pub(crate) async fn start(engine: &DockerEngine, spec: ContainerSpec) -> Result<(), EngineError> {
    until("the engine is well", || async { engine.trouble().is_none() }).await;
    engine.start(spec).await
}

/// Waits for the report of a death.
pub(crate) async fn death(events: &mut mpsc::Receiver<EngineEvent>, limit: Duration) -> String {
    let event = tokio::time::timeout(limit, events.recv()).await.expect("no report").unwrap();
    let EngineEvent::Died { reason, .. } = event else { panic!("{event:?}") };
    reason
}

/// Waits until an async condition holds.
pub(crate) async fn until<F: Future<Output = bool>>(what: &str, mut holds: impl FnMut() -> F) {
    let began = Instant::now();
    while !holds().await {
        assert!(began.elapsed() < LONG, "not within {LONG:?}: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
