//! The checks of this host: clock, engine, rights, disk and memory. They leave no file behind.

use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{self, Path};
use std::time::{Duration, SystemTime};

use bollard::{API_DEFAULT_VERSION, Docker};
use embermesh_engine::process::{Isolation, ProcessEngine, ProcessEngineConfig};
use embermesh_engine::{Engine as _, HostSwap, Runtime};
use embermesh_host::clock::wall_ms;
use embermesh_node::config::NodeConfig;
use nix::errno::Errno;
use nix::sys::statvfs::statvfs;
use nix::unistd::{AccessFlags, access, geteuid};

use super::{Finding, Level};
use crate::agent::OWN_PROGRAM;
use crate::agent::launch::systemd;
use crate::agent::swap;
use crate::commands::host_node;
use crate::commands::output::{human_bytes, human_duration, utc};

pub(super) const SET_CLOCK: &str = "turn time synchronisation on: `timedatectl set-ntp true`";
const CLOCK_SLACK: Duration = Duration::from_secs(60);
const DOCKER_TIMEOUT_SECS: u64 = 5;
/// Where systemd looks for programs, unless the unit says otherwise.
const SERVICE_PATH: [&str; 4] = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin"];
const INSTALL: &str = "install it in the agent's PATH to run such actions; `systemctl edit` changes that of a service";

/// What a running agent has found itself. It counts instead of this command's checks.
pub(super) struct Seen {
    pub(super) is_running: bool,
    pub(super) swap_budget_mb: Option<u64>,
    pub(super) isolation: Option<Isolation>,
    pub(super) missing_runtimes: Option<Vec<String>>,
    /// Only its `process` engine runs.
    pub(super) lacks_docker: bool,
}

pub(super) async fn check(config: &NodeConfig, seen: Seen) -> Vec<Finding> {
    let data_dir = path::absolute(&config.node.data_dir).unwrap_or_default();
    // A missing data folder would be created here.
    let existing = data_dir.ancestors().find(|folder| folder.exists()).unwrap_or(Path::new("/"));
    let seen_budget_mb = seen.swap_budget_mb;
    let mut findings = vec![clock(&data_dir), rights(&data_dir, existing), disk(existing, config)];
    if config.engine.kind.has_docker() {
        findings.push(match docker(&config.docker.socket).await {
            finding if seen.lacks_docker && finding.level == Level::Ok => {
                Finding::warning("engine", "the node started without Docker, and runs no images", "restart its agent")
            }
            finding => finding,
        });
    }
    if config.engine.kind.has_processes() {
        findings.extend(process_engine(seen).unwrap_or_else(|error| {
            vec![Finding::failed("engine", error.to_string(), "fix that error, or use --engine docker")]
        }));
    }
    let shares = host_node::memory_shares();
    findings.extend((shares.nodes > 0).then(|| match shares.mend {
        Some(mend) => Finding::warning("memory", shares.summary, mend),
        None => Finding::ok("memory", shares.summary),
    }));
    findings.extend(hosts_swap(config, seen_budget_mb));
    findings
}

/// `budget_mb` is that of a running node.
fn hosts_swap(config: &NodeConfig, budget_mb: Option<u64>) -> Option<Finding> {
    let may_swap = config.engine.swap.is_none_or(|size| size.as_mb() > 0);
    if matches!(budget_mb, None | Some(0))
        && let Some(why) = swap::why_unused(&config.engine, &config.node.data_dir)
    {
        return Some(Finding::ok("swap", why));
    }
    match budget_mb {
        _ if !may_swap => None,
        _ if HostSwap::read().total_mb == 0 => {
            Some(Finding::ok("swap", format!("{}. {}", swap::NO_SWAP, swap::SET_UP)))
        }
        Some(0) => {
            let found = "the node does not use this host's swap: see docs/reference/sleep.md#when-a-node-swaps";
            Some(Finding::ok("swap", found))
        }
        _ => swap::exposure().map(|found| Finding::warning("swap", found, swap::mend_of_exposure())),
    }
}

/// Without peers, only files from the future reveal a wrong clock.
fn clock(data_dir: &Path) -> Finding {
    let written = [data_dir, OWN_PROGRAM.as_ref()].into_iter().filter_map(|file| file.metadata().ok()?.modified().ok());
    let found = format!("this host's clock shows {}", utc(wall_ms()));
    match written.max().and_then(|newest| newest.duration_since(SystemTime::now()).ok()) {
        Some(behind) if behind > CLOCK_SLACK => {
            let found = format!("{found}, {} before the node's files were written", human_duration(behind));
            Finding::warning("clocks", found, SET_CLOCK)
        }
        _ => Finding::ok("clocks", found),
    }
}

fn is_writable(folder: &Path) -> nix::Result<()> {
    if !folder.is_dir() {
        return Err(Errno::ENOTDIR);
    }
    access(folder, AccessFlags::W_OK | AccessFlags::X_OK)
}

fn rights(data_dir: &Path, existing: &Path) -> Finding {
    let (folder, user) = (data_dir.display(), geteuid());
    if let Err(errno) = is_writable(existing) {
        let found = format!("user {user} can't write to {}: {}", existing.display(), errno.desc());
        return Finding::failed("rights", found, "run as its owner, make it writable, or give another --data-dir");
    }
    // An agent that was once run with sudo leaves such files.
    let files =
        [data_dir.to_owned(), data_dir.join("trust")].into_iter().flat_map(std::fs::read_dir).flatten().flatten();
    let mut files = files.map(|file| file.path()).filter(|file| !file.ends_with("lost+found"));
    if let Some(file) = files.find(|file| access(file, AccessFlags::R_OK | AccessFlags::W_OK) == Err(Errno::EACCES)) {
        let found = format!("user {user} can't change {}", file.display());
        return Finding::warning(
            "rights",
            found,
            format!("run `chown -R {user} {data_dir:?}` as root, with any volumes of images moved aside"),
        );
    }
    if data_dir.metadata().is_ok_and(|metadata| metadata.mode() & 0o077 != 0) {
        let found = format!("other users have access to {folder}, which holds parameters, code and records");
        return Finding::warning("rights", found, format!("run `chmod 700 {data_dir:?}`"));
    }
    Finding::ok("rights", format!("user {user} can write to {folder}"))
}

fn disk(folder: &Path, config: &NodeConfig) -> Finding {
    const MEND: &str = "free some space, lower store.retention_bytes, or give a --data-dir on another disk";
    let measure = || -> std::io::Result<u64> {
        // A folder that this user may not write to is the finding of `rights`.
        if is_writable(folder).is_ok() {
            let mut file = tempfile::tempfile_in(folder)?;
            file.write_all(&[1; 4096])?;
            file.sync_all()?;
        }
        let space = statvfs(folder)?;
        Ok(space.blocks_available() * space.fragment_size())
    };
    let stored = config.node.data_dir.join("store.redb").metadata().map_or(0, |store| store.len());
    let needed = config.store.retention_bytes.bytes().saturating_sub(stored) + config.protocol.queue_bytes.bytes();
    let found = |free| format!("{} are free at {}", human_bytes(free), folder.display());
    match measure() {
        Ok(free) if free >= needed => Finding::ok("disk", found(free)),
        Ok(free) => {
            Finding::warning("disk", format!("{}; the node may need {}", found(free), human_bytes(needed)), MEND)
        }
        Err(error) => Finding::failed("disk", format!("a write to {} failed: {error}", folder.display()), MEND),
    }
}

async fn docker(socket: &Path) -> Finding {
    let at = socket.display().to_string();
    if access(socket, AccessFlags::W_OK) == Err(Errno::EACCES) {
        let mend = "run as root, or run `usermod -aG docker $USER` as root and log in again";
        return Finding::failed("rights", format!("user {} may not use Docker's socket {at}", geteuid()), mend);
    }
    let version = async {
        let newest = Docker::connect_with_unix(&at, DOCKER_TIMEOUT_SECS, API_DEFAULT_VERSION)?;
        newest.negotiate_version().await?.version().await
    };
    match version.await {
        Ok(docker) => Finding::ok("engine", format!("Docker {} answers at {at}", docker.version.unwrap_or_default())),
        Err(error) => Finding::failed(
            "engine",
            format!("Docker does not answer at {at}: {error}"),
            "install and start it (`systemctl start docker`), set docker.socket, or use --engine process",
        ),
    }
}

fn process_engine(seen: Seen) -> anyhow::Result<Vec<Finding>> {
    // An engine clears its folders, so it must not get those of a node.
    let scratch = tempfile::tempdir()?;
    let roots = ["containers", "spare"].map(|name| scratch.path().join(name));
    let engine = ProcessEngine::new(ProcessEngineConfig::new(OWN_PROGRAM, roots, "doctor", ""))?;
    let mut findings = vec![match seen.isolation.unwrap_or(engine.isolation()) {
        Isolation::ProcessGroup => Finding::warning(
            "engine",
            "the agent can't create PID namespaces, so processes of an action may outlive its container",
            "run as root, allow user namespaces (sysctl user.max_user_namespaces), or use --engine docker",
        ),
        isolation => Finding::ok("engine", format!("containers are processes, isolated by {isolation}")),
    }];
    let will_be_service = !seen.is_running && systemd::unavailable().is_none();
    let check = |(runtime, program): (Runtime, &str)| match engine.supports(runtime, 1) {
        Err(error) => Some(error.to_string()),
        Ok(()) => (will_be_service && !SERVICE_PATH.iter().any(|folder| Path::new(folder).join(program).is_file()))
            .then(|| format!("`{program}` is on this shell's PATH, but not on that of a service")),
    };
    let checked = || [(Runtime::Python, "python3"), (Runtime::NodeJs, "node")].into_iter().filter_map(check).collect();
    let missing = seen.missing_runtimes.unwrap_or_else(checked);
    findings.extend(missing.into_iter().map(|found| Finding::warning("engine", found, INSTALL)));
    Ok(findings)
}
