//! The signals that end an agent.

use std::process::Command;
use std::{env, fs, io};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Tells the agent that takes this one's place what the handler has hidden: that SIGHUP was ignored.
const IGNORES_HANGUP: &str = "_EMBERMESH_IGNORES_HANGUP";

#[derive(Debug)]
pub(crate) struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    /// The agent was started with SIGHUP ignored, as `nohup` does.
    ignores_hangup: bool,
}

impl StopSignals {
    pub(crate) fn watch() -> io::Result<Self> {
        Ok(Self {
            // Before the handler replaces the inherited disposition.
            ignores_hangup: is_ignored(SignalKind::hangup()) || env::var_os(IGNORES_HANGUP).is_some(),
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Makes the agent that the command starts treat SIGHUP as this one does.
    pub(crate) fn pass_on(&self, command: &mut Command) {
        command.envs(self.ignores_hangup.then_some((IGNORES_HANGUP, "1")));
    }

    /// Waits for a request to stop.
    pub(crate) async fn first(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
            _ = self.hangup.recv(), if !self.ignores_hangup => {}
        }
    }

    /// Waits for a request to stop at once. SIGHUP does not count, because a closing terminal sends it twice.
    pub(crate) async fn second(&mut self) {
        self.ignores_hangup = true;
        self.first().await;
    }
}

pub(crate) fn is_ignored(kind: SignalKind) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (kind.as_raw_value() - 1)) != 0)
}
