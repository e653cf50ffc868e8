//! `embermesh agent`: configures one node, runs it and shuts it down. Its modules also prepare the host: `init`, `join`, `swap`.

pub(crate) mod confinement;
pub(crate) mod detected;
mod engines;
pub(crate) mod enrol;
mod formats;
pub(crate) mod interfaces;
pub(crate) mod launch;
pub(crate) mod log;
pub(crate) mod membership;
pub(crate) mod open_store;
mod ports;
mod restart;
pub(crate) mod restoration;
pub(crate) mod service;
pub(crate) mod settings;
pub(crate) mod signals;
pub(crate) mod swap;

use std::env;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use embermesh_action::proxy::{self, Runtime};
use embermesh_engine::{Engine, ScopeUnit, usable_swap_mb};
use embermesh_host::blocking::Blocking;
use embermesh_host::clock::{Clock, wall_us};
use embermesh_host::data_dir::{DataDir, is_full, is_secured};
use embermesh_host::local_nodes::{LocalNode, Registration};
use embermesh_host::{allocator, supervision};
use embermesh_node::config::address::connectable;
use embermesh_node::config::{ByteSize, EngineKind, EngineSection, NodeConfig, OtelVariables};
use embermesh_node::operate::faults::Faults;
use embermesh_node::peers::net::HostNet;
use embermesh_node::security::trust::TrustError;
use embermesh_node::{Dependencies, Leaving, Node, StartError};
use embermesh_types::action::Kind;
use embermesh_types::fault_api::Halt;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{Signal, raise};
use nix::unistd::geteuid;
use tokio::signal::unix::signal;

use self::engines::Opened;
use self::open_store::open_store;
use self::ports::Ports;
use self::restart::{Restarted, restarted};
use self::settings::{Settings, Written};
use self::signals::StopSignals;
use crate::commands::cli::{AgentArgs, LogFormat};
use crate::commands::host_node;
use crate::commands::output::with_causes;

/// Exit code for an invalid command line or configuration, and for lost credentials. systemd does not restart after it.
const USAGE: u8 = 2;
pub(crate) const OWN_PROGRAM: &str = "/proc/self/exe";
/// Exit code when another agent has this node's id, whether it was already running or started later.
const REPLACED: u8 = 4;
const NOT_REGISTERED: &str = "the node can't register on this host: check for space in /run and the temporary folder";

/// Why a node has shut down.
enum End {
    Exit(ExitCode),
    /// The host has another address. The command is this program, still without arguments.
    Moved(Box<Command>),
    /// It was asked to. The command is the program that has this one's path now.
    Restarts(Box<Command>),
}

pub(crate) fn run(args: AgentArgs) -> ExitCode {
    if args.new_session {
        // Fails only for the leader of a process group, which a spawned child is not.
        nix::unistd::setsid().ok();
    }
    let again = |command: &mut Command| {
        command.args(env::args_os().skip(1));
    };
    run_with(&args, again, || {
        let Written { config, detected, .. } = settings::read(&args)?;
        let settings = Settings::new(config, detected);
        let config = &settings.config;
        // First, because the validation would advise --insecure to a member without credentials.
        membership::check(config, &args)?;
        config.validate()?;
        let unread = settings::unread_file(&config.node.data_dir, &args);
        for warning in unread.into_iter().chain(settings::warnings(&config.node.data_dir, &args)) {
            tracing::warn!("{warning}");
        }
        if is_secured(&config.node.data_dir)
            && let Err(error) = membership::remember(&config.node.data_dir)
        {
            tracing::warn!("{}", with_causes(&error));
        }
        Ok(settings)
    })
}

/// Runs a node until it ends. `configure` is called once the log is set up. `again` gives this program the
/// arguments with which it starts the node at another address.
pub(crate) fn run_with(
    args: &AgentArgs,
    again: impl FnOnce(&mut Command),
    configure: impl FnOnce() -> anyhow::Result<Settings>,
) -> ExitCode {
    let ports = Arc::new(Ports::inherit());
    if let Err(error) = log::to_stderr(args.log_format.unwrap_or(LogFormat::Text)) {
        eprintln!("error: {error}");
        return ExitCode::from(USAGE);
    }
    let settings = match configure() {
        Ok(settings) => settings,
        Err(error) => {
            eprintln!("error: {}", with_causes(&error));
            return ExitCode::from(USAGE);
        }
    };
    supervision::begin(exit_after_vital_failure);
    allow_all_files();
    let threads = settings.config.node.threads_or_share();
    allocator::limit_arenas(threads);
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    // Only workers park. A worker's thread ends some time after it has left its tasks to another.
    builder.worker_threads(threads).on_thread_park(allocator::cache_on_this_thread);
    builder.on_thread_stop(allocator::release_cache);
    let runtime = match builder.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: the async runtime can't be started: {error}");
            return ExitCode::FAILURE;
        }
    };
    let ended = runtime.block_on(serve(settings, args, &ports));
    runtime.shutdown_timeout(Duration::from_secs(2));
    match ended {
        Ok(End::Exit(code)) => code,
        // systemd awaits the end of an agent that has said that it stops.
        Ok(End::Moved(_)) if service::restarts() => ExitCode::FAILURE,
        Ok(End::Moved(mut command)) => {
            again(&mut command);
            ports.pass_on(&mut command);
            eprintln!("error: the agent can't start again at the host's new address ({}): start it", command.exec());
            ExitCode::FAILURE
        }
        Ok(End::Restarts(mut command)) => {
            again(&mut command);
            ports.pass_on(&mut command);
            eprintln!("error: the agent can't start again ({}): start it, and it finds its containers", command.exec());
            ExitCode::FAILURE
        }
        Err(error) => {
            // Clients should not wait for an agent that may fail again and again.
            ports.release();
            eprintln!("error: {}", with_causes(&error));
            match error.downcast_ref() {
                Some(StartError::Taken(_)) => ExitCode::from(REPLACED),
                Some(StartError::Trust(TrustError::Damaged { .. })) => ExitCode::from(USAGE),
                _ => ExitCode::FAILURE,
            }
        }
    }
}

/// Raises the open-file limit to the hard limit. Each client, run and container needs a file descriptor, and the soft
/// limit is often only 1024.
pub(crate) fn allow_all_files() {
    if let Ok((_, most)) = getrlimit(Resource::RLIMIT_NOFILE) {
        setrlimit(Resource::RLIMIT_NOFILE, most, most).ok();
    }
}

async fn serve(Settings { config, detected }: Settings, args: &AgentArgs, ports: &Arc<Ports>) -> anyhow::Result<End> {
    // Install the handlers first, so that a signal during startup is not lost.
    let mut signals = StopSignals::watch().context("signal handlers can't be installed")?;
    let restarts = signal(restart::SIGNAL).context("signal handlers can't be installed")?;
    if let Some(notice) = detected.notice(&config) {
        tracing::warn!("{notice}");
    }
    let (outdated, first) = (detected.outdated(config.clone()), config.clone());
    let scope = open_scope(config.engine.kind);
    let (node, _registration) = tokio::select! {
        started = start(config, args, ports.clone(), scope.clone()) => started?,
        // Containers that wait for this agent are better stopped by a node that runs.
        () = signals.first(), if restarted().is_none() => return Ok(End::Exit(ExitCode::SUCCESS)),
    };
    tracing::info!(
        node = %node.id(), epoch = node.epoch().0, mesh = %node.mesh_addr(), api = %node.api_addr(),
        "the node is up"
    );
    node.monitor_links();
    service::ready(&node);
    let is_restarted_by_systemd = restart::is_asked_by_systemd(scope.clone(), &first, args);
    let mut successor = None;
    let why = tokio::select! {
        () = outdated => {
            tracing::warn!("this host has another address now, so the node starts again there");
            successor = Some(Box::new(program_at(env::current_exe().ok(), &signals)));
            None
        }
        () = restart::is_due(&node, restarts, scope.as_deref(), &first, args) => {
            return Ok(restart::carry_out(&node, signals, is_restarted_by_systemd).await);
        }
        () = service::watchdog(node.clone()) => None,
        why = node.left() => Some(why),
        () = signals.first() => {
            if is_restarted_by_systemd.await {
                restart::hand_over(&node, &mut signals).await;
                return Ok(End::Exit(ExitCode::SUCCESS));
            }
            None
        }
        () = std::future::ready(()), if restarted() == Some(Restarted::ToStop) => None,
        () = stdin_closes(args.until_stdin_closes) => None,
    };
    tracing::info!(?why, "the node is shutting down; a second signal ends it at once");
    service::stopping(node.longest_stop_timeout());
    ports.release();
    let second_signal = async {
        // The first one calls the new start off.
        if successor.is_some() {
            signals.first().await;
            successor = None;
        }
        signals.second().await;
    };
    tokio::select! {
        () = node.shutdown() => {}
        () = second_signal => tracing::warn!("ended at once"),
    }
    match why {
        Some(Leaving::Replaced { by_epoch, at }) => {
            eprintln!(
                "error: another agent at {at} answers for this node's id under the newer epoch {by_epoch}; \
                 this one has stopped. Give each agent an id of its own with --node-id."
            );
            Ok(End::Exit(ExitCode::from(REPLACED)))
        }
        _ => Ok(successor.map_or(End::Exit(ExitCode::SUCCESS), End::Moved)),
    }
}

fn open_scope(engine: EngineKind) -> Option<Arc<ScopeUnit>> {
    let refused = |why: &std::io::Error| {
        tracing::warn!(%why, "of restarts under systemd, only `systemctl reload` keeps this node's services");
    };
    ScopeUnit::open(engine.has_processes()).inspect_err(refused).ok()?.map(Arc::new)
}

/// By its path, which gives the process its name, unless an upgrade has replaced the file.
fn program_at(path: Option<PathBuf>, signals: &StopSignals) -> Command {
    let mut command = Command::new(path.filter(|path| path.exists()).unwrap_or_else(|| OWN_PROGRAM.into()));
    command.arg0(env::args_os().next().unwrap_or_default());
    signals.pass_on(&mut command);
    command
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

/// The core's state may be half changed. A restart is safe: the journal has all promises.
fn exit_after_core_panic() {
    tracing::error!(
        "the protocol core has panicked, so this agent stops: start it again, and report the message above"
    );
    std::process::exit(1);
}

fn exit_after_vital_failure() {
    tracing::error!(
        "a task that the node needs has failed, so this agent stops: start it again, and report the message above"
    );
    std::process::exit(1);
}

/// Describes this agent to others on the host. If `engine.memory` is unset, sets it to a share of what they leave.
fn local_node(config: &mut NodeConfig, others_mb: u64) -> std::io::Result<LocalNode> {
    let memory = config.engine.memory_beside(others_mb);
    config.engine.memory = Some(memory);
    Ok(LocalNode {
        node_id: config.node.id.clone(),
        cluster: config.node.cluster.clone(),
        data_dir: config.node.data_dir.canonicalize()?,
        mesh: config.listen.mesh,
        api: connectable(config.listen.api),
        api_on_all_addresses: config.listen.api.ip().is_unspecified(),
        engine: config.engine.kind,
        memory_mb: memory.as_mb(),
        pid: std::process::id(),
        serving: false,
        confined: false,
        isolation: None,
    })
}

fn check_addresses(config: &NodeConfig) -> anyhow::Result<()> {
    for (key, ip) in [("mesh", config.listen.mesh.ip()), ("api", config.listen.api.ip())] {
        anyhow::ensure!(
            interfaces::is_own(ip),
            "{ip} is not an address of this host: listen.{key} counts as given, so the agent looks for no other. Bring \
             its interface up, or give another with --{key}. To have it detected, repeat `init` or `join` without --{key}"
        );
    }
    Ok(())
}

async fn start(
    mut config: NodeConfig,
    args: &AgentArgs,
    ports: Arc<Ports>,
    scope: Option<Arc<ScopeUnit>>,
) -> anyhow::Result<(Node, Option<Registration>)> {
    check_addresses(&config)?;
    config.tracing.variables = OtelVariables::among(env::vars_os());
    ports.keep_only(&config.listen);
    // Hold both reservations at once, so that the ports differ.
    let reserved = [&mut config.listen.api, &mut config.listen.mesh].map(|address| {
        let port = chosen_port(*address);
        *address = port.as_ref().and_then(|port| port.local_addr().ok()).unwrap_or(*address);
        port
    });
    if config.listen.insecure && !is_secured(&config.node.data_dir) {
        tracing::warn!(
            mesh = %config.listen.mesh, api = %config.listen.api,
            "--insecure: neither peers nor users are authenticated, and whoever reaches these addresses can run code on \
             this host"
        );
    }
    let data_dir = DataDir::open(&config.node.data_dir, &config.node.id, &config.node.cluster)?;
    swap::mark_if_new(data_dir.path()).with_context(|| format!("{} can't be written", data_dir.path().display()))?;
    let given = config.engine.clone();
    take_hosts_swap(&mut config.engine, &data_dir);
    let mut registration = match Registration::new(|others_mb| local_node(&mut config, others_mb)).await {
        Err(error) if is_full(&error) => {
            tracing::warn!(%error, "{NOT_REGISTERED}. Until a restart, commands need --api and a key to reach it");
            None
        }
        made => Some(made.context(NOT_REGISTERED)?),
    };
    log_memory_shares();
    let store = open_store(data_dir.store_file()).await?;
    let Opened { engine, confined, isolation } = engines::open(&config, &data_dir, scope).await?;
    check_swap(&mut config.engine, &given, engine.as_ref());
    let (clock, faults) = clock_and_faults(args, &config.node.id);
    let dependencies = Dependencies {
        engine,
        check_code,
        store: Arc::new(store),
        policies: args.policies.clone(),
        net: ports,
        datagrams: Arc::new(HostNet),
        clock,
        data_dir,
        faults,
        blocking: Blocking::Threads,
        history: None,
        on_core_panic: exit_after_core_panic,
    };
    drop(reserved);
    let node = Node::start(config, dependencies).await?;
    if let Some(registration) = &mut registration {
        registration.mark_serving(confined, isolation).context(NOT_REGISTERED)?;
    }
    Ok((node, registration))
}

/// Fills in the default of `engine.swap`.
fn take_hosts_swap(settings: &mut EngineSection, data_dir: &DataDir) {
    if settings.swap.is_some() {
        return;
    }
    if let Some(why) = swap::why_unused(settings, data_dir.path()) {
        return tracing::warn!("{why}");
    }
    let usable_mb = match settings.kind {
        EngineKind::Process => usable_swap_mb(true),
        EngineKind::Docker if geteuid().is_root() => usable_swap_mb(false),
        EngineKind::Both if geteuid().is_root() => usable_swap_mb(true),
        EngineKind::Docker | EngineKind::Both => 0,
    };
    // The core leaves so much of the swap spare.
    if usable_mb > settings.memory_or_share().as_mb() / 8 {
        settings.swap = Some(ByteSize::mib(usable_mb));
    }
}

/// Takes that default back if the engine can't use a swap, and warns of one that is not encrypted.
fn check_swap(settings: &mut EngineSection, given: &EngineSection, engine: &dyn Engine) {
    let Some(sleep) = engine.sleep().filter(|_| settings.shared_limit().is_some()) else { return };
    match (sleep.host_swap(), swap::exposure()) {
        (Err(why), _) if given.swap.is_none() => {
            tracing::info!(%why, "containers can't use this host's swap");
            settings.forgo_swap(given.memory.is_none());
        }
        (Ok(_), Some(exposure)) => tracing::warn!("{exposure}: {}", swap::mend_of_exposure()),
        _ => {}
    }
}

fn check_code(kind: Kind, main: &str, code: &[u8]) -> Result<(), String> {
    let runtime = match kind {
        Kind::Native => Runtime::Native,
        Kind::ActionLoop => Runtime::ActionLoop,
        Kind::Python => Runtime::Python,
        Kind::NodeJs => Runtime::NodeJs,
        Kind::Service => Runtime::Service,
        _ => return Ok(()),
    };
    proxy::check_code(runtime, main, code)
}

fn log_memory_shares() {
    let shares = host_node::memory_shares();
    match shares.mend {
        Some(mend) => tracing::warn!("the host can run out of memory: {}: {mend}", shares.summary),
        None if shares.nodes > 1 => tracing::info!("{} agents share this host: {}", shares.nodes, shares.summary),
        None => {}
    }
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
        "FAULT INJECTION IS ENABLED: any API client can kill or partition this node, skew its clock and stall its engine"
    );
    let clock = Clock::adjustable();
    // All agents of a run get the same seed. The node id gives each its own random sequence.
    let own = id.bytes().fold(seed, |seed, byte| seed.wrapping_mul(31).wrapping_add(byte.into()));
    (clock.clone(), Some(Faults::new(clock, own, halt)))
}

fn halt(how: Halt) {
    match how {
        Halt::Kill => drop(raise(Signal::SIGKILL)),
        Halt::Stop => drop(raise(Signal::SIGSTOP)),
        Halt::Cut => {}
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_port_that_the_host_is_to_choose_is_known_before_the_api_listens() {
        let chosen = chosen_port(([127, 0, 0, 1], 0).into()).unwrap().local_addr().unwrap();
        assert!(chosen.ip().is_loopback() && chosen.port() > 0, "{chosen}");
        assert!(chosen_port(chosen).is_none());
    }
}
