//! Ends the processes of a command whose caller has gone: those with its mark in their environment, and all of their sessions.
//! A daemon leaves the session, and `env -i` drops the mark.

use std::collections::HashSet;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{fs, thread};

use embermesh_http::exec::{HANG_UP_GRACE, MARK_VARIABLE};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::left_behind::{is_running, numbers, own_level};

const POLL: Duration = Duration::from_millis(20);

/// `__hang-up CONTAINER MARK [SESSION]`, in the host's PID namespace. It looks only at the processes whose cgroup is named after
/// the container. `MARK` may be only its beginning, if the session's leader has the rest.
pub fn hang_up_from_outside(mut args: impl Iterator<Item = String>) -> ExitCode {
    let Some((container, mark)) = args.next().zip(args.next()).filter(|(container, _)| !container.is_empty()) else {
        return ExitCode::FAILURE;
    };
    let members = || {
        let all = fs::read_dir("/proc").into_iter().flatten().flatten();
        let is_member =
            |pid: &String| fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|it| it.contains(&container));
        all.filter_map(|entry| entry.file_name().into_string().ok()).filter(is_member).collect()
    };
    let session = args.next();
    let mark = session.as_ref().and_then(|leader| mark_of(leader)).filter(|it| it.starts_with(&mark)).unwrap_or(mark);
    hang_up(members, &mark, session.and_then(|session| session.parse().ok()).map(Pid::from_raw));
    ExitCode::SUCCESS
}

/// Blocks. `members` lists the container's processes, by their names in `/proc`.
pub(super) fn hang_up(members: impl Fn() -> HashSet<String>, mark: &str, session: Option<Pid>) {
    let mut remaining = finder(members, mark, session);
    let began = Instant::now();
    let mut pids = remaining();
    signal_at_once(&pids, Signal::SIGHUP);
    while !pids.is_empty() && began.elapsed() < 2 * HANG_UP_GRACE {
        thread::sleep(POLL);
        pids = remaining();
        if began.elapsed() >= HANG_UP_GRACE {
            signal_at_once(&pids, Signal::SIGKILL);
        }
    }
    // This thread may have been frozen or starved for all of that time.
    signal_at_once(&pids, Signal::SIGKILL);
}

/// Like [`hang_up`], without the grace.
pub(super) fn kill_now(members: impl Fn() -> HashSet<String>, mark: &str, session: Option<Pid>) {
    signal_at_once(&finder(members, mark, session)(), Signal::SIGKILL);
}

/// Returns what lists the command's remaining processes.
fn finder(members: impl Fn() -> HashSet<String>, mark: &str, session: Option<Pid>) -> impl FnMut() -> Vec<Pid> {
    let level = own_level();
    let number = move |pid: &str, key| numbers(pid, key).get(level).copied().filter(|number| number.as_raw() > 0);
    let mut sessions = HashSet::<Pid>::from_iter(session);
    move || {
        let members = Vec::from_iter(members().into_iter().filter(|pid| is_running(pid)));
        let marked = members.iter().filter(|pid| mark_of(pid).is_some_and(|it| it == mark));
        sessions.extend(marked.filter_map(|pid| number(pid, "NSsid:")));
        let own = members.iter().filter(|pid| number(pid, "NSsid:").is_some_and(|it| sessions.contains(&it)));
        Vec::from_iter(own.filter_map(|pid| number(pid, "NSpid:")))
    }
}

fn mark_of(pid: &str) -> Option<String> {
    let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
    let mut variables = environment.split(|byte| *byte == 0).filter_map(|variable| str::from_utf8(variable).ok());
    variables.find_map(|variable| variable.strip_prefix(MARK_VARIABLE)?.strip_prefix('=')).map(str::to_owned)
}

/// None of them runs until all have the signal. Otherwise the reader in a pipeline could see its writer end first.
fn signal_at_once(pids: &[Pid], signal: Signal) {
    for signal in [Signal::SIGSTOP, signal, Signal::SIGCONT] {
        for pid in pids {
            kill(*pid, signal).ok();
        }
    }
}
