//! Containers of earlier agents. Their supervisors have paused them, and wait for this one to adopt or stop them.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::Deserialize;
use tokio::time::timeout;

use super::members::{Scope, members};
use super::supervised::reap;
use super::terms::Terms;
use super::tether::{self, Head, Message, Record, Tether};
use crate::Found;
use crate::memory::{Charge, Held};
use crate::resident::Resident;

/// For all supervisors together. They may have to be read back from the swap.
const GREETINGS: Duration = Duration::from_secs(10);

/// What a supervisor may take beside its program's stop.
const CLEAN_UP: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Leftover {
    pub(super) head: Head,
    /// `None` if it is of another version, or is stopping already.
    pub(super) record: Option<Record>,
    pub(super) greeting: Message,
    pub(super) socket: OwnedFd,
}

#[derive(Deserialize)]
struct AnyRecord {
    head: Head,
}

/// Connects to the supervisors that answer, and removes the sockets of the others. Blocks.
pub(super) fn connect_all(root: &Path) -> io::Result<Vec<Leftover>> {
    let paths = fs::read_dir(root)?.flatten().map(|entry| entry.path());
    let paths = paths.filter(|path| path.extension().is_some_and(|it| it == tether::EXTENSION));
    let connections = Vec::from_iter(paths.map(|path| (tether::connect(&path), path)));
    let deadline = Instant::now() + GREETINGS;
    let mut leftovers = Vec::new();
    for (connection, path) in connections {
        match connection.and_then(|socket| Leftover::greeted(socket, deadline)) {
            Ok(leftover) => leftovers.push(leftover),
            Err(error) => {
                tracing::debug!(socket = %path.display(), %error, "a supervisor of an earlier run does not answer");
                fs::remove_file(path).ok();
            }
        }
    }
    Ok(leftovers)
}

impl Leftover {
    fn greeted(socket: OwnedFd, deadline: Instant) -> io::Result<Self> {
        let socket = UnixStream::from(socket);
        socket
            .set_read_timeout(Some(deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1))))?;
        let socket = OwnedFd::from(socket);
        let greeting = tether::receive(&socket)?;
        let AnyRecord { head } = serde_json::from_slice(&greeting.body)?;
        let is_usable = head.version == tether::VERSION && greeting.kind != tether::STOPPING;
        let record = serde_json::from_slice(&greeting.body).ok().filter(|_| is_usable);
        Ok(Self { head, record, greeting, socket })
    }

    pub(super) fn terms(&self) -> Option<Terms> {
        Terms::parse(&self.record.as_ref()?.terms)
    }

    /// Measures the container. Blocks.
    pub(super) fn found(&self) -> Option<Found> {
        let record = self.record.clone()?;
        let helper = Resident::of(&[self.head.supervisor]).private;
        let held = match &record.cgroup {
            Some(cgroup) => Held::of(cgroup.memory.usage().ok()?, helper, cgroup.may_swap),
            None => {
                let Resident { private, shared } = Resident::of(&members(&Scope::of(self.head.supervisor)).ok()?);
                Held { inside: private + shared, helper, ..Held::default() }
            }
        };
        Some(Found {
            id: record.id,
            namespace: record.namespace,
            action: record.action,
            revision: record.revision,
            paused: true,
            was_running: self.greeting.kind == tether::WAS_RUNNING,
            charge_mb: Some(Charge::new(held, record.limit_mb).mb),
            swap_mb: held.swap_mb(),
            epochs: record.epochs,
            lacks_guards: self.terms().is_some_and(|terms| terms.lack_guards()),
        })
    }

    /// Has the supervisor end the container in good order, and remove what it leaves. The result waits for that.
    pub(super) fn stop(self) -> impl Future<Output = ()> + use<> {
        let tether = Tether::new(self.socket).ok();
        tether.iter().for_each(|tether| tether.tell(tether::STOP));
        let Head { supervisor, stop_timeout, .. } = self.head;
        async move {
            let Some(tether) = tether else { return };
            let exit = async { while tether.receive().await.is_some() {} };
            if timeout(stop_timeout.unwrap_or_default() + CLEAN_UP, exit).await.is_ok() {
                reap(supervisor);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[tokio::test]
    async fn a_supervisor_of_another_version_is_not_adopted_but_asked_to_stop_in_good_order() {
        let (supervisor, socket) = Tether::pair().unwrap();
        let head = Head { version: tether::VERSION + 1, label: "n1-1-1".into(), supervisor: 1, stop_timeout: None };
        let record = serde_json::json!({"head": head, "of_a_later_version": true});
        supervisor.send(tether::PAUSED, record.to_string().as_bytes(), &[]).unwrap();
        let leftover = Leftover::greeted(socket, Instant::now() + GREETINGS).unwrap();
        assert!(leftover.found().is_none());
        drop(leftover.stop());
        assert_eq!(supervisor.receive().await.unwrap().kind, tether::STOP);
    }
}
