//! Stem cells: containers whose interpreter already runs, and which lack only their code.
//!
//! Like a page cache, cells live in memory that counts as free, so no container is paused or removed for them. A start
//! takes the oldest cell of its kind, and the container keeps that cell's number.
//!
//! ```text
//! Starting -> Ready -> (bound: a container)
//!     +---------+----> Removing
//! ```

use std::collections::BTreeMap;

use super::{Node, Timer};
use crate::container::Lifecycle;
use crate::ids::{ActionSpec, CellKind};
use crate::output::Output;
use crate::time::{Micros, Time};

const MOST_CELLS: usize = 64;
const MOST_KINDS: usize = 16;
/// The charge of a starting cell, until one of its kind has been measured.
const FIRST_GUESS_MB: u64 = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Cells {
    by_number: BTreeMap<u64, Cell>,
    demand: BTreeMap<CellKind, Demand>,
    /// No cell starts before then.
    rest_until: Time,
    timer: Option<Time>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Cell {
    kind: CellKind,
    charge_mb: u64,
    state: State,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum State {
    Starting { since: Time },
    Ready { took_us: Micros },
    Removing { stuck_at: Time },
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Demand {
    /// Grows by one for each first call that finds no cell, and halves when none has for a while.
    wanted: usize,
    halves_at: Time,
    ends_at: Time,
    charge_mb: u64,
}

impl Cells {
    pub(super) fn numbers(&self) -> impl Iterator<Item = u64> {
        self.by_number.keys().copied()
    }

    pub(super) fn charged_mb(&self) -> u64 {
        self.by_number.values().map(|cell| cell.charge_mb).sum()
    }

    /// What the engine fails to remove does not count as free.
    pub(super) fn stuck_mb(&self, now: Time) -> u64 {
        let is_stuck = |cell: &&Cell| matches!(cell.state, State::Removing { stuck_at } if stuck_at <= now);
        self.by_number.values().filter(is_stuck).map(|cell| cell.charge_mb).sum()
    }

    /// The cells that can be bound, oldest first.
    fn usable(&self) -> impl Iterator<Item = (u64, &Cell)> {
        let all = self.by_number.iter().map(|(number, cell)| (*number, cell));
        all.filter(|(_, cell)| !matches!(cell.state, State::Removing { .. }))
    }

    pub(super) fn of(&self, kind: Option<CellKind>) -> impl Iterator<Item = u64> {
        self.usable().filter(move |(_, cell)| Some(cell.kind) == kind).map(|(number, _)| number)
    }
}

impl Node {
    /// How many stem cells are ready, and what all are charged.
    pub fn cells(&self) -> (usize, u64) {
        let ready = self.cells.usable().filter(|(_, cell)| matches!(cell.state, State::Ready { .. }));
        (ready.count(), self.cells.charged_mb())
    }

    /// The memory that neither a container nor a cell holds, except the cell that a start of this kind would take.
    pub(super) fn vacant_mb(&self, kind: Option<CellKind>) -> u64 {
        let own_mb = self.cells.of(kind).next().map_or(0, |number| self.cells.by_number[&number].charge_mb);
        (self.cfg().memory_mb + own_mb).saturating_sub(self.pool.charged_mb() + self.cells.charged_mb())
    }

    /// Keeps at least one cell for this action's kind from now on, or `more` than so far.
    pub(super) fn want_cells(&mut self, spec: &ActionSpec, more: usize) {
        let Some(kind) = spec.cell_kind().filter(|kind| self.cfg().cell_runtimes.contains(&kind.runtime)) else {
            return;
        };
        if !self.belongs_here(spec) || (self.cells.demand.len() >= MOST_KINDS && !self.cells.demand.contains_key(&kind))
        {
            return;
        }
        let (halves_at, ends_at) = (self.now + self.cell_half_life_us(), self.now + self.cfg().idle_timeout_us);
        let first = Demand { wanted: 0, halves_at, ends_at, charge_mb: FIRST_GUESS_MB.min(kind.memory_mb) };
        let demand = self.cells.demand.entry(kind).or_insert(first);
        (demand.wanted, demand.ends_at) = ((demand.wanted + more).clamp(1, MOST_CELLS), ends_at);
        if more > 0 {
            demand.halves_at = halves_at;
        }
        self.arm_cells(self.now);
    }

    /// Takes a cell for a start. Returns its number, and how much of the start it has done.
    pub(super) fn bind_cell(&mut self, spec: &ActionSpec, is_first: bool) -> Option<(u64, Micros)> {
        let number = self.cells.of(spec.cell_kind()).next();
        self.want_cells(spec, usize::from(is_first && number.is_none()));
        if number.is_some() {
            // The call goes first.
            self.cells.rest_until = self.cells.rest_until.max(self.now + self.cfg().decide_interval_us / 5);
        }
        match self.cells.by_number.remove(&number?)?.state {
            State::Ready { took_us } => Some((number?, took_us)),
            State::Starting { since } => Some((number?, self.now.since(since))),
            State::Removing { .. } => None,
        }
    }

    /// Removes the newest cells until those that no claim has `pinned` hold at most `most_mb`.
    pub(super) fn shrink_cells(&mut self, most_mb: u64, pinned: &[u64]) {
        let mut sum_mb = 0;
        let excess = self.cells.usable().filter(|(number, _)| !pinned.contains(number)).filter_map(|(number, cell)| {
            sum_mb += cell.charge_mb;
            (sum_mb > most_mb).then_some(number)
        });
        for number in excess.collect::<Vec<_>>() {
            self.remove_cell(number);
            self.cells.rest_until = self.now + self.cfg().max_memory_wait_us;
        }
    }

    pub(super) fn handle_cell_ready(&mut self, number: u64, held_mb: Option<u64>) {
        let room_mb = self.room_for_cells_mb();
        // A start may have taken it meanwhile.
        let Some(cell) = self.cells.by_number.get_mut(&number) else { return };
        let State::Starting { since } = cell.state else { return };
        let (charge_mb, took_us) = (held_mb.unwrap_or(u64::MAX).min(cell.kind.memory_mb), self.now.since(since));
        self.cells.demand.entry(cell.kind).and_modify(|demand| demand.charge_mb = charge_mb);
        if charge_mb > cell.charge_mb + room_mb {
            return self.remove_cell(number);
        }
        (cell.charge_mb, cell.state) = (charge_mb, State::Ready { took_us });
        // Refills take half a core at most. A busy processor stretches both the start and this rest.
        let rest_us = took_us.min(self.cfg().max_memory_wait_us);
        self.cells.rest_until = self.cells.rest_until.max(self.now + rest_us);
        self.arm_cells(self.cells.rest_until);
    }

    /// A cell has died or did not start. Its kind gets no other before it is wanted anew.
    pub(super) fn cell_died(&mut self, number: u64) {
        let Some(kind) = self.cells.usable().find(|(own, _)| *own == number).map(|(_, cell)| cell.kind) else { return };
        self.cells.demand.remove(&kind);
        self.remove_cell(number);
    }

    pub(super) fn handle_cell_removed(&mut self, number: u64) {
        self.cells.by_number.remove(&number);
        self.env.memory_moved = true;
        self.arm_cells(self.now);
    }

    /// Brings the cells closer to the demand.
    pub(super) fn cells_due(&mut self) {
        let (now, half_life_us) = (self.now, self.cell_half_life_us());
        self.cells.timer = None;
        self.cells.demand.retain(|_, demand| now < demand.ends_at && self.drain.is_none());
        for demand in self.cells.demand.values_mut().filter(|demand| demand.halves_at <= now) {
            (demand.wanted, demand.halves_at) = (demand.wanted.div_ceil(2), now + half_life_us);
        }
        let is_wanted = |number, kind| {
            let wanted = self.cells.demand.get(&kind).map_or(0, |demand| demand.wanted);
            self.cells.of(Some(kind)).take(wanted).any(|own| own == number)
        };
        let surplus = self.cells.usable().filter(|(number, cell)| !is_wanted(*number, cell.kind));
        Vec::from_iter(surplus.map(|(number, _)| number)).into_iter().for_each(|number| self.remove_cell(number));
        let again = self.refill_cells();
        let changes = self.cells.demand.values().map(|demand| demand.halves_at.min(demand.ends_at));
        if let Some(at) = changes.chain(again).min() {
            self.arm_cells(at);
        }
    }

    /// Starts one cell of the kind that has the fewest. Returns when to try again, if that has to wait.
    fn refill_cells(&mut self) -> Option<Time> {
        let counts = self.cells.demand.keys().map(|kind| (self.cells.of(Some(*kind)).count(), *kind));
        let lacks = |count, demand: &Demand| count < demand.wanted && demand.charge_mb <= self.cfg().cells_mb;
        let (count, kind) = counts.clone().filter(|(count, kind)| lacks(*count, &self.cells.demand[kind])).min()?;
        let (soon, charge_mb) = (self.now + self.cfg().decide_interval_us, self.cells.demand[&kind].charge_mb);
        if self.now < self.cells.rest_until {
            return Some(self.cells.rest_until);
        }
        if self.is_starting_anything() {
            return Some(soon);
        }
        if charge_mb > self.room_for_cells_mb() || self.cells.by_number.len() >= MOST_CELLS {
            // Kinds share what there is.
            let richest = counts.max().filter(|(most, _)| *most > count + 1).map(|(_, kind)| kind);
            if let Some(number) = self.cells.of(richest).last() {
                self.remove_cell(number);
            }
            return Some(soon);
        }
        let (cell, state) = (self.pool.next_number(), State::Starting { since: self.now });
        self.cells.by_number.insert(cell, Cell { kind, charge_mb, state });
        self.emit(Output::StartCell { cell, kind });
        None
    }

    /// A start that has lasted for long more likely waits than computes.
    fn is_starting_anything(&self) -> bool {
        let is_recent = |since| self.now.since(since) < self.cfg().max_memory_wait_us / 5;
        let starts = |state| matches!(state, Lifecycle::Starting | Lifecycle::Initializing);
        !self.claims.is_empty()
            || self.cells.usable().any(|(_, cell)| matches!(cell.state, State::Starting { .. }))
            || self.pool.active().any(|(_, container)| starts(container.state()) && is_recent(container.since))
    }

    fn room_for_cells_mb(&self) -> u64 {
        self.vacant_mb(None).min(self.cfg().cells_mb.saturating_sub(self.cells.charged_mb()))
    }

    fn cell_half_life_us(&self) -> Micros {
        (self.cfg().idle_timeout_us / 5).max(self.cfg().decide_interval_us)
    }

    fn remove_cell(&mut self, number: u64) {
        let stuck_at = self.now + self.cfg().max_memory_wait_us / 5;
        self.cells.by_number.entry(number).and_modify(|cell| cell.state = State::Removing { stuck_at });
        self.emit(Output::RemoveCell { cell: number });
    }

    fn arm_cells(&mut self, at: Time) {
        // No step leaves a timer that is due.
        let at = at.max(self.now + 1);
        if self.cells.timer.is_none_or(|armed| armed > at) {
            if let Some(later) = self.cells.timer.replace(at) {
                self.timers.remove(&(later, Timer::Cells));
            }
            self.arm(at, Timer::Cells);
        }
    }
}
