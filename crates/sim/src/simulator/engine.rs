//! A container engine whose containers are entries of a table. They run in simulated time, outside their agent: a run
//! continues after its caller or agent has gone. Violations that a container observes are reported to the [`Observer`].
//!
//! This file has what the simulator does to the engine and asks of it. The node's calls are in `lifecycle`, `services`, `memory`
//! and `adoption`.

mod adoption;
mod container;
mod faults;
mod keeper;
mod lifecycle;
mod memory;
mod run;
mod services;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use embermesh_chaos::beats;
use embermesh_engine::{EngineError, EngineEvent, Runtime, SharedLimit};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;

use self::container::Container;
pub use self::faults::EngineMode;
use self::run::answer;
pub use self::run::{Answered, Fate, Parameters};
use super::observer::Observer;
use super::paging::Kernel;
use crate::rng::Rng;

/// How often a call polls a stalled engine.
const POLL_EVERY: Duration = Duration::from_millis(5);
/// The code of a revision with this variable does not load.
pub(super) const BROKEN: &str = "broken";
/// A node gives the permit back if a removal takes 10 s by its own clock.
const STUCK_AFTER: Duration = Duration::from_millis(9_900);
const EVENT_BACKLOG: usize = 256;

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
    is_agent_stopped: bool,
    containers: BTreeMap<String, Container>,
    now: Duration,
    started: usize,
    /// Without it, containers may not swap.
    kernel: Option<Kernel>,
    events: Option<mpsc::Sender<EngineEvent>>,
}

/// A container of an action or of its trial.
pub(super) struct Instance {
    pub(super) id: String,
    /// It has not run since it outlived an agent, or its removal is stuck, so no permit counts it.
    pub(super) is_out_of_control: bool,
    pub(super) is_running: bool,
    /// It has an agent, and a lease if it needs one.
    pub(super) may_run: bool,
}

impl SimulatedEngine {
    pub(super) fn new(adopts: bool, limit: Option<SharedLimit>, random: Rng, observer: Arc<Observer>) -> Self {
        let table = Table {
            random,
            mode: EngineMode::Healthy,
            is_agent_stopped: false,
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
        let running = table.containers.iter().filter(|(_, it)| it.is_running(table.now) && !it.has_outlived_agent);
        running.map(|(id, _)| id.clone()).collect()
    }

    /// `None` if the container has ended. A program outside any is never paused.
    pub(super) fn is_paused(&self, id: Option<&str>) -> Option<bool> {
        let table = self.table();
        id.map_or(Some(false), |id| table.containers.get(id).map(|it| it.paused || it.is_frozen(table.now)))
    }

    pub(super) fn instances(&self, action: &str) -> Vec<Instance> {
        let table = self.table();
        let instance = |(id, container): (&String, &Container)| Instance {
            id: id.clone(),
            is_running: container.is_running(table.now),
            may_run: !container.has_outlived_agent && !container.is_frozen(table.now),
            is_out_of_control: container.has_outlived_agent
                || container.paused_by_absence.is_some()
                || container.doomed_at.is_some_and(|at| table.now >= at + STUCK_AFTER),
        };
        table.containers.iter().filter(|(_, container)| container.action == action).map(instance).collect()
    }

    pub(super) fn set_mode(&self, mode: EngineMode) {
        self.table().mode = mode;
    }

    pub(super) fn set_agent_stopped(&self, is_stopped: bool) {
        self.table().is_agent_stopped = is_stopped;
    }

    /// Advances the containers to `now`, completing the runs that are due.
    pub(super) fn advance(&self, now: Duration) {
        let mut table = self.table();
        let passed = now.saturating_sub(std::mem::replace(&mut table.now, now));
        let events = table.events.clone();
        for (id, container) in &mut table.containers {
            if now.as_millis().is_multiple_of(beats::EVERY.as_millis()) && container.is_running(now) {
                self.observer.add_beat(&container.action, id, now);
            }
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

    fn change(&self, id: &str, with: impl FnOnce(&mut Container)) -> Result<(), EngineError> {
        let mut table = self.table();
        let container = table.containers.get_mut(id).ok_or_else(|| EngineError::Unknown(id.to_owned()))?;
        with(container);
        Ok(())
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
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
