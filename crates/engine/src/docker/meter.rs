//! Measures a container through its cgroup's files, because Docker's `stats` takes a second.
//!
//! A paused container is frozen, so it can't grow. It gets no cap: `docker update` would take as long as the pause or
//! resume itself.

use std::fs;
use std::sync::Arc;

use bollard::models::ContainerState;
use embermesh_host::pace;

use super::container::Container;
use super::engine::Shared;
use crate::cgroup::{MemoryController, Placement, value_of};
use crate::memory::{Held, sample_repeatedly};
use crate::resident::Resident;

#[derive(Debug, Clone)]
pub(super) struct Meter {
    pub(super) memory: MemoryController,
    /// containerd's shim, or Podman's conmon, and the processes that hold the container's own network.
    helpers: Vec<i32>,
}

impl Meter {
    /// `None` if the agent can't see the container's first process and cgroup, as from inside another container.
    pub(super) fn of(state: &ContainerState, docker_id: &str) -> Option<Self> {
        let pid = state.pid?;
        let memory = Placement::of(pid).memory().filter(|it| it.folder.to_string_lossy().contains(docker_id))?;
        let parent = value_of(&fs::read_to_string(format!("/proc/{pid}/status")).ok()?, "PPid:")?;
        let command = fs::read_to_string(format!("/proc/{parent}/cmdline")).unwrap_or_default();
        let shim = i32::try_from(parent).ok().filter(|_| command.contains(docker_id));
        Some(Self { memory, helpers: Vec::from_iter(shim) })
    }

    /// Counts the container that holds the network too. It has one process.
    pub(super) fn add_warden(&mut self, state: &ContainerState, docker_id: &str) {
        if let Some(warden) = Self::of(state, docker_id) {
            self.helpers.extend(warden.helpers);
            self.helpers.extend(state.pid.and_then(|pid| i32::try_from(pid).ok()));
        }
    }

    pub(super) fn processes(&self) -> Vec<i32> {
        let listed = fs::read_to_string(self.memory.folder.join("cgroup.procs")).unwrap_or_default();
        listed.lines().filter_map(|pid| pid.parse().ok()).collect()
    }

    pub(super) fn held(&self) -> Option<Held> {
        Some(Held::of(self.memory.usage().ok()?, Resident::of(&self.helpers).private))
    }
}

/// Samples the containers that run or sleep, until the engine is stopped or dropped.
pub(super) async fn watch(engine: Arc<Shared>) {
    let watched = || {
        let all = engine.table.all().into_iter().filter(|container| !container.wants_pause() || container.sleeps());
        Some(all.map(|container| (engine.clone(), container)).collect())
    };
    let sample = |containers: &[(Arc<Shared>, Arc<Container>)]| {
        for (engine, container) in containers {
            pace::give_way();
            match container.sleeps() {
                true => container.check_sleeper(engine),
                false => container.sample_memory(),
            }
        }
    };
    engine
        .stop
        .run_until_cancelled(sample_repeatedly(watched, |(_, it): &(_, Arc<Container>)| it.sleeps(), sample))
        .await;
}
