//! What a home knows of the calls that wait for its actions at all nodes, and how many more containers they are worth.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::config::{Config, MOST_PEERS};
use crate::ids::{ActionHash, NodeId};
use crate::message::Demand;
use crate::output::Advert;
use crate::time::{Micros, SECOND, Time};

const MOST_ACTIONS: usize = 4_096;
/// The time that calls have lost fades by the time that passes, divided by this.
const FADE_DIVISOR: u64 = 8;
/// Calls that keep coming for this long are no burst, however slow the start.
const LASTING_US: Micros = 3 * SECOND;
/// Calls that have waited for less than this are a burst, however quick the start.
const BURST_US: Micros = SECOND / 2;
/// Between `BURST_US` and `LASTING_US`, demand is lasting after the start time divided by this.
const LASTING_DIVISOR: u64 = 8;
/// Calls have stopped coming if none came for the oldest one's wait divided by this.
const STOPPED_DIVISOR: u64 = 4;

#[derive(Debug, Clone, Default)]
pub(crate) struct DemandSums(BTreeMap<ActionHash, Sum>);

#[derive(Debug, Clone, Default)]
struct Sum {
    reports: BTreeMap<NodeId, (Time, Demand)>,
    reported_at: Time,
    /// The time in which calls have lately waited for busy slots, and the fewest that waited in it.
    lost_us: Micros,
    standing: u64,
    /// The containers that the mesh has after the last answer, and until when gossip may not show them.
    promised: Option<(u64, Time)>,
}

impl DemandSums {
    /// Adds a node's report, and returns how many containers that node should add.
    pub(crate) fn add(&mut self, demand: &Demand, adverts: BTreeMap<&NodeId, Advert>, now: Time, cfg: &Config) -> u32 {
        if self.0.len() >= MOST_ACTIONS
            && let Some((oldest, _)) = self.0.iter().min_by_key(|(_, sum)| sum.reported_at)
        {
            self.0.remove(&oldest.clone());
        }
        let sum = self.0.entry(demand.hash).or_default();
        sum.reports.retain(|_, (at, _)| now.since(*at) < cfg.news_within_us());
        if sum.reports.len() <= MOST_PEERS {
            sum.reports.insert(demand.from.clone(), (now, demand.clone()));
        }
        let (containers, coming) = sum.containers(adverts, now);
        let room = demand.cap.map_or(u32::MAX, |cap| u64::from(cap).saturating_sub(containers) as u32);
        let more = sum.worth(demand, containers, coming, now, cfg).min(room.into());
        if more > 0 {
            sum.promised = Some((containers + more, now + cfg.news_within_us()));
            sum.lost_us = 0;
        }
        more as u32
    }
}

impl Sum {
    /// All containers of the mesh, and those of them that do not serve yet. A node's report is newer than its advert.
    fn containers<'n>(&'n self, adverts: BTreeMap<&'n NodeId, Advert>, now: Time) -> (u64, u64) {
        let mut counts = BTreeMap::from_iter(adverts.into_iter().map(|(node, a)| (node, (a.containers(), a.starting))));
        for (node, (_, report)) in &self.reports {
            let count = counts.entry(node).or_default();
            if report.containers >= count.0 {
                *count = (report.containers, report.coming);
            }
        }
        let known: u64 = counts.values().map(|(all, _)| u64::from(*all)).sum();
        let unseen = self.promised.filter(|(_, until)| now < *until).map_or(0, |(all, _)| all.saturating_sub(known));
        (known + unseen, unseen + counts.values().map(|(_, coming)| u64::from(*coming)).sum::<u64>())
    }

    fn worth(&mut self, demand: &Demand, containers: u64, coming: u64, now: Time, cfg: &Config) -> u64 {
        let period_us = cfg.decide_interval_us;
        let current = || self.reports.values().filter(|(at, _)| now.since(*at) <= period_us * 3 / 2).map(|(_, it)| it);
        let waiting: u64 = current().map(|report| u64::from(report.waiting)).sum();
        let calls = waiting.max(lasting_sum(current(), demand.start_us).unwrap_or(0).into());
        let slots = u64::from(demand.slots.max(1));

        let since_us = now.since(std::mem::replace(&mut self.reported_at, now));
        self.lost_us = self.lost_us.saturating_sub(since_us / FADE_DIVISOR);
        let is_unbroken = since_us <= 2 * period_us;
        self.standing = match self.lost_us {
            0 => u64::MAX,
            _ if is_unbroken => self.standing.min(waiting),
            _ => 0,
        };
        self.lost_us = if coming > 0 { 0 } else { self.lost_us + since_us.min(period_us) };

        let for_work = (calls.saturating_mul(demand.run_us) / slots).div_ceil(demand.start_us.max(1));
        let for_work = for_work.saturating_sub(containers).min(waiting.div_ceil(slots).saturating_sub(coming));
        // A queue that never gets shorter is one of callers who wait for their answers.
        let for_lost_time = (self.standing.min(waiting) / slots).min(containers).div_ceil(2).max(1);
        for_work.max(if self.lost_us > demand.copy_us { for_lost_time } else { 0 })
    }
}

/// The calls that arrive during one start, a quarter more in reserve, and the old backlog. Demand is lasting if calls have
/// waited for a while, and have kept coming. The slowest third of the queue gives the rate. `age_us` begins with the oldest.
pub(crate) fn lasting_demand(queued: usize, age_us: impl Fn(usize) -> Option<Micros>, start_us: Micros) -> Option<u32> {
    let waited_us = age_us(0)?;
    let has_stopped = age_us(queued.checked_sub(1)?)? > waited_us / STOPPED_DIVISOR;
    if has_stopped || waited_us < (start_us / LASTING_DIVISOR).clamp(BURST_US, LASTING_US) {
        return None;
    }
    let third = queued / 3;
    let second_us = age_us(third)?;
    let last_us = age_us(2 * third)?;
    let slowest_us = waited_us.abs_diff(second_us).max(second_us.abs_diff(last_us)).max(last_us);
    let span_us = start_us.checked_add(start_us / 4)?.checked_add(waited_us.saturating_sub(LASTING_US))?;
    (span_us.checked_mul(third as u64)? / slowest_us).try_into().ok()
}

/// The same for the queues of all nodes, as if they were one.
fn lasting_sum<'r>(reports: impl Iterator<Item = &'r Demand>, start_us: Micros) -> Option<u32> {
    let mut ages = Vec::new();
    for Demand { waiting, ages_us, .. } in reports {
        let up_to = |nth| *waiting as usize * nth / ages_us.len();
        ages.extend(ages_us.iter().enumerate().map(|(nth, age_us)| (*age_us, up_to(nth + 1) - up_to(nth))));
    }
    ages.sort_unstable_by_key(|(age_us, _)| Reverse(*age_us));
    let age_us = |nth| {
        let mut passed = 0;
        ages.iter().find_map(|(age_us, calls)| {
            passed += calls;
            (passed > nth).then_some(*age_us)
        })
    };
    lasting_demand(ages.iter().map(|(_, calls)| calls).sum(), age_us, start_us)
}
