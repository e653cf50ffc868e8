//! The part of a supervisor that keeps its container from one agent to the next.
//!
//! A container without an agent is paused. So it can't outgrow the node's memory, use a permit or a volume that has gone to
//! another node, or print more than its pipes hold. It ends in good order if no agent has taken it over in time.
//!
//! A single service also has a lease, since its agent may be stopped or cut off. While that is over, its processes are stopped by
//! a signal, which the agent's use of the freezer does not undo. Such a container is killed without a thaw.

use std::future::pending;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;
use std::{fs, io};

use embermesh_host::remove_tree::remove_tree;
use futures::future::{OptionFuture, join_all};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpid};
use tokio::net::UnixListener;
use tokio::net::unix::pipe;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::cgroups::Cgroup;
use super::freeze;
use super::members::{Scope, Stat, members, walk};
use super::tether::{self, Message, Record, Role, Tether};
use super::volume_link;
use crate::service::keeper_lease::Expiry;

/// How often it looks whether its socket is still there. No agent comes once the data folder has been deleted.
const LOOK_EVERY: Duration = Duration::from_millis(250);

pub(super) struct Keeper {
    proxy: Pid,
    agent: Option<Tether>,
    /// The last `KEEP`.
    kept: Option<Message>,
    is_doomed: bool,
    /// Set from the end of the agent that sent that message.
    absence: Option<Absence>,
    is_stopping: bool,
    lease: Option<Expiry>,
    /// Its processes are stopped for want of the lease.
    is_suspended: bool,
}

/// An agent that connects and then fails to start does not end it.
#[derive(Clone, Copy)]
struct Absence {
    was_running: bool,
    ends_at: Instant,
}

impl Keeper {
    pub(super) fn new(proxy: Pid, agent: Tether) -> Self {
        let (kept, is_doomed, absence, is_stopping, lease, is_suspended) = Default::default();
        Self { proxy, agent: Some(agent), kept, is_doomed, absence, is_stopping, lease, is_suspended }
    }

    /// Returns when the container has to end.
    pub(super) async fn keep(&mut self) {
        loop {
            let Some(agent) = &self.agent else {
                if self.is_doomed || self.await_agent().await.is_none() {
                    return;
                }
                continue;
            };
            let message = tokio::select! {
                biased;
                () = self.lease_turns() => {
                    self.follow_lease();
                    // It may stay over for long, and the agent's orders must not wait for that.
                    match timeout(LOOK_EVERY, self.next_message()).await {
                        Ok(message) => message,
                        Err(_) => continue,
                    }
                }
                message = agent.receive() => message,
            };
            match message {
                Some(mut message) if message.kind == tether::LEASE => {
                    // A container that can't be frozen in time must not run.
                    let Some(Ok(lease)) = message.files.pop().map(Expiry::new) else { return self.kept = None };
                    self.lease = Some(lease);
                    // Without a freezer, the signal is now the pause of the agent that adopts the container.
                    self.is_suspended &= self.record().and_then(|it| it.cgroup).is_some_and(|it| it.is_frozen());
                }
                Some(message) if message.kind == tether::KEEP => (self.kept, self.absence) = (Some(message), None),
                Some(message) if message.kind == tether::DOOM => self.is_doomed = true,
                Some(message) if message.kind == tether::KILL => return self.kept = None,
                Some(_) => return,
                None => self.agent = None,
            }
        }
    }

    /// Gives a service its time to stop, unless its agent has said `KILL`. Returns when the container is to be killed.
    pub(super) async fn stop(&mut self) {
        self.is_stopping = true;
        let Some(record) = self.record().filter(|_| !self.is_lease_over()) else { return };
        let Some(stop_timeout) = record.head.stop_timeout else { return };
        if let Some(cgroup) = &record.cgroup {
            cgroup.memory.set_limit(record.limit_mb << 20).ok();
            cgroup.memory.throttle_above(None).ok();
            cgroup.thaw().ok();
        }
        freeze::continue_stopped(&processes(&record).unwrap_or_default());
        kill(self.proxy, Signal::SIGTERM).ok();
        // Nobody else reads its output, and a full pipe would stop it.
        let pipes = [Role::Stdout, Role::Stderr].into_iter().filter_map(|role| self.file(&record, role));
        let pipes = Vec::from_iter(pipes.filter_map(|pipe| pipe::Receiver::from_owned_fd(pipe).ok()));
        let drains =
            pipes.into_iter().map(|mut pipe| async move { tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await });
        let listener = self.listener(&record);
        let lease = self.lease.take();
        let greet = async {
            while let Some(listener) = &listener
                && self.greet(listener, tether::STOPPING).await.is_some()
            {}
        };
        tokio::select! {
            () = sleep(stop_timeout) => {}
            Some(()) = OptionFuture::from(lease.as_ref().map(Expiry::over)) => {}
            () = async { tokio::join!(join_all(drains), greet, pending::<()>()); } => {}
        }
    }

    /// Whether no agent will clean up after the container.
    pub(super) fn is_alone(&self) -> bool {
        self.agent.is_none() || self.is_stopping
    }

    /// The container has ended.
    pub(super) fn finish(self, status: u8) {
        if let Some(record) = self.record().filter(|_| self.is_alone()) {
            remove_tree(&record.folder).ok();
            fs::remove_file(&record.socket).ok();
            volume_link::remove_unused();
        }
        self.agent.iter().for_each(|agent| drop(agent.send(tether::EXIT, &[status], &[])));
    }

    async fn next_message(&self) -> Option<Message> {
        self.agent.as_ref()?.receive().await
    }

    fn is_lease_over(&self) -> bool {
        self.lease.as_ref().is_some_and(Expiry::is_over)
    }

    /// Returns when the processes may have to be stopped or continued.
    async fn lease_turns(&self) {
        match &self.lease {
            Some(_) if self.is_suspended => {}
            Some(lease) => lease.over().await,
            None => pending().await,
        }
    }

    /// A stop is repeated, since a timer of its own may continue a process.
    fn follow_lease(&mut self) {
        let own = getpid().as_raw();
        let processes = || walk(own).map_or_else(|| members(&Scope::of(own)), Ok).unwrap_or_default();
        if !self.is_lease_over() {
            if std::mem::take(&mut self.is_suspended) {
                // Children first, since a parent such as `su` stops itself when it finds its child stopped.
                freeze::signal_all(&Vec::from_iter(processes().into_iter().rev()), Signal::SIGCONT);
            }
            return;
        }
        // Without a freezer, the agent pauses a container by the same signal. That pause must outlast the lease's renewal.
        self.is_suspended |= !Stat::read(self.proxy.as_raw()).is_some_and(Stat::is_stopped);
        if self.is_suspended {
            freeze::stop_without_waiting(processes);
        }
    }

    /// `None` if none has come, or can come.
    async fn await_agent(&mut self) -> Option<()> {
        let record = self.record()?;
        let Absence { was_running, ends_at } = match self.absence {
            Some(absence) => absence,
            None => Absence { was_running: !self.is_paused(&record), ends_at: Instant::now() + record.max_absence },
        };
        self.absence = Some(Absence { was_running, ends_at });
        let is_frozen = record.cgroup.as_ref().is_some_and(|cgroup| cgroup.pause().unwrap_or(false));
        // A timer of its own may continue a stopped process.
        let stop = || if is_frozen { Some(()) } else { freeze::stop(|| processes(&record)).ok().map(drop) };
        stop()?;
        let listener = self.listener(&record)?;
        let is_lost = async {
            while record.socket.try_exists().unwrap_or(true) && stop().is_some() {
                sleep(LOOK_EVERY).await;
            }
        };
        tokio::select! {
            biased;
            () = sleep_until(ends_at) => None,
            came = self.greet(&listener, if was_running { tether::WAS_RUNNING } else { tether::PAUSED }) => came,
            () = is_lost => None,
        }
    }

    async fn greet(&mut self, listener: &UnixListener, state: u8) -> Option<()> {
        let (socket, _) = listener.accept().await.ok()?;
        let agent = Tether::from(socket);
        let kept = self.kept.as_ref()?;
        agent.send(state, &kept.body, &Vec::from_iter(kept.files.iter().map(AsRawFd::as_raw_fd))).ok();
        self.agent = Some(agent);
        Some(())
    }

    fn is_paused(&self, record: &Record) -> bool {
        record.cgroup.as_ref().is_some_and(Cgroup::is_frozen)
            || Stat::read(self.proxy.as_raw()).is_some_and(Stat::is_stopped)
    }

    fn listener(&self, record: &Record) -> Option<UnixListener> {
        let listener = std::os::unix::net::UnixListener::from(self.file(record, Role::Agents)?);
        listener.set_nonblocking(true).and_then(|()| UnixListener::from_std(listener)).ok()
    }

    fn file(&self, record: &Record, role: Role) -> Option<OwnedFd> {
        self.kept.as_ref()?.files.get(record.roles.iter().position(|it| *it == role)?)?.try_clone().ok()
    }

    fn record(&self) -> Option<Record> {
        serde_json::from_slice(&self.kept.as_ref()?.body).ok()
    }
}

fn processes(record: &Record) -> io::Result<Vec<i32>> {
    record.cgroup.as_ref().map_or_else(|| members(&Scope::of(getpid().as_raw())), Cgroup::processes)
}
