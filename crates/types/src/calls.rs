//! Counts of calls, which add up over time, actions and nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::requests::Answerer;

/// The bounds of latency buckets within a power of ten. Nodes exchange the buckets' numbers, so these never change.
const MANTISSAS: [u64; 10] = [10, 12, 15, 20, 25, 30, 40, 50, 60, 80];
/// From 10 µs to over two hours. The last bucket also takes longer calls.
static BOUNDS_US: [u64; 90] = {
    let (mut bounds, mut at) = ([0; 90], 0);
    while at < bounds.len() {
        bounds[at] = MANTISSAS[at % 10] * 10u64.pow(at as u32 / 10);
        at += 1;
    }
    bounds
};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Calls {
    /// Calls with a record.
    pub ended: u64,
    pub failed: u64,
    pub refused: u64,
    pub local: u64,
    pub leased: u64,
    pub resumed: u64,
    pub cold: u64,
    /// Containers that were woken, as their owners count them.
    pub wakes: u64,
    /// The sum of the times from arrival to end.
    pub took_us: u64,
    /// The buckets that have calls, in order, with their counts. Only nodes see them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub latencies: Vec<(u8, u64)>,
    pub cold_reasons: BTreeMap<String, u64>,
    pub refusal_reasons: BTreeMap<String, u64>,
    /// A service's requests, by who gave their status and by its class.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub statuses: Vec<Statuses>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statuses {
    pub answered_by: Answerer,
    /// The first digit of the status.
    pub class: u16,
    pub requests: u64,
}

impl Calls {
    pub fn end(&mut self, took_us: u64) {
        self.ended += 1;
        self.took_us += took_us;
        self.fill(BOUNDS_US[..BOUNDS_US.len() - 1].partition_point(|bound| *bound < took_us) as u8, 1);
    }

    pub fn add(&mut self, more: &Self) {
        self.ended += more.ended;
        self.failed += more.failed;
        self.refused += more.refused;
        self.local += more.local;
        self.leased += more.leased;
        self.resumed += more.resumed;
        self.cold += more.cold;
        self.wakes += more.wakes;
        self.took_us += more.took_us;
        more.latencies.iter().for_each(|(bucket, count)| self.fill(*bucket, *count));
        more.statuses.iter().for_each(|statuses| self.add_statuses(*statuses));
        for (sums, more) in
            [(&mut self.cold_reasons, &more.cold_reasons), (&mut self.refusal_reasons, &more.refusal_reasons)]
        {
            more.iter().for_each(|(reason, count)| *sums.entry(reason.clone()).or_default() += count);
        }
    }

    pub fn add_statuses(&mut self, more: Statuses) {
        let key = |statuses: &Statuses| (statuses.answered_by, statuses.class);
        match self.statuses.binary_search_by_key(&key(&more), key) {
            Ok(at) => self.statuses[at].requests += more.requests,
            Err(at) => self.statuses.insert(at, more),
        }
    }

    /// The middle of the bucket that has the call of that rank, which is within a sixth of its time.
    pub fn percentile_us(&self, percent: u64) -> Option<u64> {
        let mut seen = 0;
        let (bucket, _) = self.latencies.iter().find(|(_, count)| {
            seen += count;
            seen * 100 >= self.ended * percent
        })?;
        Some(bound_us(bucket.saturating_sub(1)).midpoint(bound_us(*bucket)))
    }

    /// How many took at most that long. Exact for the bound of a bucket.
    pub fn within(&self, us: u64) -> u64 {
        self.latencies.iter().filter(|(bucket, _)| bound_us(*bucket) <= us).map(|(_, count)| count).sum()
    }

    fn fill(&mut self, bucket: u8, count: u64) {
        match self.latencies.binary_search_by_key(&bucket, |(bucket, _)| *bucket) {
            Ok(at) => self.latencies[at].1 += count,
            Err(at) => self.latencies.insert(at, (bucket, count)),
        }
    }
}

fn bound_us(bucket: u8) -> u64 {
    BOUNDS_US[usize::from(bucket).min(BOUNDS_US.len() - 1)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_percentiles_of_a_sum_are_within_a_sixth_of_those_of_all_its_calls() {
        let [mut sum, mut odd] = <[Calls; 2]>::default();
        assert_eq!(sum.percentile_us(50), None);
        let time = |rank: u64| 10 * rank.pow(4);
        (1..=100).for_each(|rank| if rank % 2 == 0 { &mut sum } else { &mut odd }.end(time(rank)));
        sum.add(&odd);
        for rank in 1..=100 {
            assert!(sum.percentile_us(rank).is_some_and(|us| us.abs_diff(time(rank)) <= time(rank) / 6), "{rank}");
        }
        assert_eq!(sum.within(100_000), 10);
    }
}
