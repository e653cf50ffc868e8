//! The faults `stop` and `starve`. A helper process keeps its target stopped, always or most of the time, until the helper's
//! standard input closes. The target therefore continues even if the run is killed.

use std::process::{ExitCode, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::Context as _;
use embermesh_host::processor::time_of;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};

use crate::lab::local_mesh::LocalMesh;

/// The name of the hidden command.
pub(crate) const HOLD: &str = "__hold";
const STARVE: &str = "starve";
/// A starved process runs for a moment, and then stands for 49 times what it has used, as under a quota of 2 %.
const RUNS: Duration = Duration::from_millis(2);
const STANDS: u32 = 49;
const LONGEST_STAND: Duration = Duration::from_millis(500);

/// Keeps a process stopped until this value is released or dropped, or until this process dies.
#[derive(Debug)]
pub struct Hold(Child);

impl Hold {
    pub fn new(mesh: &LocalMesh, pid: u32) -> anyhow::Result<Self> {
        Self::with(mesh, pid, None)
    }

    pub(super) fn starving(mesh: &LocalMesh, pid: u32) -> anyhow::Result<Self> {
        Self::with(mesh, pid, Some(STARVE))
    }

    fn with(mesh: &LocalMesh, pid: u32, how: Option<&str>) -> anyhow::Result<Self> {
        let mut command = Command::new(mesh.program());
        command.args([HOLD, &pid.to_string()]).args(how).stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0);
        command.spawn().map(Self).with_context(|| format!("the helper that stops process {pid} can't be started"))
    }

    pub async fn release(mut self) {
        drop(self.0.stdin.take());
        self.0.wait().await.ok();
    }
}

/// `embermesh __hold PID [starve]`.
pub(crate) fn hold(mut args: impl Iterator<Item = String>) -> ExitCode {
    let Some(pid) = args.next().and_then(|pid| pid.parse().ok()).map(Pid::from_raw) else { return ExitCode::from(2) };
    let stopped = kill(pid, Signal::SIGSTOP);
    let input = thread::spawn(|| std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink()));
    if args.next().is_some_and(|how| how == STARVE) {
        let mut used = time_of(pid.as_raw());
        while !input.is_finished() && kill(pid, Signal::SIGCONT).is_ok() {
            thread::sleep(RUNS);
            kill(pid, Signal::SIGSTOP).ok();
            let before = std::mem::replace(&mut used, time_of(pid.as_raw()));
            thread::sleep(LONGEST_STAND.min(used.saturating_sub(before).max(RUNS) * STANDS));
        }
    }
    input.join().ok();
    kill(pid, Signal::SIGCONT).ok();
    if stopped.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
