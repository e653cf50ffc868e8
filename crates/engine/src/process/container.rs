//! One container as the agent sees it, and the calls to it. Its [`lifecycle`] task owns its processes.

mod adopted;
mod exec;
mod files;
pub(super) mod lifecycle;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::ContainerId;
use parking_lot::Mutex;
use tokio::sync::{Notify, SetOnce, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::cgroups::Cgroup;
use super::control::{Activity, Control};
use super::engine::Shared;
use super::freeze::FreezeError;
use super::network::Outlets;
use super::output::Output;
use crate::call::{self, max_answer_bytes};
use crate::folder::Folder;
use crate::http::{Address, Answer, Client, Connecting};
use crate::last_lines::LastLines;
use crate::network::internal;
use crate::network::siblings::{self, Listener};
use crate::service::server::{HardStop, Server};
use crate::service::timeouts;
use crate::{ContainerSpec, EngineError, MemoryUse, Reply};

pub(super) struct Container {
    id: Arc<str>,
    pub(super) folder: Folder,
    client: Client,
    pub(super) used: Arc<MemoryUse>,
    /// Only a service has one.
    server: Option<Server>,
    is_one_off: bool,
    /// A stem cell keeps them until it knows its namespace.
    outlets: Mutex<Outlets>,

    /// Cancelled when no process is left.
    gone: CancellationToken,
    /// What it runs. A stem cell has none.
    action: OnceLock<Served>,
    /// Its code is loaded, so it is worth keeping for the next agent.
    initialised: Notify,
    /// Its program has been asked to stop.
    doomed: Notify,
    /// It is an adopted function that has not been asked yet for the runs of earlier agents.
    is_unchecked: AtomicBool,
    /// Set once the container accepts connections.
    control: OnceLock<Control>,
    /// Set before the first process starts, if the host gives one.
    cgroup: OnceLock<Cgroup>,
    /// Set when it is to be killed for exceeding a limit, to the reason.
    over_limit: SetOnce<String>,
    /// Cancelled when removal is requested.
    removal: CancellationToken,
    retry_removal: Notify,
    /// The exit reason.
    pub(super) ended: SetOnce<String>,
    /// The result of the cleanup.
    cleanup_result: watch::Sender<Option<Result<(), String>>>,
    last_lines: Arc<LastLines>,
    outputs: OnceLock<[Arc<Output>; 2]>,
    /// Lines are untagged and runs don't overlap, so all output belongs to the current run.
    drains_after_call: bool,
}

struct Served {
    namespace: String,
    action: String,
    revision: String,
}

impl Container {
    pub(super) fn new(spec: &ContainerSpec, folder: Folder) -> Self {
        let client = Client::new(Address::Unix(folder.socket()), spec.concurrency as usize + 1, max_answer_bytes(spec));
        Self {
            id: spec.id.clone(),
            client: client.with_stalls_of(spec.memory_use.clone()).of_epoch(epoch_of(&spec.id)),
            folder,
            used: spec.memory_use.clone(),
            server: Server::of(spec),
            is_one_off: spec.one_off().is_some(),
            outlets: Mutex::default(),
            gone: CancellationToken::new(),
            action: OnceLock::new(),
            initialised: Notify::new(),
            doomed: Notify::new(),
            is_unchecked: AtomicBool::default(),
            control: OnceLock::new(),
            cgroup: OnceLock::new(),
            over_limit: SetOnce::new(),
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
        if self.is_one_off {
            return Ok(reply);
        }
        if let Some(server) = self.server.as_ref().filter(|_| reply.status == 200) {
            let container = self.clone();
            let processes =
                move || container.control().and_then(|control| control.processes().ok()).unwrap_or_default();
            let spent = began.elapsed().saturating_sub(self.used.stalled() - stalled_before);
            server.await_readiness(&self.ended, patience.saturating_sub(spent), processes).await?;
        }
        if reply.status == 200 {
            self.initialised.notify_one();
        }
        Ok(reply)
    }

    pub(super) async fn end_start(self: &Arc<Self>) {
        if self.server.is_some() || self.control().is_some_and(Control::may_swap) {
            let container = self.clone();
            tokio::task::spawn_blocking(move || container.control().map(Control::end_start)).await.ok();
        }
    }

    pub(super) fn server(&self) -> Result<&Server, EngineError> {
        self.server.as_ref().ok_or_else(EngineError::no_service)
    }

    pub(super) async fn pause(self: Arc<Self>) -> Result<u64, EngineError> {
        self.server.iter().for_each(Server::close_idle);
        let container = self.clone();
        // The watcher passes frozen containers by.
        let note_freeze = move |_: &u64| {
            self.server.iter().for_each(Server::note_freeze);
            self.tell_of_kills();
        };
        container.with_control(move |control| control.pause().inspect(note_freeze)).await
    }

    pub(super) async fn resume(self: Arc<Self>) -> Result<(), EngineError> {
        let pause = self.server.as_ref().and_then(Server::take_pause);
        let resume = move |control: &Control| {
            pause.inspect(|pause| timeouts::shorten(&control.processes().unwrap_or_default(), *pause));
            Ok(control.resume()?)
        };
        self.clone().with_control(resume).await?;
        if self.is_unchecked.swap(false, Ordering::Relaxed) { self.check_for_earlier_runs().await } else { Ok(()) }
    }

    pub(super) async fn stop(self: &Arc<Self>, may_thaw: bool) {
        let has_program = !self.is_one_off && self.control().is_some();
        let Some(server) = self.server.as_ref().filter(|_| has_program) else { return };
        server.close_idle();
        let runs = match may_thaw {
            true => self.clone().with_control(|control| Ok(control.release()?)).await.is_ok(),
            false => self.activity() == Some(Activity::Running) && !self.used.is_stalled(),
        };
        if runs {
            self.doomed.notify_one();
            let stop = self.post("/stop", Bytes::new(), server.stop_timeout, Connecting::Once).await;
            if matches!(stop, Err(EngineError::Timeout(_))) {
                server.tell_of_hard_stop(HardStop::Late);
            }
        } else if !may_thaw && !self.ended.initialized() {
            server.tell_of_hard_stop(HardStop::Frozen);
        }
    }

    pub(super) async fn prepare(&self, spec: &ContainerSpec) -> Result<(), EngineError> {
        let env = (spec.concurrency > 1).then(|| "__OW_ALLOW_CONCURRENT=true".to_owned());
        call::prepare(&self.client, &self.ended, spec, env.as_slice()).await
    }

    /// Gives the container what depends on its action. No code of the action runs before this.
    pub(super) async fn assign(&self, engine: &Shared, spec: &ContainerSpec) {
        if let Some(control) = self.control() {
            control.enforce_allowance(spec, engine.table.watchers());
        }
        if spec.is_cell() {
            return;
        }
        let ContainerSpec { namespace, action, revision, .. } = spec;
        self.action.get_or_init(|| Served {
            namespace: namespace.clone(),
            action: action.clone(),
            revision: revision.clone(),
        });
        let Outlets { siblings, door } = std::mem::take(&mut *self.outlets.lock());
        if let Some(listener) = siblings {
            siblings::spawn(spec, Listener::Tcp(listener), self.gone.clone());
        }
        if let Some(door) = door {
            internal::follow(spec, door, self.gone.clone()).await;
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
            call(self.control.get().ok_or_else(EngineError::starting)?).map_err(|error| match error {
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

    /// Requests removal when the guard is dropped.
    pub(super) fn removal_guard(&self) -> DropGuard {
        self.removal.clone().drop_guard()
    }

    /// Requests removal and waits until it is complete.
    pub(super) async fn remove(&self, patience: Duration) -> Result<(), EngineError> {
        let mut cleanup_result = self.cleanup_result.subscribe();
        if self
            .cleanup_result
            .send_if_modified(|cleanup_result| cleanup_result.take_if(|outcome| outcome.is_err()).is_some())
        {
            self.retry_removal.notify_one();
        }
        self.removal.cancel();
        match timeout(patience, cleanup_result.wait_for(Option::is_some)).await {
            Ok(Ok(outcome)) => outcome.clone().unwrap_or(Ok(())).map_err(EngineError::Indeterminate),
            Ok(Err(_)) => Ok(()),
            Err(_) => Err(EngineError::Indeterminate(format!(
                "container {} has not ended within {patience:?}; ask again",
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
        self.over_limit.set(reason).ok();
    }
}

/// 0 for an id that no node has given.
fn epoch_of(id: &str) -> u64 {
    id.parse::<ContainerId>().map_or(0, |id| id.epoch.0)
}
