//! What an agent leaves with a container's supervisor, and how the next one takes the container over.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use tokio::net::{TcpListener, UnixListener};

use super::lifecycle::{follow_output, link_volume};
use super::{Container, Served, epoch_of};
use crate::call;
use crate::http::Connecting;
use crate::network::door::Door;
use crate::process::engine::Shared;
use crate::process::leftover::Leftover;
use crate::process::network::Outlets;
use crate::process::supervised::Supervised;
use crate::process::terms::Terms;
use crate::process::tether::{self, Head, Record, Role, Tether};
use crate::service::server::Server;
use crate::{ContainerSpec, EngineError, MOST_EPOCHS};

/// What is known of a container that has just been launched.
pub(super) fn first_record(
    engine: &Shared,
    container: &Container,
    spec: &ContainerSpec,
    supervisor: i32,
) -> Box<Record> {
    let (namespace, action, revision, epochs, roles) = Default::default();
    let stop_timeout = container.server.as_ref().map(|server| server.stop_timeout);
    Box::new(Record {
        head: Head { version: tether::VERSION, label: spec.id.to_string(), supervisor, stop_timeout },
        id: spec.id.to_string(),
        epochs,
        namespace,
        action,
        revision,
        terms: Terms::of(spec, engine).to_json(),
        limit_mb: spec.memory_mb,
        cgroup: container.cgroup.get().cloned(),
        folder: container.folder.path().to_owned(),
        socket: tether::socket_of(engine.roots.usual(), supervisor),
        max_absence: engine.config.max_absence,
        server: None,
        takes_leases: true,
        roles,
    })
}

/// Completes the record, and leaves it with the supervisor.
pub(super) async fn keep(container: &Container, process: &mut Supervised, record: Option<Box<Record>>) {
    let Some((mut record, Served { namespace, action, revision })) = record.zip(container.action.get()) else { return };
    if record.max_absence.is_zero() {
        return process.files.clear();
    }
    (record.namespace, record.action, record.revision) = (namespace.clone(), action.clone(), revision.clone());
    record.server = container.server.as_ref().and_then(Server::reached);
    record.epochs.push(epoch_of(&container.id));
    record.epochs.drain(..record.epochs.len().saturating_sub(MOST_EPOCHS));
    if let Err(error) = process.keep(*record).await {
        tracing::warn!(container = %container.id, %error, "a container will end with this agent");
    }
}

/// The container stays paused.
pub(super) async fn take_over(
    engine: &Arc<Shared>,
    container: &Arc<Container>,
    spec: &ContainerSpec,
    Leftover { record, greeting, socket, .. }: Leftover,
    process: &mut Option<Supervised>,
) -> Result<Box<Record>, String> {
    let record = record.ok_or("it is of another version")?;
    let process = process.insert(Supervised::adopted(&record, Tether::new(socket).map_err(|error| error.to_string())?));
    process.files = record.roles.iter().copied().zip(greeting.files).collect();
    if let Some(cgroup) = &record.cgroup {
        container.cgroup.get_or_init(|| cgroup.clone());
    }
    follow_output(container, process)?;
    connect(container, spec, &record, process).map_err(|error| format!("its sockets can't be used: {error}"))?;
    let (shared, adopting, planned, supervisor) = (engine.clone(), container.clone(), spec.clone(), process.pid);
    let controlled = tokio::task::spawn_blocking(move || {
        let control = adopting.take_control(&shared, &planned, supervisor);
        control.adopt(&planned, shared.table.watchers()).map_err(|error| format!("it can't be paused: {error}"))?;
        link_volume(&shared, &planned)
    });
    process.volume_link = controlled.await.map_err(|error| format!("the adoption was cancelled: {error}"))??;
    if record.takes_leases {
        process.share_lease(spec)?;
    }
    container.is_unchecked.store(container.server.is_none(), Ordering::Relaxed);
    container.initialised.notify_one();
    Ok(Box::new(Record { id: spec.id.to_string(), max_absence: engine.config.max_absence, ..record }))
}

fn connect(container: &Container, spec: &ContainerSpec, record: &Record, process: &Supervised) -> io::Result<()> {
    let siblings =
        process.copy_of(Role::Siblings)?.map(|listener| TcpListener::from_std(listener.into())).transpose()?;
    let door = process.copy_of(Role::Door)?.map(|door| Arc::new(Door::adopt(door)));
    *container.outlets.lock() = Outlets { siblings, door: door.clone() };
    if let Some((service, listener)) = spec.service.as_ref().zip(process.copy_of(Role::Busy)?) {
        service.busy.try_send(UnixListener::from_std(listener.into())?).ok();
    }
    if let Some((server, reached)) = container.server.as_ref().zip(record.server) {
        server.adopt(reached, door);
    }
    Ok(())
}

impl Container {
    /// Also fences off a request of an earlier agent that the proxy has not read yet.
    pub(super) async fn check_for_earlier_runs(&self) -> Result<(), EngineError> {
        match call::runs_left(self.post("/adopt", Bytes::new(), call::ADOPT, Connecting::Once).await?)? {
            0 => Ok(()),
            _ => Err(EngineError::Refused("the container still has runs from before the restart".into())),
        }
    }
}
