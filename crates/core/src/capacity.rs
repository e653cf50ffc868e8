//! Learns a container's *capacity*: how many runs it works on at once. Further runs would only queue inside it.
//!
//! ```text
//!            crowded runs are slow,            their times spread like a queue's,
//!            and overtake few others           or follow the crowd when that changes
//! at rest ───────────────────────► suspicion ─────────────────────────────────────► the capacity falls
//!    ▲                              │      ▲ a crowd that never changes is thinned for a moment
//!    └──────────────────────────────┘
//!      the crowd changes, and the times stay
//! ```
//!
//! A container that lacks processors needs no suspicion. The capacity rises when runs beyond it prove to be worked on.
//! Decision 0033 gives the reasons.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use crate::time::{MS, Micros, SECOND, Time};

/// Shorter runs count as this long. So a quick server keeps so much work, which hides the hand-over of its slots.
pub(crate) const SHORTEST_US: Micros = 10 * MS;
/// Each run that the node begins meanwhile may hold a run up for so long, outside its container. A call costs a host 50 to 180 µs.
const HOLD_UP_US: Micros = 200;
const MOST_HOLD_UP_US: Micros = 100 * MS;
/// The crowded runs that are judged together, and the fewest from which anything follows.
const WINDOW: usize = 16;
const FEWEST: usize = 5;
/// The runs of a window must together have queued behind so many others. A queue that grows from 1 to 5 does that.
const LEAST_QUEUED: u32 = 15;
/// A queue spreads run times: each quartile is so many percent of the one before. A server that has merely become slower
/// shows one such step.
const SPREAD_PERCENT: u64 = 120;
/// A crowd has changed when it is so many percent of what it was.
const CHANGED_PERCENT: u64 = 150;
/// A crowd is thinned when a suspicion has lasted for so long. Each thinning that shows no queue multiplies that.
const FIRST_PATIENCE_US: Micros = SECOND;
const PATIENCE_FACTOR: u64 = 8;
const LONGEST_PATIENCE_US: Micros = 600 * SECOND;
const LONGEST_THINNING_US: Micros = 30 * SECOND;
/// A step for lack of processors divides the crowd by at most this, since a part of each run may be a wait for a database.
const MOST_CUT: u32 = 4;
/// The capacity rises at this score. A run that proves more adds two, and one that could have and did not takes one.
const RAISING_SCORE: u32 = 6;
/// After a rise, run times and their order lower nothing for so long.
const TRUSTED_US: Micros = 30 * SECOND;
/// Runs that end together after more than this are taken for long polls, and not for a queue behind one slow run.
const LONG_POLL_US: Micros = 2 * SECOND;
/// The most ends of runs that are remembered.
const MOST_ENDS: usize = 256;

/// A run that has ended well.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sample {
    /// The runs in the container when it began, itself included.
    pub(crate) crowd: u32,
    pub(crate) took_us: Micros,
    /// The clearly older runs that outlasted it.
    pub(crate) overtook: u32,
    /// The runs of all containers that the node has begun meanwhile, for each pair of its processors.
    pub(crate) others: u64,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Capacity {
    slots: Option<u32>,
    /// Otherwise `slots` is what other containers of the action have shown.
    is_own: bool,
    /// The processors that the container uses, if it can't get more. Its runs then slow each other in no order.
    pub(crate) bound_to_cores: Option<u32>,
    /// The times of runs that began alone, and of those that began within the capacity.
    alone: Latest,
    within: Latest,
    crowded: VecDeque<Sample>,
    suspicion: Option<Suspicion>,
    patience_us: Micros,
    ends: VecDeque<Time>,
    score: u32,
    proven: u32,
    trusted_until: Time,
}

/// The last few run times.
#[derive(Debug, Clone, Default)]
pub(crate) struct Latest(VecDeque<Micros>);

#[derive(Debug, Clone)]
struct Suspicion {
    since: Time,
    /// The medians of the window at that time.
    crowd: u32,
    took_us: Micros,
    thinning: Option<Thinning>,
}

#[derive(Debug, Clone)]
struct Thinning {
    /// The capacity, if run times fall with the crowd.
    guess: u32,
    limit: u32,
    until: Time,
    times: Latest,
}

impl Capacity {
    /// `None` while the container has taken all that it got.
    pub(crate) fn slots(&self) -> Option<u32> {
        self.slots
    }

    /// Whether the container has shown `slots` itself.
    pub(crate) fn is_own(&self) -> bool {
        self.is_own
    }

    /// The limit for now, unless a request has waited too long.
    pub(crate) fn thinned_to(&self, now: Time) -> Option<u32> {
        let thinning = self.suspicion.as_ref()?.thinning.as_ref()?;
        (now < thinning.until).then_some(thinning.limit)
    }

    /// What the run would have taken without its wait inside the container.
    pub(crate) fn work_us(&self, sample: Sample) -> Micros {
        let slots = self.slots.unwrap_or(sample.crowd).min(sample.crowd);
        sample.took_us * u64::from(slots) / u64::from(sample.crowd)
    }

    /// Takes the capacity of the action's other containers, until this one shows its own.
    pub(crate) fn inherit(&mut self, slots: Option<u32>) {
        if !self.is_own && self.slots != slots {
            self.set(slots);
        }
    }

    /// Returns whether the capacity has changed.
    pub(crate) fn add(&mut self, sample: Sample, now: Time) -> bool {
        let rounded = Sample { took_us: sample.took_us.max(SHORTEST_US), ..sample };
        if sample.crowd == 1 {
            self.alone.add(rounded.took_us);
        }
        let Some(slots) = self.raised(sample, now).or_else(|| self.lowered(rounded, now)) else { return false };
        self.is_own = true;
        self.set(Some(slots));
        true
    }

    fn set(&mut self, slots: Option<u32>) {
        self.slots = slots;
        self.within.0.clear();
        self.crowded.clear();
        self.suspicion = None;
        self.score = 0;
        // The next measurement shows what this step has done.
        self.bound_to_cores = None;
    }

    /// Runs were worked on together if one overtook the others, or if they ended within less than any of them can take.
    fn raised(&mut self, sample: Sample, now: Time) -> Option<u32> {
        let slots = self.slots?;
        let together_us = self.within.least().map_or(0, |least_us| least_us.min(sample.took_us) * 2 / 3);
        while self.ends.len() >= MOST_ENDS || self.ends.front().is_some_and(|end| now.since(*end) >= together_us) {
            self.ends.pop_front();
        }
        self.ends.push_back(now);
        if sample.crowd <= slots {
            self.within.add(sample.took_us);
            return None;
        }
        let together = if self.within.is_telling() { self.ends.len() as u32 } else { 1 };
        let at_once = self.bound_to_cores.unwrap_or(together.max(sample.overtook + 1));
        if at_once > slots {
            self.proven = if self.score == 0 { at_once } else { at_once.max(self.proven) };
            self.score += 2;
        } else if sample.crowd >= 2 * slots {
            self.score = self.score.saturating_sub(1);
        }
        if self.score < RAISING_SCORE {
            return None;
        }
        // So the runs within the old capacity have not queued.
        if let Some(work_us) = self.within.median() {
            self.dismiss(work_us.max(SHORTEST_US));
        }
        self.trusted_until = now + TRUSTED_US;
        Some(self.proven)
    }

    fn lowered(&mut self, sample: Sample, now: Time) -> Option<u32> {
        if self.suspicion.as_ref().is_some_and(|suspicion| suspicion.thinning.is_some()) {
            return self.judge_thinning(sample, now);
        }
        if sample.crowd == 1 || self.slots.is_some_and(|slots| sample.crowd > slots) {
            return None;
        }
        if self.crowded.len() == WINDOW {
            self.crowded.pop_front();
        }
        self.crowded.push_back(sample);
        if sample.took_us == SHORTEST_US {
            return None;
        }
        match self.bound_to_cores {
            _ if self.crowded.len() < FEWEST => None,
            Some(cores) => self.judge_bound(cores),
            None if now < self.trusted_until => None,
            None => self.judge_window(now),
        }
    }

    /// A container that can't get more processor time needs no further proof.
    fn judge_bound(&self, cores: u32) -> Option<u32> {
        let [_, crowd, _] = quartiles(self.crowded.iter().map(|run| run.crowd));
        let guess = self.implied_by(self.alone.median().unwrap_or(SHORTEST_US)).max(cores).max(crowd / MOST_CUT);
        (crowd >= 2 * guess && self.has_queued(guess)).then_some(guess)
    }

    fn judge_window(&mut self, now: Time) -> Option<u32> {
        let [few, crowd, many] = quartiles(self.crowded.iter().map(|run| run.crowd));
        let [quick_us, took_us, slow_us] = quartiles(self.crowded.iter().map(|run| run.took_us));
        let guess = self.shown_capacity();
        let is_flat = reaches(many, few, CHANGED_PERCENT) && !reaches(slow_us, quick_us, SPREAD_PERCENT);
        // A node that is short of processor time has a queue of its own, which further containers only lengthen.
        let [_, others, _] = quartiles(self.crowded.iter().map(|run| run.others));
        let unclear_us = SHORTEST_US + (others * HOLD_UP_US).min(MOST_HOLD_UP_US);
        if crowd < 2 * guess
            || took_us < unclear_us * CHANGED_PERCENT / 100
            || is_flat
            || (took_us >= LONG_POLL_US && self.are_released_together())
        {
            self.suspicion = None;
            return None;
        }
        if !self.has_queued(guess) {
            return None;
        }
        if reaches(slow_us, took_us, SPREAD_PERCENT) && reaches(took_us, quick_us, SPREAD_PERCENT) {
            return Some(guess);
        }
        let present = Suspicion { since: now, crowd, took_us, thinning: None };
        let first = self.suspicion.get_or_insert_with(|| present.clone());
        if reaches(crowd, first.crowd, CHANGED_PERCENT) {
            if reaches(took_us, first.took_us, SPREAD_PERCENT) {
                return Some(guess);
            }
            self.dismiss(took_us);
        } else if now.since(first.since) >= self.patience_us.max(FIRST_PATIENCE_US) {
            let limit = (u64::from(crowd) * 100 / CHANGED_PERCENT) as u32;
            let until = now + (FEWEST as u64 * took_us).min(LONGEST_THINNING_US);
            *first =
                Suspicion { thinning: Some(Thinning { guess, limit, until, times: Latest::default() }), ..present };
        }
        None
    }

    /// Whether most runs came after the one that ended before them, and yet took less time.
    fn are_released_together(&self) -> bool {
        let pairs = self.crowded.iter().zip(self.crowded.iter().skip(1));
        2 * pairs.filter(|(first, next)| next.crowd > first.crowd && next.took_us < first.took_us).count()
            > self.crowded.len()
    }

    fn has_queued(&self, beyond: u32) -> bool {
        self.crowded.iter().map(|run| run.crowd.saturating_sub(beyond)).sum::<u32>() >= LEAST_QUEUED
    }

    /// A run overtakes only those that are worked on beside it.
    fn shown_capacity(&self) -> u32 {
        let quickest_us = self.crowded.iter().map(|run| run.took_us).min().unwrap_or(0);
        // A server is slow at first, and may not have had a run alone since.
        let work_us = self.alone.median().unwrap_or(quickest_us).min(quickest_us * CHANGED_PERCENT / 100);
        self.crowded.iter().map(|run| run.overtook + 1).fold(self.implied_by(work_us), u32::max)
    }

    /// By Little's law, a full server's capacity is its crowd times the share of a run's time that is work.
    fn implied_by(&self, work_us: Micros) -> u32 {
        let implied = |run: &Sample| ((u64::from(run.crowd) * work_us + run.took_us / 2) / run.took_us) as u32;
        quartiles(self.crowded.iter().map(implied))[1]
    }

    fn judge_thinning(&mut self, sample: Sample, now: Time) -> Option<u32> {
        let suspicion = self.suspicion.as_mut()?;
        let thinning = suspicion.thinning.as_mut()?;
        if sample.crowd <= thinning.limit && sample.took_us <= now.since(suspicion.since) {
            thinning.times.add(sample.took_us);
        }
        if thinning.times.0.len() < FEWEST && now < thinning.until {
            return None;
        }
        let took_us = thinning.times.median().unwrap_or(suspicion.took_us);
        if reaches(suspicion.took_us, took_us, SPREAD_PERCENT) {
            return Some(thinning.guess);
        }
        self.patience_us = (PATIENCE_FACTOR * self.patience_us.max(FIRST_PATIENCE_US)).min(LONGEST_PATIENCE_US);
        self.dismiss(took_us);
        None
    }

    /// The runs are slow by themselves.
    fn dismiss(&mut self, took_us: Micros) {
        self.alone = Latest([took_us].into());
        self.crowded.clear();
        self.suspicion = None;
    }
}

impl Latest {
    const KEPT: usize = 8;
    /// Fewer run times may be chance.
    pub(crate) const TELLING: usize = 4;

    pub(crate) fn add(&mut self, took_us: Micros) {
        if self.0.len() == Self::KEPT {
            self.0.pop_front();
        }
        self.0.push_back(took_us);
    }

    pub(crate) fn is_telling(&self) -> bool {
        self.0.len() >= Self::TELLING
    }

    /// The newest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Micros> {
        self.0.iter().rev().copied()
    }

    fn least(&self) -> Option<Micros> {
        self.iter().min()
    }

    fn median(&self) -> Option<Micros> {
        (!self.0.is_empty()).then(|| quartiles(self.iter())[1])
    }
}

fn reaches<T: Into<u64>>(value: T, of: T, percent: u64) -> bool {
    100 * value.into() >= percent * of.into()
}

/// There has to be a value.
fn quartiles<T: Ord + Copy>(values: impl Iterator<Item = T>) -> [T; 3] {
    let mut sorted = Vec::from_iter(values);
    sorted.sort_unstable();
    [1, 2, 3].map(|quarters| sorted[sorted.len() * quarters / 4])
}
