//! The `stop` fault. A helper process keeps its target stopped until the helper's standard input closes. The target
//! therefore continues even if the run is killed.

use std::process::{ExitCode, Stdio};

use anyhow::Context as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};

use crate::local_mesh::LocalMesh;

/// The name of the hidden command.
pub(crate) const HOLD: &str = "__hold";

/// Keeps a process stopped until this value is released or dropped, or until this process dies.
#[derive(Debug)]
pub struct Hold(Child);

impl Hold {
    pub fn new(mesh: &LocalMesh, pid: u32) -> anyhow::Result<Self> {
        let mut command = Command::new(mesh.program());
        command.args([HOLD, &pid.to_string()]).stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0);
        command.spawn().map(Self).with_context(|| format!("the helper that stops process {pid} can't be started"))
    }

    pub async fn release(mut self) {
        drop(self.0.stdin.take());
        self.0.wait().await.ok();
    }
}

/// `embermesh __hold PID`.
pub(crate) fn hold(mut args: impl Iterator<Item = String>) -> ExitCode {
    let Some(pid) = args.next().and_then(|pid| pid.parse().ok()).map(Pid::from_raw) else { return ExitCode::from(2) };
    let stopped = kill(pid, Signal::SIGSTOP);
    std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink()).ok();
    kill(pid, Signal::SIGCONT).ok();
    if stopped.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
