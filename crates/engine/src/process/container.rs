//! One container as the agent sees it.
//!
//! ```text
//! launch ─ ready ─ serve ─┬─ died or over a limit ─ report ─ wait for remove ─┬─ clean up
//!     └─ failed ──────────┴─ remove ──────────────── terminate ───────────────┘
//! ```
//!
//! One task, `run_lifecycle`, owns the container's process, cgroup and folder throughout. Other tasks only send it requests
//! through [`Container`]: `remove`, or `kill_over_limit` from the memory watcher. Callers may therefore be cancelled at
//! any time.

use std::io;
use std::process::ExitStatus;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::process::{Child, ChildStdin};
use tokio::sync::{Notify, SetOnce, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::cgroups::Cgroup;
use super::control::{Activity, Control, Limits};
use super::engine::Shared;
use super::freeze::{self, FreezeError};
use super::launch;
use super::members::Scope;
use super::network::Network;
use super::output::Output;
use super::volume_link::VolumeLink;
use crate::call::{self, max_answer_bytes};
use crate::folder::Folder;
use crate::http::{Address, Answer, Client, Connecting};
use crate::last_lines::{AFTER_EXIT, AFTER_FAILED_START, LastLines};
use crate::logs::Stream;
use crate::network::siblings::{self, Listener};
use crate::service::server::Server;
use crate::service::{Body, GRACE};
use crate::{ContainerSpec, EngineError, MemoryUse, Reply};

/// How long a launched container may take to accept connections.
const START_DEADLINE: Duration = Duration::from_secs(10);
const READY_POLL: Duration = Duration::from_millis(1);
/// Timeout for killing all processes of a container.
const END_DEADLINE: Duration = Duration::from_secs(5);
/// How long the engine waits for the supervisor before it kills the processes itself, and between its attempts.
const END_PATIENCE: Duration = Duration::from_millis(250);
/// Timeout of `remove`: [`END_DEADLINE`] plus time to delete the folder.
const REMOVE_DEADLINE: Duration = Duration::from_secs(8);

pub(super) struct Container {
    id: Arc<str>,
    pub(super) folder: Folder,
    client: Client,
    used: Arc<MemoryUse>,
    /// Only a service has one.
    server: Option<Server>,
    /// A stem cell keeps this listener until it knows its namespace.
    siblings: Mutex<Option<TcpListener>>,
    /// Cancelled when no process is left.
    gone: CancellationToken,
    /// The supervisor's stdin. Closing it makes the supervisor kill the container.
    stdin: Mutex<Option<ChildStdin>>,
    /// Set once the container accepts connections.
    control: OnceLock<Control>,
    /// Set before the first process starts, if the host gives one.
    cgroup: OnceLock<Cgroup>,
    over_limit: CancellationToken,
    limit_reason: OnceLock<String>,
    /// Cancelled when removal is requested.
    removal: CancellationToken,
    retry_removal: Notify,
    /// The exit reason.
    ended: SetOnce<String>,
    /// The result of the cleanup.
    cleanup_result: watch::Sender<Option<Result<(), String>>>,
    last_lines: Arc<LastLines>,
    outputs: OnceLock<[Arc<Output>; 2]>,
    /// Lines are untagged and runs don't overlap, so all output belongs to the current run.
    drains_after_call: bool,
}

impl Container {
    pub(super) fn new(spec: &ContainerSpec, folder: Folder) -> Self {
        Self {
            id: spec.id.clone(),
            client: Client::new(Address::Unix(folder.socket()), spec.concurrency as usize + 1, max_answer_bytes(spec))
                .with_stalls_of(spec.memory_use.clone()),
            folder,
            used: spec.memory_use.clone(),
            server: Server::of(spec),
            siblings: Mutex::default(),
            gone: CancellationToken::new(),
            stdin: Mutex::default(),
            control: OnceLock::new(),
            cgroup: OnceLock::new(),
            over_limit: CancellationToken::new(),
            limit_reason: OnceLock::new(),
            removal: CancellationToken::new(),
            retry_removal: Notify::new(),
            ended: SetOnce::new(),
            cleanup_result: watch::Sender::new(None),
            last_lines: LastLines::new(spec),
            outputs: OnceLock::new(),
            drains_after_call: spec.concurrency == 1 && !spec.runtime.marks_lines(),
        }
    }

    pub(super) async fn post(
        &self,
        path: &'static str,
        body: Bytes,
        deadline: Duration,
        connecting: Connecting,
    ) -> Result<Reply, EngineError> {
        if path == "/run" {
            self.last_lines.run_begins();
        }
        let answer = call::post(&self.client, &self.ended, path, body, deadline, connecting).await;
        if self.drains_after_call {
            for output in self.outputs.get().into_iter().flatten() {
                output.finish_lines(&*self.last_lines);
            }
        }
        let reply = self.follow_redirect(answer?);
        // The proxy knows only that its child was killed.
        if reply.status != 200
            && let Some(reason) = self.end_if_out_of_memory()
        {
            return Err(EngineError::Died(reason));
        }
        Ok(reply)
    }

    pub(super) async fn init(self: &Arc<Self>, body: Bytes, patience: Duration) -> Result<Reply, EngineError> {
        let began = Instant::now();
        let stalled_before = self.used.stalled();
        let reply = self.post("/init", body, patience, Connecting::UntilTimeout).await?;
        if let Some(server) = self.server.as_ref().filter(|_| reply.status == 200) {
            let container = self.clone();
            let processes =
                move || container.control().and_then(|control| control.processes().ok()).unwrap_or_default();
            let spent = began.elapsed().saturating_sub(self.used.stalled() - stalled_before);
            server.await_readiness(&self.ended, patience.saturating_sub(spent), processes).await?;
        }
        Ok(reply)
    }

    pub(super) async fn end_start(self: &Arc<Self>) {
        if self.server.is_some() || self.control().is_some_and(Control::may_swap) {
            let container = self.clone();
            tokio::task::spawn_blocking(move || container.control().map(Control::end_start)).await.ok();
        }
    }

    pub(super) async fn request(&self, request: Request<Body>) -> Result<Response<Body>, EngineError> {
        self.server.as_ref().ok_or_else(EngineError::no_service)?.request(&self.ended, request).await
    }

    pub(super) async fn check_ready(&self) -> Result<(), EngineError> {
        self.server.as_ref().ok_or_else(EngineError::no_service)?.check_again().await
    }

    pub(super) async fn pause(self: Arc<Self>) -> Result<u64, EngineError> {
        self.server.iter().for_each(Server::close_idle);
        self.with_control(Control::pause).await
    }

    pub(super) async fn stop(self: &Arc<Self>, may_thaw: bool) {
        let Some(server) = self.server.as_ref().filter(|server| server.was_ready()) else { return };
        server.close_idle();
        let runs = match may_thaw {
            true => self.clone().with_control(|control| Ok(control.release()?)).await.is_ok(),
            false => self.activity() == Some(Activity::Running) && !self.used.is_stalled(),
        };
        if runs {
            self.post("/stop", Bytes::new(), GRACE, Connecting::Once).await.ok();
        }
    }

    pub(super) async fn prepare(&self, spec: &ContainerSpec) -> Result<(), EngineError> {
        let env = (spec.concurrency > 1).then(|| "__OW_ALLOW_CONCURRENT=true".to_owned());
        call::prepare(&self.client, &self.ended, spec, env.as_slice()).await
    }

    /// Gives the container what depends on its action. No code of the action runs before this.
    pub(super) fn assign(&self, engine: &Shared, spec: &ContainerSpec) {
        if let Some(control) = self.control() {
            control.enforce_allowance(spec, engine.table.sender());
        }
        if let Some(listener) = self.siblings.lock().take_if(|_| !spec.is_cell()) {
            siblings::spawn(spec, Listener::Tcp(listener), self.gone.clone());
        }
    }

    /// The watcher acts on an excess.
    pub(super) async fn sample_memory(self: Arc<Self>) {
        self.with_control(|control| Ok(control.check(&control.processes()?))).await.ok();
    }

    /// Follows a redirect to another socket only inside the container's folder, because action code is untrusted.
    fn follow_redirect(&self, answer: Answer) -> Reply {
        if let Some(socket) = answer.socket {
            if let Some(socket) = self.folder.own_socket(&socket) {
                self.client.redirect(Address::Unix(socket));
            } else {
                tracing::warn!(container = %self.id, socket = %socket.display(), "not a socket in the container's folder: ignored");
            }
        }
        answer.reply
    }

    /// Calls the container's control on a blocking thread.
    pub(super) async fn with_control<T: Send + 'static>(
        self: Arc<Self>,
        call: impl FnOnce(&Control) -> Result<T, FreezeError> + Send + 'static,
    ) -> Result<T, EngineError> {
        if let Some(reason) = self.ended.get() {
            return Err(EngineError::Died(reason.clone()));
        }
        let outcome = tokio::task::spawn_blocking(move || {
            let starting = || EngineError::Refused("the container is still starting".into());
            call(self.control.get().ok_or_else(starting)?).map_err(|error| match error {
                FreezeError::Gone => EngineError::Died(error.to_string()),
                FreezeError::StillRunning { .. } => EngineError::Refused(error.to_string()),
                FreezeError::Io(_) => EngineError::Indeterminate(error.to_string()),
            })
        });
        outcome.await.unwrap_or_else(|error| Err(EngineError::Indeterminate(error.to_string())))
    }

    /// Requests removal without waiting for it.
    pub(super) fn request_removal(&self) {
        self.removal.cancel();
    }

    /// Requests removal and waits until it is complete.
    pub(super) async fn remove(&self) -> Result<(), EngineError> {
        let mut cleanup_result = self.cleanup_result.subscribe();
        if self
            .cleanup_result
            .send_if_modified(|cleanup_result| cleanup_result.take_if(|outcome| outcome.is_err()).is_some())
        {
            self.retry_removal.notify_one();
        }
        self.removal.cancel();
        match timeout(REMOVE_DEADLINE, cleanup_result.wait_for(Option::is_some)).await {
            Ok(Ok(outcome)) => outcome.clone().unwrap_or(Ok(())).map_err(EngineError::Indeterminate),
            Ok(Err(_)) => Ok(()),
            Err(_) => Err(EngineError::Indeterminate(format!(
                "container {} has not ended within {REMOVE_DEADLINE:?}; ask again",
                self.id
            ))),
        }
    }

    /// `None` until the container has started, and after it has ended.
    pub(super) fn control(&self) -> Option<&Control> {
        self.control.get().filter(|_| !self.ended.initialized())
    }

    pub(super) fn activity(&self) -> Option<Activity> {
        self.control()?.activity()
    }

    /// Ends the container if the kernel has killed one of its processes at the memory limit, and returns the reason.
    #[cold]
    fn end_if_out_of_memory(&self) -> Option<String> {
        let reason = self.control.get()?.check_oom_kills().err()?;
        self.kill_over_limit(reason.clone());
        Some(reason)
    }

    /// Writes into a service's output if the kernel has killed another of its processes.
    pub(super) fn tell_of_kills(&self) {
        let Some((server, control)) = self.server.as_ref().zip(self.control()) else { return };
        let is_news = control.note_kills();
        if is_news {
            server.tell_of_kill();
        }
    }

    /// Kills a container that exceeded a limit, and reports the reason.
    pub(super) fn kill_over_limit(&self, reason: String) {
        if self.limit_reason.set(reason).is_ok() {
            self.over_limit.cancel();
        }
    }
}

/// Runs one container from launch until it leaves `engine`'s table. Sends the result of the start to `caller`, and
/// removes the container if the caller is gone.
pub(super) async fn run_lifecycle(
    engine: Arc<Shared>,
    container: Arc<Container>,
    spec: ContainerSpec,
    mut caller: oneshot::Sender<Result<(), EngineError>>,
) {
    let limits = Limits::new(
        &spec,
        spec.guards.tasks.unwrap_or(engine.config.max_processes),
        container.folder.path(),
        engine.confines,
    );
    let (outcome, mut process) = match launch(&engine, &container, spec.clone()).await {
        Ok((mut process, network)) => {
            (ready(&container, &mut process, network, limits, &mut caller).await, Some(process))
        }
        Err(message) => (Err(message), None),
    };
    let failed_start = match outcome {
        // The caller gets the error after the cleanup.
        Err(message) => Some((caller, EngineError::Refused(message))),
        Ok(()) => {
            container.assign(&engine, &spec);
            drop(spec);
            if caller.send(Ok(())).is_ok()
                && let Some(process) = &mut process
            {
                serve(&engine, &container, process).await;
            }
            None
        }
    };
    clean_up(&engine, &container, &mut process, failed_start).await;
}

/// The container's supervisor process.
struct Process {
    child: Child,
    pid: i32,
    /// All processes have exited. Their PIDs may have been reused since.
    all_exited: bool,
    _volume_link: Option<VolumeLink>,
}

async fn launch(
    engine: &Arc<Shared>,
    container: &Arc<Container>,
    spec: ContainerSpec,
) -> Result<(Process, Network), String> {
    let (engine, starting) = (engine.clone(), container.clone());
    let launched = tokio::task::spawn_blocking(move || {
        match engine.cgroups.as_ref().map(|cgroups| cgroups.create(&spec.id, spec.memory_mb)) {
            Some(Ok(cgroup)) => drop(starting.cgroup.set(cgroup)),
            Some(Err(error)) => tracing::warn!(container = %spec.id, %error, "a container runs without a cgroup"),
            None => {}
        }
        let volume = spec.service.as_ref().and_then(|service| service.volume.as_ref()).filter(|_| !engine.confines);
        let link = volume.map(VolumeLink::new).transpose()?;
        launch::start(&engine, &spec, &starting.folder, starting.cgroup.get())
            .map(|(child, network)| (child, network, link))
    });
    let (mut child, network, _volume_link) =
        launched.await.map_err(|error| format!("the launch was cancelled: {error}"))??;
    *container.stdin.lock() = child.stdin.take();
    if let (Some(stdout), Some(stderr)) = (child.stdout.take(), child.stderr.take()) {
        let outputs = || {
            let stdout = Output::follow(stdout.into_owned_fd()?, Stream::Stdout, container.last_lines.clone())?;
            let stderr = Output::follow(stderr.into_owned_fd()?, Stream::Stderr, container.last_lines.clone())?;
            Ok([stdout, stderr])
        };
        let outputs = outputs().map_err(|error: io::Error| format!("the container's output can't be read: {error}"))?;
        container.outputs.get_or_init(|| outputs);
    }
    let pid = child.id().ok_or("the container's supervisor has no process id")?.cast_signed();
    Ok((Process { child, pid, all_exited: false, _volume_link }, network))
}

async fn ready(
    container: &Container,
    process: &mut Process,
    network: Network,
    limits: Limits,
    caller: &mut oneshot::Sender<Result<(), EngineError>>,
) -> Result<(), String> {
    let accepts = async {
        while container.client.warm_up().await.is_err() {
            sleep(READY_POLL).await;
        }
    };
    tokio::select! {
        biased;
        status = process.child.wait() => {
            container.last_lines.wait_for_readers(AFTER_FAILED_START).await;
            return Err(format!("the container ended while it started: {}", container.reason(status.ok())));
        }
        () = container.removal.cancelled() => return Err("the container was removed while it started".to_owned()),
        () = caller.closed() => return Err("the caller cancelled the start".to_owned()),
        () = sleep(START_DEADLINE) => {
            let said = container.last_lines.error_suffix();
            return Err(format!("the container did not accept connections within {START_DEADLINE:?}{said}"));
        }
        () = accepts => {}
    }
    let (place, siblings) = network.open().await.map_err(|error| format!("its network can't be set up: {error}"))?;
    if let Some((server, place)) = container.server.as_ref().zip(place) {
        server.set_place(place);
    }
    *container.siblings.lock() = siblings;
    container.control.get_or_init(|| Control::new(process.pid, container.cgroup.get().cloned(), limits));
    Ok(())
}

/// Waits until removal is requested. Reports an earlier exit once.
async fn serve(engine: &Shared, container: &Container, process: &mut Process) {
    let status = tokio::select! {
        biased;
        () = container.removal.cancelled() => return,
        status = process.child.wait() => status.ok(),
        () = container.over_limit.cancelled() => None,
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
}

async fn clean_up(
    engine: &Shared,
    container: &Container,
    process: &mut Option<Process>,
    mut failed_start: Option<(oneshot::Sender<Result<(), EngineError>>, EngineError)>,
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

async fn clean(container: &Container, process: &mut Option<Process>) -> Result<(), String> {
    container.client.close();
    container.server.iter().for_each(Server::close);
    if let Some(process) = process {
        terminate(container, process).await?;
    }
    if let Some(cgroup) = container.cgroup.get().cloned() {
        let removed = tokio::task::spawn_blocking(move || cgroup.remove()).await;
        removed.unwrap_or_else(|error| Err(error.into())).map_err(|error| error.to_string())?;
    }
    container.folder.remove().await
}

/// Kills all processes by closing the supervisor's stdin. Kills them directly if the supervisor is slow.
async fn terminate(container: &Container, process: &mut Process) -> Result<(), String> {
    if process.all_exited {
        return Ok(());
    }
    drop(container.stdin.lock().take());
    let deadline = Instant::now() + END_DEADLINE;
    let scope = container.control.get().map_or(Scope::Supervisor(process.pid), |control| control.scope.clone());
    while timeout(END_PATIENCE, process.child.wait()).await.is_err() {
        kill_all(&scope).await;
        if Instant::now() >= deadline {
            let _ = process.child.start_kill();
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
    fn reason(&self, status: Option<ExitStatus>) -> String {
        if let Some(reason) = self.limit_reason.get() {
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
