//! Measures a container through its cgroup's files, because Docker's `stats` takes a second.
//!
//! A paused container is frozen, so it can't grow. It gets no cap: `docker update` would take as long as the pause or
//! resume itself.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use bollard::models::ContainerState;
use embermesh_host::pace;
use nix::unistd::{AccessFlags, access, geteuid};
use tokio::net::UnixStream;

use super::container::Container;
use super::engine::Shared;
use super::parent::parent_of;
use crate::allowance::Brake;
use crate::cgroup::{MemoryController, Placement, processes_below, processes_in, value_of};
use crate::memory::{Held, sample_repeatedly};
use crate::processors::time_of_container;
use crate::resident::Resident;

#[derive(Debug, Clone)]
pub(super) struct Meter {
    pub(super) memory: MemoryController,
    /// The cgroup of the shared limit, if it may swap.
    pub(super) parent: Option<MemoryController>,
    pub(super) cpu: Option<PathBuf>,
    /// Its folder in the v2 hierarchy. Beside v1, runc makes one since version 1.1.
    unified: Option<PathBuf>,
    /// containerd's shim, or Podman's conmon, and the processes that hold the container's own network.
    helpers: Vec<i32>,
    /// Its processes are in the cgroups below it.
    is_stack: bool,
}

impl Meter {
    /// `None` if the agent can't see the container's first process and cgroup, as from inside another container.
    pub(super) fn of(state: &ContainerState, docker_id: &str) -> Option<Self> {
        let pid = state.pid?;
        let placement = Placement::of(pid);
        let is_own = |folder: &PathBuf| folder.to_string_lossy().contains(docker_id);
        let memory = placement.memory().filter(|it| is_own(&it.folder))?;
        let parent = value_of(&fs::read_to_string(format!("/proc/{pid}/status")).ok()?, "PPid:")?;
        let command = fs::read_to_string(format!("/proc/{parent}/cmdline")).unwrap_or_default();
        let shim = i32::try_from(parent).ok().filter(|_| command.contains(docker_id));
        Some(Self {
            parent: parent_of(&memory),
            memory,
            unified: placement.unified.clone().filter(is_own),
            cpu: placement.cpu().filter(is_own),
            helpers: Vec::from_iter(shim),
            is_stack: false,
        })
    }

    /// Turns the meter of an anchor into that of its stack. `None` unless the anchor lies in that cgroup.
    pub(super) fn of_stack(self, stack: Placement) -> Option<Self> {
        let memory = stack.memory().filter(|it| self.memory.folder.starts_with(&it.folder))?;
        let unified =
            stack.unified.clone().filter(|it| self.unified.as_ref().is_some_and(|own| own.starts_with(it)))?;
        Some(Self { memory, unified: Some(unified), cpu: stack.cpu(), is_stack: true, ..self })
    }

    pub(super) fn shim(&self) -> Option<i32> {
        self.helpers.first().copied()
    }

    /// Counts the container that holds the network too. It has one process.
    pub(super) fn add_warden(&mut self, state: &ContainerState, docker_id: &str) {
        if let Some(warden) = Self::of(state, docker_id) {
            self.helpers.extend(warden.helpers);
            self.helpers.extend(state.pid.and_then(|pid| i32::try_from(pid).ok()));
        }
    }

    pub(super) fn processes(&self) -> Vec<i32> {
        if self.is_stack { processes_below(&self.memory.folder) } else { processes_in(&self.memory.folder) }
    }

    pub(super) fn processor_time(&self) -> Duration {
        time_of_container(self.unified.as_deref(), || self.processes())
    }

    /// The container's network namespace.
    pub(super) fn network(&self) -> Option<fs::File> {
        let pid = *self.processes().first()?;
        let network = fs::File::open(format!("/proc/{pid}/ns/net")).ok()?;
        // The pid may have gone to a process of the host meanwhile.
        self.processes().contains(&pid).then_some(network)
    }

    pub(super) fn brake(&self) -> io::Result<Brake> {
        Brake::new(&self.memory, self.unified.as_deref(), self.parent.is_some())
    }

    /// `shims` are those of a stack's members.
    pub(super) fn held(&self, shims: &[i32]) -> Option<Held> {
        let helpers = Resident::of(&[&self.helpers, shims].concat());
        Some(Held::of(self.memory.usage().ok()?, helpers.private, self.parent.is_some()))
    }
}

/// Fails if the agent can't write to the cgroups of the engine at `socket`, as far as that shows without a container.
pub(super) async fn check_access(socket: &Path) -> Result<(), String> {
    if !geteuid().is_root() {
        return Err("only root can write to the cgroups of Docker's containers".to_owned());
    }
    // A connection to a Unix socket is made or refused at once. A process that the agent can't see has the id 0.
    let daemon = UnixStream::connect(socket).await.and_then(|stream| stream.peer_cred());
    if daemon.is_ok_and(|daemon| daemon.pid() == Some(0)) {
        return Err("the agent can't see the processes of Docker's containers".to_owned());
    }
    let own = Placement::of("self");
    for (folder, what) in [(own.memory().map(|it| it.folder), "memory controller"), (own.unified, "cgroup2")] {
        if folder.is_none_or(|folder| access(&folder, AccessFlags::W_OK).is_err()) {
            return Err(format!("no {what} is mounted that the agent may write to"));
        }
    }
    Ok(())
}

/// Samples the containers that run, until the engine is stopped or dropped.
pub(super) async fn watch(engine: Arc<Shared>) {
    let watched = || {
        let now = Instant::now();
        let all = engine.table.all().into_iter().filter(|it| !it.wants_pause() && it.account.needs_sample(now));
        Some(all.map(|container| (engine.clone(), container)).collect())
    };
    let sample = |containers: &[(Arc<Shared>, Arc<Container>)]| {
        for (engine, container) in containers {
            pace::give_way();
            container.check_memory(engine);
        }
    };
    engine.stop.run_until_cancelled(sample_repeatedly(watched, sample)).await;
}
