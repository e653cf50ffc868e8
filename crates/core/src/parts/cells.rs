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

use crate::config::Config;
use crate::ids::CellKind;
use crate::time::{Micros, Time};

const MOST_CELLS: usize = 64;
const MOST_KINDS: usize = 16;
/// A start, or a cell's removal, counts as stalled after `max_memory_wait` divided by this.
pub(crate) const STALLED_DIVISOR: u64 = 5;
/// The charge of a starting cell, until one of its kind has been measured.
const FIRST_GUESS_MB: u64 = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Cells {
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

/// What the node has to do for its cells.
#[derive(Default)]
#[must_use]
pub(crate) struct CellSteps {
    pub(crate) remove: Vec<u64>,
    pub(crate) start: Option<CellKind>,
    /// When the timer has to fire at the latest.
    pub(crate) wake_at: Option<Time>,
}

impl CellSteps {
    pub(crate) fn wake_at(at: Time) -> Self {
        Self { wake_at: Some(at), ..Self::default() }
    }
}

impl Cells {
    pub(crate) fn numbers(&self) -> impl Iterator<Item = u64> {
        self.by_number.keys().copied()
    }

    pub(crate) fn charged_mb(&self) -> u64 {
        self.by_number.values().map(|cell| cell.charge_mb).sum()
    }

    /// What the engine fails to remove does not count as free.
    pub(crate) fn stuck_mb(&self, now: Time) -> u64 {
        let is_stuck = |cell: &&Cell| matches!(cell.state, State::Removing { stuck_at } if stuck_at <= now);
        self.by_number.values().filter(is_stuck).map(|cell| cell.charge_mb).sum()
    }

    /// The cells that can be bound, oldest first.
    fn usable(&self) -> impl Iterator<Item = (u64, &Cell)> {
        let all = self.by_number.iter().map(|(number, cell)| (*number, cell));
        all.filter(|(_, cell)| !matches!(cell.state, State::Removing { .. }))
    }

    pub(crate) fn of(&self, kind: Option<CellKind>) -> impl Iterator<Item = u64> {
        self.usable().filter(move |(_, cell)| Some(cell.kind) == kind).map(|(number, _)| number)
    }

    pub(crate) fn ready(&self) -> usize {
        self.usable().filter(|(_, cell)| matches!(cell.state, State::Ready { .. })).count()
    }

    /// The charge of the cell that a start of this kind would take.
    pub(crate) fn next_mb(&self, kind: Option<CellKind>) -> u64 {
        self.of(kind).next().map_or(0, |number| self.by_number[&number].charge_mb)
    }

    /// Keeps at least one cell of the kind from now on, or `more` than so far. Returns false for one kind too many.
    pub(crate) fn want(&mut self, kind: CellKind, more: usize, now: Time, cfg: &Config) -> bool {
        if self.demand.len() >= MOST_KINDS && !self.demand.contains_key(&kind) {
            return false;
        }
        let (halves_at, ends_at) = (now + half_life_us(cfg), now + cfg.idle_timeout_us);
        let first = Demand { wanted: 0, halves_at, ends_at, charge_mb: FIRST_GUESS_MB.min(kind.memory_mb) };
        let demand = self.demand.entry(kind).or_insert(first);
        (demand.wanted, demand.ends_at) = ((demand.wanted + more).clamp(1, MOST_CELLS), ends_at);
        if more > 0 {
            demand.halves_at = halves_at;
        }
        true
    }

    /// Takes a cell for a start. Returns how much of the start it has done.
    pub(crate) fn bind(&mut self, number: u64, now: Time, cfg: &Config) -> Option<Micros> {
        // The call goes first.
        self.rest_until = self.rest_until.max(now + cfg.decide_interval_us / 5);
        match self.by_number.remove(&number)?.state {
            State::Ready { took_us } => Some(took_us),
            State::Starting { since } => Some(now.since(since)),
            State::Removing { .. } => None,
        }
    }

    /// Removes the newest cells until those that are not `pinned` hold at most `most_mb`. Refills then pause.
    pub(crate) fn shrink(&mut self, most_mb: u64, pinned: &[u64], now: Time, cfg: &Config) -> CellSteps {
        let mut sum_mb = 0;
        let excess = self.usable().filter(|(number, _)| !pinned.contains(number)).filter_map(|(number, cell)| {
            sum_mb += cell.charge_mb;
            (sum_mb > most_mb).then_some(number)
        });
        let excess: Vec<_> = excess.collect();
        if !excess.is_empty() {
            self.rest_until = now + cfg.max_memory_wait_us;
        }
        self.begin_removals(excess, now, cfg)
    }

    fn is_starting(&self, number: u64) -> bool {
        self.by_number.get(&number).is_some_and(|cell| matches!(cell.state, State::Starting { .. }))
    }

    /// Charges a starting cell what it holds, or removes it if `room_mb` is too little.
    pub(crate) fn on_ready(
        &mut self,
        number: u64,
        held_mb: Option<u64>,
        room_mb: u64,
        now: Time,
        cfg: &Config,
    ) -> CellSteps {
        // A start may have taken it meanwhile.
        let Some(cell) = self.by_number.get_mut(&number) else { return CellSteps::default() };
        let State::Starting { since } = cell.state else { return CellSteps::default() };
        let charge_mb = held_mb.unwrap_or(u64::MAX).min(cell.kind.memory_mb);
        self.demand.entry(cell.kind).and_modify(|demand| demand.charge_mb = charge_mb);
        if charge_mb > cell.charge_mb + room_mb {
            return self.begin_removals(vec![number], now, cfg);
        }
        cell.charge_mb = charge_mb;
        cell.state = State::Ready { took_us: now.since(since) };
        // Refills take half a core at most. A busy processor stretches both the start and this pause.
        self.rest_until = self.rest_until.max(now + now.since(since).min(cfg.max_memory_wait_us));
        CellSteps::wake_at(self.rest_until)
    }

    /// A cell has died or did not start. Its kind gets no other before it is wanted anew.
    pub(crate) fn on_death(&mut self, number: u64, now: Time, cfg: &Config) -> CellSteps {
        let kind = self.usable().find(|(own, _)| *own == number).map(|(_, cell)| cell.kind);
        self.demand.retain(|wanted, _| Some(*wanted) != kind);
        self.begin_removals(Vec::from_iter(kind.map(|_| number)), now, cfg)
    }

    pub(crate) fn begin_start(&mut self, number: u64, kind: CellKind, now: Time) {
        let charge_mb = self.demand[&kind].charge_mb;
        self.by_number.insert(number, Cell { kind, charge_mb, state: State::Starting { since: now } });
    }

    pub(crate) fn remove(&mut self, number: u64) {
        self.by_number.remove(&number);
    }

    /// Brings the cells closer to the demand: removes those beyond it, and starts one of the kind that has the fewest.
    pub(crate) fn on_timer(
        &mut self,
        room_mb: u64,
        is_engine_busy: bool,
        drains: bool,
        now: Time,
        cfg: &Config,
    ) -> CellSteps {
        let surplus = self.decay(drains, now, cfg);
        let mut steps = self.begin_removals(surplus, now, cfg);
        let refill = self.refill(room_mb, is_engine_busy, now, cfg).unwrap_or_default();
        steps.remove.extend(refill.remove);
        let decays = self.demand.values().map(|demand| demand.halves_at.min(demand.ends_at));
        CellSteps { start: refill.start, wake_at: decays.chain(refill.wake_at).min(), ..steps }
    }

    fn begin_removals(&mut self, remove: Vec<u64>, now: Time, cfg: &Config) -> CellSteps {
        let stuck_at = now + cfg.max_memory_wait_us / STALLED_DIVISOR;
        for number in &remove {
            self.by_number.entry(*number).and_modify(|cell| cell.state = State::Removing { stuck_at });
        }
        CellSteps { remove, ..CellSteps::default() }
    }

    /// Lets the demand decay, and returns the cells beyond it.
    fn decay(&mut self, drains: bool, now: Time, cfg: &Config) -> Vec<u64> {
        self.timer = None;
        self.demand.retain(|_, demand| now < demand.ends_at && !drains);
        for demand in self.demand.values_mut().filter(|demand| demand.halves_at <= now) {
            (demand.wanted, demand.halves_at) = (demand.wanted.div_ceil(2), now + half_life_us(cfg));
        }
        let is_wanted = |number, kind| {
            let wanted = self.demand.get(&kind).map_or(0, |demand| demand.wanted);
            self.of(Some(kind)).take(wanted).any(|own| own == number)
        };
        let surplus = self.usable().filter(|(number, cell)| !is_wanted(*number, cell.kind));
        surplus.map(|(number, _)| number).collect()
    }

    /// For the kind that has the fewest cells; `None` if no kind lacks one.
    fn refill(&mut self, room_mb: u64, is_engine_busy: bool, now: Time, cfg: &Config) -> Option<CellSteps> {
        let counts = self.demand.keys().map(|kind| (self.of(Some(*kind)).count(), *kind));
        let lacks = |count, demand: &Demand| count < demand.wanted && demand.charge_mb <= cfg.cells_mb;
        let (count, kind) = counts.clone().filter(|(count, kind)| lacks(*count, &self.demand[kind])).min()?;
        let (soon, charge_mb) = (now + cfg.decide_interval_us, self.demand[&kind].charge_mb);
        Some(if now < self.rest_until {
            CellSteps::wake_at(self.rest_until)
        } else if self.numbers().any(|number| self.is_starting(number)) || is_engine_busy {
            CellSteps::wake_at(soon)
        } else if charge_mb > room_mb || self.by_number.len() >= MOST_CELLS {
            // Kinds share what there is.
            let richest = counts.max().filter(|(most, _)| *most > count + 1).map(|(_, kind)| kind);
            let newest = Vec::from_iter(self.of(richest).last());
            CellSteps { wake_at: Some(soon), ..self.begin_removals(newest, now, cfg) }
        } else {
            CellSteps { start: Some(kind), ..CellSteps::default() }
        })
    }

    /// Brings the timer forward to `at`. Returns when it was due before, and when it is now.
    pub(crate) fn arm(&mut self, at: Time) -> (Option<Time>, Time) {
        let at = self.timer.map_or(at, |armed| armed.min(at));
        (self.timer.replace(at), at)
    }
}

fn half_life_us(cfg: &Config) -> Micros {
    (cfg.idle_timeout_us / 5).max(cfg.decide_interval_us)
}
