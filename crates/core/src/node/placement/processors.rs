//! What follows from the use of this host's processors. A saturated host *relieves* containers of its busiest action: it has
//! an idle peer start one, and then closes their slots, so that the ladder takes their runs there.

use std::collections::BTreeMap;

use crate::ids::ActionId;
use crate::node::placement::ahead::{BetterHost, better_host};
use crate::node::views::Starts;
use crate::node::{Action, Node};
use crate::parts::pool::ContainerPool;
use crate::pressure::ProcessorUse;
use crate::time::{Micros, SECOND, Time};

/// An action that uses less of one processor is not worth moving.
const LEAST_MOVED_PERCENT: u32 = 3;
/// The time until both hosts have measured what a relief did, and have heard of that.
const SETTLES_US: Micros = 4 * SECOND;

impl Node {
    pub(in crate::node) fn handle_processor_use(&mut self, measured: &ProcessorUse) {
        let measured_before = self.env.processors.measured_at;
        let period_us = self.now.since(measured_before);
        let mut percents = BTreeMap::from_iter(measured.containers.iter().copied());
        let services = self.pool.active().filter(|(_, container)| container.may_work(self.now, self.cfg()));
        for number in Vec::from_iter(services.map(|(number, _)| number)) {
            let percent = percents.get(&number).copied().unwrap_or(0);
            self.pool.change(number, |it| it.note_processor_use(percent, period_us, self.now));
            // Work without requests can't be moved to another container.
            if !self.pool[number].is_under_load(self.now, &self.env.processors) {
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
            let fills_host =
                of_actions.get(&self.pool[number].action).is_some_and(|sum| self.env.processors.holds_back(*sum));
            // Only a relief depends on that.
            let has_other_copy = self.pool[number].pace.0.relieved_until > Time::default()
                && (self.actions.get(&self.pool[number].action))
                    .is_some_and(|it| self.copies().owners(it).any(|(_, advert)| advert.containers() > 0));
            self.pool.change(number, |container| {
                container.note_processor_time(percent, period_us, fills_host, self.now);
                container.pace.0.review_relief(has_other_copy, self.env.processors.is_saturated(), self.now);
            });
            // No event of its own makes its advert say so.
            let container = &self.pool[number];
            let is_news = !container.is_untried(measured_before) || container.silent_us(self.now) > 0;
            if container.is_untried(self.now) && is_news {
                self.touch_container(number);
            }
        }
        if self.env.processors.is_less_than_one() {
            of_actions.keys().for_each(|name| _ = self.start_at(host_for_turns(name, self.starts()), name));
        }
        if self.env.processors.is_saturated() && self.now >= self.env.processors.settled_at {
            let mut busiest = Vec::from_iter(of_actions.into_iter().filter(|(_, sum)| *sum >= LEAST_MOVED_PERCENT));
            busiest.sort_by_key(|(_, percent)| *percent);
            while let Some((name, percent)) = busiest.pop()
                && !self.relieve(&name, percent)
            {}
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
        if !self.copies().has_idle_copy(action) {
            let host = better_host(action, Micros::MAX, self.starts()).filter(|host| host.rank.processors.is_gt());
            return self.copies().starts_asked(action).any(|(_, starts)| starts > 0) || self.start_at(host, name);
        }
        for number in &working[kept..] {
            self.pool.change(*number, |c| c.pace.0.relieve(self.now));
        }
        self.env.processors.settled_at = self.now + SETTLES_US;
        self.limits_due(name);
        true
    }
}

impl Action {
    pub(in crate::node) fn processor_percent(&self, pool: &ContainerPool) -> u32 {
        self.staying(pool).map(|(_, container)| container.pace.0.processor_percent).sum()
    }
}

/// An idle peer that should start a container with which those of a strained quota can take turns.
fn host_for_turns(name: &ActionId, starts: Starts<'_>) -> Option<BetterHost> {
    let Starts { now, pool, copies, hosts, .. } = starts;
    let action = starts.actions.get(name).filter(|action| copies.strains_quota(action))?;
    // Visitors would not follow.
    let has_sessions = action.current(pool).any(|(_, container)| container.has_sessions(now));
    let is_coming = copies.starts_asked(action).any(|(_, starts)| starts > 0) || copies.is_starting_at_peer(action);
    if has_sessions || is_coming || copies.has_idle_copy(action) {
        return None;
    }
    better_host(action, Micros::MAX, starts).filter(|host| hosts.is_idle_peer(&host.peer))
}
