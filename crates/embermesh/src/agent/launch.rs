//! How `init` and `join` configure the host's node and start it.

pub(crate) mod systemd;

use std::fs::{self, File};
use std::io::{self, IsTerminal as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

use anyhow::{Context as _, bail, ensure};
use embermesh_host::local_nodes::running_on;
use embermesh_node::config::address::MESH_PORT;
use embermesh_node::config::{ListenSection, NodeConfig, OtelVariables};

use crate::agent;
use crate::agent::detected::Detected;
use crate::agent::interfaces;
use crate::agent::interfaces::Interface;
use crate::agent::settings::{self, Settings, Written};
use crate::commands::cli::{LaunchArgs, LogFormat};

const START_TIMEOUT: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(10);

/// The configuration of [`plan`].
pub(crate) fn configure(args: &LaunchArgs, peer: Option<&str>) -> anyhow::Result<NodeConfig> {
    plan(args, peer, peer).map(|settings| settings.config)
}

/// The settings of a node that joins by `peer`. Addresses that are neither given nor saved are this host's on the way to
/// `route`, which is the peer or one of its addresses, or on its default route.
pub(crate) fn plan(launch: &LaunchArgs, peer: Option<&str>, route: Option<&str>) -> anyhow::Result<Settings> {
    let mut args = launch.agent.clone();
    args.join.extend(peer.map(str::to_owned));
    let Written { mut config, mut detected, saved, mesh_is_given, api_is_given } = settings::read_new(&args)?;
    let is_saved = settings::are_saved(&config.node.data_dir);
    // With `--foreground`, the same line runs at each start, and must not take the port of another server after an upgrade.
    if args.acme.is_some() && config.services.acme_directory().is_some() && !(is_saved && launch.foreground) {
        config.listen.port_80 |= config.listen.ingress.is_some_and(|at| at.port() == 443);
    }
    let ListenSection { mesh, api, .. } = &mut config.listen;
    if !is_saved {
        detected = Detected::default();
    }
    // A pod, or a host that has moved, no longer has its saved address.
    if !mesh_is_given && (!is_saved || !interfaces::is_own(mesh.ip())) {
        let may_be_booting = launch.foreground || interfaces::external().iter().all(Interface::is_dockers);
        let (ip, may_move) = match route.map(interfaces::towards) {
            // Only some interfaces may be up. The agent looks for what is nearest to the saved address.
            _ if is_saved && may_be_booting => (mesh.ip(), true),
            Some(Ok(ip)) => (ip, !ip.is_loopback()),
            Some(Err(error)) if !is_saved => return Err(error),
            // A member starts even if the node that it joined by is gone.
            _ => (default_address(), true),
        };
        mesh.set_ip(ip);
        detected.mesh = may_move.then_some(ip);
    }
    // An API at the address of the mesh port moves with it.
    let moves = saved.api.ip() == saved.mesh.ip() && !api.ip().is_loopback() && api.ip() != mesh.ip();
    if !api_is_given && (moves || !is_saved || !interfaces::is_own(api.ip())) {
        api.set_ip(mesh.ip());
        detected.api = Some(mesh.ip());
    }
    Ok(Settings::new(config, detected))
}

/// Validates the settings of a data folder that will be secured before anything listens.
pub(crate) fn validate_as_secured(config: &NodeConfig) -> Result<(), String> {
    let mut checked = config.clone();
    checked.listen.insecure = true;
    checked.validate().map_err(|error| error.to_string())
}

/// Whether this is a container's main process, whose output is kept as its log.
pub(crate) fn output_is_a_containers_log() -> bool {
    std::process::id() == 1 && !io::stdout().is_terminal()
}

/// Chooses an address, and tells the user if the choice was not obvious.
fn default_address() -> IpAddr {
    let all = interfaces::external();
    let Some((first, rest)) = all.split_first() else {
        eprintln!("note: this host has no network address, so the node listens on loopback until it has one");
        return Ipv4Addr::LOCALHOST.into();
    };
    for other in rest.iter().filter(|other| other.name != first.name && !other.is_dockers()) {
        eprintln!(
            "note: the node uses {} ({}). If its peers are on {}, stop it and repeat this command with --mesh {}",
            first.ip,
            first.name,
            other.name,
            SocketAddr::new(other.ip, MESH_PORT)
        );
    }
    first.ip
}

/// Runs the node in this process. Must be called outside an async runtime.
pub(crate) fn foreground(settings: Settings, LaunchArgs { agent: args, .. }: &LaunchArgs) -> ExitCode {
    let folder = settings.config.node.data_dir.clone();
    // Not this command again, which may be `restore`. These flags are no settings, and so are not saved.
    let again = |command: &mut Command| {
        as_saved(command, &folder).arg("--secured");
        command.args((args.log_format == Some(LogFormat::Json)).then_some("--log-format=json"));
        command.args(args.enable_fault_injection.then_some("--enable-fault-injection"));
        command.args(args.fault_seed.map(|seed| format!("--fault-seed={seed}")));
        command.args(args.until_stdin_closes.then_some("--until-stdin-closes"));
    };
    agent::run_with(args, again, || {
        settings.config.validate()?;
        settings::save(&settings)?;
        Ok(settings)
    })
}

/// Starts the node as a service or a detached process, and waits until it serves. Returns a notice for the user.
pub(crate) fn background(settings: &Settings) -> anyhow::Result<String> {
    let config = &settings.config;
    config.validate()?;
    settings::save(settings)?;
    let (id, folder) = (&config.node.id, config.node.data_dir.canonicalize()?);
    if let Some(node) = running_on(&folder) {
        return Ok(format!("Node {id} runs already (pid {}). Changed settings apply at its next start.", node.pid));
    }
    let program = env::current_exe().context("the path of this program is unknown")?;
    if let Some(reason) = systemd::unavailable() {
        let log = folder.join("agent.log");
        let pid = detach(&program, &folder, &log)?;
        return Ok(format!(
            "Node {id} runs in the background (pid {pid}, log {}).\n\
             It will NOT start after a reboot, because {reason}. Have this run at boot:\n  \
             {program:?} agent --secured --data-dir {folder:?}",
            log.display()
        ));
    }
    if env::var_os("EMBERMESH_LOG").is_some() {
        eprintln!("note: the service does not get EMBERMESH_LOG: set it with `systemctl edit`");
    }
    if !OtelVariables::among(env::vars_os()).is_empty() {
        eprintln!("note: the service does not get the OTEL_ variables: set them with `systemctl edit`");
    }
    let unit = systemd::start(&program, &folder, &config.node)?;
    Ok(format!("Node {id} runs as a service and starts at every boot. Its log: journalctl -u {unit}"))
}

fn detach(program: &Path, folder: &Path, log: &Path) -> anyhow::Result<u32> {
    let file = File::options().create(true).append(true).mode(0o600).open(log);
    let file = file.with_context(|| format!("{} can't be written", log.display()))?;
    let logged_before = usize::try_from(file.metadata()?.len())?;
    let mut command = Command::new(program);
    as_saved(&mut command, folder).arg("--new-session").current_dir("/");
    let agent = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(file).spawn();
    let mut agent = agent.with_context(|| format!("{} can't be started", program.display()))?;
    let (pid, began) = (agent.id(), Instant::now());
    while !running_on(folder).is_some_and(|node| node.serving && node.pid == pid) {
        if let Some(status) = agent.try_wait()? {
            let logged = fs::read(log)?;
            let said = String::from_utf8_lossy(logged.get(logged_before..).unwrap_or_default());
            bail!("the node did not start ({status}). Mend the cause and repeat this command:\n{}", said.trim_end());
        }
        ensure!(
            began.elapsed() < START_TIMEOUT,
            "the node (pid {pid}) is still starting after {START_TIMEOUT:?}: see {}",
            log.display()
        );
        thread::sleep(POLL);
    }
    Ok(pid)
}

/// Makes the command run an agent with the folder's saved settings.
fn as_saved<'a>(command: &'a mut Command, folder: &Path) -> &'a mut Command {
    // These are in the saved settings, where flags have overridden them.
    for (name, _) in env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"EMBERMESH_") && name != "EMBERMESH_LOG" {
            command.env_remove(name);
        }
    }
    command.args(["agent", "--data-dir"]).arg(folder)
}
