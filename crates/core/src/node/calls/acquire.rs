//! The ladder: where the next slot for a queue comes from. This file prices a lease, a resume and a start, and takes
//! the one that [`choose`] names. docs/internals/testing.md says what each rule is worth.

use super::choice::{Choice, Ways, choose};
use crate::ids::ActionId;
use crate::node::calls::causes::hopeless;
use crate::node::leases::reserve::{MOST_FREE_SLOT_ASKS, MOST_STARTERS};
use crate::node::placement::home::HomeStep;
use crate::node::{Action, Node, Timer};
use crate::output::{Fit, Refusal};
use crate::parts::claims::Outlook;
use crate::parts::requests::OutReserve;
use crate::time::{Micros, Time};

/// Steps of one look at a backlog; the next look follows after `decide_interval`.
const MOST_STEPS: usize = 64;

/// The slots that a queue can count on.
#[derive(Debug, Default)]
pub(in crate::node) struct Supply {
    /// The slots of own warm containers and held leases, busy or not, without those of streams.
    pub(in crate::node) slots: u32,
    /// The slots asked for at peers that can still be expected to answer.
    pub(in crate::node) reserving: u32,
    /// The other slots of peers, if the action [counts on them](Node::counts_on_peers).
    pub(in crate::node) at_peers: u32,
    /// The slots of own containers that are starting, resuming or pausing.
    under_way: u32,
    /// The slots of claims that have yet to be met.
    planned: u32,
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

impl Node {
    /// Serves one action: queues first, then peers that wait, then looks for more slots.
    pub(in crate::node) fn serve(&mut self, name: &ActionId) {
        let is_at_rest = |a: &Action| a.queue.is_empty() && a.waiting.is_empty();
        let Some(action) = self.actions.get(name) else { return };
        let lacks_warmth = action.lacks_warmth(&self.pool, self.now);
        if is_at_rest(action) && !action.has_visitors() && !lacks_warmth {
            return;
        }
        // Visitors and other requests get a container's slots in the order of their arrival.
        let firsts = action.queue.keys().take(1).chain(action.waiting.keys().take(1));
        self.serve_visitors(name, firsts.min().copied().unwrap_or(u64::MAX));
        self.give_line_its_turn(name);
        self.serve_queue(name);
        self.serve_waiting(name);
        self.serve_visitors(name, u64::MAX);
        self.acquire_for_visitors(name);
        // The line may wait for a first start that the home has only just allowed.
        let may_begin = |a: &Action| {
            let has_none = a.claims.count() == 0 && a.staying(&self.pool).next().is_none();
            !a.waiting.is_empty() && matches!(a.home, HomeStep::Cleared { .. }) && has_none
        };
        if self.actions.get(name).is_some_and(may_begin) {
            self.acquire(name);
        }
        self.shorten_line(name);
        self.acquire(name);
        self.resume_for_waiting(name);
        self.start_for_waiting(name);
        if lacks_warmth {
            self.keep_warm(name);
        }
    }

    fn acquire(&mut self, name: &ActionId) {
        for _ in 0..MOST_STEPS {
            if !self.acquire_once(name) {
                break;
            }
        }
        if self.actions.get(name).is_some_and(|action| !action.queue.is_empty()) {
            self.refuse_unstartable(name);
            self.refuse_if_starts_fail(name);
            self.arm_decide(name);
        }
    }

    /// Takes the cheapest way to more slots; false if waiting is cheaper.
    fn acquire_once(&mut self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name).filter(|action| !action.queue.is_empty()) else { return false };
        let queued = action.queue.len() as u32;
        let supply = self.supply(action);
        let needed = queued.saturating_sub(supply.reserving);
        if needed == 0 {
            return false;
        }
        let ahead = supply.under_way + supply.planned;
        let lacking = needed.saturating_sub(ahead);
        let can_resume = self.memory().has_unclaimed_paused(action);
        let may_claim = lacking > 0 && self.may_claim_again(action);
        let may_add =
            !can_resume && !self.copies().leaves_starts_to_home(action) && !self.copies().awaits_container(action);
        let may_start = may_claim && may_add && self.starts_here(action);
        let may_resume = may_claim && can_resume && !self.copies().has_all_that_help(action);
        let resume_us = may_resume.then(|| self.resume_cost(action));
        let start_us = may_start.then(|| self.start_cost(action));
        let demand_us = self.demand_us(action, &supply, ahead);
        let spreads = may_add && self.spreads_starts(action, lacking, demand_us);
        let host = if spreads { self.better_host(action, demand_us) } else { None };
        let lease = self.best_candidate(name, &supply);
        let ways = Ways {
            wait_us: supply.wait_us(queued),
            demand_us,
            lease_us: lease.as_ref().map(|lease| lease.cost + lease.lost_us),
            resume_us,
            start_us,
            start_at_peer_us: host.as_ref().map(|host| host.start_us),
        };
        match choose(ways) {
            Choice::Wait => false,
            Choice::Lease => lease.is_some_and(|lease| self.send_reserve(name, lease, needed, None)),
            Choice::Resume => self.claim(name),
            Choice::Start => self.start_or_ask_home(name),
            Choice::StartAtPeer => self.start_at(host, name),
        }
    }

    /// While one claim depends on the end of a run, a second would gain nothing.
    pub(in crate::node) fn may_claim_again(&self, action: &Action) -> bool {
        let name = &action.spec.action;
        self.claims.of(name, &action.claims).all(|claim| claim.outlook.is_coming()) && !self.is_held_back(name)
    }

    pub(in crate::node) fn starts_here(&self, action: &Action) -> bool {
        self.may_start(&action.spec.action)
            && !self.copies().has_all_instances(action)
            && !self.prefers_peer(action)
            && !self.copies().lacks_processors(action)
    }

    /// Whether peers are asked to load some of a slow action's further containers. Its first container, without which the
    /// demand takes for ever, is started where a Reserve waits for it.
    fn spreads_starts(&self, action: &Action, lacking_slots: u32, demand_us: Micros) -> bool {
        let asked_slots =
            || self.copies().starts_asked(action).map(|(_, starts)| starts * self.costs().slots(action)).sum();
        self.costs().is_slow(action)
            && self.costs().start_us(action) < demand_us
            && demand_us < Micros::MAX
            && lacking_slots > asked_slots()
    }

    /// Refuses activations that this node can't start a container for, once no peer can be expected to serve them.
    fn refuse_unstartable(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        if self.cfg().alone && self.peers.is_empty() && self.actions.is_too_large(name, self.cfg()) {
            return self.refuse_queue(name, Refusal::TooLarge { needs_mb: action.spec.memory_mb }, false);
        }
        if action.spec.is_service() && self.drains(name) && !self.drain.forwards(action, self.copies()) {
            return self.refuse_unpromised(name);
        }
        if let Some(refusal) = hopeless(action, self.copies()) {
            return self.refuse_queue(name, refusal, false);
        }
        let at_peers =
            || action.asked.is_reserving() || !action.held.is_empty() || self.copies().owners(action).count() > 0;
        if !self.is_unfit(name) || at_peers() || self.worth_waiting(name) {
            return;
        }
        for id in action.queue.values().copied().collect::<Vec<_>>() {
            let Some(activation) = self.backlog.get(id) else { continue };
            let failed = &activation.search.failed_starters;
            let may_ask = failed.len() < MOST_STARTERS && self.peers.serving().any(|(peer, _)| !failed.contains(peer));
            // A peer without room is waited for like memory here. A promise also waits for peers to appear.
            let patience_us = match (self.backlog.is_kept(id), may_ask) {
                (true, true) => self.cfg().max_promise_wait_us,
                (true, false) => self.cfg().max_queue_wait_us,
                (false, true) => self.cfg().max_memory_wait_us,
                (false, false) => 0,
            };
            if self.now.since(activation.waits_since) >= patience_us {
                self.refuse(id, if may_ask { self.no_capacity(name) } else { Refusal::StartFailed });
            }
        }
    }

    /// Looks at the backlog again after a while: estimates age, and a slow run makes a start worth it.
    pub(in crate::node) fn arm_decide(&mut self, name: &ActionId) {
        self.arm_decide_at(name, self.now + self.cfg().decide_interval_us);
    }

    pub(in crate::node) fn arm_decide_at(&mut self, name: &ActionId, at: Time) {
        let Some(action) = self.actions.get_mut(name) else { return };
        if !std::mem::replace(&mut action.decide_armed, true) {
            self.timers.arm(at, Timer::Decide(name.clone()));
        }
    }

    pub(in crate::node) fn decide_due(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get_mut(name) else { return };
        action.decide_armed = false;
        // The head of the queue may ask again. Its last denial gave a start here the chance to win.
        let head = action.queue.values().next().and_then(|id| self.backlog.search_mut(*id));
        if let Some(head) = head.filter(|head| head.denials >= MOST_FREE_SLOT_ASKS) {
            head.denials = 0;
        }
        self.review_limits(name);
        if self.actions.calls_waiting(name) > 0 {
            self.await_first_run(name);
            self.actions.change(name, |action| action.throughput.0.note_waiting(self.now));
        }
        self.report_demand(name);
        self.touch(name);
    }

    pub(in crate::node) fn supply(&self, action: &Action) -> Supply {
        let mut supply = Supply::default();
        let slots_of_one = self.costs().slots(action);
        for (_, container) in action.current(&self.pool) {
            if container.takes_work() {
                supply.slots += container.open_slots();
            } else if self.costs().is_under_way(container) {
                supply.under_way += slots_of_one;
            }
        }
        let asks_home = matches!(action.home, HomeStep::Asked { .. }) || self.expects_permit(&action.spec.action);
        let is_soon = |outlook: Outlook| {
            outlook.is_coming() || outlook.wait_us().is_some_and(|wait_us| wait_us <= self.costs().start_us(action))
        };
        let soon =
            self.claims.of(&action.spec.action, &action.claims).filter(|claim| is_soon(claim.outlook)).count() as u32;
        supply.planned = (action.claims.count() + u32::from(asks_home)) * slots_of_one;
        let starts_soon = asks_home && is_soon(self.memory().outlook_for(action));
        supply.coming = supply.under_way + (soon + u32::from(starts_soon)) * slots_of_one;
        let held = self.held.slots(&action.held, &action.spec.revision, self.now, |owner| self.peers.is_live(owner));
        supply.slots += held;
        let expected = |r: &&OutReserve| {
            self.peers.get(&r.send.to).is_some_and(|peer| self.copies().lends(peer, action)) && !r.is_overdue(self.now)
        };
        supply.reserving =
            self.requests.reserves(&action.asked).filter(expected).map(OutReserve::slots_for_queue).sum();
        let mean_us = self.costs().run_us(action);
        let age_us = self.run_age_us(action);
        supply.service_us = mean_us.max(age_us);
        if self.counts_on_peers(action) {
            supply.at_peers = self.slots_at_peers(action).values().sum::<u32>().saturating_sub(held + supply.reserving);
        }
        if self.costs().is_slow(action) {
            supply.done_us = if age_us < mean_us { age_us } else { 0 };
            supply.ready_in_us = self.costs().ready_in_us(action);
        }
        if supply.coming > 0 {
            supply.ready_in_us += self.hosts().own_fetch_us(action);
        }
        supply
    }

    /// How long the oldest run has lasted. Where runs may queue inside containers, it is the time since any has ended.
    fn run_age_us(&self, action: &Action) -> Micros {
        let busy = self.pool.of(&action.containers).filter_map(|(_, c)| Some((c, c.busy_since()?)));
        if self.costs().capacity(action).is_some() {
            let silent_us = busy.map(|(container, _)| container.silent_us(self.now)).min().unwrap_or(0);
            // One slow path says little about the others.
            return if silent_us > self.cfg().max_wait_us { silent_us } else { 0 };
        }
        let oldest = busy.map(|(_, since)| since).chain(self.requests.running_since(&action.asked)).min();
        oldest.map_or(0, |since| self.now.since(since))
    }

    fn resume_cost(&self, action: &Action) -> Micros {
        let sleeper =
            self.memory().resumable(action).nth(action.claims.count() as usize).filter(|(_, c)| c.is_asleep());
        self.memory().memory_wait_us(action)
            + sleeper.map_or_else(|| self.costs().resume_us(action), |(_, c)| self.costs().wake_us(c.swap_mb))
    }

    /// The cost of a start here, behind those ahead of it. A start that displaces containers costs at least the window
    /// for that, and their slow starts. Those may never be needed, so they count for one own start at most.
    pub(in crate::node) fn start_cost(&self, action: &Action) -> Micros {
        let rounds = 1 + (self.pool.starting() + self.claims.queued().len()) / self.cfg().parallel_starts;
        let fit = self.own_fit(action);
        let start_us = self.costs().start_us(action);
        let eviction_us = if fit == Fit::Ready { 0 } else { self.cfg().urgent_window_us };
        let displaced_us = fit.loss_us().unwrap_or(0).min(start_us);
        let waits_us = self.memory().memory_wait_us(action).max(eviction_us) + self.hosts().own_fetch_us(action);
        start_us.saturating_mul(rounds as u64) + waits_us + displaced_us
    }

    /// How well another container of the action would fit into this node.
    pub(in crate::node) fn own_fit(&self, action: &Action) -> Fit {
        if self.may_start(&action.spec.action) {
            self.memory().room_for(Some(action.spec.memory_mb)).fit(action.spec.memory_mb)
        } else {
            Fit::TooSmall
        }
    }
}
