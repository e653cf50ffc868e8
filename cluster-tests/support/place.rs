//! The folder for all files of one test's agents. Its path also identifies the test's processes.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

pub(crate) use embermesh::lab::harness::processes::{Process, processes_of};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use super::within;

/// The time for a process to exit on a busy machine.
const ENDED: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(crate) struct Place {
    folder: TempDir,
    /// Unique, so that meshes of tests that run at the same time don't mix.
    pub(crate) cluster: String,
}

impl Place {
    pub(crate) fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(1);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let cluster = format!("test-{}-{number}", std::process::id());
        let folder = tempfile::Builder::new().prefix("embermesh-").tempdir().unwrap();
        Self { folder, cluster }
    }

    pub(crate) fn path(&self) -> &Path {
        self.folder.path()
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// All processes that have this folder in their arguments or environment: agents and what is in containers.
    pub(crate) fn processes(&self) -> Vec<Process> {
        processes_of(self.path())
    }

    /// Containers' sockets, and mounts in this folder. A namespace lives no longer than its last process, unless it is
    /// mounted.
    fn left_in_kernel(&self) -> Vec<String> {
        let mark = self.path().display().to_string();
        let of = |file: &str| fs::read_to_string(file).unwrap_or_default();
        let [sockets, mounts] = ["/proc/net/unix", "/proc/self/mounts"].map(of);
        let sockets = sockets.lines().filter(|line| line.contains("/containers/"));
        sockets.chain(mounts.lines()).filter(|line| line.contains(&mark)).map(str::to_owned).collect()
    }

    /// Ends the containers that wait for an agent that was killed.
    pub(crate) fn end_orphans(&self) {
        for supervisor in self.processes().iter().filter(|process| process.is_supervisor()) {
            kill(Pid::from_raw(supervisor.pid), Signal::SIGTERM).ok();
        }
    }

    /// Fails when a process of these agents is still there. An agent that has stopped is judged by its containers' folders.
    #[track_caller]
    pub(crate) fn expect_no_processes(&self) {
        self.end_orphans();
        within(ENDED, "no process of this test is left", || self.processes().is_empty().then_some(()));
    }
}

/// The folders where agents keep host-wide files, such as locks.
pub(crate) fn runtime_folders() -> impl Iterator<Item = PathBuf> {
    let own = format!("embermesh-{}", nix::unistd::geteuid());
    [PathBuf::from("/run/embermesh"), std::env::temp_dir().join(own)].into_iter()
}

impl Drop for Place {
    /// Agents that were killed leave their locks for the host behind: harmless, but they would pile up.
    fn drop(&mut self) {
        let own = self.path().display().to_string();
        for folder in runtime_folders() {
            for lock in fs::read_dir(folder).into_iter().flatten().flatten() {
                if fs::read_to_string(lock.path()).is_ok_and(|holder| holder.contains(&own)) {
                    let _ = fs::remove_file(lock.path());
                }
            }
        }
        if !std::thread::panicking() {
            self.expect_no_processes();
            within(ENDED, "no socket and no mount of this test is left", || {
                self.left_in_kernel().is_empty().then_some(())
            });
            // `TempDir` would ignore a failure to remove the folder.
            within(ENDED, "this test's folder can be removed", || fs::remove_dir_all(self.path()).ok());
        }
    }
}
