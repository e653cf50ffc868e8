//! A container's PID 1, which gets only the signals that it has asked for (pid_namespaces(7)).

use std::collections::HashSet;
use std::fs;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::sleep;

const EXIT_POLL: Duration = Duration::from_millis(20);

/// Whether SIGTERM can't reach the process, and would have killed any other at once. False if this host can't tell.
pub(super) fn lacks_sigterm_handler(pid: i64, container_id: &str) -> bool {
    // Docker's pid may be of another namespace or machine.
    read(pid, "cgroup").contains(container_id) && has_default_action(&read(pid, "status"), &read(pid, "wchan"))
}

/// Stops the programs behind a first process that would pass no signal on, such as a shell, and waits for their end. Each gets
/// SIGTERM once its parent has ended. False if there are none, or this user may not signal them.
pub(super) async fn stop_programs_behind(first: i64) -> bool {
    // Otherwise it would exit with its child, and the kernel would kill that one's orphans.
    if running_children(first).is_empty() || !send(first, Signal::SIGSTOP) {
        return false;
    }
    let mut signalled = HashSet::new();
    loop {
        let running = running_children(first);
        // A child may have ended just after the listing, and left orphans.
        if running.is_empty() && running_children(first).is_empty() {
            return true;
        }
        for pid in running.into_iter().filter(|pid| signalled.insert(*pid)) {
            send(pid, Signal::SIGTERM);
        }
        sleep(EXIT_POLL).await;
    }
}

fn send(pid: i64, signal: Signal) -> bool {
    i32::try_from(pid).is_ok_and(|pid| kill(Pid::from_raw(pid), signal).is_ok())
}

/// Leaves out zombies, which a stopped parent does not reap.
fn running_children(pid: i64) -> Vec<i64> {
    let is_running = |pid: &i64| read(*pid, "stat").rsplit_once(") ").is_some_and(|(_, state)| !state.starts_with('Z'));
    read(pid, &format!("task/{pid}/children"))
        .split_ascii_whitespace()
        .flat_map(str::parse)
        .filter(is_running)
        .collect()
}

fn read(pid: i64, file: &str) -> String {
    fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default()
}

fn has_default_action(status: &str, sleeps_in: &str) -> bool {
    let mask =
        |name: &str| u64::from_str_radix(status.lines().find_map(|line| line.strip_prefix(name))?.trim(), 16).ok();
    let lacks_sigterm = |name| mask(name).is_some_and(|mask| mask & (1 << (Signal::SIGTERM as u32 - 1)) == 0);
    // An init such as tini waits for its signals, and no mask shows them meanwhile.
    let may_await_signals = matches!(sleeps_in.trim(), "" | "0") || sleeps_in.contains("sigtimedwait");
    !may_await_signals && ["SigBlk:", "SigIgn:", "SigCgt:"].into_iter().all(lacks_sigterm)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_catches_blocks_or_may_await_sigterm_gets_its_grace() {
        let status =
            |blocked: u64, caught: u64| format!("SigBlk:\t{blocked:016x}\nSigIgn:\t0\nSigCgt:\t{caught:016x}\n");
        assert!(has_default_action(&status(0, 0x2), "do_sys_poll"));
        assert!(!has_default_action(&status(0, 0x4002), "do_sys_poll"));
        assert!(!has_default_action(&status(0x4000, 0), "ep_poll"));
        assert!(!has_default_action(&status(0, 0), "do_sigtimedwait.isra.0"));
        assert!(!has_default_action(&status(0, 0), "0"));
        assert!(!has_default_action("", "do_sys_poll"));
    }
}
