//! What follows from the use of this host's processors. A saturated host *relieves* containers of its busiest action: it has
//! an idle peer start one, and then closes their slots, so that the ladder takes their runs there.

use std::collections::BTreeMap;

use crate::container::Container;
use crate::ids::{ActionId, NodeId};
use crate::node::{Action, Node};
use crate::pressure::{Pressure, ProcessorUse};
use crate::time::{Micros, SECOND, Time};

/// A program that uses so much of one processor while it has runs computes in one thread.
const ONE_THREAD_PERCENT: std::ops::RangeInclusive<u64> = 85..=115;
/// What uses the host's processors divided by this is held back by them when they are saturated.
const BOUND_DIVISOR: u32 = 5;
/// An action that uses less of one processor is not worth moving.
const LEAST_MOVED_PERCENT: u32 = 3;
/// The time until both hosts have measured what a relief did, and have heard of that.
const SETTLES_US: Micros = 4 * SECOND;
/// A relief lasts for so long after the host was last saturated.
const RELIEF_US: Micros = 60 * SECOND;
const MOST_MEASURED: usize = 128;

impl Node {
    /// The containers whose processor time the next [`ProcessorUse`] should have.
    pub fn measured_containers(&self) -> Vec<u64> {
        let loaded = self.pool.active().filter(|(_, container)| self.is_under_load(container));
        let others = self.pool.active().filter(|(_, c)| self.may_work(c) && !self.is_under_load(c));
        loaded.take(MOST_MEASURED).chain(others.take(MOST_MEASURED)).map(|(number, _)| number).collect()
    }

    fn is_under_load(&self, container: &Container) -> bool {
        let has_runs = container.crowd() > 0 || self.now.since(container.pace.0.ended_at) < 2 * SECOND;
        (container.is_starting() || (container.takes_work() && has_runs))
            && (self.env.processors.latest != Pressure::Idle || container.slots > 1)
    }

    fn may_work(&self, container: &Container) -> bool {
        container.is_service() && container.takes_work() && self.now < container.work.0.bound(self.cfg())
    }

    pub(in crate::node) fn handle_processor_use(&mut self, measured: &ProcessorUse) {
        let period_us = self.now.since(self.env.processors.measured_at);
        let mut percents = BTreeMap::from_iter(measured.containers.iter().copied());
        let services = self.pool.active().filter(|(_, container)| self.may_work(container));
        for number in Vec::from_iter(services.map(|(number, _)| number)) {
            let percent = percents.get(&number).copied().unwrap_or(0);
            self.pool.change(number, |it| it.note_processor_use(percent, period_us, self.now));
            // Work without requests can't be moved to another container.
            if !self.is_under_load(&self.pool[number]) {
                percents.remove(&number);
            }
        }
        self.env.processors.add(measured, self.now);
        let mut of_actions = BTreeMap::<_, u32>::new();
        for (container, percent) in percents.iter().filter_map(|(number, it)| Some((self.pool.get(*number)?, it))) {
            if container.takes_work() {
                *of_actions.entry(container.action.clone()).or_default() += percent;
            }
        }
        for number in Vec::from_iter(self.pool.active().map(|(number, _)| number)) {
            let percent = percents.get(&number).copied().unwrap_or(0);
            let fills_host = of_actions.get(&self.pool[number].action).is_some_and(|sum| self.is_held_to(*sum));
            self.note_processor_time(number, percent, period_us, fills_host);
            // No event of its own makes its advert say so.
            if self.is_untried(&self.pool[number]) {
                self.touch_container(number);
            }
        }
        if self.env.processors.is_less_than_one() {
            of_actions.keys().for_each(|name| self.spread(name));
        }
        if self.is_saturated() && self.now >= self.env.processors.settled_at {
            let mut busiest = Vec::from_iter(of_actions.into_iter().filter(|(_, sum)| *sum >= LEAST_MOVED_PERCENT));
            busiest.sort_by_key(|(_, percent)| *percent);
            while let Some((name, percent)) = busiest.pop()
                && !self.relieve(&name, percent)
            {}
        }
    }

    /// Whether another container of the action would only share the processors that the present ones have here.
    pub(in crate::node) fn lacks_processors(&self, action: &Action) -> bool {
        let is_full = self.is_held_to(self.processor_percent(action));
        // One start can use up less than a whole processor.
        let is_small = self.env.processors.is_less_than_one();
        (is_full && self.makes_progress(action))
            || (is_small && action.staying(&self.pool).any(|(_, own)| own.is_starting()))
    }

    fn processor_percent(&self, action: &Action) -> u32 {
        action.staying(&self.pool).map(|(_, container)| container.pace.0.processor_percent).sum()
    }

    /// Such runs often use a period's quota up, and wait for the next, long before the host counts as saturated.
    pub(super) fn strains_quota(&self, action: &Action) -> bool {
        self.takes_turns(action) && self.processor_percent(action) > self.env.processors.available_percent / 2
    }

    /// Has an idle peer start a container with which those of a strained quota can take turns.
    fn spread(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name).filter(|action| self.strains_quota(action)) else { return };
        // Visitors would not follow.
        let has_sessions = action.current(&self.pool).any(|(_, container)| container.has_sessions(self.now));
        let is_coming = self.starts_asked(action).any(|(_, starts)| starts > 0)
            || self.owners(action).any(|(_, advert)| advert.starting > 0);
        if !has_sessions && !is_coming && !self.has_idle_copy(action) {
            let host = self.better_host(action, Micros::MAX).filter(|host| self.is_idle_peer(&host.peer));
            self.start_at(host, name);
        }
    }

    fn has_idle_copy(&self, action: &Action) -> bool {
        self.owners(action).any(|(peer, advert)| advert.has_copy() && self.is_idle_peer(peer))
    }

    fn is_idle_peer(&self, peer: &NodeId) -> bool {
        self.peers.get(peer).is_some_and(|peer| peer.room.pressure == Pressure::Idle)
    }

    pub fn is_saturated(&self) -> bool {
        self.env.processors.pressure == Pressure::Saturated
    }

    fn is_held_to(&self, percent: u32) -> bool {
        self.is_saturated() && percent > self.env.processors.available_percent / BOUND_DIVISOR
    }

    fn note_processor_time(&mut self, number: u64, percent: u32, period_us: Micros, fills_host: bool) {
        let now = self.now;
        let is_saturated = self.is_saturated();
        let action = self.actions.get(&self.pool[number].action);
        let has_other_copy =
            action.is_some_and(|action| self.owners(action).any(|(_, advert)| advert.containers() > 0));
        let Some(container) = self.pool.get_mut(number) else { return };
        let is_past_start = container.takes_work() && now.since(container.since) >= period_us;
        let silent_us = container.silent_us(now);
        let pace = &mut container.pace.0;
        let busy_us = (std::mem::take(&mut pace.busy_us) + silent_us).min(period_us);
        let while_busy = (u64::from(percent) * period_us).checked_div(busy_us).unwrap_or(0);
        let is_bound = is_past_start && (fills_host || ONE_THREAD_PERCENT.contains(&while_busy));
        pace.capacity.bound_to_cores = is_bound.then(|| ((percent + 50) / 100).max(1));
        pace.processor_percent = percent;
        if !has_other_copy {
            pace.relieved_until = Time::default();
        } else if is_saturated && now < pace.relieved_until {
            pace.relieved_until = now + RELIEF_US;
        }
    }

    /// Returns whether a step was taken.
    fn relieve(&mut self, name: &ActionId, percent: u32) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        // Visitors would not follow.
        let working = action
            .current(&self.pool)
            .filter(|(_, c)| c.takes_work() && c.open_slots() > 0 && !c.has_sessions(self.now));
        let working = Vec::from_iter(working.map(|(number, _)| number));
        // A single container that saturates its host would do the same elsewhere.
        let is_the_cause = percent > self.env.processors.available_percent / 2;
        let kept = if is_the_cause { working.len().div_ceil(2) } else { working.len() / 2 };
        if kept == working.len() {
            return false;
        }
        if !self.has_idle_copy(action) {
            let host = self.better_host(action, Micros::MAX).filter(|host| host.rank.processors.is_gt());
            return self.starts_asked(action).any(|(_, starts)| starts > 0) || self.start_at(host, name);
        }
        for number in &working[kept..] {
            self.pool.change(*number, |c| c.pace.0.relieved_until = self.now + RELIEF_US);
        }
        self.env.processors.settled_at = self.now + SETTLES_US;
        self.limits_due(name);
        true
    }
}
