//! The faults on data folders: small in-memory file systems, a file that fills them, and their loss.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, bail};
use embermesh_chaos::fault::Kind;
use embermesh_chaos::scenario::Scenario;
use embermesh_host::data_dir::clear_host;
use nix::sched::{CloneFlags, unshare};
use nix::unistd::geteuid;

use crate::lab::harness::AgentSettings;

/// The room for an agent's data without activation records.
const SMALL_DISK_MB: u64 = 32;
const MAX_DISK_MB: u64 = 512;
/// The room for one record. The store grows by doubling.
const RECORD_KB: u64 = 4;
/// `CAP_SYS_ADMIN`, as a bit of `CapEff`.
const MAY_MOUNT: u64 = 1 << 21;
/// The folder of the containers, inside a data folder.
const CONTAINERS: &str = "containers";

/// A mounted file system. Dropping it unmounts it.
pub(super) struct SmallDisk(PathBuf);

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // If this fails, the mount disappears with the private mount namespace.
        run_mount("umount", &["--lazy", &self.0.display().to_string()]).ok();
    }
}

/// Why this host can't inject a fault kind in this scenario. Only `disk` has requirements.
pub(super) fn unavailable_because(kind: Kind, scenario: &Scenario) -> Option<String> {
    match kind {
        Kind::Disk if small_disk_mb(scenario) > MAX_DISK_MB => Some(format!(
            "the records of so many calls take more than the {MAX_DISK_MB} MB that a small disk may have: shorten the \
             run, or lower its rate"
        )),
        Kind::Disk if !geteuid().is_root() => Some("mounting a small disk needs root".to_owned()),
        Kind::Disk if !may_mount() => Some("mounting a small disk needs CAP_SYS_ADMIN".to_owned()),
        _ => None,
    }
}

/// Root inside a container usually lacks the capability.
fn may_mount() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    effective.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok()).is_some_and(|all| all & MAY_MOUNT != 0)
}

/// A small disk must hold the agent's data and the run's records. It takes the host's memory.
pub(super) fn small_disk_mb(scenario: &Scenario) -> u64 {
    let calls = scenario.duration.0.as_secs_f64() * scenario.workload.rate / f64::from(scenario.mesh.nodes.max(1));
    SMALL_DISK_MB + ((calls as u64 * RECORD_KB) >> 10)
}

/// Moves this thread into a private mount namespace. Its mounts disappear with the thread and its children.
pub(super) fn keep_mounts_private() -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS).context("no mount namespace can be made for the small disks")?;
    run_mount("mount", &["--make-rprivate", "/"])
}

/// Mounts a small disk at `at`. With `shared`, the folder of the containers stays on the host's disk, because Docker
/// can't see into the mount namespace.
pub(super) fn mount_small_disk(at: &Path, size_mb: u64, shared: bool) -> anyhow::Result<SmallDisk> {
    let (containers, aside) = (at.join(CONTAINERS), at.with_extension("aside"));
    let make =
        |folder: &Path| std::fs::create_dir_all(folder).with_context(|| format!("{} can't be made", folder.display()));
    let [disk, inside, outside] = [at, &containers, &aside].map(|path| path.display().to_string());
    make(at)?;
    if shared {
        make(&containers)?;
        make(&aside)?;
        run_mount("mount", &["--bind", &inside, &outside])?;
    }
    let size = format!("size={size_mb}m,mode=0700");
    run_mount("mount", &["-t", "tmpfs", "-o", &size, "none", &disk])?;
    if shared {
        make(&containers)?;
        run_mount("mount", &["--move", &outside, &inside])?;
    }
    Ok(SmallDisk(at.to_owned()))
}

/// Writes a file until its small disk is full.
pub(super) async fn fill(path: &Path) -> anyhow::Result<()> {
    // Open the file on this thread. Another thread may be outside the mount namespace and see the host's disk.
    let mut file = std::fs::File::create(path).context("the disk can't be filled")?;
    let mut ballast = io::repeat(0x5a).take((MAX_DISK_MB + 1) << 20);
    match tokio::task::spawn_blocking(move || io::copy(&mut ballast, &mut file)).await? {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(()),
        Err(error) => Err(error).context("the disk can't be filled"),
        Ok(bytes) => bail!("the disk still has room after {bytes} bytes"),
    }
}

/// Empties a node's data folder, which may be a mount point.
pub(super) fn wipe(node: &AgentSettings) -> anyhow::Result<()> {
    clear_host(&node.data_dir, &node.id, &node.cluster);
    for entry in node.data_dir.read_dir()? {
        let path = entry?.path();
        let removed = if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
        removed.with_context(|| format!("{} can't be removed", path.display()))?;
    }
    Ok(())
}

fn run_mount(program: &str, args: &[&str]) -> anyhow::Result<()> {
    let output = Command::new(program).args(args).output().with_context(|| format!("`{program}` can't be run"))?;
    if !output.status.success() {
        bail!("`{program} {}` failed: {}", args.join(" "), String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}
