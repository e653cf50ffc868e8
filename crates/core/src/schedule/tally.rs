//! What became of a schedule's ticks.

use std::collections::{BTreeMap, VecDeque};

use super::Timetable;

const MOST_DETAIL_CHARS: usize = 200;

/// docs/reference/events.md describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
pub enum Fate {
    Success,
    Failed,
    Indeterminate,
    Refused,
    Late,
    Clock,
    Overlap,
    Changed,
}

/// Ticks in a row that did not succeed, for one reason.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Miss {
    pub fate: Fate,
    pub first_ms: u64,
    pub last_ms: u64,
    pub ticks: u64,
    /// The error of the last one.
    pub detail: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Tally {
    pub counts: BTreeMap<Fate, u64>,
    /// The latest, oldest first.
    pub misses: VecDeque<Miss>,
    /// The fired tick that ended last.
    pub last: Option<(u64, Fate)>,
    streak: Option<Fate>,
}

impl Fate {
    pub const NAMES: [&str; 8] =
        ["success", "failed", "indeterminate", "refused", "late", "clock", "overlap", "changed"];

    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

impl Tally {
    pub const MOST_MISSES: usize = 20;

    pub(super) fn end(&mut self, at_ms: u64, fate: Fate, detail: &str) {
        self.last = Some((at_ms, fate));
        let detail = detail.chars().take(MOST_DETAIL_CHARS).collect();
        self.add(Miss { fate, first_ms: at_ms, last_ms: at_ms, ticks: 1, detail });
    }

    pub(super) fn skip(&mut self, fate: Fate, first_ms: u64, last_ms: u64, ticks: u64) {
        self.add(Miss { fate, first_ms, last_ms, ticks, detail: String::new() });
    }

    /// Forgets that the clock jumped over ticks which lie ahead again.
    pub(super) fn rewind(&mut self, timetable: &impl Timetable, now_ms: u64) {
        for miss in self.misses.iter_mut().filter(|miss| miss.fate == Fate::Clock && miss.last_ms > now_ms) {
            let last_ms = timetable.before(now_ms + 1).filter(|last_ms| *last_ms >= miss.first_ms);
            let ticks = last_ms.map_or(0, |last_ms| timetable.count(miss.first_ms, last_ms).min(miss.ticks));
            self.counts.entry(Fate::Clock).and_modify(|count| *count -= miss.ticks - ticks);
            (miss.ticks, miss.last_ms) = (ticks, last_ms.unwrap_or_default());
            self.streak = None;
        }
        self.misses.retain(|miss| miss.ticks > 0);
        self.counts.retain(|_, ticks| *ticks > 0);
    }

    fn add(&mut self, miss: Miss) {
        *self.counts.entry(miss.fate).or_default() += miss.ticks;
        let goes_on = self.streak.replace(miss.fate) == Some(miss.fate);
        match self.misses.back_mut() {
            _ if miss.fate == Fate::Success => {}
            Some(last) if goes_on && last.last_ms < miss.first_ms => {
                *last = Miss { first_ms: last.first_ms, ticks: last.ticks + miss.ticks, ..miss };
            }
            _ => self.misses.push_back(miss),
        }
        self.misses.drain(..self.misses.len().saturating_sub(Self::MOST_MISSES));
    }
}
