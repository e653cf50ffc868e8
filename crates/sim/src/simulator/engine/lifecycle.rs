//! Starts, initialises, pauses and removes simulated containers and stem cells, and begins runs in them.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use embermesh_engine::archives::{Archives, CodeFolder};
use embermesh_engine::{
    Adoption, ContainerSpec, Engine, EngineError, EngineEvent, Growth, Preparation, Reply, Runtime, Services, Sleep,
};
use futures::future::BoxFuture;
use serde_json::json;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

use super::container::Container;
use super::run::{Fate, Run, RunBody, reply};
use super::{BROKEN, EVENT_BACKLOG, EngineMode, SimulatedEngine, Table};
use crate::simulator::paging::Pages;

/// The percentage of containers that reject their initialisation while the engine is faulty.
const INIT_FAILURE_PERCENT: u64 = 20;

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
                leased_until: self.start_keeper(&spec),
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

impl SimulatedEngine {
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
}
