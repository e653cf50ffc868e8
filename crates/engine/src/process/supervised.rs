//! A container's supervisor as the agent sees it: its own child, or that of an earlier agent.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use tokio::process::Child;

use super::tether::{self, Record, Role, Tether};
use super::volume_link::VolumeLink;
use crate::ContainerSpec;

/// Dropping it has the supervisor end the container in good order, unless that has been [handed over](Self::hand_over).
#[derive(Debug)]
pub(super) struct Supervised {
    pub(super) pid: i32,
    child: Option<Child>,
    tether: Option<Tether>,
    /// How an adopted one has said that its container ended.
    status: Option<ExitStatus>,
    /// All processes have exited. Their PIDs may have been reused since.
    pub(super) all_exited: bool,
    pub(super) volume_link: Option<VolumeLink>,
    /// Copies of the agent's pipes and sockets, until the supervisor keeps them.
    pub(super) files: Vec<(Role, OwnedFd)>,
    /// Where it awaits the next agent, if it does.
    socket: Option<PathBuf>,
}

impl Supervised {
    pub(super) fn launched(child: Child, tether: Tether) -> Option<Self> {
        let mut launched = Self::new(child.id()?.cast_signed(), tether);
        launched.child = Some(child);
        Some(launched)
    }

    pub(super) fn adopted(record: &Record, tether: Tether) -> Self {
        let mut adopted = Self::new(record.head.supervisor, tether);
        adopted.socket = Some(record.socket.clone());
        adopted
    }

    fn new(pid: i32, tether: Tether) -> Self {
        let (child, status, all_exited, volume_link, files, socket) = Default::default();
        Self { pid, child, tether: Some(tether), status, all_exited, volume_link, files, socket }
    }

    /// Has the supervisor keep the container beyond this agent's end.
    pub(super) async fn keep(&mut self, mut record: Record) -> io::Result<()> {
        let mut files = std::mem::take(&mut self.files);
        if self.socket.is_none() {
            let path = self.socket.insert(record.socket.clone()).clone();
            let listener = tokio::task::spawn_blocking(move || tether::listen(&path)).await?;
            files.push((Role::Agents, listener.inspect_err(|_| self.socket = None)?));
        }
        record.roles = files.iter().map(|(role, _)| *role).collect();
        let numbers = Vec::from_iter(files.iter().map(|(_, file)| file.as_raw_fd()));
        self.tether.iter().try_for_each(|tether| tether.send(tether::KEEP, &serde_json::to_vec(&record)?, &numbers))
    }

    /// Comes before the service's program starts, or is thawed.
    pub(super) fn share_lease(&self, spec: &ContainerSpec) -> Result<(), String> {
        let Some((lease, tether)) = spec.lease().zip(self.tether.as_ref()) else { return Ok(()) };
        let shared = lease.share().and_then(|timer| tether.send(tether::LEASE, &[], &[timer.as_raw_fd()]));
        shared.map_err(|error| format!("its keeper gets no lease: {error}"))
    }

    pub(super) fn copy_of(&self, role: Role) -> io::Result<Option<OwnedFd>> {
        self.files.iter().find(|(it, _)| *it == role).map(|(_, file)| file.try_clone()).transpose()
    }

    pub(super) fn is_kept(&self) -> bool {
        self.socket.is_some()
    }

    pub(super) fn tell(&self, order: u8) {
        self.tether.iter().for_each(|tether| tether.tell(order));
    }

    pub(super) fn hand_over(mut self) {
        self.tether = None;
        // The supervisor may have to stop the program without an agent.
        std::mem::forget(self.volume_link.take());
    }

    /// May be cancelled and repeated. `None` if the status is not known.
    pub(super) async fn wait(&mut self) -> Option<ExitStatus> {
        if let Some(child) = &mut self.child {
            return child.wait().await.ok();
        }
        while let Some(tether) = &self.tether {
            match tether.receive().await {
                Some(message) => {
                    self.status = message.body.first().map(|code| ExitStatus::from_raw(i32::from(*code) << 8))
                }
                None => {
                    self.tether = None;
                    reap(self.pid);
                }
            }
        }
        self.status
    }

    pub(super) fn kill(&mut self) {
        match &mut self.child {
            Some(child) => drop(child.start_kill()),
            // Once its connection has closed, the pid may be another process's.
            None if self.tether.is_some() => _ = kill(Pid::from_raw(self.pid), Signal::SIGKILL),
            None => {}
        }
    }

    pub(super) async fn remove_socket(&mut self) {
        if let Some(socket) = self.socket.take() {
            tokio::task::spawn_blocking(move || fs::remove_file(socket)).await.ok();
        }
    }
}

impl Drop for Supervised {
    fn drop(&mut self) {
        self.tell(tether::STOP);
    }
}

/// A supervisor that is exiting is still this process's child, if the agent has restarted in place.
pub(super) fn reap(supervisor: i32) {
    tokio::task::spawn_blocking(move || waitpid(Pid::from_raw(supervisor), None));
}
