//! `embermesh agent`: configures one node, runs it and shuts it down.

use std::ffi::OsString;
use std::net::{SocketAddr, TcpListener};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use embermesh_node::blocking::Blocking;
use embermesh_node::clock::{Clock, wall_us};
use embermesh_node::config::{DockerSection, EngineKind, NodeConfig, PullPolicy};
use embermesh_node::containers::Engine;
use embermesh_node::containers::docker::{DockerEngine, DockerEngineConfig, Images, Pull};
use embermesh_node::containers::process::{ProcessEngine, ProcessEngineConfig};
use embermesh_node::data_dir::DataDir;
use embermesh_node::faults::Faults;
use embermesh_node::gossip::UdpDatagrams;
use embermesh_node::net::HostNet;
use embermesh_node::{Leaving, Node, Parts, StartError};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::{AgentArgs, LogFormat};
use crate::log;
use crate::open_store::open_store;
use crate::output::with_causes;
use crate::service;

/// Exit code for an invalid command line or configuration.
const USAGE: u8 = 2;
const OWN_PROGRAM: &str = "/proc/self/exe";
/// Exit code when another agent has this node's id, whether it was already running or started later.
const REPLACED: u8 = 4;

pub(crate) fn run(args: AgentArgs) -> ExitCode {
    if let Err(error) = log::to_stderr(args.log_format.unwrap_or(LogFormat::Text)) {
        eprintln!("error: {error}");
        return ExitCode::from(USAGE);
    }
    let config = match configuration(&args, std::env::vars_os()) {
        Ok(config) => config,
        Err(error) => {
            eprintln!("error: {}", with_causes(&error));
            return ExitCode::from(USAGE);
        }
    };
    allow_all_files();
    let threads = config.node.threads_or_share();
    let runtime = match tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: the async runtime can't be started: {error}");
            return ExitCode::FAILURE;
        }
    };
    let ended = runtime.block_on(serve(config, &args));
    runtime.shutdown_timeout(Duration::from_secs(2));
    match ended {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {}", with_causes(&error));
            let taken = matches!(error.downcast_ref(), Some(StartError::Taken(_)));
            if taken { ExitCode::from(REPLACED) } else { ExitCode::FAILURE }
        }
    }
}

/// Raises the open-file limit to the hard limit. Each client, run and container needs a file descriptor, and the soft
/// limit is often only 1024.
fn allow_all_files() {
    if let Ok((_, most)) = getrlimit(Resource::RLIMIT_NOFILE) {
        setrlimit(Resource::RLIMIT_NOFILE, most, most).ok();
    }
}

async fn serve(config: NodeConfig, args: &AgentArgs) -> anyhow::Result<ExitCode> {
    // Install the handlers first, so that a signal during startup is not lost.
    let mut terminate = signal(SignalKind::terminate()).context("SIGTERM can't be watched")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("SIGINT can't be watched")?;
    let node = tokio::select! {
        node = start(config, args) => node?,
        _ = terminate.recv() => return Ok(ExitCode::SUCCESS),
        _ = interrupt.recv() => return Ok(ExitCode::SUCCESS),
    };
    tracing::info!(
        node = %node.id(), epoch = node.epoch().0, mesh = %node.mesh_addr(), api = %node.api_addr(),
        "the node is up"
    );
    service::ready(&node);
    let why = tokio::select! {
        () = service::watchdog(node.clone()) => None,
        why = node.left() => Some(why),
        _ = terminate.recv() => None,
        _ = interrupt.recv() => None,
        () = stdin_closes(args.until_stdin_closes) => None,
    };
    tracing::info!(?why, "the node is shutting down; a second signal ends it at once");
    service::stopping();
    tokio::select! {
        () = node.shutdown() => {}
        _ = terminate.recv() => tracing::warn!("ended at once"),
        _ = interrupt.recv() => tracing::warn!("ended at once"),
    }
    match why {
        Some(Leaving::Replaced { by_epoch, at }) => {
            eprintln!(
                "error: another agent at {at} answers for this node's id under the newer epoch {by_epoch}; \
                 this one has stopped. Give each agent an id of its own with --node-id."
            );
            Ok(ExitCode::from(REPLACED))
        }
        _ => Ok(ExitCode::SUCCESS),
    }
}

/// Resolves when standard input closes, or never if `watched` is false. The read can't be cancelled, so it has its own
/// thread.
async fn stdin_closes(watched: bool) {
    let (closed, when) = tokio::sync::oneshot::channel();
    if watched {
        std::thread::spawn(move || {
            std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink()).ok();
            closed.send(()).ok();
        });
        when.await.ok();
    } else {
        std::future::pending::<()>().await;
    }
}

async fn start(mut config: NodeConfig, args: &AgentArgs) -> anyhow::Result<Node> {
    // Hold both reservations at once, so that the ports differ.
    let ports = [&mut config.listen.api, &mut config.listen.mesh].map(|address| {
        let port = chosen_port(*address);
        *address = port.as_ref().and_then(|port| port.local_addr().ok()).unwrap_or(*address);
        port
    });
    if config.listen.insecure {
        tracing::warn!(
            mesh = %config.listen.mesh, api = %config.listen.api,
            "--insecure: neither peers nor users are authenticated, and whoever reaches these addresses can run code on \
             this host"
        );
    }
    let data_dir = DataDir::open(&config.node.data_dir, &config.node.id, &config.node.cluster)?;
    let store = open_store(data_dir.store_file()).await?;
    let engine: Arc<dyn Engine> = match config.engine.kind {
        EngineKind::Process => Arc::new(process_engine(&config, &data_dir)?),
        EngineKind::Docker => Arc::new(docker_engine(&config, &data_dir).await?),
    };
    let (clock, faults) = clock_and_faults(args, &config.node.id);
    let parts = Parts {
        engine,
        store: Arc::new(store),
        net: Arc::new(HostNet),
        datagrams: Arc::new(UdpDatagrams),
        clock,
        data_dir,
        faults,
        blocking: Blocking::Threads,
        history: None,
    };
    drop(ports);
    Ok(Node::start(config, parts).await?)
}

/// Reserves a free port if `address` has port 0. The reservation lasts until the listener is dropped.
///
/// The addresses given to containers and peers must be known before the node listens. A bind error is ignored here,
/// because the node reports it at startup.
fn chosen_port(address: SocketAddr) -> Option<TcpListener> {
    if address.port() == 0 { TcpListener::bind(address).ok() } else { None }
}

fn clock_and_faults(args: &AgentArgs, id: &str) -> (Clock, Option<Arc<Faults>>) {
    if !args.enable_fault_injection {
        return (Clock::default(), None);
    }
    let seed = args.fault_seed.unwrap_or_else(wall_us);
    tracing::warn!(
        seed,
        "FAULT INJECTION IS ENABLED: any API client can partition this node, skew its clock and stall its engine"
    );
    let clock = Clock::adjustable();
    // All agents of a run get the same seed. The node id gives each its own random sequence.
    let own = id.bytes().fold(seed, |seed, byte| seed.wrapping_mul(31).wrapping_add(byte.into()));
    (clock.clone(), Some(Faults::new(clock, own)))
}

fn process_engine(config: &NodeConfig, data_dir: &DataDir) -> anyhow::Result<ProcessEngine> {
    let engine = ProcessEngine::new(ProcessEngineConfig::new(
        OWN_PROGRAM,
        [data_dir.containers_dir(), data_dir.spare_containers_dir()],
        config.node.id.clone(),
        format!("http://{}", config.listen.api),
    ))
    .context("the process engine can't run here")?;
    tracing::info!(isolation = %engine.isolation(), "containers are processes of this host");
    Ok(engine)
}

async fn docker_engine(config: &NodeConfig, data_dir: &DataDir) -> anyhow::Result<DockerEngine> {
    let DockerSection { socket, pull, pull_timeout, start_timeout, network, pids, images } = config.docker.clone();
    let mut docker = DockerEngineConfig::new(
        OWN_PROGRAM,
        [data_dir.containers_dir(), data_dir.spare_containers_dir()],
        data_dir.instance().to_string(),
        config.node.cluster.clone(),
        config.node.id.clone(),
        format!("http://{}", config.listen.api),
    );
    docker.socket = socket;
    docker.images = Images { native: images.native, python: images.python, nodejs: images.nodejs };
    docker.pull = match pull {
        PullPolicy::Missing => Pull::Missing,
        PullPolicy::Never => Pull::Never,
        PullPolicy::Always => Pull::Always,
    };
    (docker.pull_timeout, docker.start_timeout) = (pull_timeout, start_timeout);
    docker.parallel_starts = config.engine.parallel_starts as usize;
    (docker.network, docker.max_processes) = (network, pids.into());
    let engine = DockerEngine::connect(docker).await.context("the Docker engine can't be used")?;
    tracing::info!(socket = %config.docker.socket.display(), "containers run on the Docker engine");
    Ok(engine)
}

/// Builds the configuration. The order of precedence is flag, environment, file, default.
fn configuration(args: &AgentArgs, env: impl Iterator<Item = (OsString, OsString)>) -> anyhow::Result<NodeConfig> {
    // An empty `EMBERMESH_CONFIG` counts as unset.
    let file = args.config.as_deref().filter(|file| !file.as_os_str().is_empty());
    let mut config = NodeConfig::load(file, env)?;
    if let Some(id) = &args.node_id {
        config.node.id.clone_from(id);
    }
    if let Some(data_dir) = &args.data_dir {
        config.node.data_dir.clone_from(data_dir);
    }
    if let Some(cluster) = &args.cluster {
        config.node.cluster.clone_from(cluster);
    }
    if args.threads.is_some() {
        config.node.threads = args.threads;
    }
    if let Some(history) = &args.history {
        config.node.history = Some(history.clone());
    }
    if let Some(mesh) = args.mesh {
        config.listen.mesh = mesh;
    }
    if let Some(api) = &args.api {
        config.listen.api = api.parse().with_context(|| format!("--api `{api}` is no address"))?;
    }
    if let Some(advertise) = args.advertise {
        config.listen.advertise = Some(advertise);
    }
    if args.memory.is_some() {
        config.engine.memory = args.memory;
    }
    if let Some(engine) = args.engine {
        config.engine.kind = engine;
    }
    config.join.extend(args.join.iter().cloned());
    config.listen.insecure |= args.insecure;
    config.expand_paths()?;
    config.validate()?;
    Ok(config)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_flag_may_name_a_folder_by_the_home_folder_that_no_shell_put_in() {
        let args = AgentArgs {
            node_id: Some("n1".to_owned()),
            data_dir: Some("~/there-is-no-such-folder".into()),
            history: Some("$HOME/n1.history".into()),
            ..AgentArgs::default()
        };
        let node = configuration(&args, std::iter::empty()).unwrap().node;
        let home = std::env::home_dir().unwrap();
        assert_eq!(node.data_dir, home.join("there-is-no-such-folder"));
        assert_eq!(node.history, Some(home.join("n1.history")));
    }

    #[test]
    fn a_port_that_the_host_is_to_choose_is_known_before_the_api_listens() {
        let chosen = chosen_port(([127, 0, 0, 1], 0).into()).unwrap().local_addr().unwrap();
        assert!(chosen.ip().is_loopback() && chosen.port() > 0, "{chosen}");
        assert!(chosen_port(chosen).is_none());
    }
}
