//! How far a schedule has got.
//!
//! ```text
//! due ─► queued ─► booked ───(on both disks)──► running ──► success, failed, refused
//!  │                  └─────(restart, takeover)────┴─► inherited ─► sought ─► as its record says, or indeterminate
//!  └─► late, clock, overlap, changed
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::iter::successors;

use super::spent::Spent;
use super::{Fate, Missed, Overlap, Policy, Tally, Timetable};
use crate::mutations::{Mutation, on};

/// The most ticks of one schedule that wait, and that run.
pub const MOST_TICKS: usize = 100;
/// The newest tick counts as missed only after this time, so that a takeover or a restart loses no nightly run.
const GRACE_MS: u64 = 60_000;
/// Fixed times wait for a clock that is less than this behind them.
const DAY_MS: u64 = 86_400_000;

/// The revision of a schedule that made a cursor. Later revisions keep the cursor, unless they move the schedule.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Birth {
    pub namespace: String,
    pub name: String,
    pub counter: u64,
    pub node: String,
}

/// What a schedule's newest revision asks for.
#[derive(Debug)]
pub struct Plan<T> {
    /// `None` while it is paused.
    pub timetable: Option<T>,
    /// When `timetable` last changed.
    pub since_ms: u64,
    pub policy: Policy,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Cursor {
    pub birth: Birth,
    pub tally: Tally,
    since_ms: u64,
    /// The timetable has been read up to here. It goes back with the clock.
    position_ms: u64,
    due_ms: Option<u64>,
    spent: Spent,
    /// The last time that came was a spent one, and nothing fired for it.
    has_rested: bool,
    queued: VecDeque<u64>,
    open: BTreeMap<u64, Stage>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
enum Stage {
    /// The tick runs once this stage is on all its disks. Stored cursors spell it `claimed`.
    #[cfg_attr(feature = "serde", serde(rename = "claimed"))]
    Booked,
    Running,
    /// Another incarnation booked it, and may have run it.
    Inherited,
    Sought,
}

impl Cursor {
    /// Stands in for a cursor of which no copy is left.
    pub fn lost(since_ms: u64) -> Self {
        Self { due_ms: Some(since_ms), ..Self::default() }
    }

    /// The cursor of a new revision, with what this one knows.
    pub fn reborn(mut self, birth: Birth) -> Self {
        for at_ms in std::mem::take(&mut self.open).into_keys() {
            self.tally.end(at_ms, Fate::Indeterminate, "it had not ended when the schedule was moved");
        }
        // Its activation id can't be derived from the new birth.
        self.tally.last = None;
        Self { birth, ..self }
    }

    /// When to advance next.
    pub fn due_ms(&self) -> Option<u64> {
        self.due_ms
    }

    /// The ticks that are booked and have not ended.
    pub fn open(&self) -> impl Iterator<Item = u64> {
        self.open.keys().copied()
    }

    pub fn is_open(&self, at_ms: u64) -> bool {
        self.open.contains_key(&at_ms)
    }

    pub fn queued(&self) -> impl Iterator<Item = u64> {
        self.queued.iter().copied()
    }

    /// Books, queues or skips the ticks up to now. `has_jumped` says that the clock has just been set ahead.
    pub fn advance(&mut self, plan: &Plan<impl Timetable>, now_ms: u64, has_jumped: bool) {
        if std::mem::replace(&mut self.since_ms, plan.since_ms) != plan.since_ms {
            self.leave_timetable(plan.since_ms.min(now_ms));
        }
        let Some(timetable) = &plan.timetable else { return self.leave_timetable(plan.since_ms.min(now_ms)) };
        if now_ms < self.position_ms {
            self.position_ms = now_ms;
            self.tally.rewind(timetable, now_ms);
        }
        let ticks = self.choose(timetable, plan.policy, now_ms, has_jumped);
        let overlap = if ticks.len() > 1 { Overlap::Queue } else { plan.policy.overlap };
        for at_ms in ticks {
            if let Some(at_ms) = self.spend(timetable, at_ms) {
                self.admit(at_ms, overlap);
            }
        }
        self.due_ms = timetable.after(self.position_ms);
        if let Some(&next) = self.queued.front()
            && self.open().all(|open| open > next && plan.policy.overlap == Overlap::Run)
        {
            self.open.extend(self.queued.pop_front().map(|next| (next, Stage::Booked)));
        }
    }

    /// The inherited ticks, each once. Their records tell how they ended.
    pub fn take_inherited(&mut self) -> Vec<u64> {
        self.promote(Stage::Inherited, Stage::Sought, |_| true)
    }

    /// Queues a tick again that was allowed to run, and has not been fired.
    pub fn put_back(&mut self, at_ms: u64) {
        if self.open.get(&at_ms) == Some(&Stage::Running) {
            self.open.remove(&at_ms);
            self.queued.push_front(at_ms);
        }
    }

    pub fn end(&mut self, at_ms: u64, fate: Fate, detail: &str) {
        if self.open.remove(&at_ms).is_some() {
            self.tally.end(at_ms, fate, detail);
        }
    }

    /// The booked ticks that may run, now that `durable` is on all its disks.
    pub(super) fn take_booked(&mut self, durable: &Self) -> Vec<u64> {
        self.promote(Stage::Booked, Stage::Running, |at_ms| durable.open.contains_key(&at_ms))
    }

    pub(super) fn inherited(mut self) -> Self {
        let stage = if on(Mutation::InheritedTickFires) { Stage::Booked } else { Stage::Inherited };
        self.open.values_mut().for_each(|own| *own = stage);
        self
    }

    fn promote(&mut self, from: Stage, to: Stage, may: impl Fn(u64) -> bool) -> Vec<u64> {
        let ticks: Vec<_> = self.open().filter(|at_ms| self.open[at_ms] == from && may(*at_ms)).collect();
        self.open.extend(ticks.iter().map(|at_ms| (*at_ms, to)));
        ticks
    }

    fn leave_timetable(&mut self, changed_ms: u64) {
        for at_ms in self.queued.drain(..) {
            self.tally.skip(Fate::Changed, at_ms, at_ms, 1);
        }
        if let Some(due_ms) = self.due_ms.take().filter(|due_ms| *due_ms <= changed_ms) {
            self.tally.skip(Fate::Changed, due_ms, changed_ms, 1);
        }
        self.position_ms = self.position_ms.max(changed_ms);
    }

    /// Returns the due ticks that the policy wants, oldest first, and skips those before them.
    fn choose(&mut self, timetable: &impl Timetable, policy: Policy, now_ms: u64, has_jumped: bool) -> Vec<u64> {
        let Some(first) = timetable.after(self.position_ms).filter(|first| *first <= now_ms) else { return Vec::new() };
        let newest = timetable.before(now_ms + 1).unwrap_or(first).max(first);
        let wanted = match policy.missed {
            Missed::Skip => usize::from(now_ms - newest <= GRACE_MS),
            Missed::All if !has_jumped => policy.catch_up,
            Missed::All | Missed::Latest => 1,
        };
        let mut due = successors(Some(newest), |at_ms| {
            (*at_ms > first).then(|| timetable.before(*at_ms).unwrap_or(first).max(first))
        });
        let mut ticks: Vec<_> = due.by_ref().take(wanted).collect();
        if let Some(last) = due.next() {
            self.position_ms = last;
            if let Some(first) =
                self.unspent(timetable, first).filter(|first| *first <= last && !on(Mutation::MissInSilence))
            {
                self.tally.skip(
                    if has_jumped { Fate::Clock } else { Fate::Late },
                    first,
                    last,
                    timetable.count(first, last),
                );
            }
        }
        ticks.reverse();
        ticks
    }

    /// The tick that fires when the clock shows `at_ms`. While a clock that went back passes spent times, every second
    /// one fires the next tick that is not spent. So the schedule goes on at half its pace until the clock has caught up.
    fn spend(&mut self, timetable: &impl Timetable, at_ms: u64) -> Option<u64> {
        let from_ms = std::mem::replace(&mut self.position_ms, at_ms) + 1;
        let waits = |end: u64| !self.has_rested || !timetable.keeps_pace() && end - at_ms < DAY_MS;
        self.has_rested = self.spent.end_of(at_ms).is_some_and(waits);
        let tick = self.unspent(timetable, at_ms).filter(|_| !self.has_rested)?;
        self.spent.add(from_ms, tick);
        Some(tick)
    }

    /// The first tick from this one on that has not had its turn.
    fn unspent(&self, timetable: &impl Timetable, mut at_ms: u64) -> Option<u64> {
        while let Some(end) = self.spent.end_of(at_ms) {
            at_ms = timetable.after(end)?;
        }
        Some(at_ms)
    }

    fn admit(&mut self, at_ms: u64, overlap: Overlap) {
        // An inherited predecessor has most likely ended, so one tick may wait for that news.
        let is_busy = !self.queued.is_empty() || self.open.values().any(|stage| *stage == Stage::Running);
        match overlap {
            Overlap::Run if self.open.len() < MOST_TICKS => drop(self.open.insert(at_ms, Stage::Booked)),
            Overlap::Queue if self.queued.len() < MOST_TICKS => self.queued.push_back(at_ms),
            Overlap::Skip if !is_busy => self.queued.push_back(at_ms),
            _ => self.tally.skip(Fate::Overlap, at_ms, at_ms, 1),
        }
    }
}
