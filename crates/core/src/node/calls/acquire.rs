//! The ladder: where the next slot for a queue comes from. This file prices a lease, a resume and a start, and takes
//! the one that [`choose`] names. docs/internals/testing.md says what each rule is worth.

use super::choice::{Choice, Ways, choose};
use crate::ids::ActionId;
use crate::node::calls::causes::{hopeless, no_capacity};
use crate::node::leases::reserve::{MOST_FREE_SLOT_ASKS, MOST_STARTERS};
use crate::node::leases::waiting::line_needs_start;
use crate::node::placement::ahead::better_host;
use crate::node::placement::home::HomeStep;
use crate::node::timers::Timers;
use crate::node::views::Copies;
use crate::node::{Action, Node, Timer};
use crate::output::Refusal;
use crate::time::{Micros, Time};

/// Steps of one look at a backlog; the next look follows after `decide_interval`.
const MOST_STEPS: usize = 64;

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
        // Peers get free slots in order of arrival, once no own activation waits.
        while self.actions.get(name).is_some_and(|action| action.queue.is_empty()) && self.serve_first_in_line(name) {}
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
        if self.actions.get(name).is_some_and(|it| !it.waiting.is_empty() && line_needs_start(it, self.queues())) {
            self.claim(name);
        }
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
        let supply = self.queues().supply(action);
        let needed = queued.saturating_sub(supply.reserving);
        if needed == 0 {
            return false;
        }
        let ahead = supply.under_way + supply.planned;
        let lacking = needed.saturating_sub(ahead);
        let can_resume = self.memory().has_unclaimed_paused(action);
        let may_claim = lacking > 0 && self.starts().may_claim_again(action);
        let may_add =
            !can_resume && !self.copies().leaves_starts_to_home(action) && !self.copies().awaits_container(action);
        let may_start = may_claim && may_add && self.candidates().starts_here(action);
        let may_resume = may_claim && can_resume && !self.copies().has_all_that_help(action);
        let resume_us = may_resume.then(|| self.starts().resume_cost(action));
        let start_us = may_start.then(|| self.starts().start_cost(action));
        let demand_us = self.queues().demand_us(action, &supply, ahead);
        let spreads = may_add && spreads_starts(action, lacking, demand_us, self.copies());
        let host = if spreads { better_host(action, demand_us, self.starts()) } else { None };
        let draw = self.env.random.below(usize::MAX);
        let lease = self.candidates().best(action, &supply, self.queues(), draw);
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

    /// Refuses activations that this node can't start a container for, once no peer can be expected to serve them.
    fn refuse_unstartable(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        if self.cfg().alone && self.peers.is_empty() && self.actions.is_too_large(name, self.cfg()) {
            let needs_mb = action.spec.memory_mb;
            return self.queueing().refuse_queue(name, Refusal::TooLarge { needs_mb }, false);
        }
        if action.spec.is_service() && self.drains(name) && !self.drain.forwards(action, self.copies()) {
            return self.refuse_unpromised(name);
        }
        if let Some(refusal) = hopeless(action, self.copies()) {
            return self.queueing().refuse_queue(name, refusal, false);
        }
        let at_peers =
            || action.asked.is_reserving() || !action.held.is_empty() || self.copies().owners(action).count() > 0;
        if !self.starts().is_unfit(name) || at_peers() || self.starts().worth_waiting(name) {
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
                let refusal = if may_ask { no_capacity(name, self.starts()) } else { Refusal::StartFailed };
                self.queueing().refuse(id, refusal);
            }
        }
    }

    /// Looks at the backlog again after a while: estimates age, and a slow run makes a start worth it.
    pub(in crate::node) fn arm_decide(&mut self, name: &ActionId) {
        self.actions.change(name, |it| it.arm_decide(self.now + self.env.cfg.decide_interval_us, &mut self.timers));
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
}

impl Action {
    pub(in crate::node) fn arm_decide(&mut self, at: Time, timers: &mut Timers) {
        if !std::mem::replace(&mut self.decide_armed, true) {
            timers.arm(at, Timer::Decide(self.spec.action.clone()));
        }
    }
}

/// Whether peers are asked to load some of a slow action's further containers. Its first container, without which the
/// demand takes for ever, is started where a Reserve waits for it.
fn spreads_starts(action: &Action, lacking_slots: u32, demand_us: Micros, copies: Copies<'_>) -> bool {
    let asked_slots = || copies.starts_asked(action).map(|(_, starts)| starts * copies.costs.slots(action)).sum();
    copies.costs.is_slow(action)
        && copies.costs.start_us(action) < demand_us
        && demand_us < Micros::MAX
        && lacking_slots > asked_slots()
}
