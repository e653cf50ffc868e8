//! Spawns the action's process, and reaps it and all orphans.
//!
//! As PID 1 or subreaper, the proxy must reap every process that exits. Only `Children` waits for processes, and it
//! passes each exit status to its subscribers. Waiting on a `Child` of `std` or tokio could steal a status, so nothing
//! does. The proxy's runtime must be single-threaded, so that no child is reaped between its spawn and its
//! registration.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::{self, Signal};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal as on_signal};
use tokio::sync::watch;

use super::diagnose;

/// A file just written may still be open for writing in a process that another thread is forking.
const BUSY_RETRIES: u32 = 20;
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// The pid to kill when the proxy exits abruptly, or 0 for none.
#[derive(Debug, Clone, Default)]
pub(crate) struct ChildPid(Arc<AtomicI32>);

impl ChildPid {
    pub(crate) fn kill(&self) {
        let pid = self.0.load(Ordering::Acquire);
        if pid > 0 {
            let _ = signal::kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

#[derive(Debug, Clone)]
struct Exit {
    /// As in shells.
    status: i32,
    how: String,
}

#[derive(Debug)]
pub(super) struct Children {
    /// Exit notifications for the running children, by pid.
    known: Mutex<HashMap<i32, watch::Sender<Option<Exit>>>>,
    current: ChildPid,
}

impl Children {
    /// Starts to reap. `current` will name the latest child while it lives.
    pub(super) fn reap(current: ChildPid) -> io::Result<Arc<Self>> {
        let children = Arc::new(Self { known: Mutex::default(), current });
        let mut signals = on_signal(SignalKind::child())?;
        let reaper = children.clone();
        tokio::spawn(async move {
            while signals.recv().await.is_some() {
                reaper.reap_all();
            }
        });
        Ok(children)
    }

    /// Starts `command`. The error says what was wrong with it.
    pub(super) async fn spawn(&self, mut command: Command) -> Result<Child, String> {
        let mut busy = 0;
        loop {
            match command.spawn() {
                Ok(child) => {
                    self.current.0.store(child.id().cast_signed(), Ordering::Release);
                    return Ok(self.register(child.id()));
                }
                Err(e) if e.kind() == ErrorKind::ExecutableFileBusy && busy < BUSY_RETRIES => busy += 1,
                Err(e) => return Err(spawn_error(&command, &e)),
            }
            tokio::time::sleep(BUSY_PAUSE).await;
        }
    }

    /// Starts a process on which the container's life does not depend.
    pub(super) fn spawn_beside(&self, mut command: Command) -> io::Result<Child> {
        command.spawn().map(|child| self.register(child.id()))
    }

    fn register(&self, pid: u32) -> Child {
        let pid = pid.cast_signed();
        let (sender, exit) = watch::channel(None);
        self.known.lock().insert(pid, sender);
        Child { pid, exit }
    }

    fn reap_all(&self) {
        loop {
            let (pid, exit) = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(pid, code)) => (pid, Exit { status: code, how: format!("exit code {code}") }),
                Ok(WaitStatus::Signaled(pid, signal, _)) => {
                    (pid, Exit { status: 128 + signal as i32, how: killed_by(signal) })
                }
                Ok(WaitStatus::StillAlive) | Err(_) => return,
                Ok(_) => continue,
            };
            let pid = pid.as_raw();
            let _ = self.current.0.compare_exchange(pid, 0, Ordering::AcqRel, Ordering::Relaxed);
            if let Some(sender) = self.known.lock().remove(&pid) {
                sender.send_replace(Some(exit));
            }
        }
    }
}

/// Names the largest child's memory with the signals by which the kernel or a runtime ends a process that wants more.
fn killed_by(signal: Signal) -> String {
    match (signal, getrusage(UsageWho::RUSAGE_CHILDREN)) {
        (Signal::SIGKILL | Signal::SIGABRT | Signal::SIGTRAP, Ok(usage)) => {
            format!("killed by {signal} with up to {} MB resident", usage.max_rss() >> 10)
        }
        _ => format!("killed by {signal}"),
    }
}

/// A process that `Children` reaps.
#[derive(Debug, Clone)]
pub(super) struct Child {
    pid: i32,
    exit: watch::Receiver<Option<Exit>>,
}

impl Child {
    pub(super) fn pid(&self) -> Pid {
        Pid::from_raw(self.pid)
    }

    /// Waits for the process to exit and returns how it did: `exit code 1`, `killed by SIGSEGV`.
    pub(super) async fn ended(&self) -> String {
        self.exit().await.map_or_else(|| "exit status unknown".to_owned(), |exit| exit.how)
    }

    /// Waits for the process to exit. For a signal, the status is 128 and its number.
    pub(super) async fn status(&self) -> u8 {
        self.exit().await.and_then(|exit| exit.status.try_into().ok()).unwrap_or(u8::MAX)
    }

    async fn exit(&self) -> Option<Exit> {
        self.exit.clone().wait_for(Option::is_some).await.ok()?.clone()
    }

    pub(super) fn kill(&self) {
        // The pid of a reaped process may have been reused.
        if self.exit.borrow().is_none() {
            let _ = signal::kill(Pid::from_raw(self.pid), Signal::SIGKILL);
        }
    }
}

fn spawn_error(command: &Command, error: &io::Error) -> String {
    let program = command.get_program();
    if let Some(why) = diagnose::why_not_started(program.as_ref()) {
        return format!("the code can't be started: {why}");
    }
    let advice = match error.kind() {
        ErrorKind::PermissionDenied => "the container's folder must be on a file system that allows execution",
        _ => "check the container's limits on memory and processes",
    };
    format!("cannot start {}: {error}; {advice}", program.display())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs::{self, File};
    use std::path::Path;

    use super::*;
    use crate::proxy::left_behind::tests::CHILDREN;

    /// Without the reaper, which would take the children of other tests.
    fn children() -> Children {
        Children { known: Mutex::default(), current: ChildPid::default() }
    }

    fn open_for_writing(program: &Path) -> File {
        fs::copy("/bin/true", program).unwrap();
        File::options().append(true).open(program).unwrap()
    }

    #[tokio::test]
    async fn an_executable_that_is_still_open_for_writing_is_started_once_it_is_closed() {
        let _alone = CHILDREN.lock().await;
        let folder = tempfile::tempdir().unwrap();
        let program = folder.path().join("written");
        let open = open_for_writing(&program);
        tokio::spawn(async move {
            tokio::time::sleep(3 * BUSY_PAUSE).await;
            drop(open);
        });
        children().spawn(Command::new(&program)).await.unwrap();
    }

    #[tokio::test]
    async fn one_that_stays_open_for_writing_is_given_up() {
        let _alone = CHILDREN.lock().await;
        let folder = tempfile::tempdir().unwrap();
        let program = folder.path().join("written");
        let _open = open_for_writing(&program);
        let error = children().spawn(Command::new(&program)).await.unwrap_err();
        assert!(error.contains("busy"), "{error}");
    }
}
