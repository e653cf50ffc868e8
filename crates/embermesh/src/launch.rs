//! How `init` and `join` configure the host's node and start it.

pub(crate) mod systemd;

use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

use anyhow::{Context as _, bail, ensure};
use embermesh_host::local_nodes::running_on;
use embermesh_node::config::NodeConfig;
use embermesh_node::config::address::{API_PORT, MESH_PORT};

use crate::cli::LaunchArgs;
use crate::settings::{self, UNSET};
use crate::{agent, interfaces};

const START_TIMEOUT: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(10);

/// The node's configuration, not yet validated. Addresses that are neither given nor saved are this host's on the route
/// to `peer`, or on its default route.
pub(crate) fn configure(args: &LaunchArgs, peer: Option<&str>) -> anyhow::Result<NodeConfig> {
    configure_towards(args, peer, peer)
}

/// Like [`configure`], on the route to `route`, which is one of the peer's addresses.
pub(crate) fn configure_towards(
    args: &LaunchArgs,
    peer: Option<&str>,
    route: Option<&str>,
) -> anyhow::Result<NodeConfig> {
    let mut args = args.agent.clone();
    args.join.extend(peer.map(str::to_owned));
    let is_saved = settings::are_saved(&settings::resolve(&args)?.node.data_dir);
    let mut ports = [MESH_PORT, API_PORT];
    let mut config = settings::resolve_from(&args, |base| {
        // An API at the address of the mesh port moves with it.
        let api_follows = base.listen.api.ip() == base.listen.mesh.ip() && !base.listen.api.ip().is_loopback();
        ports = [base.listen.mesh.port(), base.listen.api.port()];
        for (address, follows) in [(&mut base.listen.mesh, false), (&mut base.listen.api, api_follows)] {
            // A pod, or a host that has moved, no longer has its saved address.
            if follows || !is_saved || !interfaces::is_own(address.ip()) {
                *address = UNSET;
            }
        }
    })?;
    if config.listen.mesh == UNSET {
        let ip = match route.map(interfaces::towards) {
            Some(Ok(ip)) => ip,
            Some(Err(error)) if !is_saved => return Err(error),
            // A member starts even if the node that it joined by is gone.
            _ => default_address(),
        };
        config.listen.mesh = SocketAddr::new(ip, ports[0]);
    }
    if config.listen.api == UNSET {
        config.listen.api = SocketAddr::new(config.listen.mesh.ip(), ports[1]);
    }
    Ok(config)
}

/// Validates the settings of a data folder that will be secured before anything listens.
pub(crate) fn validate_as_secured(config: &NodeConfig) -> Result<(), String> {
    let mut checked = config.clone();
    checked.listen.insecure = true;
    checked.validate().map_err(|error| error.to_string())
}

/// Chooses an address, and tells the user if the choice was not obvious.
fn default_address() -> IpAddr {
    let all = interfaces::external();
    let Some((first, rest)) = all.split_first() else {
        eprintln!("note: this host has no network address, so the node listens on loopback and no other host can join");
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
pub(crate) fn foreground(config: NodeConfig, args: &LaunchArgs) -> ExitCode {
    agent::run_with(&args.agent, || {
        config.validate()?;
        settings::save(&config)?;
        Ok(config)
    })
}

/// Starts the node as a service or a detached process, and waits until it serves. Returns a notice for the user.
pub(crate) fn background(config: &NodeConfig) -> anyhow::Result<String> {
    config.validate()?;
    settings::save(config)?;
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
    let unit = systemd::start(&program, &folder, &config.node)?;
    Ok(format!("Node {id} runs as a service and starts at every boot. Its log: journalctl -u {unit}"))
}

fn detach(program: &Path, folder: &Path, log: &Path) -> anyhow::Result<u32> {
    let file = File::options().create(true).append(true).open(log);
    let file = file.with_context(|| format!("{} can't be written", log.display()))?;
    let logged_before = usize::try_from(file.metadata()?.len())?;
    let mut command = Command::new(program);
    command.args(["agent", "--new-session", "--data-dir"]).arg(folder).current_dir("/");
    // These are in the saved settings, where flags have overridden them.
    for (name, _) in env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"EMBERMESH_") && name != "EMBERMESH_LOG" {
            command.env_remove(name);
        }
    }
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
