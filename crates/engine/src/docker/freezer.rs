//! Reads from a container's cgroup whether it is frozen. If the cgroup is unreadable (a remote engine, or an agent
//! inside a container), callers wait for the engine's response instead. Docker pauses only single containers, so the agent
//! freezes a stack itself.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::models::ContainerState;
use tokio::time::{sleep, timeout};

use super::api::{Api, Failure, PAUSE};
use crate::cgroup::write;

const GROUPS: &str = "/sys/fs/cgroup";
const POLL_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(super) struct Freezer {
    file: PathBuf,
    frozen: &'static str,
    thawed: &'static str,
}

impl Freezer {
    /// The freezer of the container's first process, if that process is on this host.
    pub(super) async fn of(api: &Api, docker_id: &str) -> Option<Self> {
        Self::of_state(&api.inspect(docker_id).await.ok()?.state?, docker_id)
    }

    pub(super) fn of_state(state: &ContainerState, docker_id: &str) -> Option<Self> {
        Self::in_groups(&fs::read_to_string(format!("/proc/{}/cgroup", state.pid?)).ok()?, docker_id)
    }

    fn in_groups(groups: &str, docker_id: &str) -> Option<Self> {
        let groups = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let mut own = groups.filter(|(_, path)| path.contains(docker_id));
        // A host with both cgroup versions uses the v1 freezer.
        if let Some((_, path)) = own.clone().find(|(controllers, _)| controllers.split(',').any(|it| it == "freezer")) {
            let file = format!("{GROUPS}/freezer{path}/freezer.state").into();
            return Some(Self { file, frozen: "FROZEN", thawed: "THAWED" });
        }
        let (_, path) = own.find(|(controllers, _)| controllers.is_empty())?;
        Some(Self::in_folder(format!("{GROUPS}{path}").as_ref()))
    }

    /// That of a cgroup in the v2 hierarchy.
    pub(super) fn in_folder(folder: &Path) -> Self {
        Self { file: folder.join("cgroup.events"), frozen: "frozen 1", thawed: "frozen 0" }
    }

    /// Freezes or thaws such a cgroup, with all that are below it or come there later.
    pub(super) async fn set(&self, frozen: bool) -> Result<(), Failure> {
        let written = write(&self.file.with_file_name("cgroup.freeze"), u8::from(frozen));
        written.map_err(|error| Failure::Missing(error.to_string()))?;
        let taken_hold = async {
            while frozen && !self.is_frozen() {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(PAUSE, taken_hold).await.map_err(|_| Failure::Unknown(format!("it was not frozen within {PAUSE:?}")))
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.says(self.frozen)
    }

    pub(super) fn is_thawed(&self) -> bool {
        self.says(self.thawed)
    }

    /// Waits until the container is thawed. Never returns if the state has become unreadable.
    pub(super) async fn thawed(&self) {
        while !self.is_thawed() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Blocks for only microseconds, because the kernel answers from memory.
    fn says(&self, state: &str) -> bool {
        fs::read_to_string(&self.file).is_ok_and(|text| text.lines().any(|line| line == state))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_found_in_both_versions_of_control_groups() {
        let file = |groups: &str| Freezer::in_groups(groups, "abc").map(|f| f.file.display().to_string());
        let both = "7:pids:/docker/abc\n3:freezer:/docker/abc\n0::/docker/abc\n";
        assert_eq!(file(both).as_deref(), Some("/sys/fs/cgroup/freezer/docker/abc/freezer.state"));
        let second = "0::/system.slice/docker-abc.scope\n";
        assert_eq!(file(second).as_deref(), Some("/sys/fs/cgroup/system.slice/docker-abc.scope/cgroup.events"));
        assert_eq!(file("3:freezer:/user\n0::/\n"), None, "some other process");
        assert_eq!(file("rubbish"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_thaw_is_told_when_the_file_says_so_and_not_before() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("freezer.state");
        let freezer = Freezer { file: file.clone(), frozen: "FROZEN", thawed: "THAWED" };
        assert!(!freezer.is_frozen() && !freezer.is_thawed(), "nothing is known of what can't be read");
        fs::write(&file, "FROZEN\n").unwrap();
        assert!(freezer.is_frozen() && !freezer.is_thawed());
        assert!(tokio::time::timeout(Duration::from_secs(1), freezer.thawed()).await.is_err());
        fs::write(&file, "THAWED\n").unwrap();
        freezer.thawed().await;
    }
}
