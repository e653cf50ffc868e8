//! A systemd scope beside the agent's service, for all that has to outlive the agent. All calls block, and systemd bounds them.
//!
//! systemd kills what is left in a service's cgroup when it restarts that, and with cgroup v2 resets the controllers there. A scope
//! lasts for as long as it has a process.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, Stdio};
use std::time::Duration;
use std::{fs, thread};

use crate::cgroup::{AGENT_LEAF, Placement, write};

/// Settings that bind a service's cgroup, with their defaults. Containers would escape them in a scope.
const BOUNDS: [(&str, &str); 19] = [
    ("MemoryMax", "infinity"),
    ("MemoryHigh", "infinity"),
    ("MemoryLimit", "infinity"),
    ("MemorySwapMax", "infinity"),
    ("CPUQuotaPerSecUSec", "infinity"),
    ("CPUWeight", "[not set]"),
    ("AllowedCPUs", ""),
    ("AllowedMemoryNodes", ""),
    ("IOWeight", "[not set]"),
    ("IOReadBandwidthMax", ""),
    ("IOWriteBandwidthMax", ""),
    ("IOReadIOPSMax", ""),
    ("IOWriteIOPSMax", ""),
    ("IPAddressDeny", ""),
    ("IPEgressFilterPath", ""),
    ("SocketBindDeny", ""),
    ("RestrictNetworkInterfaces", ""),
    ("DevicePolicy", "auto"),
    ("DeviceAllow", ""),
];
/// Leaves a process that lives until its stdin ends, and prints its pid. That is no child of the agent, so nobody has to reap it.
const ANCHOR: [&str; 3] = ["/bin/sh", "-c", "exec 3<&0; cat <&3 >/dev/null 2>&1 & echo $!"];
/// The scope of the last agent may be ending.
const ATTEMPTS: u32 = 5;
const RETRY_PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub struct ScopeUnit {
    service: String,
    pub(crate) placement: Placement,
    /// Keeps the scope while there is no container.
    _anchor: ChildStdin,
}

impl ScopeUnit {
    /// Joins the scope of an earlier agent, or makes one. `None` unless this is the main process of a service. The error says
    /// why containers have to stay in that.
    pub fn open() -> io::Result<Option<Self>> {
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let Some(service) = service_among(&groups).filter(|_| Path::new("/run/systemd/system").is_dir()) else {
            return Ok(None);
        };
        if !nix::unistd::geteuid().is_root() {
            return Err(io::Error::other("only root can make a scope for them"));
        }
        let shown = show(service)?;
        if shown.get("MainPID") != Some(&std::process::id().to_string()) {
            return Ok(None);
        }
        if let Some(bound) = bound_among(&shown) {
            let advice = "Set that on a slice instead, and name the slice in the service's Slice=";
            return Err(io::Error::other(format!("{service} has {bound}, which they would escape. {advice}")));
        }
        let slice = shown.get("Slice").map_or("system.slice", String::as_str);
        let mut joined = Self::join(service, slice);
        for _ in 1..ATTEMPTS {
            if joined.is_err() {
                thread::sleep(RETRY_PAUSE);
                joined = Self::join(service, slice);
            }
        }
        joined.map(Some)
    }

    fn join(service: &str, slice: &str) -> io::Result<Self> {
        let name = format!("{}-containers.scope", service.trim_end_matches(".service").replace('@', "-"));
        let live_group = || {
            let mut shown = show(&name)?;
            let is_active = shown.get("ActiveState").is_some_and(|state| state == "active");
            io::Result::Ok(shown.remove("ControlGroup").filter(|_| is_active))
        };
        let mut command = systemd("systemd-run");
        command.args(["--scope", "--quiet", "--collect", "--unit", &name, "--slice", slice]);
        command.args(["--description", &format!("Containers of {service}")]);
        // At a shutdown, the agent ends the containers before systemd does.
        command.args(["-p", "Delegate=yes", "-p", "TasksMax=infinity", "-p", &format!("Before={service}")]);
        let (anchor, pid) = start_anchor(if live_group()?.is_some() { Command::new("env") } else { command })?;
        let has_ended = || io::Error::other(format!("{name} has ended"));
        let placement = Placement::of_group(&live_group()?.ok_or_else(has_ended)?);
        let scope = Self { service: service.to_owned(), placement, _anchor: anchor };
        scope.placement.unified.iter().try_for_each(|folder| fs::create_dir_all(folder.join(AGENT_LEAF)))?;
        scope.admit(pid)?;
        live_group()?.map(|_| scope).ok_or_else(has_ended)
    }

    /// Whether systemd stops the agent in order to start another.
    pub fn is_agent_restarted(&self) -> bool {
        let jobs = output_of(systemd("systemctl").args(["list-jobs", "--no-legend", "--full", &self.service]));
        // The columns are the job's number, its unit, its type and its state.
        jobs.is_ok_and(|jobs| jobs.lines().any(|job| job.split_whitespace().nth(2) == Some("restart")))
    }

    /// The files through which a process moves into the scope.
    pub(crate) fn entrances(&self) -> Vec<PathBuf> {
        let Placement { memory_v1, cpu_v1, pids_v1, systemd_v1, unified } = self.placement.clone();
        let folders = [memory_v1, cpu_v1, pids_v1, systemd_v1, unified.map(|folder| folder.join(AGENT_LEAF))];
        folders.into_iter().flatten().map(|folder| folder.join("cgroup.procs")).collect()
    }

    pub(crate) fn admit(&self, pid: u32) -> io::Result<()> {
        self.entrances().iter().try_for_each(|entrance| write(entrance, pid))
    }
}

/// The innermost service in the lines of `/proc/self/cgroup`.
fn service_among(groups: &str) -> Option<&str> {
    let tracked = |line: &&str| line.starts_with("0::") || line.contains(":name=systemd:");
    groups.lines().filter(tracked).find_map(|line| line.rsplit('/').find(|name| name.ends_with(".service")))
}

/// Older versions of systemd lack some settings, and show a missing number as the largest one.
fn bound_among(shown: &BTreeMap<String, String>) -> Option<String> {
    BOUNDS.iter().find_map(|(name, default)| {
        let value = shown.get(*name).filter(|value| value != default && **value != u64::MAX.to_string())?;
        Some(format!("{name}={value}"))
    })
}

/// `runner` is a program that runs its last arguments.
fn start_anchor(mut runner: Command) -> io::Result<(ChildStdin, u32)> {
    let mut shell = runner.args(ANCHOR).current_dir("/").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let (stdin, stdout) = shell.stdin.take().zip(shell.stdout.take()).ok_or(io::ErrorKind::BrokenPipe)?;
    let pid = BufReader::new(stdout).lines().next().and_then(|line| line.ok()?.parse().ok());
    let status = shell.wait()?;
    Ok((stdin, pid.ok_or_else(|| io::Error::other(format!("systemd-run has ended with {status}")))?))
}

fn show(unit: &str) -> io::Result<BTreeMap<String, String>> {
    let text = output_of(systemd("systemctl").args(["show", unit]))?;
    Ok(text.lines().filter_map(|line| line.split_once('=')).map(|(key, value)| (key.into(), value.into())).collect())
}

/// These programs would report their own end to the agent's service.
fn systemd(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env_remove("NOTIFY_SOCKET");
    command
}

fn output_of(command: &mut Command) -> io::Result<String> {
    let ran = command.output()?;
    if !ran.status.success() {
        return Err(io::Error::other(format!("systemctl: {}", String::from_utf8_lossy(&ran.stderr).trim())));
    }
    Ok(String::from_utf8_lossy(&ran.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_is_read_from_the_hierarchy_in_which_systemd_tracks_it() {
        let v1 = "4:memory:/system.slice/other.service\n1:name=systemd:/system.slice/embermesh.service\n0::/\n";
        let v2 = "0::/system.slice/embermesh.service/embermesh-agent\n";
        let shell = "0::/user.slice/user-0.slice/session-1.scope\n";
        assert_eq!([v1, v2, shell].map(service_among), [Some("embermesh.service"), Some("embermesh.service"), None]);
    }

    #[test]
    fn containers_stay_in_a_service_that_the_operator_has_bounded() {
        let bound = |name: &str, value: &str| bound_among(&BTreeMap::from([(name.to_owned(), value.to_owned())]));
        assert_eq!(bound("MemoryMax", "4096").as_deref(), Some("MemoryMax=4096"));
        assert_eq!(bound("IPAddressDeny", "10.0.0.0/8").as_deref(), Some("IPAddressDeny=10.0.0.0/8"));
        assert_eq!(bound("MemoryMax", "infinity").or(bound("CPUWeight", "18446744073709551615")), None);
    }
}
