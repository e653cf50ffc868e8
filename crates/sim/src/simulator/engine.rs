//! A container engine whose containers are entries of a table. They run in simulated time, outside their agent: a run
//! continues after its caller or agent has gone. Violations that a container observes are reported to the [`Observer`].

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use embermesh_chaos::counter;
use embermesh_chaos::evidence::Note;
use embermesh_chaos::stream::Script;
use embermesh_core::node::PageOut;
use embermesh_engine::archives::{Archives, CodeFolder};
use embermesh_engine::service::{Body, VolumeSpec, Work};
use embermesh_engine::{
    Adoption, ContainerSpec, Engine, EngineError, EngineEvent, Found, Growth, HostSwap, Paged, Preparation, Reply,
    Runtime, Services, SharedLimit, Sleep,
};
use embermesh_http::Stream;
use embermesh_http::exec::Command;
use futures::future::BoxFuture;
use futures::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::{Request, Response};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

use super::observer::Observer;
use super::paging::{Kernel, Pages};
use super::stack;
use crate::rng::Rng;

/// How often a call polls a stalled engine.
const POLL_EVERY: Duration = Duration::from_millis(5);
/// The code of a revision with this variable does not load.
pub(super) const BROKEN: &str = "broken";
/// A node gives the permit back if a removal takes 10 s by its own clock.
const STUCK_AFTER: Duration = Duration::from_millis(9_900);
const REPORT_EVERY: Duration = Duration::from_secs(1);
const EVENT_BACKLOG: usize = 256;
/// The slowdown factor of a slow engine.
const SLOW: u64 = 8;
/// The percentage of containers that reject their initialisation while the engine is faulty.
const INIT_FAILURE_PERCENT: u64 = 20;

/// Clones are handles to the same engine.
#[derive(Debug, Clone)]
pub struct SimulatedEngine {
    /// Containers outlive their agent, which adopts them after a restart.
    adopts: bool,
    table: Arc<Mutex<Table>>,
    observer: Arc<Observer>,
}

#[derive(Debug)]
struct Table {
    random: Rng,
    mode: EngineMode,
    containers: BTreeMap<String, Container>,
    now: Duration,
    started: usize,
    /// Without it, containers may not swap.
    kernel: Option<Kernel>,
    events: Option<mpsc::Sender<EngineEvent>>,
}

/// The engine's fault mode. It applies to calls that start, initialise, pause, resume or remove, but not to runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum EngineMode {
    #[default]
    Healthy,
    /// No call makes progress.
    Stalled,
    /// All calls take longer.
    Slow,
    /// Half of the calls are refused.
    Failing,
    /// Half of the calls end with an unknown outcome.
    Indeterminate,
    /// Like `Slow`, and the host has 2 % of a processor.
    Starved,
}

/// The outcome of a call that the engine has accepted.
#[derive(Debug, Clone, Copy)]
struct Taken {
    done: bool,
    /// The caller learns the outcome.
    told: bool,
}

impl Taken {
    fn told(self) -> Result<(), EngineError> {
        if self.told { Ok(()) } else { Err(EngineError::Indeterminate("the engine did not say".to_owned())) }
    }
}

#[derive(Debug)]
struct Container {
    namespace: String,
    /// Empty for a stem cell.
    action: String,
    revision: String,
    /// Its runtime and memory size.
    kind: (Runtime, u64),
    slots: u32,
    /// What it holds when it is paused.
    paused_mb: u64,
    pages: Pages,
    allowance_mb: Option<u64>,
    /// What it was last reported to hold, and when.
    reported: (u64, Duration),
    ready: bool,
    paused: bool,
    runs: Vec<Run>,
    /// Each open request to a service has a receiver, by which it sees the container end.
    requests: watch::Sender<()>,
    volume: Option<VolumeSpec>,
    /// A service gets its variables at its creation, and a function with its code.
    is_broken: bool,
    has_outlived_agent: bool,
    /// Set for a service from the end of an agent until its next resume. Says whether it was running.
    paused_by_absence: Option<bool>,
    /// When its agent first asked for its removal.
    doomed_at: Option<Duration>,
}

/// A container of an action or of its trial.
pub(super) struct Instance {
    pub(super) id: String,
    /// It has not run since it outlived an agent, or its removal is stuck, so no permit counts it.
    pub(super) is_out_of_control: bool,
    pub(super) is_running: bool,
}

#[derive(Debug)]
struct Run {
    ends_at: Duration,
    body: RunBody,
    /// `None` if the connection broke or the caller has gone.
    caller: Option<oneshot::Sender<Result<Reply, EngineError>>>,
}

/// What this engine reads of the body of `/run`.
#[derive(Debug, Deserialize)]
struct RunBody {
    activation_id: String,
    value: Parameters,
}

impl RunBody {
    fn note(&self, event: &str, container: &str, running: usize) -> Note {
        Note {
            n: self.value.call,
            event: event.to_owned(),
            activation_id: self.activation_id.clone(),
            container: container.to_owned(),
            running: running as u64,
        }
    }
}

/// The parameters of a call in the simulated workload.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Parameters {
    /// The number of the call, or 0 if it has none.
    #[serde(default)]
    pub call: u64,
    /// The action that it is meant for.
    #[serde(default)]
    pub action: String,
    #[serde(default)]
    pub work_ms: u64,
    #[serde(default)]
    pub fate: Fate,
    /// The run takes half of its container's limit.
    #[serde(default)]
    pub grows: bool,
}

/// How a run fares in its container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fate {
    #[default]
    Answers,
    /// The connection breaks, the run goes on.
    Breaks,
    /// The first container does not accept the run.
    UnwillingOnce,
}

/// What a container answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answered {
    pub container: String,
    /// The number of runs in the container when this one ended, including itself.
    pub running: usize,
    pub activation: String,
    pub call: u64,
}

impl SimulatedEngine {
    pub(super) fn new(adopts: bool, limit: Option<SharedLimit>, random: Rng, observer: Arc<Observer>) -> Self {
        let table = Table {
            random,
            mode: EngineMode::Healthy,
            containers: BTreeMap::new(),
            now: Duration::ZERO,
            started: 0,
            kernel: limit.map(Kernel::new),
            events: None,
        };
        Self { adopts, table: Arc::new(Mutex::new(table)), observer }
    }

    /// An engine without adoption begins empty, even if a start ended after the last agent's shutdown.
    pub(super) fn agent_starts(&self) {
        if !self.adopts {
            self.table().containers.clear();
        }
    }

    /// Containers started so far.
    pub fn started(&self) -> usize {
        self.table().started
    }

    pub(super) fn containers(&self) -> Vec<String> {
        self.table().containers.keys().cloned().collect()
    }

    pub(super) fn running_containers(&self) -> Vec<String> {
        let table = self.table();
        let running = table.containers.iter().filter(|(_, it)| it.ready && !it.paused && !it.has_outlived_agent);
        running.map(|(id, _)| id.clone()).collect()
    }

    /// `None` if the container has ended. A program outside any is never paused.
    pub(super) fn is_paused(&self, id: Option<&str>) -> Option<bool> {
        id.map_or(Some(false), |id| Some(self.table().containers.get(id)?.paused))
    }

    pub(super) fn instances(&self, action: &str) -> Vec<Instance> {
        let table = self.table();
        let instance = |(id, container): (&String, &Container)| Instance {
            id: id.clone(),
            is_running: container.ready && !container.paused,
            is_out_of_control: container.has_outlived_agent
                || container.paused_by_absence.is_some()
                || container.doomed_at.is_some_and(|at| table.now >= at + STUCK_AFTER),
        };
        table.containers.iter().filter(|(_, container)| container.action == action).map(instance).collect()
    }

    pub(super) fn set_mode(&self, mode: EngineMode) {
        self.table().mode = mode;
    }

    /// Advances the containers to `now`, completing the runs that are due.
    pub(super) fn advance(&self, now: Duration) {
        let mut table = self.table();
        let passed = now.saturating_sub(std::mem::replace(&mut table.now, now));
        let events = table.events.clone();
        for (id, container) in &mut table.containers {
            if container.paused {
                continue;
            }
            if let Some(events) = &events {
                container.report(id, now, events);
            }
            if container.is_stalled() {
                container.runs.iter_mut().for_each(|run| run.ends_at += passed);
                continue;
            }
            let running = container.runs.len();
            for run in container.runs.extract_if(.., |run| run.ends_at <= now) {
                self.observer.add_note(run.body.note("end", id, running));
                if let Some(caller) = run.caller {
                    caller.send(Ok(answer(id, running, &run.body))).ok();
                }
            }
        }
    }

    /// One container ends by itself.
    pub(super) fn kill(&self, nth: usize) {
        let mut table = self.table();
        let Some(id) = table.containers.keys().nth(nth % table.containers.len().max(1)).cloned() else { return };
        self.observer.note(if table.is_cell(&id) { "stem cell died" } else { "container died" });
        table.end(&id);
        if let Some(events) = &table.events {
            events.try_send(EngineEvent::Died { id, reason: "killed by the simulation".to_owned() }).ok();
        }
    }

    /// Handles a crash of the agent.
    pub(super) fn agent_died(&self) {
        let mut table = self.table();
        table.events = None;
        if !self.adopts {
            table.containers.clear();
        }
        for container in table.containers.values_mut() {
            container.runs.iter_mut().for_each(|run| run.caller = None);
            container.has_outlived_agent = true;
            if matches!(container.kind.0, Runtime::Service | Runtime::ServiceImage) {
                container.paused_by_absence.get_or_insert(!container.paused);
                container.paused = true;
            }
        }
    }

    /// Removes all containers, once no agent will ask for them again.
    pub(super) fn clear(&self) {
        self.table().containers.clear();
    }

    /// Waits while the engine is stalled, then for the call's latency.
    async fn take_call(&self, least_ms: u64, most_ms: u64) -> Result<Taken, EngineError> {
        while self.table().mode == EngineMode::Stalled {
            sleep(POLL_EVERY).await;
        }
        let (wait, mode, odd, skips) = {
            let mut table = self.table();
            (table.random.within(least_ms, most_ms), table.mode, table.random.chance(50), table.random.chance(50))
        };
        sleep(Duration::from_millis(if matches!(mode, EngineMode::Slow | EngineMode::Starved) {
            wait * SLOW
        } else {
            wait
        }))
        .await;
        match mode {
            EngineMode::Failing if odd => {
                self.observer.note("engine call refused");
                Err(EngineError::Refused("the engine has no more of it".to_owned()))
            }
            EngineMode::Indeterminate if odd => {
                let what = if skips { "not done" } else { "done" };
                self.observer.note(&format!("engine call indeterminate, {what}"));
                Ok(Taken { done: !skips, told: false })
            }
            _ => Ok(Taken { done: true, told: true }),
        }
    }

    fn change(&self, id: &str, with: impl FnOnce(&mut Container)) -> Result<(), EngineError> {
        let mut table = self.table();
        let container = table.containers.get_mut(id).ok_or_else(|| EngineError::Unknown(id.to_owned()))?;
        with(container);
        Ok(())
    }

    fn bind(&self, cell: &mut Container, spec: &ContainerSpec) {
        let ContainerSpec { id, namespace, action, revision, concurrency, .. } = spec.clone();
        if cell.ready || !cell.action.is_empty() || cell.kind != (spec.runtime, spec.memory_mb) {
            self.observer.fail(format!("S1_container_never_rebound: {id} is no stem cell for {action}: {cell:?}"));
        }
        self.observer.note("stem cell bound");
        cell.allowance_mb = spec.allowance_mb;
        (cell.namespace, cell.action, cell.revision, cell.slots) = (namespace, action, revision, concurrency);
    }

    /// Starts a run in its container and returns the receiver for the response.
    fn begin(&self, id: &str, body: RunBody) -> Result<oneshot::Receiver<Result<Reply, EngineError>>, EngineError> {
        let mut table = self.table();
        let Table { now, containers, kernel, .. } = &mut *table;
        let container = containers.get_mut(id).ok_or_else(|| EngineError::Unknown(id.to_owned()))?;
        if body.value.fate == Fate::UnwillingOnce && self.observer.is_first_refusal(body.value.call) {
            self.observer.note("run refused by its container");
            return Err(EngineError::Refused("not this one".to_owned()));
        }
        let (caller, answer) = oneshot::channel();
        let (activation, called) = (body.activation_id.clone(), body.value.clone());
        let reading = kernel.as_mut().map(|kernel| kernel.touch(container.held_mb(), &mut container.pages, *now));
        let ends_at = *now + reading.unwrap_or_default() + Duration::from_millis(called.work_ms);
        let caller = (called.fate != Fate::Breaks).then_some(caller);
        self.observer.add_note(body.note("begin", id, container.runs.len() + 1));
        container.runs.push(Run { ends_at, body, caller });
        let violation = container.judge_arrival(id, &activation, &called.action);
        drop(table);
        self.observer.ran(&activation, called.call, id, violation);
        Ok(answer)
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }
}

impl Container {
    fn held_mb(&self) -> u64 {
        let grows = self.runs.iter().any(|run| run.body.value.grows);
        let wanted_mb = self.paused_mb + if grows { self.kind.1 / 2 } else { 0 };
        wanted_mb.min(self.allowance_mb.unwrap_or(u64::MAX))
    }

    fn is_stalled(&self) -> bool {
        self.allowance_mb.is_some_and(|mb| mb < self.kind.1 && self.held_mb() >= mb)
    }

    fn report(&mut self, id: &str, now: Duration, events: &mpsc::Sender<EngineEvent>) {
        let held_mb = self.held_mb();
        let (reported_mb, at) = self.reported;
        let is_due = held_mb != reported_mb || (self.is_stalled() && now >= at + REPORT_EVERY);
        // The other half of the channel is kept for deaths.
        if self.allowance_mb.is_some() && is_due && events.capacity() > EVENT_BACKLOG / 2 {
            events.try_send(EngineEvent::Held { id: id.into(), held_mb }).ok();
            self.reported = (held_mb, now);
        }
    }

    /// What is wrong with the run that has just come. `action` is the one that it is meant for, or empty.
    fn judge_arrival(&self, id: &str, activation: &str, action: &str) -> Option<String> {
        let running = self.runs.len() + self.requests.receiver_count();
        match self {
            c if running > c.slots as usize => {
                Some(format!("L0_runs_within_slots: {running} runs in {} slots of {id}", c.slots))
            }
            c if c.paused || !c.ready => Some(format!(
                "R1_nothing_begins_on_a_used_container: {activation} came while {id} was paused or not ready"
            )),
            c if !action.is_empty() && action != c.action => {
                Some(format!("S1_container_never_rebound: {id} serves {} and got a call of {}", c.action, action))
            }
            _ => None,
        }
    }
}

impl Table {
    fn is_cell(&self, id: &str) -> bool {
        self.containers.get(id).is_some_and(|container| container.action.is_empty())
    }

    /// Like Docker's engine, removes the containers of earlier agents that have the volume.
    fn release(&mut self, volume: &str) {
        self.containers.retain(|_, c| !c.has_outlived_agent || c.volume.as_ref().is_none_or(|it| it.id != volume));
    }

    /// Ends a container and all its runs.
    fn end(&mut self, id: &str) {
        let Some(container) = self.containers.remove(id) else { return };
        for run in container.runs {
            if let Some(caller) = run.caller {
                caller.send(Err(EngineError::Died("it was ended".to_owned()))).ok();
            }
        }
    }
}

#[async_trait]
impl Engine for SimulatedEngine {
    fn name(&self) -> &'static str {
        "simulated"
    }

    fn supports(&self, _: Runtime, _: u32) -> Result<(), EngineError> {
        Ok(())
    }

    fn processor_percent(&self) -> Option<u32> {
        Some(if self.table().mode == EngineMode::Starved { 2 } else { 100 })
    }

    async fn start(&self, spec: ContainerSpec) -> Result<(), EngineError> {
        let taken = self.take_call(20, 180).await?;
        if taken.done {
            let mut table = self.table();
            if let Some(volume) = spec.service.as_ref().and_then(|service| service.volume.as_ref()) {
                table.release(&volume.id);
            }
            table.started += 1;
            let container = Container {
                namespace: spec.namespace,
                action: spec.action,
                revision: spec.revision,
                kind: (spec.runtime, spec.memory_mb),
                slots: spec.concurrency,
                paused_mb: spec.memory_mb / 16,
                pages: Pages::new(spec.memory_use, table.now),
                allowance_mb: spec.allowance_mb,
                reported: (0, Duration::ZERO),
                ready: false,
                paused: false,
                runs: Vec::new(),
                requests: watch::Sender::default(),
                is_broken: spec
                    .service
                    .as_ref()
                    .is_some_and(|service| service.env.iter().any(|(name, _)| name == BROKEN)),
                volume: spec.service.and_then(|service| service.volume),
                has_outlived_agent: false,
                paused_by_absence: None,
                doomed_at: None,
            };
            if table.containers.insert(spec.id.to_string(), container).is_some() {
                self.observer.fail(format!("R6_removed_is_final: {} was started twice", spec.id));
            }
        }
        taken.told()
    }

    async fn init(&self, id: &str, body: Bytes, longest: Duration) -> Result<Reply, EngineError> {
        let body: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        let given = |key: &str| body["value"]["env"][key].as_str()?.parse::<u64>().ok();
        if let Some(load_ms) = given("load_ms") {
            sleep(Duration::from_millis(load_ms)).await;
        }
        let taken = timeout(longest, self.take_call(5, 60)).await.map_err(|_| EngineError::Timeout(longest))??;
        let unwilling = {
            let mut table = self.table();
            table.mode != EngineMode::Healthy && table.random.chance(INIT_FAILURE_PERCENT)
        };
        if unwilling || given(BROKEN).is_some() || self.table().containers.get(id).is_some_and(|c| c.is_broken) {
            self.observer.note("init refused by its container");
            return Ok(Reply { status: 502, ..reply(&json!({"error": "not with this code"})) });
        }
        if taken.done {
            self.change(id, |c| (c.ready, c.paused_mb) = (true, c.paused_mb + given("hold_mb").unwrap_or(0)))?;
        }
        taken.told()?;
        Ok(reply(&json!({"ok": true})))
    }

    fn run<'a>(&'a self, id: &'a str, body: Bytes, longest: Duration) -> BoxFuture<'a, Result<Reply, EngineError>> {
        Box::pin(async move {
            let body: RunBody = serde_json::from_slice(&body).map_err(|e| EngineError::Refused(e.to_string()))?;
            match timeout(longest, self.begin(id, body)?).await {
                Ok(Ok(ended)) => ended,
                Ok(Err(_)) => Err(EngineError::Indeterminate("the connection broke".to_owned())),
                Err(_) => Err(EngineError::Timeout(longest)),
            }
        })
    }

    async fn pause(&self, id: &str) -> Result<u64, EngineError> {
        let taken = self.take_call(2, 15).await?;
        if taken.done {
            self.change(id, |c| {
                c.paused = true;
                if !c.requests.is_closed() {
                    self.observer.fail(format!("R1_nothing_begins_on_a_used_container: {id} is paused under a stream"));
                }
            })?;
        }
        taken.told()?;
        self.table()
            .containers
            .get(id)
            .map(|c| c.paused_mb.min(c.held_mb()))
            .ok_or_else(|| EngineError::Unknown(id.to_owned()))
    }

    async fn resume(&self, id: &str) -> Result<(), EngineError> {
        let taken = self.take_call(2, 15).await?;
        if taken.done {
            self.change(id, |c| (c.paused, c.paused_by_absence) = (false, None))?;
        }
        taken.told()
    }

    async fn remove(&self, id: &str) -> Result<(), EngineError> {
        let now = self.table().now;
        self.change(id, |c| c.doomed_at = c.doomed_at.or(Some(now))).ok();
        let taken = self.take_call(5, 40).await?;
        if taken.done {
            if self.table().is_cell(id) {
                self.observer.note("stem cell removed");
            }
            self.table().end(id);
        }
        taken.told()
    }

    fn events(&self) -> Option<mpsc::Receiver<EngineEvent>> {
        let (sender, events) = mpsc::channel(EVENT_BACKLOG);
        self.table().events = Some(sender);
        Some(events)
    }

    async fn shutdown(&self) {
        self.table().containers.clear();
    }

    fn is_own_container(&self, _: IpAddr) -> bool {
        false
    }

    fn preparation(&self) -> Option<&dyn Preparation> {
        Some(self)
    }

    fn services(&self) -> Option<&dyn Services> {
        Some(self)
    }

    fn sleep(&self) -> Option<&dyn Sleep> {
        Some(self)
    }

    fn growth(&self) -> Option<&dyn Growth> {
        Some(self)
    }

    fn adoption(&self) -> Option<&dyn Adoption> {
        self.adopts.then_some(self)
    }
}

#[async_trait]
impl Preparation for SimulatedEngine {
    fn keeps_cells(&self) -> bool {
        true
    }

    async fn prepare(&self, spec: &ContainerSpec) -> Result<(), EngineError> {
        let taken = self.take_call(1, 20).await?;
        self.change(&spec.id, |cell| {
            if taken.done && !spec.action.is_empty() {
                self.bind(cell, spec);
            }
        })?;
        taken.told()
    }

    fn archives(&self) -> Option<Arc<Archives>> {
        None
    }

    fn code_folder(&self, _: &str) -> Option<CodeFolder> {
        None
    }
}

#[async_trait]
impl Services for SimulatedEngine {
    async fn request(&self, id: &str, request: Request<Body>) -> Result<Response<Body>, EngineError> {
        let table = self.table();
        let container = table.containers.get(id).ok_or_else(|| EngineError::Unknown(id.to_owned()))?;
        if let Some(folder) = container.volume.as_ref().and_then(|volume| volume.folders.last()) {
            return Ok(counter::response(folder, id));
        }
        let script =
            Script::of_path(request.uri().path()).ok_or_else(|| EngineError::Refused("no script".to_owned()))?;
        let (life, name) = (container.requests.subscribe(), format!("stream {}", script.n));
        self.observer.ran(&name, script.n, id, container.judge_arrival(id, &name, ""));
        Ok(script.response().map(|body| until_death(body, life)))
    }

    async fn connect(&self, id: &str) -> Result<Box<dyn Stream>, EngineError> {
        let table = self.table();
        let container = table.containers.get(id).ok_or_else(|| EngineError::Unknown(id.to_owned()))?;
        container.judge_arrival(id, "a connection", "").into_iter().for_each(|wrong| self.observer.fail(wrong));
        let (near, far) = tokio::io::duplex(64);
        tokio::spawn(stack::answer(self.clone(), id.to_owned(), far, self.observer.clone()));
        Ok(Box::new(near))
    }

    async fn exec(&self, _: &str, _: &Command) -> Result<Box<dyn Stream>, EngineError> {
        Err(EngineError::lacks("commands"))
    }

    /// A simulated program stays ready. The node's own fault table breaks servers.
    async fn check_ready(&self, _: &str) -> Result<(), EngineError> {
        Ok(())
    }

    async fn while_frozen(&self, _: &str, work: Work) -> Result<(), EngineError> {
        work();
        Ok(())
    }

    async fn release_volume(&self, volume: &str) -> Result<(), EngineError> {
        self.table().release(volume);
        Ok(())
    }

    /// A simulated program has nothing to finish.
    async fn stop(&self, _: &str, _: bool) {}
}

impl Sleep for SimulatedEngine {
    fn host_swap(&self) -> Result<HostSwap, EngineError> {
        let Table { containers, kernel, .. } = &mut *self.table();
        let kernel = kernel.as_mut().ok_or_else(|| EngineError::lacks("swap"))?;
        Ok(kernel.reclaim(containers.values_mut().map(|it| (it.held_mb(), &mut it.pages)).collect()))
    }

    fn protect(&self, id: &str, is_protected: bool) {
        if let Some(container) = self.table().containers.get_mut(id) {
            container.pages.is_protected = is_protected;
        }
    }

    /// A simulated program touches the same part at each request.
    fn end_first_request(&self, _: &str) {}

    /// The simulated kernel has no zswap, so it is asked only for a start.
    fn page_out(&self, id: &str, _: PageOut) -> Paged {
        let Table { containers, kernel, .. } = &mut *self.table();
        if let Some((kernel, container)) = kernel.as_mut().zip(containers.get_mut(id)) {
            kernel.page_out_untouched(container.held_mb(), &mut container.pages);
        }
        Paged::Wholly
    }

    /// The simulated kernel shows what it pages at once.
    fn measure_paused(&self) {}
}

#[async_trait]
impl Growth for SimulatedEngine {
    fn check_host(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// Real engines write to a cgroup for this, so the engine's mode does not apply.
    async fn allow(&self, id: &str, allowance_mb: u64) -> Result<u64, EngineError> {
        sleep(POLL_EVERY).await;
        let mut in_force_mb = None;
        self.change(id, |c| {
            if c.held_mb() < allowance_mb {
                if c.is_stalled() {
                    self.observer.note("stalled container raised");
                }
                c.allowance_mb = Some(allowance_mb);
            }
            c.reported.0 = 0;
            in_force_mb = c.allowance_mb;
        })?;
        in_force_mb.ok_or_else(|| EngineError::Refused("the container has no allowance".to_owned()))
    }

    fn held_mb(&self, id: &str) -> Option<u64> {
        self.table().containers.get(id).map(Container::held_mb)
    }
}

#[async_trait]
impl Adoption for SimulatedEngine {
    fn outlasts_stop(&self) -> bool {
        true
    }

    fn adopts_services(&self) -> bool {
        true
    }

    async fn hand_over(&self, _idle: &[String], _with_services: bool) {
        self.agent_died();
    }

    /// Drops the containers that never became ready, which can't be adopted, and lists the rest.
    async fn found(&self) -> Result<Vec<Found>, EngineError> {
        let mut table = self.table();
        if table.containers.keys().any(|id| table.is_cell(id)) {
            self.observer.note("stem cell outlived its agent");
        }
        table.containers.retain(|_, container| container.ready);
        let found = table.containers.iter().map(|(id, container)| Found {
            id: id.clone(),
            namespace: container.namespace.clone(),
            action: container.action.clone(),
            revision: container.revision.clone(),
            paused: container.paused,
            was_running: container.paused_by_absence == Some(true),
            epochs: Vec::new(),
            charge_mb: Some(container.paused_mb),
            swap_mb: container.pages.swap_mb,
            lacks_guards: false,
        });
        Ok(found.collect())
    }

    async fn adopt(&self, found: &Found, spec: ContainerSpec) -> Result<u32, EngineError> {
        let mut table = self.table();
        let mut container = table.containers.remove(&found.id).ok_or_else(|| EngineError::Unknown(found.id.clone()))?;
        container.pages.shown = spec.memory_use;
        let runs = container.runs.len();
        if container.paused_by_absence.is_some() {
            self.observer.note("service adopted");
        }
        table.containers.insert(
            spec.id.to_string(),
            Container { allowance_mb: spec.allowance_mb, has_outlived_agent: false, ..container },
        );
        self.observer.note(if runs > 0 { "adopted with runs in it" } else { "adopted" });
        Ok(u32::try_from(runs).unwrap_or(u32::MAX))
    }

    async fn runs_left(&self, id: &str) -> Result<u32, EngineError> {
        let table = self.table();
        let container = table.containers.get(id).ok_or_else(|| EngineError::Unknown(id.to_owned()))?;
        Ok(u32::try_from(container.runs.len()).unwrap_or(u32::MAX))
    }

    async fn discard(&self, found: &Found) -> Result<(), EngineError> {
        self.table().end(&found.id);
        Ok(())
    }
}

/// Breaks the body off when its container ends.
fn until_death(body: Body, life: watch::Receiver<()>) -> Body {
    Body::new(StreamBody::new(stream::unfold((body, life), |(mut body, mut life)| async move {
        let frame = tokio::select! {
            biased;
            _ = life.changed() => Err("the container ended".into()),
            frame = body.frame() => frame?,
        };
        Some((frame, (body, life)))
    })))
}

fn answer(container: &str, running: usize, body: &RunBody) -> Reply {
    let answered = Answered {
        container: container.to_owned(),
        running,
        activation: body.activation_id.clone(),
        call: body.value.call,
    };
    reply(&json!(answered))
}

fn reply(body: &serde_json::Value) -> Reply {
    Reply { status: 200, body: Bytes::from(body.to_string()), log_lines: Some(0) }
}
