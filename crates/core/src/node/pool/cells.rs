//! When stem cells are started, bound and removed, within the memory that containers leave; see [`crate::parts::cells`].

use crate::container::Lifecycle;
use crate::ids::ActionSpec;
use crate::node::{Node, Timer};
use crate::output::Output;
use crate::parts::cells::Refill;
use crate::time::{Micros, Time};

/// A start, or a cell's removal, counts as stalled after `max_memory_wait` divided by this.
const STALLED_DIVISOR: u64 = 5;

impl Node {
    /// How many stem cells are ready, and what all are charged.
    pub fn cells(&self) -> (usize, u64) {
        (self.cells.ready(), self.cells.charged_mb())
    }

    /// Keeps at least one cell for this action's kind from now on, or `more` than so far.
    pub(in crate::node) fn want_cells(&mut self, spec: &ActionSpec, more: usize) {
        let Some(kind) = spec.cell_kind().filter(|kind| self.cfg().cell_runtimes.contains(&kind.runtime)) else {
            return;
        };
        if self.hosts().belongs_here(spec) && self.cells.want(kind, more, self.now, &self.env.cfg) {
            self.arm_cells(self.now);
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
        for number in self.cells.shrink(most_mb, pinned, self.now, &self.env.cfg) {
            self.remove_cell(number);
        }
    }

    pub(in crate::node) fn handle_cell_ready(&mut self, number: u64, held_mb: Option<u64>) {
        // A start may have taken it meanwhile.
        if !self.cells.is_starting(number) {
            return;
        }
        match self.cells.came_up(number, held_mb, self.room_for_cells_mb(), self.now, &self.env.cfg) {
            Some(next) => self.arm_cells(next),
            None => self.remove_cell(number),
        }
    }

    /// A cell has died or did not start. Its kind gets no other before it is wanted anew.
    pub(in crate::node) fn cell_died(&mut self, number: u64) {
        if self.cells.died(number) {
            self.remove_cell(number);
        }
    }

    pub(in crate::node) fn handle_cell_removed(&mut self, number: u64) {
        self.cells.remove(number);
        self.env.memory_moved = true;
        self.arm_cells(self.now);
    }

    /// Brings the cells closer to the demand.
    pub(in crate::node) fn cells_due(&mut self) {
        for number in self.cells.decay(self.drain.is_active(), self.now, &self.env.cfg) {
            self.remove_cell(number);
        }
        let again = self.refill_cells();
        if let Some(at) = self.cells.next_decay().into_iter().chain(again).min() {
            self.arm_cells(at);
        }
    }

    /// Starts one cell of the kind that has the fewest. Returns when to try again, if that has to wait.
    fn refill_cells(&mut self) -> Option<Time> {
        match self.cells.refill(self.room_for_cells_mb(), || self.starts_containers(), self.now, self.cfg())? {
            Refill::Start(kind) => {
                let cell = self.pool.next_number();
                self.cells.begin_start(cell, kind, self.now);
                self.emit(Output::StartCell { cell, kind });
                None
            }
            Refill::Later { at, remove } => {
                remove.into_iter().for_each(|number| self.remove_cell(number));
                Some(at)
            }
        }
    }

    /// A start that has lasted for long more likely waits than computes.
    fn starts_containers(&self) -> bool {
        let is_recent = |since| self.now.since(since) < self.cfg().max_memory_wait_us / STALLED_DIVISOR;
        let starts = |state| matches!(state, Lifecycle::Starting | Lifecycle::Initializing);
        !self.claims.queued().is_empty()
            || self.pool.active().any(|(_, container)| starts(container.state()) && is_recent(container.since))
    }

    fn room_for_cells_mb(&self) -> u64 {
        // A container that grows would have to wait for the removal of cells.
        let growth_mb = self.pool.active().map(|(_, container)| container.gap_mb()).max().unwrap_or(0);
        let kept_mb = growth_mb + self.swap.room_mb();
        let spare_mb = self.memory().vacant_mb(None).saturating_sub(kept_mb);
        spare_mb.min(self.cfg().cells_mb.saturating_sub(self.cells.charged_mb()))
    }

    fn remove_cell(&mut self, number: u64) {
        let stuck_at = self.now + self.cfg().max_memory_wait_us / STALLED_DIVISOR;
        self.cells.begin_removal(number, stuck_at);
        self.emit(Output::RemoveCell { cell: number });
    }

    fn arm_cells(&mut self, at: Time) {
        // No step leaves a timer that is due.
        let (before, at) = self.cells.arm(at.max(self.now + 1));
        self.timers.disarm(before, Timer::Cells);
        self.timers.arm(at, Timer::Cells);
    }
}
