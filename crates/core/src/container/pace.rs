//! How a container gets on with its runs, and how many of its slots are *open* for that reason. Only visitors, and requests
//! that have waited too long, get the others. Safety rests on `slots` alone.

use super::{Container, Run};
use crate::capacity::{Capacity, Latest, SHORTEST_US, Sample};
use crate::estimates::Ewma;
use crate::pressure::{Pressure, Processors};
use crate::time::{MS, Micros, SECOND, Time};

/// A container that has hardly run after so long is assumed to be quick, so that the one that gets all runs is compared.
const UNTRIED_US: Micros = 5 * SECOND;
/// A program that uses so much of one processor while it has runs computes in one thread.
const ONE_THREAD_PERCENT: std::ops::RangeInclusive<u64> = 85..=115;
/// A relief lasts for so long after the host was last saturated.
const RELIEF_US: Micros = 60 * SECOND;
/// A container with sessions and streams keeps its slots divided by this for its visitors, so that others can't take all.
const VISITORS_DIVISOR: u32 = 8;
/// Runs that begin closer together than their time divided by this may reach the program in any order.
const ORDER_DIVISOR: u64 = 16;

#[derive(Debug, Clone, Default)]
pub(crate) struct Pace {
    pub(crate) capacity: Capacity,
    /// The most runs that are no streams.
    pub(crate) limit: Option<u32>,
    pub(crate) reviewed_at: Time,
    /// Run times without the wait inside the container.
    pub(crate) latest: Latest,
    pub(crate) mean: Ewma,
    pub(crate) ended_at: Time,
    /// Its runs are far slower than those of most other containers.
    pub(crate) is_outlier: bool,
    /// Until then its runs go to a host that has a processor for them.
    pub(crate) relieved_until: Time,
    /// Its use of one processor, and the time with runs since that was measured.
    pub(crate) processor_percent: u32,
    pub(crate) busy_us: Micros,
}

impl Container {
    /// How many runs it has shown to work on at once, if that is fewer than its slots.
    pub fn capacity(&self) -> Option<u32> {
        self.pace.0.capacity.slots().filter(|slots| *slots < self.slots)
    }

    /// The runs that are no streams.
    pub(crate) fn crowd(&self) -> u32 {
        self.runs().len() as u32 - self.streams()
    }

    /// The slots that a queue can count on, busy or not.
    pub(crate) fn open_slots(&self) -> u32 {
        self.slots.saturating_sub(self.streams() + self.connections + self.closed_slots())
    }

    pub(crate) fn closed_slots(&self) -> u32 {
        let beyond_limit = self.pace.0.limit.map_or(0, |limit| self.slots.saturating_sub(limit + self.streams()));
        beyond_limit.max(self.visitors_slots())
    }

    pub(crate) fn visitors_slots(&self) -> u32 {
        if self.streams() > 0 && self.sessions.0.visited_at.is_some() { self.slots / VISITORS_DIVISOR } else { 0 }
    }

    /// Like [`Self::idle`], of the open slots.
    pub(crate) fn open_idle(&self) -> u32 {
        self.idle().saturating_sub(self.closed_slots())
    }

    /// Like [`Self::free`], of the open slots.
    pub(crate) fn open_free(&self) -> u32 {
        self.free().saturating_sub(self.closed_slots())
    }

    /// When it last had a run.
    pub(crate) fn used_at(&self, now: Time) -> Time {
        if self.crowd() > 0 { now } else { self.pace.0.ended_at }
    }

    /// For how long it has had runs and ended none.
    pub(crate) fn silent_us(&self, now: Time) -> Micros {
        self.busy_since().map_or(0, |since| now.since(since.max(self.pace.0.ended_at)))
    }

    /// Learns from a run that has just been answered. Returns its time without the wait inside, unless it has failed.
    pub(crate) fn learn_from(&mut self, run: &Run, others: u64, now: Time) -> Option<Micros> {
        let took_us = now.since(run.started_at);
        let since_last_us = now.since(std::mem::replace(&mut self.pace.0.ended_at, now));
        let mut crowd = run.crowd.0?;
        if self.slots == 1 {
            return Some(took_us);
        }
        // Runs that share a processor are slowed by later ones too.
        if self.pace.0.capacity.bound_to_cores.is_some() {
            crowd = (crowd + self.crowd() + 1).div_ceil(2);
        }
        let clearly_before = run.started_at - (took_us / ORDER_DIVISOR).max(SHORTEST_US);
        let older = self.runs().values().take_while(|other| other.started_at < clearly_before);
        let overtook = older.filter(|other| !other.is_stream).count() as u32;
        let sample = Sample { crowd, took_us, overtook, others };
        let pace = &mut self.pace.0;
        pace.busy_us += took_us.min(since_last_us);
        if pace.capacity.add(sample, now) {
            pace.forget_times();
        }
        let work_us = pace.capacity.work_us(sample);
        pace.latest.add(work_us);
        pace.mean.add(work_us);
        Some(work_us)
    }

    pub(crate) fn run_ms(&self, now: Time) -> Option<u32> {
        let latest = &self.pace.0.latest;
        let slowest_us = latest.iter().fold(SHORTEST_US, Micros::max).max(self.silent_us(now));
        (latest.is_telling() || self.is_untried(now)).then(|| (slowest_us / MS).next_power_of_two() as u32)
    }

    pub(crate) fn is_untried(&self, now: Time) -> bool {
        self.slots > 1 && self.runs_started < Latest::TELLING as u64 && now.since(self.since) >= UNTRIED_US
    }

    pub(crate) fn is_under_load(&self, now: Time, processors: &Processors) -> bool {
        let has_runs = self.crowd() > 0 || now.since(self.pace.0.ended_at) < 2 * SECOND;
        (self.is_starting() || (self.takes_work() && has_runs))
            && (processors.latest != Pressure::Idle || self.slots > 1)
    }

    /// Learns from its use of one processor whether its runs are bound to so many cores.
    pub(crate) fn note_processor_time(&mut self, percent: u32, period_us: Micros, fills_host: bool, now: Time) {
        let is_past_start = self.takes_work() && now.since(self.since) >= period_us;
        let silent_us = self.silent_us(now);
        let pace = &mut self.pace.0;
        let busy_us = (std::mem::take(&mut pace.busy_us) + silent_us).min(period_us);
        let while_busy = (u64::from(percent) * period_us).checked_div(busy_us).unwrap_or(0);
        let is_bound = is_past_start && (fills_host || ONE_THREAD_PERCENT.contains(&while_busy));
        pace.capacity.bound_to_cores = is_bound.then(|| ((percent + 50) / 100).max(1));
        pace.processor_percent = percent;
    }
}

impl Pace {
    /// After a pause, the container and its host may fare differently.
    pub(crate) fn begin_anew(&mut self) {
        self.forget_times();
        self.relieved_until = Time::default();
        self.processor_percent = 0;
        self.is_outlier = false;
    }

    fn forget_times(&mut self) {
        self.latest = Latest::default();
        self.mean = Ewma::default();
    }

    pub(crate) fn relieve(&mut self, now: Time) {
        self.relieved_until = now + RELIEF_US;
    }

    /// A relief goes on while the host is saturated, and ends with the last copy elsewhere.
    pub(crate) fn review_relief(&mut self, has_other_copy: bool, is_saturated: bool, now: Time) {
        if !has_other_copy {
            self.relieved_until = Time::default();
        } else if is_saturated && now < self.relieved_until {
            self.relieve(now);
        }
    }
}
