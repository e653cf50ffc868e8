//! Whether another container will have work when it is ready: the calls that it would serve, and the mesh's slots for them.

use std::collections::BTreeMap;

use super::acquire::Supply;
use super::{Action, Node};
use crate::ids::{ActionId, NodeId};
use crate::output::Fit;
use crate::price::Sample;
use crate::time::{Micros, SECOND, Time};

/// Calls that keep coming for this long are no burst, however slow the start.
const LASTING_US: Micros = 3 * SECOND;
/// Calls that have waited for less than this are a burst, however quick the start.
const BURST_US: Micros = SECOND / 2;
/// Between `BURST_US` and `LASTING_US`, demand is lasting after the start time divided by this.
const LASTING_DIVISOR: u64 = 8;
/// Calls have stopped coming if none came for the oldest one's wait divided by this.
const STOPPED_DIVISOR: u64 = 4;
/// The time that calls have lost fades by the time that passes, divided by this.
const FADE_DIVISOR: u64 = 8;
/// The run time assumed for an action that has never run: about the median of Azure's functions (Shahrad et al., 2020).
const USUAL_RUN_US: Micros = 2 * SECOND / 3;

/// How long an action's calls have lately waited for busy slots.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LostTime {
    lost_us: Micros,
    sampled_at: Time,
}

impl Node {
    /// How long the demand takes with `more` slots beside those that it can count on. A start pays if it takes less.
    pub(super) fn demand_us(&self, action: &Action, supply: &Supply, more: u32) -> Micros {
        supply.work_us(self.demand(action), supply.reserving + supply.at_peers + more)
    }

    /// The calls of this node that a start would be for. A quick start is cheap enough to be made for the next call too.
    pub(super) fn demand(&self, action: &Action) -> u32 {
        let queued = action.queue.len() as u32;
        if self.costs().is_slow(action) { queued.max(self.lasting_demand(action).unwrap_or(0)) } else { queued + 1 }
    }

    /// The calls that arrive during one start, a quarter more in reserve, and the old backlog. Demand is lasting if calls have
    /// waited for a while, and have kept coming. The slowest third of the queue gives the rate.
    fn lasting_demand(&self, action: &Action) -> Option<u32> {
        let start_us = self.costs().start_us(action);
        let waited_us = self.now.since(self.backlog.first_in(&action.queue)?.waits_since);
        let has_stopped =
            self.now.since(self.backlog.last_in(&action.queue)?.waits_since) > waited_us / STOPPED_DIVISOR;
        if has_stopped || waited_us < (start_us / LASTING_DIVISOR).clamp(BURST_US, LASTING_US) {
            return None;
        }
        let third = action.queue.len() / 3;
        let age_us = |nth| Some(self.now.since(self.backlog.get(*action.queue.values().nth(nth)?)?.waits_since));
        let second_us = age_us(third)?;
        let last_us = age_us(2 * third)?;
        let slowest_us = waited_us.abs_diff(second_us).max(second_us.abs_diff(last_us)).max(last_us);
        Some((third as u64 * (start_us * 5 / 4 + waited_us.saturating_sub(LASTING_US)) / slowest_us) as u32)
    }

    /// Samples a slow action's backlog, once in each `decide_interval`. Short waits add up: the time in which calls wait counts
    /// towards another container, and an eighth of all time against it.
    pub(super) fn sample_backlog(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        if self.actions.calls_waiting(name) == 0 || !self.costs().is_slow(action) {
            return;
        }
        let supply = self.supply(action);
        let LostTime { lost_us, sampled_at } = action.lost.0;
        let now = self.now;
        let is_coming = supply.coming > 0
            || self.memory().has_unclaimed_paused(action)
            || self.owners(action).any(|(_, advert)| advert.starting > 0);
        let lost_us = lost_us.saturating_sub(now.since(sampled_at) / FADE_DIVISOR) + self.cfg().decide_interval_us;
        let pays = !is_coming && self.copy_pays(action, lost_us);
        let containers = action.staying(&self.pool).count() as u32;
        let is_short = supply.service_us == 0 && containers < self.first_containers(action);
        // Peers in the line can't tell how long the first run is taking.
        if self.env.estimates.service(name).is_none() && supply.service_us > self.costs().run_us(action) {
            self.add_sample(action.price_key, Sample::Run(supply.service_us));
        }
        let lost = LostTime { lost_us: if is_coming || pays { 0 } else { lost_us }, sampled_at: now };
        self.actions.change(name, |action| action.lost.0 = lost);
        if pays || is_short {
            self.want_containers(name, containers + 1);
        }
    }

    /// What lasting demand starts here before any run has shown its length. That is a guess, so it takes only free memory, and
    /// one round of starts.
    fn first_containers(&self, action: &Action) -> u32 {
        let Some(calls) = self.lasting_demand(action) else { return 0 };
        if self.own_fit(action) != Fit::Ready || !self.hosts().suits_best(action) {
            return 0;
        }
        let slots = u64::from(calls) * USUAL_RUN_US / self.costs().start_us(action).max(1);
        (slots / u64::from(action.spec.concurrency)).min(self.cfg().parallel_starts as u64) as u32
    }

    /// The peers' slots that a slow action's queue counts on: all of an owner that lets it wait, and those asked for ahead.
    pub(super) fn slots_at_peers<'n>(&'n self, action: &'n Action) -> BTreeMap<&'n NodeId, u32> {
        let mut containers = BTreeMap::from_iter(self.starts_asked(action));
        for (peer, advert) in self.owners(action).filter(|(peer, _)| self.lets_wait(action, peer)) {
            let counted = containers.entry(peer).or_default();
            *counted = advert.containers().max(*counted);
        }
        let slots = |count: u32| count.saturating_mul(action.spec.concurrency).min(u16::MAX.into());
        containers.into_iter().map(|(peer, count)| (peer, slots(count))).collect()
    }

    /// The part of the demand that falls to a peer's slots, at most what they can serve within three quarters of a start.
    pub(super) fn demand_for(&self, action: &Action, peer: &NodeId) -> u32 {
        if !self.costs().is_slow(action) {
            return 1;
        }
        let supply = self.supply(action);
        let theirs = self.slots_at_peers(action).get(peer).map_or(0, |n| u64::from(*n));
        let all = supply.slots + supply.reserving + supply.at_peers + supply.coming;
        let share = u64::from(self.demand(action)) * theirs / u64::from(all.max(1));
        let most_calls = theirs * self.costs().start_us(action) * 3 / 4 / supply.service_us.max(1);
        share.min(most_calls).max(1) as u32
    }

    /// The calls for which peers stand in this node's line. Each Reserve of a peer tells of the same backlog.
    pub(super) fn demand_in_line(&self, action: &Action) -> u32 {
        let mut behind = BTreeMap::new();
        for reserve in action.waiting.values().filter_map(|request| self.lines.get(request)).filter(|r| r.demand > 1) {
            behind.insert(&reserve.request.holder, reserve.demand - 1);
        }
        behind.into_values().fold(action.waiting.len() as u32, u32::saturating_add)
    }
}
