//! The life of one container.
//!
//! ```text
//! launch ─ ready ─┬─ serve ─┬─ died or over a limit ─ report ─ wait for remove ─┬─ clean up
//!     │   adopt ──┘         ├─ remove ──────────────── terminate ───────────────┤
//!     │                     └─ hand over                                        │
//!     └─ failed ────────────────────────────────────────────────────────────────┘
//! ```
//!
//! One task owns the container's process, cgroup and folder throughout. Other tasks only send it requests through
//! [`Container`]: `remove`, or `kill_over_limit` from the memory watcher. Callers may therefore be cancelled at any time.

use std::io;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::{Container, adopted};
use crate::last_lines::{AFTER_EXIT, AFTER_FAILED_START};
use crate::logs::Stream;
use crate::process::control::Control;
use crate::process::engine::Shared;
use crate::process::leftover::Leftover;
use crate::process::members::Scope;
use crate::process::network::Network;
use crate::process::output::Output;
use crate::process::supervised::Supervised;
use crate::process::tether::{self, Record, Role};
use crate::process::volume_link::VolumeLink;
use crate::process::{freeze, launch};
use crate::{ContainerSpec, EngineError};

/// How long a launched container may take to accept connections.
const START_DEADLINE: Duration = Duration::from_secs(10);
const READY_POLL: Duration = Duration::from_millis(1);
/// Timeout for killing all processes of a container.
const END_DEADLINE: Duration = Duration::from_secs(5);
/// How long the engine waits for the supervisor before it kills the processes itself, and between its attempts.
const END_PATIENCE: Duration = Duration::from_millis(250);

type Caller = oneshot::Sender<Result<(), EngineError>>;

/// Runs one container from its launch or adoption until it leaves `engine`'s table. Sends the result of the start to
/// `caller`.
pub(in crate::process) async fn run(
    engine: Arc<Shared>,
    container: Arc<Container>,
    spec: ContainerSpec,
    leftover: Option<Leftover>,
    caller: Caller,
) {
    let mut process = None;
    let outcome = match leftover {
        Some(leftover) => adopted::take_over(&engine, &container, &spec, leftover, &mut process).await,
        None => start(&engine, &container, &spec, &mut process).await,
    };
    let failed_start = match outcome {
        // The caller gets the error after the cleanup.
        Err(message) => Some((caller, EngineError::Refused(message))),
        Ok(record) => {
            container.assign(&engine, &spec).await;
            drop(spec);
            if caller.send(Ok(())).is_ok()
                && let Some(supervised) = &mut process
                && serve(&engine, &container, supervised, record).await
            {
                return hand_over(&engine, &container, process);
            }
            None
        }
    };
    clean_up(&engine, &container, &mut process, failed_start).await;
}

async fn start(
    engine: &Arc<Shared>,
    container: &Arc<Container>,
    spec: &ContainerSpec,
    process: &mut Option<Supervised>,
) -> Result<Box<Record>, String> {
    let (shared, starting, planned) = (engine.clone(), container.clone(), spec.clone());
    let launched = tokio::task::spawn_blocking(move || {
        match shared.cgroups.as_ref().map(|cgroups| cgroups.create(&planned.id, planned.memory_mb)) {
            Some(Ok(cgroup)) => drop(starting.cgroup.set(cgroup)),
            Some(Err(error)) => tracing::warn!(container = %planned.id, %error, "a container runs without a cgroup"),
            None => {}
        }
        let link = link_volume(&shared, &planned)?;
        let (mut process, network) = launch::start(&shared, &planned, &starting.folder, starting.cgroup.get())?;
        process.volume_link = link;
        Ok::<_, String>((process, network))
    });
    let (launched, network) = launched.await.map_err(|error| format!("the launch was cancelled: {error}"))??;
    let process = process.insert(launched);
    process.share_lease(spec)?;
    follow_output(container, process)?;
    ready(container, process, network).await?;
    container.take_control(engine, spec, process.pid);
    Ok(adopted::first_record(engine, container, spec, process.pid))
}

/// Blocks.
pub(super) fn link_volume(engine: &Shared, spec: &ContainerSpec) -> Result<Option<VolumeLink>, String> {
    let volume = spec.service.as_ref().and_then(|service| service.volume.as_ref());
    volume.filter(|_| !engine.confines).map(VolumeLink::new).transpose()
}

pub(super) fn follow_output(container: &Container, process: &Supervised) -> Result<(), String> {
    let follow = |role, stream| {
        let pipe = process.copy_of(role)?.ok_or(io::ErrorKind::BrokenPipe)?;
        Output::follow(pipe, stream, container.last_lines.clone())
    };
    let outputs = || io::Result::Ok([follow(Role::Stdout, Stream::Stdout)?, follow(Role::Stderr, Stream::Stderr)?]);
    let outputs = outputs().map_err(|error| format!("the container's output can't be read: {error}"))?;
    container.outputs.get_or_init(|| outputs);
    Ok(())
}

async fn ready(container: &Container, process: &mut Supervised, network: Network) -> Result<(), String> {
    let accepts = async {
        while container.client.warm_up().await.is_err() {
            sleep(READY_POLL).await;
        }
    };
    tokio::select! {
        biased;
        status = process.wait() => {
            container.last_lines.wait_for_readers(AFTER_FAILED_START).await;
            return Err(format!("the container ended while it started: {}", container.reason(status)));
        }
        () = container.removal.cancelled() => return Err("the container was removed while it started".to_owned()),
        () = sleep(START_DEADLINE) => {
            let said = container.last_lines.error_suffix();
            return Err(format!("the container did not accept connections within {START_DEADLINE:?}{said}"));
        }
        () = accepts => {}
    }
    let no_network = |error| format!("its network can't be set up: {error}");
    let (place, outlets) = network.open(&mut process.files).await.map_err(no_network)?;
    if let Some((server, place)) = container.server.as_ref().zip(place) {
        server.set_place(place);
    }
    *container.outlets.lock() = outlets;
    Ok(())
}

/// Waits until removal is requested, and reports an earlier exit once. Returns whether the next agent gets the container.
async fn serve(engine: &Shared, container: &Container, process: &mut Supervised, record: Box<Record>) -> bool {
    let mut record = Some(record);
    let status = loop {
        tokio::select! {
            biased;
            () = container.doomed.notified() => process.tell(tether::DOOM),
            () = container.initialised.notified() => adopted::keep(container, process, record.take()).await,
            () = container.removal.cancelled() => return engine.hands_over() && process.is_kept(),
            status = process.wait() => break status,
            _ = container.over_limit.wait() => break None,
        }
    };
    container.end_if_out_of_memory();
    container.client.close();
    // If this fails, the removal retries and reports the error.
    let _ = terminate(container, process).await;
    container.last_lines.wait_for_readers(AFTER_EXIT).await;
    let reason = container.reason(status);
    container.ended.set(reason.clone()).ok();
    if let Some(server) = &container.server {
        container.removal.run_until_cancelled(server.until_ready()).await;
    }
    tokio::select! {
        biased;
        () = container.removal.cancelled() => {}
        () = engine.table.report_exit(&container.id, reason) => container.removal.cancelled().await,
    }
    false
}

fn hand_over(engine: &Shared, container: &Container, process: Option<Supervised>) {
    container.client.close();
    container.server.iter().for_each(|server| server.close_idle());
    // From now on the freezer is the supervisor's.
    container.control.get().into_iter().for_each(|control| control.allowance.pause());
    container.ended.set("it was handed over to the next agent".to_owned()).ok();
    container.gone.cancel();
    process.into_iter().for_each(Supervised::hand_over);
    engine.table.remove(&container.id);
    container.cleanup_result.send_replace(Some(Ok(())));
}

async fn clean_up(
    engine: &Shared,
    container: &Container,
    process: &mut Option<Supervised>,
    mut failed_start: Option<(Caller, EngineError)>,
) {
    loop {
        let outcome = clean(container, process).await;
        container.ended.set("it was removed".to_owned()).ok();
        container.gone.cancel();
        let failed = outcome.is_err();
        match &outcome {
            Ok(()) => engine.table.remove(&container.id),
            Err(error) => tracing::error!(container = %container.id, %error, "cannot remove a container"),
        }
        container.cleanup_result.send_replace(Some(outcome));
        if let Some((caller, error)) = failed_start.take() {
            let _ = caller.send(Err(error));
        }
        if !failed {
            return;
        }
        container.retry_removal.notified().await;
    }
}

async fn clean(container: &Container, process: &mut Option<Supervised>) -> Result<(), String> {
    container.client.close();
    container.server.iter().for_each(|server| server.close());
    if let Some(process) = process {
        terminate(container, process).await?;
        process.remove_socket().await;
    }
    if let Some(cgroup) = container.cgroup.get().cloned() {
        let removed = tokio::task::spawn_blocking(move || cgroup.remove()).await;
        removed.unwrap_or_else(|error| Err(error.into())).map_err(|error| error.to_string())?;
    }
    container.folder.remove().await
}

/// Has the supervisor kill all processes. Kills them directly if it is slow.
async fn terminate(container: &Container, process: &mut Supervised) -> Result<(), String> {
    if process.all_exited {
        return Ok(());
    }
    process.tell(tether::KILL);
    let deadline = Instant::now() + END_DEADLINE;
    let scope = container.control.get().map_or(Scope::Supervisor(process.pid), |control| control.scope.clone());
    while timeout(END_PATIENCE, process.wait()).await.is_err() {
        kill_all(&scope).await;
        if Instant::now() >= deadline {
            process.kill();
            return Err(format!("container {} has not ended within {END_DEADLINE:?}", container.id));
        }
    }
    // Processes remain only if the supervisor was killed externally.
    while kill_all(&scope).await > 0 {
        if Instant::now() >= deadline {
            return Err(format!("processes of container {} could not be killed within {END_DEADLINE:?}", container.id));
        }
        sleep(READY_POLL).await;
    }
    process.all_exited = true;
    Ok(())
}

async fn kill_all(scope: &Scope) -> usize {
    let scope = scope.clone();
    let killed = tokio::task::spawn_blocking(move || freeze::kill_members(&scope).unwrap_or(0));
    killed.await.unwrap_or(0)
}

impl Container {
    pub(super) fn take_control(&self, engine: &Shared, spec: &ContainerSpec, supervisor: i32) -> &Control {
        let cgroup = self.cgroup.get().cloned();
        self.control.get_or_init(|| Control::new(supervisor, cgroup, spec, self.folder.path(), engine.confines))
    }

    fn reason(&self, status: Option<ExitStatus>) -> String {
        if let Some(reason) = self.over_limit.get() {
            return reason.clone();
        }
        let how = match status.map(|status| (status.code(), status)) {
            // Like a shell, the supervisor reports a signal as 128 plus its number.
            Some((Some(code), _)) if code > 128 => match Signal::try_from(code - 128) {
                Ok(signal) => format!("killed by {signal}"),
                Err(_) => format!("exit status {code}"),
            },
            Some((Some(code), _)) => format!("exit status {code}"),
            Some((None, status)) => format!("the container's supervisor was killed: {status}"),
            None => "unknown status".to_owned(),
        };
        format!("{how}{}", self.last_lines.error_suffix())
    }
}
