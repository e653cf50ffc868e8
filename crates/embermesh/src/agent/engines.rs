//! Sets up the engine that `engine.kind` names.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use embermesh_engine::docker::{DockerEngine, DockerEngineConfig, Images, Pull};
use embermesh_engine::process::{ProcessEngine, ProcessEngineConfig};
use embermesh_engine::{BothEngines, Engine, ScopeUnit};
use embermesh_host::data_dir::{DataDir, is_secured};
use embermesh_node::config::{DockerSection, EngineKind, NodeConfig, PullPolicy};

use super::{OWN_PROGRAM, formats};
use crate::agent::confinement;
use crate::commands::output::with_causes;

pub(super) struct Opened {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) confined: bool,
    /// That of the `process` engine.
    pub(super) isolation: Option<String>,
}

/// A node of both engines starts without Docker too, so that its folders are served.
pub(super) async fn open(
    config: &NodeConfig,
    data_dir: &DataDir,
    scope: Option<Arc<ScopeUnit>>,
) -> anyhow::Result<Opened> {
    if !config.engine.kind.has_processes() {
        let engine = Arc::new(docker_engine(config, data_dir, scope).await?);
        return Ok(Opened { engine, confined: true, isolation: None });
    }
    let process = process_engine(config, data_dir, scope.clone())?;
    let confined = process.confines();
    let isolation = Some(process.isolation().to_string());
    if !config.engine.kind.has_docker() {
        return Ok(Opened { engine: Arc::new(process), confined, isolation });
    }
    let engine: Arc<dyn Engine> = match docker_engine(config, data_dir, scope).await {
        Ok(docker) => Arc::new(BothEngines::new(process, docker, config.engine.shared_limit())),
        Err(error) => {
            tracing::warn!("this node runs no images until it is restarted: {}", with_causes(&error));
            Arc::new(process)
        }
    };
    Ok(Opened { engine, confined, isolation })
}

fn usual_folders(data_dir: &DataDir) -> [PathBuf; 2] {
    [data_dir.containers_dir(), data_dir.spare_containers_dir()]
}

fn process_engine(
    config: &NodeConfig,
    data_dir: &DataDir,
    scope: Option<Arc<ScopeUnit>>,
) -> anyhow::Result<ProcessEngine> {
    let mut process = ProcessEngineConfig::new(
        OWN_PROGRAM,
        usual_folders(data_dir),
        config.node.id.clone(),
        format!("http://{}", config.listen.api),
    );
    process.unpack = Some(&formats::Formats);
    process.shared_limit = config.engine.shared_limit();
    (process.max_absence, process.scope) = (config.engine.max_absence, scope);
    (process.confine, process.hidden) = (confinement::is_wanted(config), confinement::secrets(config));
    let engine = ProcessEngine::new(process).context("the process engine can't run here")?;
    confinement::enforce(config, &engine)?;
    tracing::info!(isolation = %engine.isolation(), confined = engine.confines(), "containers are processes of this host");
    if let Some(why) = engine.network_refused().filter(|_| is_secured(&config.node.data_dir)) {
        tracing::warn!(why, "containers get no network of their own, so they reach all that this host does");
    }
    if let Some(why) = engine.cgroups_refused() {
        tracing::info!(
            why,
            "containers get no cgroups: their memory is sampled, so they can briefly exceed their limits"
        );
    }
    Ok(engine)
}

async fn docker_engine(
    config: &NodeConfig,
    data_dir: &DataDir,
    scope: Option<Arc<ScopeUnit>>,
) -> anyhow::Result<DockerEngine> {
    let DockerSection { socket, pull, pull_timeout, start_timeout, network, pids, images, .. } = config.docker.clone();
    let is_alone = config.engine.kind == EngineKind::Docker;
    let mut docker = DockerEngineConfig::new(
        OWN_PROGRAM,
        if is_alone { usual_folders(data_dir) } else { data_dir.image_containers_dirs() },
        data_dir.instance().to_string(),
        config.node.cluster.clone(),
        config.node.id.clone(),
        format!("http://{}", config.listen.api),
    );
    if is_alone {
        docker.unpack = Some(&formats::Formats);
    }
    docker.shared_limit = config.engine.shared_limit();
    (docker.max_absence, docker.scope) = (Some(config.engine.max_absence), scope);
    docker.socket = socket;
    docker.images = Images { native: images.native, python: images.python, nodejs: images.nodejs };
    docker.pull = match pull {
        PullPolicy::Missing => Pull::Missing,
        PullPolicy::Never => Pull::Never,
        PullPolicy::Always => Pull::Always,
    };
    (docker.pull_timeout, docker.start_timeout) = (pull_timeout, start_timeout);
    docker.parallel_starts = config.engine.parallel_starts as usize;
    (docker.network, docker.max_processes) = (network, pids.unwrap_or(config.engine.tasks).into());
    let engine = DockerEngine::connect(docker).await.context("the Docker engine can't be used")?;
    tracing::info!(socket = %config.docker.socket.display(), "containers run on the Docker engine");
    Ok(engine)
}
