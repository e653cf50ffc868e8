//! Local containers: executes the core's lifecycle commands through the engine, and runs activations.
//!
//! `Containers` does that itself. Each other job has a type with its own state, which finds the containers in the `ContainerTable`:
//!
//! | type | job |
//! | --- | --- |
//! | `Trials` | the revisions that are not published yet |
//! | `CodeLoader` | fetches and unpacks code and images |
//! | `VolumeHooks` | the interface to the module `volumes` |
//! | `Allowances`, `Pager` | memory below a container's limit, and sleep in swap |
//! | `FileMeter`, `DatabaseSearch` | the size of a container's files, and the databases among them |
//! | `ReadinessChecks`, `HostChecks`, `ProcessorMeter` | the checks and measurements that the core needs |
//! | `KeeperLeases` | how long the containers of single services may run |
//! | `Crashes`, `StartErrors` | what has failed lately |
//! | `Adopter` | the containers that an earlier agent has left |

pub(crate) mod adoption;
mod busy;
mod cells;
mod checks;
pub(crate) mod commands;
mod crashes;
mod files;
pub(crate) mod growth;
mod guards;
mod hooks;
mod images;
pub(crate) mod keeper_leases;
mod loader;
pub(crate) mod local_data;
pub(crate) mod logbook;
mod named_hosts;
pub(crate) mod outcome;
pub(crate) mod prices;
mod processors;
pub(crate) mod running_services;
pub(crate) mod runtime_request;
mod service_events;
mod service_logs;
mod signs_of_work;
mod sleep;
mod stacks;
pub(crate) mod start;
mod start_errors;
pub(crate) mod table;
pub(crate) mod traffic;
pub(crate) mod trials;
mod unguarded;
pub(crate) mod volume_hooks;
mod wakes;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::fitness::Check;
use embermesh_core::history::Fact;
use embermesh_core::input::Wake;
use embermesh_core::input::{RunEnd, RunFailure};
use embermesh_core::output::Removal;
use embermesh_core::{ActionId, ContainerId, Input, RunId};
use embermesh_engine::network::siblings::Siblings;
use embermesh_engine::service::{KeeperLease, STOP_TIMEOUT, ServiceSpec};
use embermesh_engine::{CallbackApi, ContainerSpec, Engine, EngineError, EngineEvent, MemoryUse, Reply};
use embermesh_host::blocking::aside_if_large;
use embermesh_proto::v1::ContainerStart;
use embermesh_store::ActivationStatus;
use embermesh_types::action::Kind;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SetOnce, watch};
use tokio::time::Instant;

use self::checks::HostChecks;
use self::crashes::Crashes;
use self::files::FileMeter;
use self::growth::Allowances;
use self::keeper_leases::KeeperLeases;
use self::loader::CodeLoader;
use self::local_data::DatabaseSearch;
use self::processors::ProcessorMeter;
use self::service_events::ReadinessChecks;
use self::sleep::Pager;
use self::start_errors::StartErrors;
use self::table::ContainerTable;
use self::trials::Trials;
use self::unguarded::Unguarded;
use self::volume_hooks::{VolumeGate, VolumeHooks};
use crate::actions::Actions;
use crate::actions::parameters::{bytes_of, with_defaults};
use crate::actions::registry::entity::{Action, Program};
use crate::containers::logbook::{ContainerLog, LogBook, Unmarked};
use crate::containers::outcome::{Outcome, ResultLimit};
use crate::containers::runtime_request::run_body;
use crate::context::Context;
use crate::peers::membership::Membership;
use crate::security::api_keys::{ActionKey, Authenticator};
use crate::tenure::Tenures;

/// How long the end of a pause waits for the search for databases.
const LAST_SEARCH: Duration = Duration::from_secs(1);
/// A TCP service that ends has `stream_grace` divided by this for its last answers. Its new clients wait meanwhile.
const LAST_ANSWERS_DIVISOR: u32 = 4;
pub(crate) const ABORTED: &str = "The activation was cancelled while it ran.";
const INTERRUPTED: &str =
    "The node was stopped or drained by force while the activation ran: whether it ran to its end is not known.";
const SHUTTING_DOWN: &str =
    "The action's runtime answered 503: it is shutting down, and so was each that was tried after it.";

/// What this node keeps about one of its containers.
#[derive(Debug)]
pub(crate) struct LocalContainer {
    pub(crate) id: Arc<str>,
    pub(crate) entry: Arc<Action>,
    pub(crate) log: Arc<ContainerLog>,
    pub(crate) memory_use: Arc<MemoryUse>,
    /// The runs that users have cancelled. The container takes no further run after such a one.
    pub(crate) aborted: watch::Sender<Vec<RunId>>,
    /// Set when the node waits for its runs no longer. `aborted` tells of that too.
    interruption: OnceLock<Interruption>,
    checks: service_events::CheckState,
    /// Why a service's container ends, if the engine or a check has said more than the core knows.
    end: SetOnce<String>,
    /// A service has refused a connection, so it has probably died.
    has_refused: AtomicBool,
    /// It has no server whose readiness could be checked.
    is_one_off: AtomicBool,
    one_off: OnceLock<Weak<commands::OneOff>>,
    /// Bounds the commands that run in it without a slot.
    guests: Arc<Semaphore>,
    /// From a wake until a run has been answered.
    is_waking: AtomicBool,
    reported_swap_mb: AtomicU32,
    /// How many its service has been sent.
    pub(crate) requests: AtomicU64,
    /// When its start began, when its initialisation began, and when that ended.
    start: OnceLock<[Instant; 3]>,
    resumed_at: Mutex<Option<Instant>>,
    grants: busy::Grants,
    pub(crate) traffic: Arc<traffic::Traffic>,
    files: Mutex<Option<files::Measured>>,
    search: local_data::SearchState,
    named_hosts: named_hosts::NamedHosts,
    /// Only a service that must never run twice has one.
    lease: Option<Arc<KeeperLease>>,
    gate: OnceLock<Arc<dyn VolumeGate>>,
    is_being_removed: AtomicBool,
}

/// When a container's start ended, and its last resume. A request that arrived before has waited for that.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct UpSince {
    pub(crate) start: Option<Instant>,
    pub(crate) resume: Option<Instant>,
}

/// What becomes of a container whose runs outlast the deadline of a stop or a forced drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interruption {
    Removed,
    /// Its runs go on, as after a crash.
    HandedOver,
}

impl LocalContainer {
    pub(crate) fn is_interrupted(&self) -> bool {
        self.interruption.get().is_some()
    }

    /// The core must not hear that the runs of such a container have ended, since it would remove the container.
    pub(crate) fn is_handed_over(&self) -> bool {
        self.interruption.get() == Some(&Interruption::HandedOver)
    }

    pub(crate) fn is_one_off(&self) -> bool {
        self.is_one_off.load(Ordering::Relaxed)
    }

    pub(crate) fn is_being_removed(&self) -> bool {
        self.is_being_removed.load(Ordering::SeqCst)
    }

    /// `None` without a volume.
    pub(crate) fn gate(&self) -> Option<&Arc<dyn VolumeGate>> {
        self.gate.get()
    }

    pub(crate) fn set_gate(&self, gate: Arc<dyn VolumeGate>) {
        self.gate.get_or_init(|| gate);
    }

    fn interrupt(&self, how: Interruption) {
        self.aborted.send_modify(|_| _ = self.interruption.set(how));
    }

    /// Other runtimes than ours keep a run's values in their environment, so they get an empty one too.
    fn traceparent<'t>(&self, of_call: &'t str) -> Option<&'t str> {
        (!of_call.is_empty() || matches!(self.entry.kind, Kind::Blackbox | Kind::Native)).then_some(of_call)
    }

    /// What its limit applies to, in memory and in swap.
    fn used_mb(&self) -> Option<u32> {
        Some(self.memory_use.mb()? + self.memory_use.swap_mb())
    }

    fn take_wake(&self) -> bool {
        self.is_waking.load(Ordering::Relaxed) && self.is_waking.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn up_since(&self) -> UpSince {
        UpSince { start: self.start.get().map(|[.., ended]| *ended), resume: *self.resumed_at.lock() }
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

#[derive(Debug, Clone, Copy)]
enum EngineCall {
    Pause,
    Resume,
    Remove,
}

/// Starts, pauses, resumes and removes this node's containers, and runs activations in them.
pub(crate) struct Containers {
    pub(crate) table: Arc<ContainerTable>,
    pub(crate) trials: Arc<Trials>,
    pub(crate) volumes: Box<dyn VolumeHooks>,
    pub(crate) loader: CodeLoader,
    pub(crate) keeper_leases: KeeperLeases,
    pub(crate) allowances: Arc<Allowances>,
    pub(crate) pager: Arc<Pager>,
    pub(crate) search: Arc<DatabaseSearch>,
    pub(crate) waker: wakes::Waker,
    pub(crate) files: FileMeter,
    pub(crate) processors: ProcessorMeter,
    pub(crate) readiness: ReadinessChecks,
    pub(crate) crashes: Crashes,
    pub(crate) start_errors: StartErrors,
    host_checks: HostChecks,
    engine: Arc<dyn Engine>,
    logbook: Arc<LogBook>,
    cells: Mutex<HashMap<u64, Arc<cells::Cell>>>,
    unguarded: Unguarded,
    actions: Arc<Actions>,
    /// Makes the API keys of runs, in a secured mesh.
    authenticator: Option<Arc<Authenticator>>,
    /// Weak, because the node that serves them owns this part.
    api: Weak<dyn CallbackApi>,
    siblings: Weak<dyn Siblings>,
    context: Arc<Context>,
}

impl Containers {
    #[expect(clippy::too_many_arguments, reason = "a container's start needs all these parts")]
    pub(crate) fn new(
        engine: Arc<dyn Engine>,
        table: Arc<ContainerTable>,
        trials: Arc<Trials>,
        volumes: Box<dyn VolumeHooks>,
        actions: Arc<Actions>,
        authenticator: Option<Arc<Authenticator>>,
        api: Weak<dyn CallbackApi>,
        siblings: Weak<dyn Siblings>,
        tenures: Arc<Tenures>,
        membership: Arc<Membership>,
        context: Arc<Context>,
    ) -> Self {
        let search = Arc::new(DatabaseSearch::new(engine.clone(), table.clone(), membership.clone(), context.clone()));
        Self {
            keeper_leases: KeeperLeases::new(table.clone(), tenures, membership.clone(), context.clone()),
            waker: wakes::Waker { table: table.clone(), membership, context: context.clone() },
            loader: CodeLoader {
                engine: engine.clone(),
                table: table.clone(),
                trials: trials.clone(),
                actions: actions.clone(),
                context: context.clone(),
            },
            allowances: Arc::new(Allowances::new(engine.clone(), table.clone(), context.clone())),
            pager: Arc::new(Pager::new(engine.clone(), table.clone(), context.clone())),
            files: FileMeter {
                engine: engine.clone(),
                table: table.clone(),
                search: search.clone(),
                context: context.clone(),
            },
            processors: ProcessorMeter { engine: engine.clone(), table: table.clone(), context: context.clone() },
            readiness: ReadinessChecks { engine: engine.clone(), table: table.clone(), context: context.clone() },
            crashes: Crashes::default(),
            start_errors: StartErrors::new(context.id().clone()),
            host_checks: HostChecks::new(engine.clone(), context.clone()),
            logbook: Arc::new(LogBook::new(context.limits().longest_run())),
            cells: Mutex::default(),
            unguarded: Unguarded::default(),
            table,
            trials,
            volumes,
            search,
            engine,
            actions,
            authenticator,
            api,
            siblings,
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
        self.table.get(container)
    }

    /// Returns `None` if the call failed. Otherwise a pause returns the container's charge in MB.
    async fn engine_call(&self, container: u64, call: EngineCall) -> Option<u64> {
        if self.get(container).is_none() && !self.cells.lock().contains_key(&container) {
            // The container failed before the engine was asked to start it.
            return Some(0);
        }
        let id = self.table.id_of(container);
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

    fn key_of(&self, action: &Action) -> Option<ActionKey<'_>> {
        action
            .gets_api_key()
            .then(|| ActionKey::of(&action.namespace, &action.name, &action.revision, self.authenticator.as_ref()))
    }

    /// Adds a local container to the table and returns its specification for the engine.
    pub(crate) fn register_container(
        &self,
        container: u64,
        entry: &Arc<Action>,
        program: &Program,
        allowance_mb: u64,
    ) -> ContainerSpec {
        let id = self.table.id_of(container);
        let limit_bytes = usize::try_from(entry.limits.logs << 20).unwrap_or(usize::MAX);
        let runtime = program.runtime;
        let unmarked = Unmarked::of(runtime, entry.limits.concurrency);
        let (log, memory_use) = match self.cells.lock().get(&container) {
            Some(cell) => {
                cell.log.set_limit(limit_bytes);
                (cell.log.clone(), cell.memory_use.clone())
            }
            None => (self.logbook().container(id.clone(), unmarked, limit_bytes), self.allowances.new_memory_use()),
        };
        log.set_namespace(&entry.namespace);
        let grants = busy::Grants::default();
        let lease = self.actions.catalog().spec(entry).constraints.is_single().then(Arc::default);
        let local = LocalContainer {
            lease: lease.clone(),
            gate: OnceLock::new(),
            is_being_removed: AtomicBool::default(),
            grants: grants.clone(),
            traffic: traffic::Traffic::of(container),
            files: Mutex::default(),
            search: local_data::SearchState::default(),
            named_hosts: named_hosts::NamedHosts::default(),
            id: id.clone(),
            entry: entry.clone(),
            log: log.clone(),
            aborted: watch::Sender::default(),
            interruption: OnceLock::new(),
            checks: service_events::CheckState::default(),
            end: SetOnce::new(),
            has_refused: AtomicBool::default(),
            is_one_off: AtomicBool::default(),
            one_off: OnceLock::new(),
            guests: Arc::new(Semaphore::new(commands::MOST_GUESTS)),
            is_waking: AtomicBool::default(),
            reported_swap_mb: AtomicU32::default(),
            requests: AtomicU64::default(),
            start: OnceLock::new(),
            resumed_at: Mutex::default(),
            memory_use: memory_use.clone(),
        };
        self.table.insert(container, local);
        let logs = match program.service {
            Some(_) => self.table.service_logs().sink(ActionId::new(&entry.namespace, &entry.name), id.clone(), log),
            None => log,
        };
        let may_go_out = self.context.config().docker.lets_out(&entry.namespace);
        let mut spec = ContainerSpec {
            id,
            namespace: entry.namespace.clone(),
            action: entry.name.clone(),
            revision: self.actions.registry().revision_label(entry),
            runtime,
            image: program.image.clone(),
            upload: None,
            is_outbound: entry.is_outbound() && may_go_out,
            rule: self.network_rule(runtime),
            guards: self.guards(program.image.as_deref()),
            code_bytes: entry.code_bytes(),
            has_bundle: program.bundle.is_some(),
            memory_mb: entry.limits.memory,
            allowance_mb: self.allowances.for_start(allowance_mb),
            memory_use,
            concurrency: entry.limits.concurrency,
            max_result_bytes: self.context.limits().json_bytes(),
            logs,
            api: self.api.upgrade().filter(|_| entry.gets_api_key()),
            siblings: self.siblings.upgrade(),
            service: program.service.clone().map(|settings| ServiceSpec {
                may_use_host_network: self.may_use_host_network(&settings),
                visitor: entry.visitor_headers(),
                env: Vec::new(),
                volume: None,
                host_name: entry.host_name(),
                hurry: None,
                one_off: None,
                lease,
                stop_timeout: stop_timeout_of(entry),
                busy: self.serve_busy_socket(container, &grants),
                stack: None,
                settings,
            }),
        };
        self.guard_function_network(&mut spec);
        spec
    }

    pub(crate) fn spawn_pause(self: &Arc<Self>, container: u64) {
        // A wake that no run has reported is over.
        if let Some(local) = self.get(container) {
            local.take_wake();
            local.traffic.set_paused(true);
        }
        let containers = self.clone();
        tokio::spawn(async move {
            let charge_mb = containers.engine_call(container, EngineCall::Pause).await;
            containers.pager.report_swap(container);
            containers.volumes.note_pause(container);
            containers.attend_pause(container);
            // An eviction may follow at once, and the last search may be minutes old.
            if let Some(local) = containers.get(container).filter(|_| charge_mb.is_some()) {
                tokio::time::timeout(LAST_SEARCH, containers.search.search(container, &local)).await.ok();
            }
            containers.context.step(Input::PauseEnded { container, charge_mb });
        });
    }

    /// Tells a paused service's clients, and wakes it for bytes on the connections that don't pass through this node.
    fn attend_pause(self: &Arc<Self>, container: u64) {
        let Some(local) = self.get(container).filter(|local| local.entry.kind == Kind::Service) else { return };
        let (containers, id, traffic) = (self.clone(), local.id.clone(), local.traffic.clone());
        self.context.lifecycle().until_stopped(async move {
            let Some(services) = containers.engine.services() else { return };
            let wake = async {
                tokio::select! {
                    biased;
                    () = traffic.resumed() => {}
                    () = traffic.ended() => {}
                    () = services.await_bytes(&id) => containers.context.step(Input::WakeRequested { container, wake: Wake::Bytes }),
                }
            };
            tokio::join!(wake, containers.waker.tell_clients(container, traffic.clients()));
        });
    }

    pub(crate) fn spawn_resume(self: &Arc<Self>, container: u64, is_wake: bool) {
        if is_wake {
            self.pager.note_wake(container);
        }
        let containers = self.clone();
        tokio::spawn(async move {
            let may_run = tokio::select! {
                biased;
                may_run = containers.keeper_leases.await_valid(container) => may_run,
                () = containers.context.lifecycle().shutdown_begun() => false,
            };
            let ok = may_run && containers.engine_call(container, EngineCall::Resume).await.is_some();
            if let Some(local) = containers.get(container) {
                *local.resumed_at.lock() = Some(Instant::now());
                local.traffic.set_paused(false);
            }
            containers.context.step(Input::ResumeEnded { container, ok });
        });
    }

    /// Removes a container. Failures are retried with exponential backoff, since giving up would leave an orphan.
    pub(crate) fn spawn_remove(self: &Arc<Self>, container: u64, removal: Removal, ended: Input) {
        // Before the engine acts, so that no run takes the removal for a crash of its action.
        if removal.kills_runs
            && let Some(local) = self.get(container)
        {
            local.interrupt(Interruption::Removed);
        }
        self.get(container).inspect(|local| local.is_being_removed.store(true, Ordering::SeqCst));
        let containers = self.clone();
        tokio::spawn(async move {
            containers.interrupt_cell(container).await;
            let last_copy = containers.volumes.before_stop(container).await;
            containers
                .stop_service(container, Removal { may_thaw: removal.may_thaw || last_copy.is_some(), ..removal })
                .await;
            if let Some(last_copy) = last_copy {
                last_copy.await;
            }
            let mut pause = Duration::from_millis(100);
            while containers.engine_call(container, EngineCall::Remove).await.is_none() {
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(Duration::from_secs(10));
            }
            containers.table.log_end(container, removal.cause);
            containers.forget(container);
            containers.context.step(ended);
        });
    }

    pub(crate) fn spawn_check(self: &Arc<Self>, check: Check) {
        let containers = self.clone();
        self.context.lifecycle().until_stopped(async move {
            match check {
                Check::Processor => containers.host_checks.measure_processor().await,
                Check::Readiness(container) => containers.readiness.check_readiness(container).await,
                Check::Runtime(label) => {
                    if let Some(kind) = Kind::ALL.into_iter().find(|kind| kind.runtime_label() == Some(label)) {
                        containers.host_checks.check_runtime(kind).await;
                    }
                }
            }
        });
    }

    /// The engine no longer has the container.
    fn forget(&self, container: u64) {
        // Dropping the entry may be slow, so do it outside the lock.
        let gone = (self.table.remove(container), self.cells.lock().remove(&container));
        gone.0.iter().for_each(|local| local.traffic.end());
        drop(gone);
        self.volumes.unmount(container);
    }

    pub(crate) fn longest_stop_timeout(&self) -> Duration {
        self.table.read().values().map(|local| stop_timeout_of(&local.entry)).max().unwrap_or_default()
    }

    /// Waits no longer for the runs in containers that the next incarnation adopts.
    pub(crate) fn hand_runs_over(&self) {
        self.table.read().values().for_each(|local| local.interrupt(Interruption::HandedOver));
    }

    async fn stop_service(&self, container: u64, removal: Removal) {
        if let Some(local) = self.get(container).filter(|local| local.entry.kind == Kind::Service) {
            local.await_cause_of_end().await;
            if !removal.kills_runs {
                local.traffic.await_answers(self.context.config().protocol.stream_grace / LAST_ANSWERS_DIVISOR).await;
            }
            local.traffic.close_all().await;
            if local.lacks_lease() {
                self.table.log_line(
                    &local,
                    "the container is killed while it is frozen, since another node may run the service",
                );
            } else if let Some(services) = self.engine.services() {
                if let Some(heir) = self.heir_of(&local) {
                    services.name_heir(&local.id, heir);
                }
                services.stop(&local.id, removal.may_thaw).await;
            }
            // `service_logs` has these lines, so the agent's log is spared them.
            drop(local.log.take_own());
        }
    }

    /// Runs an activation in a local container. Returns no outcome if the run certainly never started.
    pub(crate) async fn run_in(&self, local: Option<&LocalContainer>, job: &Job<'_>) -> (Option<Outcome>, RunEnd) {
        let Some(local) = local.filter(|local| !local.is_interrupted()) else { return (None, RunEnd::NeverStarted) };
        if local.traffic.has_paused_servers() {
            Box::pin(self.waker.wake_servers_of(local)).await;
        }
        local.log.run_begins(job.activation);
        let timeout_ms = local.entry.limits.timeout;
        // The key is valid until this guard is dropped.
        let key = self.key_of(&local.entry);
        let body = aside_if_large(job.params.len() + bytes_of(local.entry.parameters.iter()), || {
            run_body(
                &local.entry,
                with_defaults(local.entry.parameters.iter(), job.params).as_ref().unwrap_or(job.params),
                job.activation,
                job.transaction_id,
                local.traceparent(job.traceparent),
                key.as_ref().map(|key| &*key.text),
                job.started_ms.saturating_add(timeout_ms),
            )
        });
        self.context.record_history(Fact::Entered { container: job.container, run: job.run });
        let stalled_before = local.memory_use.stalled();
        let mut aborted = local.aborted.subscribe();
        let answer = tokio::select! {
            biased;
            _ = aborted.wait_for(|runs| runs.contains(&job.run) || local.is_interrupted()) => {
                let (outcome, end) = match local.is_interrupted() {
                    true => (Outcome::interrupted(INTERRUPTED), RunEnd::Lost),
                    false => (Outcome::failed(ActivationStatus::ApplicationError, ABORTED), RunEnd::TimedOut),
                };
                return (Some(Outcome { took: job.began.elapsed(), ..outcome }), end);
            }
            answer = self.engine().run(&local.id, body, Duration::from_millis(timeout_ms)) => answer,
        };
        let (took, limit) = (job.began.elapsed(), job.result_limit);
        let (mut outcome, end) = match answer {
            Ok(reply) if is_shutting_down(local.entry.kind, &reply) => {
                self.start_errors.note(&local.entry.namespace, &local.entry.name, SHUTTING_DOWN.to_owned(), Vec::new());
                (None, RunEnd::NeverStarted)
            }
            Ok(reply) => {
                let outcome = aside_if_large(reply.body.len(), || {
                    Outcome::of_reply(reply, local.entry.limits.memory, limit, took)
                });
                let outcome = Outcome { memory_used_mb: local.used_mb(), has_woken: local.take_wake(), ..outcome };
                let end = end_of_answered(local.entry.kind, outcome.status);
                if outcome.status != ActivationStatus::Success {
                    self.context.step(Input::RunFailed {
                        container: job.container,
                        run: job.run,
                        failure: RunFailure::Error,
                    });
                }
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
                let stalled = local.memory_use.stalled() - stalled_before;
                let outcome = Outcome::of_error(&error, &local.entry.limits, limit, took, stalled);
                (Some(Outcome { has_woken: local.take_wake(), ..outcome }), end)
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

    /// Tells the core what containers hold, and which have exited unexpectedly.
    pub(crate) async fn watch_engine(self: Arc<Self>) {
        let Some(mut events) = self.engine().events() else { return };
        while let Some(event) = events.recv().await {
            match event {
                EngineEvent::Died { id, reason } => self.on_death(&id, reason),
                EngineEvent::Held { id, held_mb } => {
                    if let Ok(id) = id.parse::<ContainerId>() {
                        self.context.step(Input::MemoryHeld { container: id.number, held_mb });
                    }
                }
            }
        }
    }

    fn note_crash(&self, container: u64) {
        if let Some(local) = self.get(container) {
            self.crashes.note(&local.entry);
        }
    }

    fn on_death(self: &Arc<Self>, id: &str, reason: String) {
        let number = id.parse::<ContainerId>().ok().map(|id| id.number);
        let reason =
            number.and_then(|number| self.get(number)).map(|local| local.log.masked(&reason)).unwrap_or(reason);
        tracing::warn!(container = %id, %reason, "a container ended by itself");
        if let Some(container) = number {
            self.table.note_end(container, reason.clone());
            self.note_crash(container);
            self.report_death(container, reason);
        }
    }
}

fn stop_timeout_of(service: &Action) -> Duration {
    service.stop_timeout_ms().map_or(STOP_TIMEOUT, Duration::from_millis)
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
