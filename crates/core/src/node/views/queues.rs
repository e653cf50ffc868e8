//! Whether another container will have work when it is ready: the calls that it would serve, and the mesh's slots for them.

use std::collections::BTreeMap;

use crate::container::{Container, Lifecycle};
use crate::ids::{ActionId, NodeId};
use crate::node::Action;
use crate::node::leases::reserve::Ask;
use crate::node::placement::home::HomeStep;
use crate::node::views::{Copies, Costs, Starts};
use crate::output::Fit;
use crate::parts::backlog::Backlog;
use crate::parts::claims::Outlook;
use crate::parts::demand_sums::lasting_demand;
use crate::parts::held_leases::HeldLeases;
use crate::parts::lines::Lines;
use crate::parts::pool::ContainerPool;
use crate::parts::requests::{OutReserve, Requests};
use crate::time::{Micros, SECOND, Time};

/// An action's runs count as short if this many of them fit into its start time.
const SHORT_RUNS_PER_START: u64 = 3;
/// The run time assumed for an action that has never run: about the median of Azure's functions (Shahrad et al., 2020).
const USUAL_RUN_US: Micros = 2 * SECOND / 3;

/// The slots that a queue can count on.
#[derive(Debug, Default)]
pub(in crate::node) struct Supply {
    /// The slots of own warm containers and held leases, busy or not, without those of streams.
    pub(in crate::node) slots: u32,
    /// The slots asked for at peers that can still be expected to answer.
    pub(in crate::node) reserving: u32,
    /// The other slots of peers, if the action [counts on them](Queues::counts_on_peers).
    pub(in crate::node) at_peers: u32,
    /// The slots of own containers that are starting, resuming or pausing.
    pub(in crate::node) under_way: u32,
    /// The slots of claims that have yet to be met.
    pub(in crate::node) planned: u32,
    /// The slots under way, and those planned whose memory comes sooner than a start elsewhere would.
    pub(in crate::node) coming: u32,
    /// The mean run time, or the age of the oldest run in progress if that is more.
    pub(in crate::node) service_us: Micros,
    /// How long the oldest run has lasted, while that is below the mean. Only a slow action counts it.
    done_us: Micros,
    /// The time until the coming slots are there: the rest of a slow start, and the fetch of large code.
    ready_in_us: Micros,
}

impl Supply {
    /// How long so many calls take with `more` slots beside the present ones; infinite with none at all.
    pub(in crate::node) fn work_us(&self, calls: u32, more: u32) -> Micros {
        let work_us = u64::from(calls).saturating_mul(self.service_us).saturating_sub(self.done_us);
        work_us.checked_div((self.slots + more).into()).unwrap_or(Micros::MAX)
    }

    /// How long a queue and one more call take with the slots that are there or asked for.
    pub(in crate::node) fn wait_now_us(&self, queued: u32) -> Micros {
        self.work_us(queued + 1, self.reserving)
    }

    /// How long a queue and one more call take if the coming slots count too.
    pub(in crate::node) fn wait_us(&self, queued: u32) -> Micros {
        let later_us = self.work_us(queued + 1, self.reserving + self.coming).saturating_add(self.ready_in_us);
        later_us.min(self.wait_now_us(queued))
    }
}

#[derive(Clone, Copy)]
pub(in crate::node) struct Queues<'n> {
    pub(in crate::node) now: Time,
    pub(in crate::node) pool: &'n ContainerPool,
    pub(in crate::node) costs: Costs<'n>,
    pub(in crate::node) backlog: &'n Backlog,
    pub(in crate::node) held: &'n HeldLeases,
    pub(in crate::node) requests: &'n Requests,
    pub(in crate::node) lines: &'n Lines,
    pub(in crate::node) copies: Copies<'n>,
    pub(in crate::node) starts: Starts<'n>,
}

impl<'n> Queues<'n> {
    pub(in crate::node) fn supply(&self, action: &Action) -> Supply {
        let mut supply = Supply::default();
        let slots_of_one = self.costs.slots(action);
        for (_, container) in action.current(self.pool) {
            if container.takes_work() {
                supply.slots += container.open_slots();
            } else if self.costs.is_under_way(container) {
                supply.under_way += slots_of_one;
            }
        }
        let asks_home =
            matches!(action.home, HomeStep::Asked { .. }) || self.starts.expects_permit(&action.spec.action);
        let is_soon = |outlook: Outlook| {
            outlook.is_coming() || outlook.wait_us().is_some_and(|wait_us| wait_us <= self.costs.start_us(action))
        };
        let soon =
            self.starts.claims.of(&action.spec.action, &action.claims).filter(|claim| is_soon(claim.outlook)).count()
                as u32;
        supply.planned = (action.claims.count() + u32::from(asks_home)) * slots_of_one;
        let starts_soon = asks_home && is_soon(self.starts.memory.outlook_for(action));
        supply.coming = supply.under_way + (soon + u32::from(starts_soon)) * slots_of_one;
        let held =
            self.held.slots(&action.held, &action.spec.revision, self.now, |owner| self.copies.peers.is_live(owner));
        supply.slots += held;
        let expected = |r: &&OutReserve| {
            self.copies.peers.get(&r.send.to).is_some_and(|peer| self.copies.lends(peer, action))
                && !r.is_overdue(self.now)
        };
        supply.reserving =
            self.requests.reserves(&action.asked).filter(expected).map(OutReserve::slots_for_queue).sum();
        let mean_us = self.costs.run_us(action);
        let age_us = self.run_age_us(action);
        supply.service_us = mean_us.max(age_us);
        if self.counts_on_peers(action) {
            supply.at_peers = self.slots_at_peers(action).values().sum::<u32>().saturating_sub(held + supply.reserving);
        }
        if self.costs.is_slow(action) {
            supply.done_us = if age_us < mean_us { age_us } else { 0 };
            supply.ready_in_us = self.costs.ready_in_us(action);
        }
        if supply.coming > 0 {
            supply.ready_in_us += self.copies.hosts.own_fetch_us(action);
        }
        supply
    }

    /// How long the oldest run has lasted. Where runs may queue inside containers, it is the time since any has ended.
    fn run_age_us(&self, action: &Action) -> Micros {
        let busy = self.pool.of(&action.containers).filter_map(|(_, c)| Some((c, c.busy_since()?)));
        if self.costs.capacity(action).is_some() {
            let silent_us = busy.map(|(container, _)| container.silent_us(self.now)).min().unwrap_or(0);
            // One slow path says little about the others.
            return if silent_us > self.costs.cfg.max_wait_us { silent_us } else { 0 };
        }
        let oldest = busy.map(|(_, since)| since).chain(self.requests.running_since(&action.asked)).min();
        oldest.map_or(0, |since| self.now.since(since))
    }

    /// How long the demand takes with `more` slots beside those that it can count on. A start pays if it takes less.
    pub(in crate::node) fn demand_us(&self, action: &Action, supply: &Supply, more: u32) -> Micros {
        let work_us = supply.work_us(self.demand(action), supply.reserving + supply.at_peers + more);
        if work_us <= self.catch_up_us(action) { 0 } else { work_us }
    }

    /// The time that the queue may take without a further start. A capacity is learnt when a backlog has formed. Containers that
    /// need less for it would be more than 1.5 times what its calls keep busy, and their starts would slow each other.
    pub(in crate::node) fn catch_up_us(&self, action: &Action) -> Micros {
        if self.costs.capacity(action).is_some() { self.waited_us(action) / 3 * 2 } else { 0 }
    }

    /// How long the first call in the queue has waited.
    pub(in crate::node) fn waited_us(&self, action: &Action) -> Micros {
        self.backlog.first_in(&action.queue).map_or(0, |first| self.now.since(first.waits_since))
    }

    /// The calls of this node that a start would be for. A quick start is cheap enough to be made for the next call too.
    pub(in crate::node) fn demand(&self, action: &Action) -> u32 {
        let queued = action.queue.len() as u32;
        if self.costs.is_slow(action) { queued.max(self.lasting_demand(action).unwrap_or(0)) } else { queued + 1 }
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
        lasting_demand(action.queue.len(), age_us, self.costs.start_us(action))
    }

    /// What lasting demand starts here before any run has shown its length. That is a guess, so it takes only free memory, and
    /// one round of starts.
    pub(in crate::node) fn first_containers(&self, action: &Action) -> u32 {
        let Some(calls) = self.lasting_demand(action) else { return 0 };
        if self.starts.own_fit(action) != Fit::Ready || !self.copies.hosts.suits_best(action) {
            return 0;
        }
        let slots = u64::from(calls) * USUAL_RUN_US / self.costs.start_us(action).max(1);
        (slots / u64::from(self.costs.slots(action))).min(self.costs.cfg.parallel_starts as u64) as u32
    }

    /// Whether the ladder counts on slots that it has not leased. A function's quick start is put off only for runs of half its
    /// length, and only until the owners' denials have taken as long.
    fn counts_on_peers(&self, action: &Action) -> bool {
        let start_us = self.costs.start_us(action);
        let lost_us = self.backlog.first_in(&action.queue).map_or(0, |first| first.search.lost_us);
        let quoted_us = self.costs.prices.get(action.price_key).map_or(0, |price| price.run_us);
        let has_short_runs = (1..=start_us / 2).contains(&quoted_us);
        self.costs.is_slow(action) || self.costs.capacity(action).is_some() || (has_short_runs && lost_us < start_us)
    }

    /// The peers' slots that the queue counts on: all of an owner that lets it wait, and those asked for ahead.
    fn slots_at_peers(&self, action: &'n Action) -> BTreeMap<&'n NodeId, u32> {
        let mut containers = BTreeMap::from_iter(self.copies.starts_asked(action));
        for (peer, advert) in self.copies.owners(action).filter(|(peer, _)| self.lets_wait(action, peer)) {
            let counted = containers.entry(peer).or_default();
            *counted = advert.containers().max(*counted);
        }
        let slots = |count: u32| count.saturating_mul(self.costs.slots(action)).min(u16::MAX.into());
        containers.into_iter().map(|(peer, count)| (peer, slots(count))).collect()
    }

    /// The part of the demand that falls to a peer's slots, at most what they can serve within three quarters of a start.
    pub(in crate::node) fn demand_for(&self, action: &Action, peer: &NodeId) -> u32 {
        if !self.costs.is_slow(action) {
            return 1;
        }
        let supply = self.supply(action);
        let theirs = self.slots_at_peers(action).get(peer).map_or(0, |n| u64::from(*n));
        let all = supply.slots + supply.reserving + supply.at_peers + supply.coming;
        let share = u64::from(self.demand(action)) * theirs / u64::from(all.max(1));
        let most_calls = theirs * self.costs.start_us(action) * 3 / 4 / supply.service_us.max(1);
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

    /// Whether the peer answers, and has not lately denied the queue a place in its line.
    fn lets_wait(&self, action: &Action, peer: &NodeId) -> bool {
        action.backoff.get(&(peer.clone(), Ask::Wait)).is_none_or(|until| *until <= self.now)
            && !self.requests.unanswered(&action.asked, peer).any(|reserve| reserve.is_overdue(self.now))
    }

    /// How long each call has waited, here or in a peer's line.
    pub(in crate::node) fn ages_us(&self, action: &Action) -> Vec<Micros> {
        let in_lines = self.requests.reserves(&action.asked).filter(|it| it.send.wait_us > 0).filter_map(|it| it.run);
        let own = in_lines.chain(action.queue.values().copied()).filter_map(|id| self.backlog.get(id));
        own.map(|call| self.now.since(call.waits_since)).collect()
    }

    /// Whether a peer that asks for a start may expect the memory within its wait, or is owed a turn.
    pub(in crate::node) fn has_room_soon(&self, name: &ActionId) -> bool {
        let Some(action) = self.costs.actions.get(name) else { return false };
        // The peer is better off in the line of a container that exists.
        let is_at_limit =
            self.starts.is_held_back(name) && !self.starts.expects_permit(name) && self.copies.runs_at_peers(action);
        if is_at_limit || self.copies.has_all_instances(action) || self.copies.lacks_processors(action) {
            return false;
        }
        let first = self.starts.claims.of(&action.spec.action, &action.claims).next();
        match first.map_or_else(|| self.starts.memory.outlook_for(action), |claim| claim.outlook) {
            Outlook::Coming(_) => true,
            Outlook::AfterRuns(wait_us) if wait_us <= self.costs.cfg.longest_wait_us() => true,
            _ => self.starts.memory.awaits_other_namespace(
                &self.starts.claims.draft(&action.spec, self.now),
                &self.starts.memory.holdings(),
            ),
        }
    }

    /// Whether code loads or a slow action's containers work, and the line will be served sooner than by a new container.
    pub(in crate::node) fn beats_start(&self, name: &ActionId) -> bool {
        let Some(action) = self.costs.actions.get(name).filter(|action| !self.copies.is_capped(action)) else {
            return false;
        };
        let serves =
            |c: &Container| c.state() == Lifecycle::Initializing || (c.takes_work() && self.costs.is_slow(action));
        action.staying(self.pool).any(|(_, container)| serves(container)) && self.serves_soon(name, 0)
    }

    /// Whether a peer whose wait is over should ask again: containers are on their way or have just come, and all who
    /// wait here will be served within the time of one start.
    pub(in crate::node) fn still_comes(&self, name: &ActionId) -> bool {
        let Some(action) = self.costs.actions.get(name) else { return false };
        if action.switch.is_some() {
            return true;
        }
        let is_new = |c: &Container| c.takes_work() && self.now < c.turn_ends;
        let coming = self.slots_where(action, |c| self.costs.is_under_way(c) || is_new(c));
        let slots = coming + action.claims.count() * self.costs.slots(action);
        let waiting = (action.queue.len() + action.waiting.len()) as u64;
        let service_us = self.costs.run_us(action);
        slots > 0
            && waiting.saturating_mul(service_us) / u64::from(slots + self.slots_sent_away(action, service_us))
                <= self.costs.start_us(action)
    }

    /// The slots of the containers that peers start because they were sent away. They count only for short runs, where the
    /// line moves on meanwhile: whoever stays in it can't use them.
    fn slots_sent_away(&self, action: &Action, service_us: Micros) -> u32 {
        let starting = action.sent_away.iter().filter(|until| self.now < **until).count() as u32;
        if service_us <= self.costs.start_us(action) / SHORT_RUNS_PER_START {
            starting * self.costs.slots(action)
        } else {
            0
        }
    }

    fn slots_where(&self, action: &Action, which: impl Fn(&Container) -> bool) -> u32 {
        action.current(self.pool).filter(|(_, c)| which(c)).count() as u32 * self.costs.slots(action)
    }

    /// Whether all who wait here, and `more`, would be served sooner than a new container would be ready.
    pub(in crate::node) fn serves_soon(&self, name: &ActionId, more: u32) -> bool {
        let Some(action) = self.costs.actions.get(name) else { return false };
        let in_line = self.demand_in_line(action).saturating_add(more);
        let waiting = in_line.saturating_add(action.queue.len() as u32);
        let demand = in_line.saturating_add(self.demand(action));
        let supply = self.supply(action);
        let paused = self.starts.memory.resumable(action).skip(action.claims.count() as usize).count() as u32
            * self.costs.slots(action);
        let resumes_soon = paused > 0 && self.starts.memory.memory_wait_us(action) <= self.costs.start_us(action);
        let coming = supply.coming + if resumes_soon { paused } else { 0 };
        let beside = if supply.slots + coming > 0 { self.slots_sent_away(action, supply.service_us) } else { 0 };
        waiting <= coming
            || action.switch.is_some()
            || supply.work_us(demand, coming + beside) <= self.costs.start_us(action)
            || self.copies.is_capped(action)
            // The home decides on further containers, and a long wait ends in a closed slot.
            || (supply.slots > 0 && self.costs.capacity(action).is_some())
    }
}
