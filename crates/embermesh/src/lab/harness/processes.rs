//! Finds the processes of a mesh in `/proc`, by the folder that holds the mesh's files.

use std::fs;
use std::path::Path;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Process {
    pub pid: i32,
    /// See [`state`].
    pub state: char,
    /// The command line, with a space after each argument.
    pub args: String,
}

impl Process {
    pub fn is_supervisor(&self) -> bool {
        self.args.contains(" __supervise ") && !self.args.contains(r#" {"Enter":"#)
    }

    /// Whether a signal has stopped the process, or its v2 cgroup is frozen.
    pub fn is_paused(&self) -> bool {
        let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", self.pid)).unwrap_or_default();
        let cgroup = cgroups.lines().find_map(|line| line.strip_prefix("0::")).unwrap_or_default();
        let events = |mount| fs::read_to_string(format!("/sys/fs/cgroup{mount}{cgroup}/cgroup.events"));
        self.state == 'T' || ["", "/unified"].into_iter().flat_map(events).any(|events| events.contains("frozen 1"))
    }
}

/// The other processes that have `folder` in their arguments or environment. Zombies have neither.
pub fn processes_of(folder: &Path) -> Vec<Process> {
    let mark = folder.display().to_string();
    let read = |pid: i32, file: &str| {
        String::from_utf8_lossy_owned(fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default())
    };
    let own = nix::unistd::getpid().as_raw();
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| *pid != own && ["environ", "cmdline"].iter().any(|file| mentions(&read(*pid, file), &mark)))
        .filter_map(|pid| Some(Process { pid, args: read(pid, "cmdline").replace('\0', " "), state: state(pid)? }))
        .collect()
}

/// A confined container's arguments list the folders of all other agents, as hidden from it.
fn mentions(text: &str, folder: &str) -> bool {
    let (before, rest) = text.split_once(r#""hidden":["#).unwrap_or((text, ""));
    before.contains(folder) || rest.split_once(']').is_some_and(|(_, after)| after.contains(folder))
}

/// The state of a process or thread in `/proc/PID/stat`: `T` is stopped, `D` waits for a disk, `Z` is a zombie.
pub fn state(pid: i32) -> Option<char> {
    fs::read_to_string(format!("/proc/{pid}/stat")).ok()?.rsplit(") ").next()?.chars().next()
}
