//! When stem cells are started, bound and removed, within the memory that containers leave; see [`crate::parts::cells`].

use crate::container::Lifecycle;
use crate::ids::ActionSpec;
use crate::node::views::Memory;
use crate::node::{Node, Timer};
use crate::output::Output;
use crate::parts::cells::{CellSteps, STALLED_DIVISOR};
use crate::time::Micros;

impl Node {
    /// Keeps at least one cell for this action's kind from now on, or `more` than so far.
    pub(in crate::node) fn want_cells(&mut self, spec: &ActionSpec, more: usize) {
        let Some(kind) = spec.cell_kind().filter(|kind| self.cfg().cell_runtimes.contains(&kind.runtime)) else {
            return;
        };
        if self.hosts().belongs_here(spec) && self.cells.want(kind, more, self.now, &self.env.cfg) {
            self.take_cell_steps(CellSteps::wake_at(self.now));
        }
    }

    /// Takes a cell for a start. Returns its number, and how much of the start it has done.
    pub(in crate::node) fn bind_cell(&mut self, spec: &ActionSpec, is_first: bool) -> Option<(u64, Micros)> {
        let number = self.cells.of(spec.cell_kind()).next();
        self.want_cells(spec, usize::from(is_first && number.is_none()));
        Some((number?, self.cells.bind(number?, self.now, &self.env.cfg)?))
    }

    /// Removes the newest cells until those that no claim has `pinned` hold at most `most_mb`.
    pub(in crate::node) fn shrink_cells(&mut self, most_mb: u64, pinned: &[u64]) {
        let steps = self.cells.shrink(most_mb, pinned, self.now, &self.env.cfg);
        self.take_cell_steps(steps);
    }

    pub(in crate::node) fn handle_cell_ready(&mut self, number: u64, held_mb: Option<u64>) {
        let room_mb = room_for_cells_mb(self.memory());
        let steps = self.cells.on_ready(number, held_mb, room_mb, self.now, &self.env.cfg);
        self.take_cell_steps(steps);
    }

    pub(in crate::node) fn cells_due(&mut self) {
        let room_mb = room_for_cells_mb(self.memory());
        let is_engine_busy = starts_containers(self.memory());
        let steps = self.cells.on_timer(room_mb, is_engine_busy, self.drain.is_active(), self.now, &self.env.cfg);
        self.take_cell_steps(steps);
    }

    pub(in crate::node) fn take_cell_steps(&mut self, steps: CellSteps) {
        steps.remove.into_iter().for_each(|cell| self.emit(Output::RemoveCell { cell }));
        if let Some(kind) = steps.start {
            let cell = self.pool.next_number();
            self.cells.begin_start(cell, kind, self.now);
            self.emit(Output::StartCell { cell, kind });
        }
        if let Some(at) = steps.wake_at {
            // No step leaves a timer that is due.
            let (before, at) = self.cells.arm(at.max(self.now + 1));
            self.timers.disarm(before, Timer::Cells);
            self.timers.arm(at, Timer::Cells);
        }
    }
}

/// A start that has lasted for long more likely waits than computes.
fn starts_containers(memory: Memory<'_>) -> bool {
    let is_recent = |since| memory.now.since(since) < memory.cfg.max_memory_wait_us / STALLED_DIVISOR;
    let starts = |state| matches!(state, Lifecycle::Starting | Lifecycle::Initializing);
    !memory.claims.queued().is_empty()
        || memory.pool.active().any(|(_, container)| starts(container.state()) && is_recent(container.since))
}

fn room_for_cells_mb(memory: Memory<'_>) -> u64 {
    // A container that grows would have to wait for the removal of cells.
    let growth_mb = memory.pool.active().map(|(_, container)| container.gap_mb()).max().unwrap_or(0);
    let kept_mb = growth_mb + memory.swap.room_mb();
    let spare_mb = memory.vacant_mb(None).saturating_sub(kept_mb);
    spare_mb.min(memory.cfg.cells_mb.saturating_sub(memory.cells.charged_mb()))
}
