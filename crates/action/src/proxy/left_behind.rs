//! Detects processes that earlier runs left running. Their output must not be attributed to the next run.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;

use nix::unistd::Pid;

/// The last field of this file is the most recently assigned pid in this PID namespace.
const LAST_PROCESS: &str = "/proc/loadavg";
pub(super) const OWN: &str = "self";
/// A flag of the kernel's `sched.h`, in the ninth field of `/proc/PID/stat`.
const PF_EXITING: u32 = 4;

/// Skips the scan if no process was started since the last scan that found none. Most runs start no process.
#[derive(Debug, Default)]
pub(super) struct LeftBehind {
    last_process: Option<File>,
    /// The processes that existed before the first run.
    expected: HashSet<String>,
    /// The most recently assigned pid at the last scan, if that scan found nothing left behind.
    none_at: Option<u64>,
}

impl LeftBehind {
    /// Takes the current processes as the baseline.
    pub(super) fn since_now() -> Self {
        let last_process = File::open(LAST_PROCESS).ok();
        let none_at = last_process.as_ref().and_then(|file| last_process_id(file).ok());
        Self { last_process, expected: descendants(), none_at }
    }

    pub(super) fn any(&mut self) -> bool {
        let last = self.last_process.as_ref().and_then(|file| last_process_id(file).ok());
        if last.is_some() && last == self.none_at {
            return false;
        }
        let any = descendants().difference(&self.expected).any(|pid| is_running(pid));
        self.none_at = last.filter(|_| !any);
        any
    }
}

fn last_process_id(file: &File) -> io::Result<u64> {
    let mut text = [0; 128];
    let length = file.read_at(&mut text, 0)?;
    let last = text[..length].trim_ascii_end().rsplit(|byte| *byte == b' ').next();
    let last = last.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok());
    last.ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// All other processes in the container, since orphans are reparented to this one. Returns their pids in `/proc`, which
/// may belong to another PID namespace. Empty if the kernel does not list children.
pub(super) fn descendants() -> HashSet<String> {
    let mut found = HashSet::new();
    let mut to_ask = vec![OWN.to_owned()];
    while let Some(pid) = to_ask.pop() {
        to_ask.extend(children_of(&pid).into_iter().filter(|child| found.insert(child.clone())));
    }
    found
}

pub(super) fn children_of(pid: &str) -> Vec<String> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let lists = String::from_iter(threads.flat_map(|thread| fs::read_to_string(thread.path().join("children"))));
    lists.split_ascii_whitespace().map(str::to_owned).collect()
}

/// Which of the [`numbers`] is that of this process's PID namespace.
pub(super) fn own_level() -> usize {
    numbers(OWN, "NSpid:").len().saturating_sub(1)
}

/// A process, or its session, has a number in the namespace of `/proc`, and in each below that. `key` begins their line.
pub(super) fn numbers(pid: &str, key: &str) -> Vec<Pid> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let numbers = status.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default();
    numbers.split_ascii_whitespace().filter_map(|number| number.parse().ok()).map(Pid::from_raw).collect()
}

pub(super) fn is_running(pid: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| may_print(&stat))
}

/// A process that exits closes its pipes before it becomes a zombie. A run that read one to its end may be over by then.
fn may_print(stat: &str) -> bool {
    let mut after_name = stat.rsplit(')').next().unwrap_or_default().split_ascii_whitespace();
    let (state, flags) = (after_name.next(), after_name.nth(5).and_then(|flags| flags.parse::<u32>().ok()));
    state.is_some_and(|state| state != "Z") && flags.is_none_or(|flags| flags & PF_EXITING == 0)
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used)]
    use std::process::Command;

    use super::*;

    /// Held by tests that start a process, and by those that would take it for one that a run has left behind.
    pub(crate) static CHILDREN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

    #[test]
    fn a_process_that_has_begun_to_exit_prints_no_more() {
        let stat = |state: &str, flags: u32| format!("7 (a) Z 4) {state} 1 7 7 0 -1 {flags} 90 0 0 0");
        let stats = [stat("R", 0x40_0000), stat("R", 0x40_0004), stat("Z", 0), String::new()];
        assert_eq!(stats.map(|stat| may_print(&stat)), [true, false, false, false]);
    }

    #[test]
    fn a_process_is_left_behind_from_its_start_to_its_end_unless_it_was_there_before() {
        let _alone = CHILDREN.blocking_lock();
        let mut before = Command::new("sleep").arg("60").spawn().unwrap();
        let mut left = LeftBehind::since_now();
        // Other tests of this process may have children as well.
        let counts = |left: &mut LeftBehind, pid: u32| {
            left.any();
            descendants().difference(&left.expected).any(|other| *other == pid.to_string() && is_running(other))
        };
        assert!(!counts(&mut left, before.id()));
        let mut after = Command::new("sleep").arg("60").spawn().unwrap();
        assert!(left.any() && counts(&mut left, after.id()));
        after.kill().unwrap();
        after.wait().unwrap();
        assert!(!counts(&mut left, after.id()));
        before.kill().unwrap();
        before.wait().unwrap();
    }
}
