//! Starts and removes the stem cells that the core asks for.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::output::Removal;
use embermesh_core::{CellKind, Input};
use embermesh_engine::{ContainerSpec, Guards, MemoryUse, Runtime};
use embermesh_types::action::Kind;
use tokio::sync::SetOnce;
use tokio::time::timeout;

use super::Containers;
use super::logbook::{ContainerLog, Unmarked};

/// How soon the removal of a cell is repeated while its start goes on.
const REMOVE_AGAIN: Duration = Duration::from_millis(50);

/// What a container inherits from its cell. It is kept until that container is removed.
#[derive(Debug)]
pub(super) struct Cell {
    pub(super) log: Arc<ContainerLog>,
    pub(super) memory_use: Arc<MemoryUse>,
    pub(super) guards: Guards,
    /// Whether its start has succeeded.
    pub(super) is_up: SetOnce<bool>,
}

impl Containers {
    pub(crate) fn spawn_cell(self: &Arc<Self>, number: u64, CellKind { runtime, memory_mb }: CellKind) {
        let kind = Kind::ALL.into_iter().find(|kind| kind.runtime_label() == Some(runtime));
        let Some(runtime) = kind.and_then(Runtime::of) else { return };
        let (containers, cell) = (self.clone(), self.cell(number));
        let spec = ContainerSpec {
            id: self.table.id_of(number),
            namespace: String::new(),
            action: String::new(),
            revision: String::new(),
            runtime,
            image: None,
            upload: None,
            is_outbound: false,
            rule: self.network_rule(runtime),
            guards: cell.guards,
            code_bytes: 0,
            has_bundle: false,
            memory_mb,
            allowance_mb: None,
            memory_use: cell.memory_use.clone(),
            concurrency: 1,
            max_result_bytes: self.context.limits().json_bytes(),
            logs: cell.log.clone(),
            api: None,
            siblings: None,
            service: None,
        };
        tokio::spawn(async move {
            let start = async {
                containers.engine.start(spec.clone()).await?;
                containers.loader.prepare(&spec).await
            };
            let started = start
                .await
                .inspect_err(|error| tracing::info!(container = %spec.id, %error, "a stem cell did not start"));
            containers.context.step(match started {
                Ok(()) => Input::CellReady { cell: number, held_mb: cell.memory_use.mb().map(u64::from) },
                Err(_) => Input::ContainerDied { container: number },
            });
            cell.is_up.set(started.is_ok()).ok();
            if started.is_err() {
                containers.host_checks.broken_interpreter(runtime).await;
            }
        });
    }

    pub(crate) fn spawn_remove_cell(self: &Arc<Self>, number: u64) {
        self.cell(number);
        self.spawn_remove(number, Removal::default(), Input::CellRemoved { cell: number });
    }

    /// Ends the start of this number's cell, if it has one that is starting.
    pub(super) async fn interrupt_cell(&self, number: u64) {
        let Some(cell) = self.cells.lock().get(&number).cloned() else { return };
        // The engine's deadlines bound the start.
        while !cell.is_up.initialized() {
            self.engine.remove(&self.table.id_of(number)).await.ok();
            timeout(REMOVE_AGAIN, cell.is_up.wait()).await.ok();
        }
    }

    /// The outputs of two steps may be executed in any order, so whichever comes first makes the entry.
    pub(super) fn cell(&self, number: u64) -> Arc<Cell> {
        let new = || {
            let log = self.logbook.container(self.table.id_of(number), Unmarked::Containers, 0);
            Arc::new(Cell {
                log,
                memory_use: self.allowances.new_memory_use(),
                guards: self.guards(None),
                is_up: SetOnce::new(),
            })
        };
        self.cells.lock().entry(number).or_insert_with(new).clone()
    }
}
