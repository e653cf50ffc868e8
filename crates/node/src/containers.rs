//! Local containers: executes the core's lifecycle commands through the engine, and runs activations.

mod adoption;
pub(crate) mod logbook;
pub(crate) mod outcome;
pub(crate) mod runtime_request;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::history::Fact;
use embermesh_core::input::{RunEnd, StartFailure};
use embermesh_core::{ActionId, ContainerId, Input, NodeId, Revision, RunId};
use embermesh_engine::{CallbackApi, ContainerSpec, Engine, EngineError, EngineEvent, MemoryUse, Reply};
use embermesh_host::blocking::{Blocking, aside_if_large};
use embermesh_proto::v1::ContainerStart;
use embermesh_store::ActivationStatus;
use embermesh_types::action::{ActionEntry, Collection, Kind};
use embermesh_types::name;
use foldhash::fast::FixedState;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::actions::Actions;
use crate::actions::parameters::with_defaults;
use crate::containers::logbook::{ContainerLog, LogBook, Unmarked};
use crate::containers::outcome::{Outcome, ResultLimit, init_error, with_memory_advice};
use crate::containers::runtime_request::{init_body, run_body};
use crate::context::Context;
use crate::security::api_keys::{ActionKey, Authenticator};

/// The minimum timeout for `/init`, even if the action's timeout is shorter.
const INIT_AT_LEAST: Duration = Duration::from_secs(10);
/// The timeout for fetching code from peers. The starting container holds its memory and its start permit meanwhile.
const FETCH_CODE: Duration = Duration::from_secs(20);
/// Actions whose last failure to start is remembered.
const MOST_START_ERRORS: usize = 1000;
/// How long the lines that a container printed may arrive after its `/init` failed, and how many bytes of them are kept.
const START_LOGS_DELAY: Duration = Duration::from_millis(100);
const MOST_START_LOG_BYTES: usize = 64 << 10;
const ABORTED: &str = "The activation was cancelled while it ran.";
const SHUTTING_DOWN: &str =
    "The action's runtime answered 503: it is shutting down, and so was each that was tried after it.";

/// What this node keeps about one of its containers.
#[derive(Debug)]
pub(crate) struct LocalContainer {
    id: Arc<str>,
    entry: Arc<ActionEntry>,
    pub(crate) log: Arc<ContainerLog>,
    pub(crate) memory_use: Arc<MemoryUse>,
    /// The runs that users have cancelled. The container takes no further run after such a one.
    pub(crate) aborted: watch::Sender<Vec<RunId>>,
    /// When its start began, when its initialisation began, and when that ended.
    start: OnceLock<[Instant; 3]>,
}

impl LocalContainer {
    /// Other runtimes than ours keep a run's values in their environment, so they get an empty one too.
    fn traceparent<'t>(&self, of_call: &'t str) -> Option<&'t str> {
        (!of_call.is_empty() || matches!(self.entry.kind, Kind::Blackbox | Kind::Native)).then_some(of_call)
    }

    pub(crate) fn init_ms(&self) -> Option<u64> {
        self.start.get().map(|[_, began, ended]| (*ended - *began).as_millis() as u64)
    }
}

/// A run that the core has bound to a local container.
pub(crate) struct Job<'a> {
    pub(crate) container: u64,
    pub(crate) run: RunId,
    /// The id in hex digits.
    pub(crate) activation: &'a str,
    pub(crate) params: &'a Bytes,
    pub(crate) transaction_id: &'a str,
    /// May be empty.
    pub(crate) traceparent: &'a str,
    pub(crate) result_limit: ResultLimit,
    /// When the run began, by both clocks.
    pub(crate) began: Instant,
    pub(crate) started_ms: u64,
}

type ByNumber = HashMap<u64, Arc<LocalContainer>, FixedState>;

/// Why the last container of an action did not start.
#[derive(Debug, Clone)]
struct StartError {
    message: String,
    logs: Vec<String>,
}

#[derive(Debug, Clone, Copy)]
enum EngineCall {
    Pause,
    Resume,
    Remove,
}

/// This node's containers, with the engine that runs them and their log lines.
pub(crate) struct Containers {
    engine: Arc<dyn Engine>,
    logbook: Arc<LogBook>,
    /// Invocations only read this table, so they don't block each other.
    containers: RwLock<ByNumber>,
    start_errors: Mutex<HashMap<(String, String), StartError>>,
    actions: Arc<Actions>,
    /// Makes the API keys of runs, in a secured mesh.
    authenticator: Option<Arc<Authenticator>>,
    /// Weak, because the node that serves it owns this part.
    api: Weak<dyn CallbackApi>,
    context: Arc<Context>,
}

impl Containers {
    pub(crate) fn new(
        engine: Arc<dyn Engine>,
        actions: Arc<Actions>,
        authenticator: Option<Arc<Authenticator>>,
        api: Weak<dyn CallbackApi>,
        context: Arc<Context>,
    ) -> Self {
        let logbook = Arc::new(LogBook::new(context.limits().timeout_max));
        Self {
            engine,
            logbook,
            containers: RwLock::default(),
            start_errors: Mutex::default(),
            actions,
            authenticator,
            api,
            context,
        }
    }

    pub(crate) fn engine(&self) -> &dyn Engine {
        self.engine.as_ref()
    }

    pub(crate) fn logbook(&self) -> &Arc<LogBook> {
        &self.logbook
    }

    /// Looks up a local container. Returns `None` if it was removed.
    pub(crate) fn get(&self, container: u64) -> Option<Arc<LocalContainer>> {
        self.read().get(&container).cloned()
    }

    /// The outcome of an activation whose action's containers do not start, neither here nor at the peers that were `asked`.
    pub(crate) fn start_failure(&self, action: &ActionEntry, status: ActivationStatus, asked: &[NodeId]) -> Outcome {
        let (own, peers) = (self.context.id(), asked.iter().map(NodeId::as_str).collect::<Vec<_>>().join(", "));
        let also = if asked.is_empty() { peers } else { format!("; also tried on {peers}: see the log there") };
        match self.errors().get(&(action.namespace.clone(), action.name.clone())) {
            Some(error) => Outcome {
                start_logs: error.logs.clone(),
                ..Outcome::failed(status, &format!("{} (on node {own}{also})", error.message))
            },
            None => Outcome::failed(
                status,
                &format!("The action's container started neither on node {own} nor on a peer{also}"),
            ),
        }
    }

    fn note_start_error(&self, namespace: &str, name: &str, message: String, logs: Vec<String>) {
        let mut errors = self.errors();
        if errors.len() >= MOST_START_ERRORS {
            errors.clear();
        }
        errors.insert((namespace.to_owned(), name.to_owned()), StartError { message, logs });
    }

    /// The last lines that a container printed while it loaded.
    async fn start_logs(&self, container: u64) -> Vec<String> {
        let Some(local) = self.get(container) else { return Vec::new() };
        tokio::time::sleep(START_LOGS_DELAY).await;
        let mut lines = local.log.take_own();
        let mut bytes = 0;
        let last_cut = lines.iter().rposition(|line| {
            bytes += line.len();
            bytes > MOST_START_LOG_BYTES
        });
        lines.split_off(last_cut.map_or(0, |at| at + 1))
    }

    /// Returns `None` if the call failed. Otherwise a pause returns the container's charge in MB.
    async fn engine_call(&self, container: u64, call: EngineCall) -> Option<u64> {
        // The container failed before the engine was asked to start it.
        let Some(id) = self.read().get(&container).map(|o| o.id.clone()) else { return Some(0) };
        let ended = match call {
            EngineCall::Pause => self.engine.pause(&id).await,
            EngineCall::Resume => self.engine.resume(&id).await.map(|()| 0),
            EngineCall::Remove => self.engine.remove(&id).await.map(|()| 0),
        };
        match ended {
            Ok(charge_mb) => Some(charge_mb),
            Err(EngineError::Unknown(_)) => Some(0),
            Err(error) => {
                tracing::warn!(container = %id, ?call, %error, "an engine call failed");
                None
            }
        }
    }

    async fn why_not_started(&self, entry: &ActionEntry, error: &EngineError, blocking: Blocking) -> StartFailure {
        match error {
            EngineError::Busy(_) => return StartFailure::Busy,
            EngineError::Away(_) | EngineError::Indeterminate(_) => return StartFailure::Away,
            _ => {}
        }
        let (engine, runtime, concurrency) = (self.engine.clone(), entry.kind.into(), entry.limits.concurrency);
        // Probing for an interpreter may block for as long as the interpreter takes to start.
        let supported = move || engine.supports(runtime, concurrency).is_ok();
        match blocking.run(supported).await {
            Ok(false) => StartFailure::Unfit,
            _ => StartFailure::Engine,
        }
    }

    fn read(&self) -> RwLockReadGuard<'_, ByNumber> {
        self.containers.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, ByNumber> {
        self.containers.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn errors(&self) -> MutexGuard<'_, HashMap<(String, String), StartError>> {
        self.start_errors.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn spawn_start(self: &Arc<Self>, container: u64, action: ActionId, revision: Revision) {
        let containers = self.clone();
        tokio::spawn(async move {
            let input = match containers.start_container(container, &action, &revision).await {
                Ok(()) => Input::ContainerReady { container },
                Err((failure, error)) => {
                    tracing::warn!(container, action = %action, %error, "a container did not start");
                    let logs = match failure {
                        StartFailure::Init => containers.start_logs(container).await,
                        _ => Vec::new(),
                    };
                    containers.note_start_error(action.namespace(), action.name(), error, logs);
                    Input::ContainerFailed { container, failure }
                }
            };
            containers.context.step(input);
        });
    }

    async fn start_container(
        &self,
        container: u64,
        action: &ActionId,
        revision: &Revision,
    ) -> Result<(), (StartFailure, String)> {
        let newest = self.actions.registry().get_any(action.namespace(), action.name());
        let is_this = |e: &ActionEntry| !e.deleted && Revision::from(&e.revision) == *revision;
        let Some(entry) = newest.clone().filter(|entry| is_this(entry)) else {
            // The action changed just after the call read it. Update the core, so that queued calls use the newest
            // revision.
            if let Some(newest) = &newest {
                self.actions.report_revision(newest);
            }
            return Err((StartFailure::Engine, format!("revision {revision} is no longer the newest")));
        };
        let (asked, spec) = (Instant::now(), self.register_container(container, &entry));
        let id = spec.id.clone();
        let code = match &entry.code_hash {
            None => None,
            Some(hash) => {
                Some(timeout(FETCH_CODE, self.actions.code_by_hash(hash)).await.ok().flatten().ok_or_else(|| {
                    (StartFailure::Away, format!("the code {hash} is neither here nor at any live peer"))
                })?)
            }
        };
        if let Err(error) = self.engine().start(spec).await {
            return Err((
                self.why_not_started(&entry, &error, self.context.lifecycle().blocking()).await,
                error.to_string(),
            ));
        }
        if !self.read().contains_key(&container) {
            // A forced drain dropped the container during its start. No other task would remove it.
            self.engine().remove(&id).await.ok();
            return Err((StartFailure::Engine, "the container was given up while it started".to_owned()));
        }
        self.context.step(Input::ContainerCreated { container });
        let began = Instant::now();
        let longest = Duration::from_millis(entry.limits.timeout).max(INIT_AT_LEAST);
        let deadline_ms = self.context.wall_ms() + u64::try_from(longest.as_millis()).unwrap_or(u64::MAX / 2);
        let key = ActionKey::of(&entry, self.authenticator.as_ref());
        let body =
            self.prepare_init(entry.clone(), code, key.as_ref().map(|key| key.text.clone()), deadline_ms).await?;
        let reply = self.engine().init(&id, body, longest).await.map_err(|e| match e {
            EngineError::Timeout(limit) => {
                (StartFailure::Init, format!("Initialization did not answer within {} ms", limit.as_millis()))
            }
            other => (
                StartFailure::Init,
                with_memory_advice(format!("Initialization has failed: {other}"), entry.limits.memory),
            ),
        })?;
        if is_shutting_down(entry.kind, &reply) {
            return Err((StartFailure::Engine, SHUTTING_DOWN.to_owned()));
        }
        if reply.status != 200 {
            return Err((StartFailure::Init, init_error(&reply, entry.limits.memory)));
        }
        if let Some(local) = self.get(container) {
            local.start.get_or_init(|| [asked, began, Instant::now()]);
        }
        Ok(())
    }

    /// Makes the body of `/init` on a blocking thread: encoding large code would hold up other calls.
    async fn prepare_init(
        &self,
        action: Arc<ActionEntry>,
        code: Option<Bytes>,
        api_key: Option<String>,
        deadline_ms: u64,
    ) -> Result<Bytes, (StartFailure, String)> {
        let package = match name::split(&action.name).0 {
            Some(package) => self.actions.find_entry(Collection::Packages, &action.namespace, package).await.ok(),
            None => None,
        };
        let encode = move || init_body(&action, package.as_deref(), code.as_deref(), api_key.as_deref(), deadline_ms);
        self.context
            .lifecycle()
            .blocking()
            .run(encode)
            .await
            .map_err(|_| (StartFailure::Engine, "this node is going down".to_owned()))
    }

    /// Adds a local container to the table and returns its specification for the engine.
    pub(crate) fn register_container(&self, container: u64, entry: &Arc<ActionEntry>) -> ContainerSpec {
        let id: Arc<str> = self.context.identity().container_id(container).to_string().into();
        let limit_bytes = usize::try_from(entry.limits.logs << 20).unwrap_or(usize::MAX);
        let runtime = entry.kind.into();
        let unmarked = Unmarked::of(runtime, entry.limits.concurrency);
        let log = self.logbook().container(id.clone(), unmarked, limit_bytes);
        let memory_use = Arc::<MemoryUse>::default();
        let local = LocalContainer {
            id: id.clone(),
            entry: entry.clone(),
            log: log.clone(),
            aborted: watch::Sender::default(),
            start: OnceLock::new(),
            memory_use: memory_use.clone(),
        };
        self.write().insert(container, Arc::new(local));
        ContainerSpec {
            id,
            namespace: entry.namespace.clone(),
            action: entry.name.clone(),
            revision: entry.revision.to_string(),
            runtime,
            image: entry.image.clone(),
            code_bytes: entry.code_bytes,
            memory_mb: entry.limits.memory,
            memory_use,
            concurrency: entry.limits.concurrency,
            max_result_bytes: self.context.limits().json_bytes(),
            logs: log,
            api: self.api.upgrade().filter(|_| entry.gets_api_key()),
        }
    }

    pub(crate) fn spawn_pause(self: &Arc<Self>, container: u64) {
        let containers = self.clone();
        tokio::spawn(async move {
            let charge_mb = containers.engine_call(container, EngineCall::Pause).await;
            containers.context.step(Input::PauseEnded { container, charge_mb });
        });
    }

    pub(crate) fn spawn_resume(self: &Arc<Self>, container: u64) {
        let containers = self.clone();
        tokio::spawn(async move {
            let ok = containers.engine_call(container, EngineCall::Resume).await.is_some();
            containers.context.step(Input::ResumeEnded { container, ok });
        });
    }

    /// Removes a container. Failures are retried with exponential backoff, since giving up would leave an orphan.
    pub(crate) fn spawn_remove(self: &Arc<Self>, container: u64) {
        let containers = self.clone();
        tokio::spawn(async move {
            let mut pause = Duration::from_millis(100);
            while containers.engine_call(container, EngineCall::Remove).await.is_none() {
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(Duration::from_secs(10));
            }
            // Dropping the entry may be slow, so do it outside the lock.
            let gone = containers.write().remove(&container);
            drop(gone);
            containers.context.step(Input::RemoveEnded { container });
        });
    }

    /// Runs an activation in a local container. Returns no outcome if the run certainly never started.
    pub(crate) async fn run_in(&self, local: Option<&LocalContainer>, job: &Job<'_>) -> (Option<Outcome>, RunEnd) {
        let Some(local) = local else { return (None, RunEnd::NeverStarted) };
        local.log.run_begins(job.activation);
        let timeout_ms = local.entry.limits.timeout;
        // The key is valid until this guard is dropped.
        let key = ActionKey::of(&local.entry, self.authenticator.as_ref());
        let body = aside_if_large(job.params.len(), || {
            run_body(
                &local.entry,
                with_defaults(&local.entry.parameters, job.params).as_ref().unwrap_or(job.params),
                job.activation,
                job.transaction_id,
                local.traceparent(job.traceparent),
                key.as_ref().map(|key| &*key.text),
                job.started_ms.saturating_add(timeout_ms),
            )
        });
        self.context.record_history(Fact::Entered { container: job.container, run: job.run });
        let mut aborted = local.aborted.subscribe();
        let answer = tokio::select! {
            biased;
            _ = aborted.wait_for(|runs| runs.contains(&job.run)) => {
                let outcome = Outcome::failed(ActivationStatus::ApplicationError, ABORTED);
                return (Some(Outcome { took: job.began.elapsed(), ..outcome }), RunEnd::TimedOut);
            }
            answer = self.engine().run(&local.id, body, Duration::from_millis(timeout_ms)) => answer,
        };
        let (took, limit) = (job.began.elapsed(), job.result_limit);
        let (mut outcome, end) = match answer {
            Ok(reply) if is_shutting_down(local.entry.kind, &reply) => {
                self.note_start_error(&local.entry.namespace, &local.entry.name, SHUTTING_DOWN.to_owned(), Vec::new());
                (None, RunEnd::NeverStarted)
            }
            Ok(reply) => {
                let outcome = aside_if_large(reply.body.len(), || {
                    Outcome::of_reply(reply, local.entry.limits.memory, limit, took)
                });
                let outcome = Outcome { memory_used_mb: local.memory_use.mb(), ..outcome };
                let end = end_of_answered(local.entry.kind, outcome.status);
                (Some(outcome), end)
            }
            Err(EngineError::Refused(_) | EngineError::Busy(_) | EngineError::Away(_) | EngineError::Unknown(_)) => {
                (None, RunEnd::NeverStarted)
            }
            Err(error) => {
                let end = match error {
                    EngineError::Timeout(_) => RunEnd::TimedOut,
                    EngineError::TooLarge { .. } => RunEnd::Answered,
                    _ => RunEnd::Lost,
                };
                (Some(Outcome::of_error(&error, &local.entry.limits, limit, took)), end)
            }
        };
        if !job.traceparent.is_empty()
            && let (Some(outcome), Some(moments)) = (&mut outcome, local.start.get())
        {
            let [start_us, init_us, warm_us] = moments.map(|at| (job.began - at).as_micros() as u64);
            outcome.start = Some(Box::new(ContainerStart { start_us, init_us, warm_us }));
        }
        if matches!(end, RunEnd::NeverStarted) {
            local.log.run_never_began(job.activation);
        }
        // A run that timed out or was lost may still be executing.
        if !matches!(end, RunEnd::TimedOut | RunEnd::Lost) {
            self.context.record_history(Fact::Left { container: job.container, run: job.run });
        }
        (outcome, end)
    }

    /// Reports containers that exit unexpectedly to the core.
    pub(crate) async fn watch_engine(self: Arc<Self>) {
        let Some(mut events) = self.engine().events() else { return };
        while let Some(EngineEvent::Died { id, reason }) = events.recv().await {
            tracing::warn!(container = %id, %reason, "a container ended by itself");
            if let Ok(id) = id.parse::<ContainerId>() {
                self.context.step(Input::ContainerDied { container: id.number });
            }
        }
    }
}

/// By OpenWhisk's contract, a runtime that responds with 503 has not started on the request.
fn is_shutting_down(kind: Kind, reply: &Reply) -> bool {
    kind == Kind::Blackbox && reply.status == 503
}

/// A third-party runtime may be unusable after an action fails. OpenWhisk's Node.js runtime refuses all calls after an
/// exception, and its Go proxy does so after the action's process has exited.
fn end_of_answered(kind: Kind, status: ActivationStatus) -> RunEnd {
    match status {
        ActivationStatus::Success | ActivationStatus::ApplicationError => RunEnd::Answered,
        _ if kind == Kind::Blackbox => RunEnd::Spoiled,
        _ => RunEnd::Answered,
    }
}
