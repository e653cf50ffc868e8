//! A container's PID 1, which gets only the signals that it has asked for (pid_namespaces(7)).

use std::fs;

use nix::sys::signal::Signal;

/// Whether SIGTERM can't reach the process, and would have killed any other at once. False if this host can't tell.
pub(super) fn lacks_sigterm_handler(pid: i64, container_id: &str) -> bool {
    let read = |file| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    // Docker's pid may be of another namespace or machine.
    read("cgroup").contains(container_id) && has_default_action(&read("status"), &read("wchan"))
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
