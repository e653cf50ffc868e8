//! Gives each container a cgroup below the agent's own, or in its [`ScopeUnit`]. If containers may swap, their shared limit lies in between.
//!
//! The memory controller is that of v1 or v2, whichever has it. The freezer is always that of v2, which most hosts
//! mount beside v1. Processes that v1 has frozen can't be killed, so they could outlive their agent. The
//! controllers for the processor and for tasks are used where the agent may.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::unistd::{AccessFlags, access};
use serde::{Deserialize, Serialize};

use super::freeze::signal_all;
use crate::allowance::Brake;
use crate::cgroup::{AGENT_LEAF, MemoryController, Placement, Version, value_of, write};
use crate::cpu_weight::{CpuWeight, MOST_WEIGHT};
use crate::shared_limit::{Portion, check_swappiness};
use crate::{HostSwap, ScopeUnit, SharedLimit};

/// Ends the name of the cgroup that has the shared limit.
const ALL: &str = "all";
/// How long a cgroup may take to freeze, or to empty.
const DEADLINE: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_micros(100);

/// The parents of the containers' cgroups.
#[derive(Debug)]
pub(super) struct Cgroups {
    own: Cgroup,
    /// Begins the names of this agent's cgroups. It identifies the containers' folder, which one agent uses at a time.
    prefix: String,
    /// Keeps the folder's inode number from going to another agent's if the folder is deleted.
    _folder: File,
}

impl Cgroups {
    /// Removes the cgroups of earlier incarnations, except those of the containers in `stay`. The error says why this agent
    /// can't have any.
    pub(super) fn open(containers_folder: &Path, stay: &[&str], scope: Option<&ScopeUnit>) -> io::Result<Self> {
        if let Some(scope) = scope {
            return Self::below(scope.placement.clone(), containers_folder, stay);
        }
        let mut placement = Placement::of("self");
        // An earlier agent of this process has moved there, or systemd has put it there.
        if let Some(own) = placement.unified.as_mut().filter(|own| own.ends_with(AGENT_LEAF)) {
            own.pop();
        }
        if Path::new("/run/systemd/system").is_dir() && !placement.unified.as_deref().is_some_and(is_delegated) {
            // Otherwise systemd may undo the limits, and stops the whole unit when a container runs out of memory.
            return Err(io::Error::other("systemd has not delegated the agent's cgroup (Delegate=memory)"));
        }
        Self::below(placement, containers_folder, stay)
    }

    fn below(placement: Placement, containers_folder: &Path, stay: &[&str]) -> io::Result<Self> {
        let memory = placement.memory().ok_or_else(|| io::Error::other("no cgroup hierarchy is mounted"))?;
        if memory.version == Version::V2 {
            enable_memory_below(&memory.folder)?;
            write(&memory.folder.join("cgroup.subtree_control"), "+pids").ok();
            enable_cpu_below(&memory.folder).ok();
        }
        let [freezer, cpu_v1, pids_v1] = [placement.unified, placement.cpu_v1, placement.pids_v1]
            .map(|folder| folder.filter(|folder| access(folder, AccessFlags::W_OK).is_ok()));
        let folder = File::open(containers_folder)?;
        let identity = folder.metadata()?;
        let prefix = format!("embermesh-{:x}-{:x}-", identity.dev(), identity.ino());
        let own = Cgroup { memory, freezer, cpu_v1, pids_v1, may_swap: false };
        let stays = |folder: &Path| stay.iter().any(|label| folder.ends_with(format!("{prefix}{label}")));
        for folder in own.folders() {
            for entry in fs::read_dir(folder)?.flatten() {
                if entry.file_name().to_string_lossy().starts_with(&prefix) {
                    remove_with_children(&entry.path(), stays)?;
                }
            }
        }
        Ok(Self { own, prefix, _folder: folder })
    }

    /// Puts the containers that are created from now on under that limit. Fails with what this host lacks.
    pub(super) fn share(&mut self, limit: SharedLimit) -> io::Result<()> {
        let Self { own, prefix, .. } = self;
        let parent = MemoryController { folder: own.memory.folder.join(format!("{prefix}{ALL}")), ..own.memory };
        if !parent.folder.is_dir() {
            make(&parent.folder)?;
        }
        let prepare = || {
            limit.impose(&parent)?;
            if parent.version == Version::V2 {
                let controllers = parent.folder.join("cgroup.subtree_control");
                write(&controllers, "+memory")?;
                write(&controllers, "+pids").ok();
                write(&controllers, "+cpu").ok();
                // All containers together compete with the agent.
                write(&parent.folder.join("cpu.weight"), MOST_WEIGHT / 10).ok();
            }
            io::Result::Ok(())
        };
        prepare().inspect_err(|_| _ = fs::remove_dir(&parent.folder))?;
        if parent.version == Version::V2 {
            own.freezer = Some(parent.folder.clone());
        }
        own.memory = parent;
        own.may_swap = true;
        Ok(())
    }

    /// Brings the limit up to date, once it is shared. Fails with what this host lacks.
    pub(super) fn host_swap(&self, limit: SharedLimit, portion: Portion) -> io::Result<HostSwap> {
        let (host, limit) = limit.review(&self.own.memory, portion);
        limit.impose(&self.own.memory).and(check_swappiness(self.own.memory.version)).map(|()| host)
    }

    /// The cgroup of the shared limit, if there is one.
    pub(super) fn shared(&self) -> Option<&Path> {
        self.own.may_swap.then_some(&self.own.memory.folder)
    }

    /// Removes the cgroup of the shared limit, once all containers have gone.
    pub(super) fn close(&self) {
        if self.own.may_swap {
            fs::remove_dir(&self.own.memory.folder).ok();
        }
    }

    /// Fails with what this host lacks to enforce allowances.
    pub(super) fn check_brake(&self) -> io::Result<()> {
        let cgroup = self.create("brake", 1)?;
        cgroup.brake().and_then(|brake| brake.check()).and(cgroup.remove())
    }

    pub(super) fn create(&self, id: &str, limit_mb: u64) -> io::Result<Cgroup> {
        let name = format!("{}{id}", self.prefix);
        let cgroup = Cgroup {
            memory: MemoryController { folder: self.own.memory.folder.join(&name), version: self.own.memory.version },
            freezer: self.own.freezer.as_ref().map(|folder| folder.join(&name)),
            pids_v1: self.own.pids_v1.as_ref().map(|folder| folder.join(&name)),
            cpu_v1: self.own.cpu_v1.as_ref().map(|folder| folder.join(&name)),
            may_swap: self.own.may_swap,
        };
        let made = cgroup.folders().try_for_each(|folder| make(folder));
        if let Err(error) = made.and_then(|()| cgroup.memory.configure(limit_mb << 20, cgroup.may_swap)) {
            cgroup.remove().ok();
            return Err(error);
        }
        cgroup.cpu_weight(limit_mb).set(1);
        Ok(cgroup)
    }
}

/// One container's cgroup, in up to four hierarchies.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Cgroup {
    pub(super) memory: MemoryController,
    /// The folder in the v2 hierarchy.
    freezer: Option<PathBuf>,
    cpu_v1: Option<PathBuf>,
    pids_v1: Option<PathBuf>,
    pub(super) may_swap: bool,
}

impl Cgroup {
    /// The files for [`join`].
    pub(super) fn entrances(&self) -> Vec<PathBuf> {
        // Moving a single thread, which only v1 allows, spares newer kernels a global lock and its RCU wait.
        let file = |folder| if Some(folder) == self.freezer.as_ref() { "cgroup.procs" } else { "tasks" };
        self.folders().map(|folder| folder.join(file(folder))).collect()
    }

    /// Fails without a controller for tasks.
    pub(super) fn limit_tasks(&self, most: u64) -> io::Result<()> {
        write(&self.pids_v1.as_ref().unwrap_or(&self.memory.folder).join("pids.max"), most)
    }

    pub(super) fn cpu_weight(&self, memory_mb: u64) -> CpuWeight {
        match &self.cpu_v1 {
            Some(folder) => CpuWeight { folder: folder.clone(), version: Version::V1, memory_mb },
            None => CpuWeight { folder: self.memory.folder.clone(), version: Version::V2, memory_mb },
        }
    }

    pub(super) fn unified(&self) -> Option<&Path> {
        self.freezer.as_deref()
    }

    pub(super) fn brake(&self) -> io::Result<Brake> {
        Brake::new(&self.memory, self.freezer.as_deref(), self.may_swap)
    }

    pub(super) fn processes(&self) -> io::Result<Vec<i32>> {
        processes(&self.memory.folder)
    }

    /// Freezes all processes. Returns false, with nothing frozen, if there is no freezer or it does not finish.
    pub(super) fn freeze(&self) -> io::Result<bool> {
        self.freeze_or(|| self.thaw().map(|()| false))
    }

    /// The same, but a thread that still waits for the swap counts as frozen. It runs no more of its program.
    pub(super) fn pause(&self) -> io::Result<bool> {
        if self.may_swap { self.freeze_or(|| Ok(true)) } else { self.freeze() }
    }

    fn freeze_or(&self, when_late: impl FnOnce() -> io::Result<bool>) -> io::Result<bool> {
        // Linux before 5.2 has no such file.
        let Some(folder) = self.freezer.as_ref().filter(|folder| write(&folder.join("cgroup.freeze"), 1).is_ok())
        else {
            return Ok(false);
        };
        let deadline = Instant::now() + DEADLINE;
        while value_of(&fs::read_to_string(folder.join("cgroup.events"))?, "frozen") != Some(1) {
            if Instant::now() >= deadline {
                return when_late();
            }
            thread::sleep(POLL);
        }
        Ok(true)
    }

    pub(super) fn is_frozen(&self) -> bool {
        let file = self.freezer.as_ref().map(|folder| folder.join("cgroup.freeze"));
        file.and_then(|file| fs::read_to_string(file).ok()).is_some_and(|text| text.trim() == "1")
    }

    pub(super) fn thaw(&self) -> io::Result<()> {
        self.freezer.iter().try_for_each(|folder| write(&folder.join("cgroup.freeze"), 0))
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        self.folders().try_for_each(|folder| remove(folder))
    }

    fn folders(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.memory.folder].into_iter().chain(
            self.freezer
                .iter()
                .chain(&self.cpu_v1)
                .chain(&self.pids_v1)
                .filter(|folder| **folder != self.memory.folder),
        )
    }
}

/// Moves this process, which must have one thread.
pub(super) fn join(entrance: &Path) -> io::Result<()> {
    write(entrance, 0)
}

fn make(folder: &Path) -> io::Result<()> {
    fs::create_dir(folder).map_err(|e| io::Error::new(e.kind(), format!("cannot make {}: {e}", folder.display())))
}

/// Kills what is left in the cgroup. A missing cgroup counts as success.
pub(super) fn remove(folder: &Path) -> io::Result<()> {
    let deadline = Instant::now() + DEADLINE;
    loop {
        match fs::remove_dir(folder) {
            Err(error) if error.kind() == ErrorKind::ResourceBusy && Instant::now() < deadline => {
                signal_all(&processes(folder).unwrap_or_default(), Signal::SIGKILL);
                thread::sleep(10 * POLL);
            }
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(io::Error::new(error.kind(), format!("cannot remove {}: {error}", folder.display())));
            }
            _ => return Ok(()),
        }
    }
}

fn remove_with_children(folder: &Path, stays: impl Fn(&Path) -> bool) -> io::Result<()> {
    let children = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let (staying, going): (Vec<_>, Vec<_>) = children.filter(|child| child.is_dir()).partition(|child| stays(child));
    going.iter().try_for_each(|child| remove(child))?;
    if staying.is_empty() && !stays(folder) { remove(folder) } else { Ok(()) }
}

fn processes(folder: &Path) -> io::Result<Vec<i32>> {
    let list = fs::read_to_string(folder.join("cgroup.procs"))?;
    // A process of another PID namespace is listed as 0, which `kill` takes for the caller's group.
    Ok(list.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 0).collect())
}

/// systemd marks a delegated cgroup. Only root can read the first mark, and the second exists since version 251.
fn is_delegated(folder: &Path) -> bool {
    let is_set = |mark: &str| rustix::fs::getxattr(folder, mark, &mut [0_u8; 8][..]).is_ok();
    is_set("trusted.delegate") || is_set("user.delegate")
}

/// Gives the children of a v2 cgroup a memory controller. Changes nothing if it has other processes than the agent.
fn enable_memory_below(own: &Path) -> io::Result<()> {
    let lists_memory =
        |file| fs::read_to_string(own.join(file)).map(|list| list.split_whitespace().any(|name| name == "memory"));
    if lists_memory("cgroup.subtree_control")? {
        return Ok(());
    }
    if !lists_memory("cgroup.controllers")? {
        return Err(io::Error::other(format!("{} has no memory controller", own.display())));
    }
    let pid = std::process::id();
    let members = fs::read_to_string(own.join("cgroup.procs"))?;
    if members.trim() == pid.to_string() {
        fs::create_dir_all(own.join(AGENT_LEAF))?;
        write(&own.join(AGENT_LEAF).join("cgroup.procs"), pid)?;
    } else if !members.is_empty() {
        return Err(io::Error::other(format!("the agent shares {} with other processes", own.display())));
    }
    write(&own.join("cgroup.subtree_control"), "+memory")
}

/// All threads of the agent then compete as one with each container, so the agent gets the weight of many.
fn enable_cpu_below(own: &Path) -> io::Result<()> {
    write(&own.join("cgroup.subtree_control"), "+memory +cpu")?;
    write(&own.join(AGENT_LEAF).join("cpu.weight"), MOST_WEIGHT / 10)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// Plain files in the place of a v2 cgroup.
    fn v2(controllers: &str, processes: &str) -> (tempfile::TempDir, io::Result<Cgroups>) {
        let own = tempfile::tempdir().unwrap();
        fs::create_dir(own.path().join(AGENT_LEAF)).unwrap();
        for (file, text) in [
            ("cgroup.controllers", controllers),
            ("cgroup.procs", processes),
            ("cgroup.subtree_control", ""),
            ("embermesh-agent/cgroup.procs", ""),
        ] {
            fs::write(own.path().join(file), text).unwrap();
        }
        let cgroups =
            Cgroups::below(Placement { unified: Some(own.path().to_owned()), ..Placement::default() }, own.path(), &[]);
        (own, cgroups)
    }

    fn changes(own: &tempfile::TempDir) -> [String; 2] {
        ["embermesh-agent/cgroup.procs", "cgroup.subtree_control"]
            .map(|file| fs::read_to_string(own.path().join(file)).unwrap())
    }

    #[test]
    fn an_agent_alone_in_its_v2_cgroup_moves_to_a_leaf_and_enables_the_controller() {
        let pid = std::process::id().to_string();
        let (own, cgroups) = v2("cpu memory pids\n", &format!("{pid}\n"));
        assert_eq!(changes(&own), [&pid, "+memory +cpu"]);
        assert_eq!(cgroups.unwrap().own.entrances(), [own.path().join("cgroup.procs")]);
    }

    #[test]
    fn a_v2_cgroup_that_is_shared_or_has_no_memory_controller_is_left_alone() {
        let pid = std::process::id();
        for (controllers, processes, why) in
            [("memory\n", format!("1\n{pid}\n"), "other processes"), ("pids\n", format!("{pid}\n"), "no memory")]
        {
            let (own, cgroups) = v2(controllers, &processes);
            assert!(cgroups.unwrap_err().to_string().contains(why), "{why}");
            assert_eq!(changes(&own), ["", ""]);
        }
    }

    #[test]
    fn only_the_cgroups_of_this_agents_earlier_incarnations_are_cleared() {
        let (own, folder) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let open = || {
            let placement = Placement { memory_v1: Some(own.path().to_owned()), ..Placement::default() };
            Cgroups::below(placement, folder.path(), &[])
        };
        let names = [format!("{}n1-1-1", open().unwrap().prefix), "embermesh-0-0-n1-1-1".to_owned()];
        names.iter().for_each(|name| fs::create_dir(own.path().join(name)).unwrap());
        let cgroups = open().unwrap();
        assert_eq!(names.map(|name| own.path().join(name).exists()), [false, true]);
        assert!(cgroups.create("n1-2-1", 128).is_err(), "a plain folder has no limit to set");
        assert_eq!(fs::read_dir(own.path()).unwrap().count(), 1, "and is removed again");
    }
}
