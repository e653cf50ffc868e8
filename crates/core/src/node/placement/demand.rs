//! Whether another container will have work when it is ready: the calls that it would serve, and the mesh's slots for them.

use std::collections::BTreeMap;

use crate::ids::{ActionId, NodeId};
use crate::node::calls::acquire::Supply;
use crate::node::{Action, Node};
use crate::output::Fit;
use crate::parts::demand_sums::lasting_demand;
use crate::price::Sample;
use crate::time::{Micros, SECOND};

/// The run time assumed for an action that has never run: about the median of Azure's functions (Shahrad et al., 2020).
const USUAL_RUN_US: Micros = 2 * SECOND / 3;

impl Node {
    /// How long the demand takes with `more` slots beside those that it can count on. A start pays if it takes less.
    pub(in crate::node) fn demand_us(&self, action: &Action, supply: &Supply, more: u32) -> Micros {
        let work_us = supply.work_us(self.demand(action), supply.reserving + supply.at_peers + more);
        if work_us <= self.catch_up_us(action) { 0 } else { work_us }
    }

    /// The time that the queue may take without a further start. A capacity is learnt when a backlog has formed. Containers that
    /// need less for it would be more than 1.5 times what its calls keep busy, and their starts would slow each other.
    pub(in crate::node) fn catch_up_us(&self, action: &Action) -> Micros {
        if self.costs().capacity(action).is_some() { self.waited_us(action) / 3 * 2 } else { 0 }
    }

    /// How long the first call in the queue has waited.
    pub(in crate::node) fn waited_us(&self, action: &Action) -> Micros {
        self.backlog.first_in(&action.queue).map_or(0, |first| self.now.since(first.waits_since))
    }

    /// The calls of this node that a start would be for. A quick start is cheap enough to be made for the next call too.
    pub(in crate::node) fn demand(&self, action: &Action) -> u32 {
        let queued = action.queue.len() as u32;
        if self.costs().is_slow(action) { queued.max(self.lasting_demand(action).unwrap_or(0)) } else { queued + 1 }
    }

    fn lasting_demand(&self, action: &Action) -> Option<u32> {
        let nth_id = |nth| {
            if nth + 1 == action.queue.len() {
                action.queue.values().next_back()
            } else {
                action.queue.values().nth(nth)
            }
        };
        let age_us = |nth| Some(self.now.since(self.backlog.get(*nth_id(nth)?)?.waits_since));
        lasting_demand(action.queue.len(), age_us, self.costs().start_us(action))
    }

    /// Looks at the backlog of a slow action whose first run has yet to end.
    pub(in crate::node) fn await_first_run(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name).filter(|action| self.costs().is_slow(action)) else { return };
        let supply = self.supply(action);
        let containers = action.staying(&self.pool).count() as u32;
        let is_short = supply.service_us == 0 && containers < self.first_containers(action);
        // Peers in the line can't tell how long the first run is taking.
        if self.env.estimates.service(name).is_none() && supply.service_us > self.costs().run_us(action) {
            self.add_sample(action.price_key, Sample::Run(supply.service_us));
        }
        if is_short {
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
        (slots / u64::from(self.costs().slots(action))).min(self.cfg().parallel_starts as u64) as u32
    }

    /// Whether the ladder counts on slots that it has not leased. A function's quick start is put off only for runs of half its
    /// length, and only until the owners' denials have taken as long.
    pub(in crate::node) fn counts_on_peers(&self, action: &Action) -> bool {
        let start_us = self.costs().start_us(action);
        let lost_us = self.backlog.first_in(&action.queue).map_or(0, |first| first.search.lost_us);
        let quoted_us = self.prices().get(action.price_key).map_or(0, |price| price.run_us);
        let has_short_runs = (1..=start_us / 2).contains(&quoted_us);
        self.costs().is_slow(action)
            || self.costs().capacity(action).is_some()
            || (has_short_runs && lost_us < start_us)
    }

    /// The peers' slots that the queue counts on: all of an owner that lets it wait, and those asked for ahead.
    pub(in crate::node) fn slots_at_peers<'n>(&'n self, action: &'n Action) -> BTreeMap<&'n NodeId, u32> {
        let mut containers = BTreeMap::from_iter(self.copies().starts_asked(action));
        for (peer, advert) in self.copies().owners(action).filter(|(peer, _)| self.lets_wait(action, peer)) {
            let counted = containers.entry(peer).or_default();
            *counted = advert.containers().max(*counted);
        }
        let slots = |count: u32| count.saturating_mul(self.costs().slots(action)).min(u16::MAX.into());
        containers.into_iter().map(|(peer, count)| (peer, slots(count))).collect()
    }

    /// The part of the demand that falls to a peer's slots, at most what they can serve within three quarters of a start.
    pub(in crate::node) fn demand_for(&self, action: &Action, peer: &NodeId) -> u32 {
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
    pub(in crate::node) fn demand_in_line(&self, action: &Action) -> u32 {
        let mut behind = BTreeMap::new();
        for reserve in action.waiting.values().filter_map(|request| self.lines.get(request)).filter(|r| r.demand > 1) {
            behind.insert(&reserve.request.holder, reserve.demand - 1);
        }
        behind.into_values().fold(action.waiting.len() as u32, u32::saturating_add)
    }
}
