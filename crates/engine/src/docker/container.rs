//! One container: its start, its calls, pause and resume, its end.
//!
//! ```text
//! image ─ folder or network ─ create ─ attach ─ start ─ accepts ─ serves ─ remove
//!     └────────────── any failure: what was made is removed ───────────────┘
//! ```
//!
//! `start_container` runs in its own task, so the caller of a start may be cancelled. The monitor reports changes that
//! the agent did not request through [`Container::died`] and [`reconcile_pause`].

mod adopted;
mod cell;
mod exec;
mod files;

mod growth;
mod lines;
mod local_data;
mod outbound;
mod pausing;
pub(super) mod record;
mod service;
mod stack;
mod start;
mod terms;
pub(super) mod volume;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::node::PageOut;
use embermesh_host::write_batching::Cohort;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, SetOnce};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use self::stack::Stack;
use self::terms::Terms;
use super::api::Failure;
use super::engine::Shared;
use super::first_process::FirstProcess;
use super::freezer::Freezer;
use super::meter::Meter;
use super::stacks::Cgroup;
use super::{labels, spec};
use crate::allowance::Allowance;
use crate::cgroup::Version;
use crate::cpu_weight::CpuWeight;
use crate::folder::Folder;
use crate::http::{Address, Answer, Client, Connecting};
use crate::last_lines::{AFTER_EXIT, AFTER_FAILED_START, LastLines};
use crate::memory::OOM_EXIT_WINDOW;
use crate::memory::{Account, Held};
use crate::page_out::page_out;
use crate::service::KeeperLease;
use crate::service::server::Server;
use crate::start_pages;
use crate::{ContainerSpec, EngineError, Paged, Reply, call};

use pausing::Pausing;

pub(super) use pausing::reconcile_pause;
pub(super) use stack::Estates;
pub(super) use start::start_container;

/// How long a cancelled start may take to finish: its longest engine call plus a margin.
const CANCELLED_START_TIMEOUT: Duration = Duration::from_secs(70);

/// Exit code of a process killed by SIGKILL.
const KILLED: i64 = 137;

pub(super) struct Container {
    pub(super) id: Arc<str>,
    /// The id under which it was created, before an adoption or a stack's update. The labels and the folder use this id.
    pub(super) label: Arc<str>,
    pub(super) account: Account,
    pub(super) allowance: Allowance,
    allowance_lack: OnceLock<String>,
    /// Set once the container has started, if its cgroup is readable.
    meter: OnceLock<Meter>,
    /// An image that serves TCP.
    custom_image: bool,
    /// A function that has a network, and follows its rule.
    has_firewall: bool,
    /// Only a service has one.
    pub(super) server: Option<Server>,
    /// Then its container on the engine is only the anchor.
    stack: Option<Arc<Stack>>,
    /// Its command is its first process, so Docker starts it only for that.
    is_one_off: bool,
    lease: Option<Arc<KeeperLease>>,
    terms: Terms,
    warden_id: OnceLock<String>,
    /// Known beforehand, since Docker takes no calls while it shuts down.
    first_process: OnceLock<FirstProcess>,
    concurrency: usize,
    max_answer_bytes: usize,
    pub(super) folder: Folder,
    is_cell: AtomicBool,
    /// The id of the image that it runs.
    image: OnceLock<String>,
    /// Held while the container starts.
    starting: AsyncMutex<()>,
    docker_id: OnceLock<String>,
    client: OnceLock<Client>,
    serving: AtomicBool,
    /// The container was adopted while paused, so `/adopt` has not been sent yet.
    adoption_pending: AtomicBool,
    pausing: Arc<AsyncMutex<Pausing>>,
    /// Looked up after a pause, or at the start of a stack.
    freezer: OnceLock<Freezer>,
    /// A copy of `pausing.wanted`, for readers that must not wait for the lock.
    wants_pause: AtomicBool,
    corrections: Mutex<VecDeque<Instant>>,
    /// The time of the last OOM kill that the engine reported for this container.
    out_of_memory: Mutex<Option<Instant>>,
    pub(super) removal: CancellationToken,
    /// Cancelled when it has ended, or is left to the next incarnation.
    gone: CancellationToken,
    /// The exit reason.
    pub(super) ended: SetOnce<String>,
    last_lines: Arc<LastLines>,
}

impl Container {
    pub(super) fn new(spec: &ContainerSpec, folder: Folder, engine: &Shared) -> Self {
        Self {
            id: spec.id.clone(),
            label: spec.id.clone(),
            account: Account::new(spec),
            allowance: Allowance::default(),
            allowance_lack: OnceLock::new(),
            meter: OnceLock::new(),
            custom_image: spec.runtime.is_image(),
            has_firewall: labels::outbound(spec).is_some(),
            server: Server::of(spec),
            stack: Stack::of(spec, || Cgroup::new(engine, &spec.id)).map(Arc::new),
            is_one_off: spec.one_off().is_some(),
            lease: spec.lease().cloned(),
            terms: Terms::of(spec, &engine.config),
            warden_id: OnceLock::new(),
            first_process: OnceLock::new(),
            concurrency: spec.concurrency as usize,
            max_answer_bytes: call::max_answer_bytes(spec),
            folder,
            is_cell: spec.is_cell().into(),
            image: OnceLock::new(),
            starting: AsyncMutex::default(),
            docker_id: OnceLock::new(),
            client: OnceLock::new(),
            serving: AtomicBool::new(false),
            adoption_pending: AtomicBool::new(false),
            pausing: Arc::new(AsyncMutex::new(Pausing::new(false))),
            freezer: OnceLock::new(),
            wants_pause: AtomicBool::new(false),
            corrections: Mutex::default(),
            out_of_memory: Mutex::default(),
            removal: CancellationToken::new(),
            gone: CancellationToken::new(),
            ended: SetOnce::new(),
            last_lines: LastLines::new(spec),
        }
    }

    /// Docker's id for the container, once it is created.
    pub(super) fn docker_id(&self) -> Option<&str> {
        self.docker_id.get().map(String::as_str)
    }

    fn has_folder(&self) -> bool {
        !self.custom_image || self.server.is_some() || self.has_firewall
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended.initialized()
    }

    pub(super) async fn post(
        &self,
        path: &'static str,
        body: Bytes,
        deadline: Duration,
        connecting: Connecting,
    ) -> Result<Reply, EngineError> {
        let client = self.client.get().ok_or_else(EngineError::starting)?;
        if path == "/run" {
            self.last_lines.run_begins();
        }
        // Unlike those of the process engine, these containers preempt the agent when it wakes them.
        static CALLS: Cohort = Cohort::new();
        let member = CALLS.join();
        member.let_others_catch_up().await;
        let answer = call::post(client, &self.ended, path, body, deadline, connecting).await?;
        Ok(self.with_network_advice(self.follow_redirect(client, answer)))
    }

    /// Follows a redirect to another socket only inside the container's folder, because action code is untrusted.
    fn follow_redirect(&self, client: &Client, answer: Answer) -> Reply {
        if let Some(socket) = answer.socket.filter(|_| !self.custom_image) {
            match spec::socket_on_host(&self.folder, &socket) {
                Some(path) => client.redirect(Address::Unix(path)),
                None => {
                    tracing::warn!(container = %self.id, socket = %socket.display(), "not a socket in the container's folder: ignored");
                }
            }
        }
        // The output of concurrent runs can't be attributed, so don't wait for log lines.
        let log_lines = if self.custom_image && self.concurrency > 1 { Some(0) } else { answer.reply.log_lines };
        Reply { log_lines, ..answer.reply }
    }

    fn ready_id(&self) -> Result<&str, EngineError> {
        if let Some(reason) = self.ended.get() {
            return Err(EngineError::Died(reason.clone()));
        }
        let ready = self.serving.load(Ordering::Acquire);
        self.docker_id().filter(|_| ready).ok_or_else(EngineError::starting)
    }

    /// Docker's ids of the containers that run its programs, each with its name if it is a member.
    fn programs(&self) -> Result<Vec<(Option<&str>, &str)>, EngineError> {
        let id = self.ready_id()?;
        Ok(match &self.stack {
            Some(stack) => stack.members().map(|(name, member)| (Some(name), &*member.docker_id)).collect(),
            None => vec![(None, id)],
        })
    }

    pub(super) fn processes(&self) -> Vec<i32> {
        self.meter.get().map(Meter::processes).unwrap_or_default()
    }

    pub(super) fn processor_time(&self) -> Duration {
        self.meter.get().map_or(Duration::ZERO, Meter::processor_time)
    }

    /// Without a meter, the container is charged its limit.
    async fn find_meter(&self, engine: &Shared, id: &str) {
        let Ok(inspected) = engine.api.inspect(id).await else { return };
        if let Some(first) = FirstProcess::of(&inspected).filter(|_| self.server.is_some()) {
            self.first_process.get_or_init(|| first);
        }
        self.image.get_or_init(|| inspected.image.unwrap_or_default());
        if let Some(mut meter) = inspected.state.and_then(|state| Meter::of(&state, id)) {
            if let Some(warden) = self.warden_id.get()
                && let Ok(inspected) = engine.api.inspect(warden).await
            {
                meter.add_warden(&inspected.state.unwrap_or_default(), warden);
            }
            self.meter.get_or_init(|| meter);
        }
    }

    fn held(&self) -> Option<Held> {
        self.meter.get()?.held(&self.stack.as_ref().map(|stack| stack.shims()).unwrap_or_default())
    }

    pub(super) async fn end_start(&self) {
        self.allowance.end_start();
        if let Some(pids) = self.meter.get().filter(|meter| meter.parent.is_some()).map(Meter::processes) {
            tokio::task::spawn_blocking(move || start_pages::clear_marks(&pids)).await.ok();
        }
    }

    pub(super) fn page_out(&self, what: PageOut) -> Paged {
        let Some(meter) = self.meter.get() else { return Paged::Wholly };
        let paged = page_out(what, &meter.memory, || meter.processes(), &self.folder.compressed_pages());
        if paged == Paged::Wholly {
            self.sample_memory();
        }
        paged
    }

    pub(super) fn protect(&self, is_protected: bool) {
        if let Some(meter) = self.meter.get() {
            meter.memory.protect(is_protected).ok();
        }
    }

    /// `None` for a function, and if the agent can't see the cgroup.
    pub(super) fn weight_of_service(&self) -> Option<CpuWeight> {
        let meter = self.meter.get().filter(|_| self.server.is_some())?;
        let most_mb = if self.stack.is_some() { stack::MOST_WEIGHT_MB } else { u64::MAX };
        let memory_mb = self.account.limit_mb.min(most_mb);
        Some(CpuWeight { folder: meter.cpu.clone()?, version: meter.memory.version, memory_mb })
    }

    pub(super) fn sample_memory(&self) {
        if let Some(held) = self.held() {
            self.account.note(held);
        }
    }

    /// Takes a sample, and holds the container to its limit where the kernel leaves the swap out of that.
    pub(super) fn check_memory(self: &Arc<Self>, engine: &Arc<Shared>) {
        let Some(held) = self.held() else { return };
        self.account.note(held);
        let is_over = |held: Held| held.swapped > 0 && held.used_mb() > self.account.limit_mb;
        // Pages that go to the swap during a sample count twice.
        if engine.flavour.cgroup_version == Version::V1 || !is_over(held) || !self.held().is_some_and(is_over) {
            return;
        }
        if self.server.is_none() {
            self.clone().end_now(engine.clone(), self.account.out_of_memory(held.used_mb()));
        } else if self.account.kill_largest(&self.processes()) {
            self.ran_out_of_memory(Duration::ZERO);
        }
    }

    pub(super) fn ran_out_of_memory(&self, ago: Duration) {
        let at = Instant::now().checked_sub(ago);
        let mut last = self.out_of_memory.lock();
        *last = (*last).max(at);
        self.server.iter().for_each(Server::tell_of_kill);
    }

    /// Whether the container exited because it ran out of memory. After an OOM kill of one process, the runtime may
    /// exit shortly afterwards, or survive and exit later for another reason.
    async fn ended_out_of_memory(&self, engine: &Shared, code: Option<i64>) -> bool {
        let killed_at = *self.out_of_memory.lock();
        if killed_at.is_some_and(|killed_at| killed_at.elapsed() < OOM_EXIT_WINDOW) {
            return true;
        }
        // The event may have been missed.
        let Some(id) = self.docker_id().filter(|_| code == Some(KILLED)) else { return false };
        let state = engine.api.inspect(id).await.ok().and_then(|inspected| inspected.state);
        state.is_some_and(|state| state.oom_killed == Some(true))
    }

    /// Like [`Container::died`], for a container that exited by itself. `code` is the exit code, if known.
    pub(super) fn exited(self: &Arc<Self>, engine: &Arc<Shared>, code: Option<i64>) {
        // Its warden would hold up a stop of Docker.
        self.server.iter().for_each(Server::close);
        self.report_end(engine, describe_exit(code), code);
    }

    /// Reports, at most once, that the container ended without a request from this agent.
    pub(super) fn died(self: &Arc<Self>, engine: &Arc<Shared>, how: &str) {
        self.report_end(engine, how.to_owned(), None);
    }

    /// Like [`Container::died`], for one that still runs, so that no last lines are awaited.
    pub(super) fn end_now(self: Arc<Self>, engine: Arc<Shared>, reason: String) {
        tokio::spawn(async move { self.report(&engine, reason).await });
    }

    fn report_end(self: &Arc<Self>, engine: &Arc<Shared>, how: String, code: Option<i64>) {
        // The caller of a one-off command hears of its end, and then has the container removed.
        if self.removal.is_cancelled() || self.has_ended() || self.is_one_off {
            return;
        }
        let (engine, container) = (engine.clone(), self.clone());
        tokio::spawn(async move {
            let patience = if container.serving.load(Ordering::Acquire) { AFTER_EXIT } else { AFTER_FAILED_START };
            container.last_lines.wait_for_readers(patience).await;
            let how = match container.ended_out_of_memory(&engine, code).await {
                true => format!("{} ({how})", container.account.out_of_memory(container.account.limit_mb)),
                false => how,
            };
            let reason = format!("{how}{}", container.last_lines.error_suffix());
            container.report(&engine, reason).await;
        });
    }

    async fn report(&self, engine: &Shared, reason: String) {
        if !self.end(&reason) || !self.serving.load(Ordering::Acquire) {
            // A failed start reports its own error.
            return;
        }
        if let Some(server) = &self.server {
            self.removal.run_until_cancelled(server.until_ready()).await;
        }
        tokio::select! {
            biased;
            () = self.removal.cancelled() => {}
            () = engine.table.report_exit(&self.id, reason) => {}
        }
    }

    /// Reports exits from now on. Returns the reason of an earlier exit, which produced no event.
    fn begin_serving(&self) -> Option<&String> {
        self.serving.store(true, Ordering::Release);
        // With the fence in `end`, a simultaneous exit is seen here or finds `serving` set.
        fence(Ordering::SeqCst);
        self.ended.get()
    }

    /// Records the exit reason. Returns false if a reason was already recorded.
    fn end(&self, reason: &str) -> bool {
        let first = self.ended.set(reason.to_owned()).is_ok();
        fence(Ordering::SeqCst);
        self.gone.cancel();
        // Close the connections first. Another container that reuses the address could be mistaken for this one.
        if let Some(client) = self.client.get() {
            client.close();
        }
        first
    }

    /// Kills the container and waits until it is completely removed, but for the members that a stack leaves to its heir.
    pub(super) async fn remove(self: &Arc<Self>, engine: &Arc<Shared>) -> Result<(), EngineError> {
        self.removal.cancel();
        let given_up = timeout(CANCELLED_START_TIMEOUT, self.starting.lock()).await;
        let _none_starts = given_up.map_err(|_| EngineError::Indeterminate("the container's start is stuck".into()))?;
        if Box::pin(self.bequeath(engine)).await { Ok(()) } else { self.delete(engine).await }
    }

    /// Tells a later agent which revision it runs, since labels can't change. No container outlives its host, so this needs no sync.
    async fn store_binding(&self, spec: &ContainerSpec) -> Result<(), EngineError> {
        let binding = serde_json::json!([format!("{}/{}", spec.namespace, spec.action), spec.revision]);
        let stored = tokio::fs::write(self.folder.binding(), binding.to_string()).await;
        stored.map_err(|error| EngineError::Refused(format!("its binding can't be stored: {error}")))
    }

    async fn delete(&self, engine: &Shared) -> Result<(), EngineError> {
        self.end("it was removed");
        let _permit = engine.removals.acquire().await;
        match (&self.stack, self.docker_id()) {
            (Some(stack), id) => {
                stack.cgroup.remove(&engine.api).await?;
                if let Some((holder, id)) = engine.holder.get().zip(id).filter(|_| self.lease.is_some()) {
                    holder.share_lease(id, None).ok();
                }
            }
            (None, Some(id)) => engine.api.remove(id).await?,
            // The create call may have succeeded without a response.
            (None, None) => {
                for (docker_id, id) in engine.own_containers().await? {
                    if *id == *self.id {
                        engine.api.remove(&docker_id).await?;
                    }
                }
            }
        }
        if let Some(warden) = self.warden_id.get() {
            self.server.iter().for_each(Server::close);
            engine.api.remove(warden).await?;
        }
        if self.has_folder() {
            self.folder.remove().await.map_err(EngineError::Indeterminate)?;
        } else {
            tokio::fs::remove_file(self.folder.compressed_pages()).await.ok();
        }
        engine.table.remove(&self.id);
        Ok(())
    }
}

fn failed(failure: Failure) -> EngineError {
    match failure {
        Failure::Missing(text) => EngineError::Died(text),
        other => other.into(),
    }
}

/// Describes an exit code.
pub(super) fn describe_exit(code: Option<i64>) -> String {
    match code {
        // As in shells, a signal is reported as 128 plus its number.
        Some(KILLED) => "killed by SIGKILL".to_owned(),
        Some(143) => "killed by SIGTERM".to_owned(),
        Some(code) => format!("exit status {code}"),
        None => "unknown status".to_owned(),
    }
}
