//! Stops the processes of a service in order.
//!
//! A process gets its SIGTERM once its parent has ended, so a program can let its children finish their work. A shell passes
//! no signal on, so its children get theirs together with it. Daemons, which have left the command's process group, come last.

use std::collections::HashSet;
use std::fs;
use std::time::Duration;

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgid};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::left_behind::{OWN, children_of, numbers, own_level};

const EXIT_POLL: Duration = Duration::from_millis(10);
const SHELLS: [&str; 7] = ["sh", "dash", "bash", "ash", "busybox", "ksh", "zsh"];

#[derive(Debug, Default)]
pub(super) struct Stop {
    /// A second SIGTERM makes many programs exit at once.
    signalled: Mutex<HashSet<Pid>>,
}

impl Stop {
    /// Returns when all processes have ended. `group` is that of the command.
    pub(super) async fn run(&self, group: Pid) {
        // `/proc` may belong to another PID namespace.
        let level = own_level();
        let pid_of = |entry: &str| numbers(entry, "NSpid:").get(level).copied();
        let is_in_group = |entry: &String| pid_of(entry).is_some_and(|pid| getpgid(Some(pid)) == Ok(group));
        loop {
            // Orphans become children of this process.
            let (of_command, daemons): (Vec<_>, Vec<_>) = children_of(OWN).into_iter().partition(is_in_group);
            let mut due = if of_command.is_empty() { daemons } else { of_command };
            if due.is_empty() {
                break;
            }
            while let Some(entry) = due.pop() {
                let Some(pid) = pid_of(&entry).filter(|pid| self.signalled.lock().insert(*pid)) else { continue };
                if is_shell(&entry) {
                    due.extend(children_of(&entry).into_iter().filter(is_in_group));
                }
                kill(pid, Signal::SIGTERM).ok();
            }
            sleep(EXIT_POLL).await;
        }
        // The group is still there only if the kernel lists no children.
        let mut signal = self.signalled.lock().insert(group).then_some(Signal::SIGTERM);
        while killpg(group, signal.take()).is_ok() {
            sleep(EXIT_POLL).await;
        }
    }
}

fn is_shell(entry: &str) -> bool {
    fs::read_link(format!("/proc/{entry}/exe")).is_ok_and(|program| SHELLS.iter().any(|shell| program.ends_with(shell)))
}
