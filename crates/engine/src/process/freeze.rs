//! Stops, continues and kills all processes of a container, including those that left its process group.

use std::time::Duration;
use std::{io, thread};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::members::{Scope, Stat, members};

/// A pass costs a millisecond or so; a container that is still running after all of them forks faster
/// than it can be stopped.
const MAX_PASSES: u32 = 200;
const BETWEEN_PASSES: Duration = Duration::from_micros(300);

#[derive(Debug, thiserror::Error)]
pub(super) enum FreezeError {
    #[error("no process of the container is left")]
    Gone,
    #[error("{running} processes were still running after {MAX_PASSES} attempts to stop them")]
    StillRunning { running: usize },
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// Stops what `members` lists, waits until none runs, and returns them. Continues them all if some can't be stopped.
pub(super) fn stop(members: impl Fn() -> io::Result<Vec<i32>>) -> Result<Vec<i32>, FreezeError> {
    let (mut pids, mut running) = (Vec::new(), Vec::new());
    for pass in 0..MAX_PASSES {
        pids = members()?;
        if pids.is_empty() {
            return Err(FreezeError::Gone);
        }
        // At first signal every process, because its reported state covers only its main thread.
        running = pids.iter().copied().filter(|pid| pass == 0 || runs(*pid)).collect();
        if running.is_empty() {
            return Ok(pids);
        }
        signal_all(&running, Signal::SIGSTOP);
        thread::sleep(BETWEEN_PASSES);
    }
    // A process in uninterruptible sleep stops before it returns to user space.
    running.retain(|pid| Stat::read(*pid).is_some_and(|stat| stat.state != b'D'));
    if running.is_empty() {
        return Ok(pids);
    }
    signal_all(&pids, Signal::SIGCONT);
    Err(FreezeError::StillRunning { running: running.len() })
}

/// Signals what `members` lists, until that shows no new process. One that a cgroup has frozen stops when it is thawed.
pub(super) fn stop_without_waiting(members: impl Fn() -> Vec<i32>) {
    let mut signalled = Vec::new();
    for _ in 0..MAX_PASSES {
        let pids = members();
        if pids == signalled {
            return;
        }
        signal_all(&pids, Signal::SIGSTOP);
        signalled = pids;
    }
}

/// Kills the current members and returns their number, excluding zombies. Repeat until it returns 0.
pub(super) fn kill_members(scope: &Scope) -> io::Result<usize> {
    let mut pids = members(scope)?;
    pids.retain(|pid| Stat::read(*pid).is_some_and(|stat| !matches!(stat.state, b'Z' | b'X')));
    signal_all(&pids, Signal::SIGKILL);
    Ok(pids.len())
}

/// Undoes [`stop`].
pub(super) fn continue_stopped(pids: &[i32]) {
    if pids.iter().any(|pid| Stat::read(*pid).is_some_and(Stat::is_stopped)) {
        signal_all(pids, Signal::SIGCONT);
    }
}

fn runs(pid: i32) -> bool {
    Stat::read(pid).is_some_and(|stat| !matches!(stat.state, b'T' | b't' | b'Z' | b'X'))
}

pub(crate) fn signal_all(pids: &[i32], signal: Signal) {
    for pid in pids {
        // The process may have exited meanwhile. The next pass checks.
        let _ = kill(Pid::from_raw(*pid), signal);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::assert_matches;
    use std::process::{Child, Command, Stdio};
    use std::time::Instant;

    use super::*;

    /// A shell with ten descendants, half of them outside its session.
    fn family() -> (Child, Scope) {
        let script = "for i in 1 2 3 4 5; do sleep 100 & setsid sleep 100 & done; echo up; wait";
        let mut shell = Command::new("sh").args(["-c", script]).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        let stdout = shell.stdout.take().unwrap();
        io::BufRead::read_line(&mut io::BufReader::new(stdout), &mut line).unwrap();
        let scope = Scope::Supervisor(shell.id().cast_signed());
        (shell, scope)
    }

    #[test]
    fn all_descendants_stop_continue_and_are_killed() {
        let (mut shell, scope) = family();
        let all = members(&scope).unwrap();
        assert!(all.len() >= 10);
        assert!(super::super::members::walk(shell.id().cast_signed()).is_none_or(|found| found.len() == all.len()));
        let begun = Instant::now();
        let stopped = stop(|| members(&scope)).unwrap();
        println!("stopped {} processes in {:?}", all.len(), begun.elapsed());
        for pid in members(&scope).unwrap() {
            assert_eq!(Stat::read(pid).unwrap().state, b'T');
        }
        signal_all(&stopped, Signal::SIGCONT);
        let deadline = Instant::now() + Duration::from_secs(5);
        while members(&scope).unwrap().iter().any(|pid| !runs(*pid)) {
            assert!(Instant::now() < deadline, "some stayed stopped");
        }
        assert!(kill_members(&scope).unwrap() >= 10);
        while kill_members(&scope).unwrap() > 0 {
            assert!(Instant::now() < deadline, "some are still there");
        }
        shell.wait().unwrap();
        assert_matches!(stop(|| members(&scope)), Err(FreezeError::Gone));
    }
}
