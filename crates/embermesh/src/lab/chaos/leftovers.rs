//! Finds and kills the processes that outlive a mesh.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::lab::harness::eventually;
use crate::lab::harness::processes::{Process, processes_of};
use crate::lab::local_mesh::LocalMesh;

const GONE_WITHIN: Duration = Duration::from_secs(15);

/// Waits for the mesh's processes to exit. Kills the remaining ones and returns their command lines.
pub(super) async fn kill_processes(mesh: &LocalMesh) -> Vec<String> {
    eventually(GONE_WITHIN, async || running(mesh).is_empty()).await;
    let left = running(mesh);
    for process in &left {
        kill(Pid::from_raw(process.pid), Signal::SIGKILL).ok();
    }
    left.iter().map(|process| format!("process {}: {}", process.pid, process.args.trim())).collect()
}

/// Only processes of the `embermesh` binary count, since a run's actions are built into it. A pager that shows a log
/// of the run must not be killed.
fn running(mesh: &LocalMesh) -> Vec<Process> {
    let inode = |path: &Path| std::fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
    let program = inode(mesh.program());
    let mut processes = processes_of(mesh.folder());
    processes.retain(|process| inode(format!("/proc/{}/exe", process.pid).as_ref()) == program);
    processes
}
