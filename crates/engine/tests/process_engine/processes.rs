//! Finds a container's processes without the engine's help, by the container id in their environment.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const POLICY_AFTER_NAME: usize = 38;

/// A process whose environment names the container.
#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) pid: i32,
    /// By a signal, or by a freezer.
    pub(crate) stopped: bool,
    pub(crate) policy: i32,
    pub(crate) args: String,
}

/// The container's processes, including its supervisor. Zombies are omitted, since they have no environment.
pub(crate) fn of(container: &str) -> Vec<Process> {
    let mark = format!("__EMBERMESH_CONTAINER={container}\0");
    let pids = fs::read_dir("/proc").unwrap().filter_map(|entry| entry.unwrap().file_name().to_str()?.parse().ok());
    pids.filter_map(|pid: i32| {
        let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
        environment.windows(mark.len()).find(|window| *window == mark.as_bytes())?;
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let fields = stat.rsplit(") ").next()?;
        let (state, policy) = (fields.chars().next()?, fields.split(' ').nth(POLICY_AFTER_NAME)?.parse().ok()?);
        let args = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?.replace('\0', " ");
        let events =
            cgroups(&pid.to_string()).into_iter().flat_map(|cgroup| fs::read_to_string(cgroup.join("cgroup.events")));
        let stopped = state == 'T' || events.collect::<String>().contains("frozen 1");
        Some(Process { pid, stopped, policy, args })
    })
    .collect()
}

/// The container's processes without its supervisor.
pub(crate) fn inside(container: &str) -> Vec<Process> {
    of(container).into_iter().filter(|process| !process.args.contains("__supervise")).collect()
}

/// The cgroups below this process's own that are named after the container.
pub(crate) fn cgroups_of(container: &str) -> Vec<PathBuf> {
    let below = cgroups("self").into_iter().flat_map(fs::read_dir).flatten().flatten();
    below.filter(|entry| entry.file_name().to_string_lossy().contains(container)).map(|entry| entry.path()).collect()
}

/// Whether this process may make cgroups that have a share of the processor.
pub(crate) fn may_share_processor() -> bool {
    let has_cpu = |own: &Path| {
        own.join("cpu.shares").exists()
            || fs::read_to_string(own.join("cgroup.subtree_control"))
                .is_ok_and(|all| all.split_whitespace().any(|one| one == "cpu"))
    };
    cgroups("self").iter().any(|own| has_cpu(own) && nix::unistd::access(own, nix::unistd::AccessFlags::W_OK).is_ok())
}

pub(crate) fn memory_limit(cgroup: &Path) -> Option<u64> {
    let text =
        ["memory.limit_in_bytes", "memory.max"].iter().find_map(|file| fs::read_to_string(cgroup.join(file)).ok());
    text?.trim().parse().ok()
}

/// Where the usual mounts would have a process's cgroups for memory, for the processor and of v2.
fn cgroups(process: &str) -> Vec<PathBuf> {
    let list = fs::read_to_string(format!("/proc/{process}/cgroup")).unwrap_or_default();
    let mounts =
        [(":memory:", "/memory"), (":cpu:", "/cpu"), (":cpu,cpuacct:", "/cpu"), ("0::", "/unified"), ("0::", "")];
    let folder = |(mark, mount): (&str, &str)| {
        let (_, path) = list.lines().find_map(|line| line.split_once(mark))?;
        Some(format!("/sys/fs/cgroup{mount}{path}").into())
    };
    mounts.into_iter().filter_map(folder).collect()
}

/// Waits until `condition` holds; fails with `what` after ten seconds.
pub(crate) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < Duration::from_secs(10), "not within ten seconds: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
