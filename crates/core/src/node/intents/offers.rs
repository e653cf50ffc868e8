//! Makes and takes the offers that [`Offers`](crate::node::membership::offers::Offers) decides on.

use crate::ids::{ActionId, IntentId, NodeId};
use crate::node::membership::offers::{may_run_short, next_victims, worth_offering};
use crate::node::views::overdue_after;
use crate::node::{Node, Timer};
use crate::output::Event;

impl Node {
    /// The use of memory has changed, here or at a peer. The look comes a window later, when a short run is over.
    pub(in crate::node) fn arm_offers(&mut self) {
        if !self.offers.is_armed && self.hosts().trades_offers() && may_run_short(self.memory()) {
            self.offers.is_armed = true;
            self.timers.arm(self.now + self.cfg().window_us, Timer::Offers);
        }
    }

    pub(in crate::node) fn offers_due(&mut self) {
        self.offers.is_armed = false;
        for number in next_victims(self.memory()) {
            if self.successions.len() >= self.cfg().parallel_starts {
                return self.arm_offers();
            }
            let Some(action) = worth_offering(number, self.costs(), self.hosts()) else { continue };
            let idle_since = self.pool[number].idle_since;
            let is_recent = |offered_at| idle_since < offered_at + self.cfg().idle_timeout_us;
            // At a limit, the successor would take the permit of a container that need not go yet.
            if action.moves.offered_at(number).is_some_and(is_recent) || self.quotas.is_limited(&action.spec) {
                continue;
            }
            self.offer(number, None);
        }
    }

    /// Begins the rounds for a container's successor, at any peer or `only` at one. Returns false if none has room.
    pub(super) fn offer(&mut self, number: u64, only: Option<NodeId>) -> bool {
        let Some(action) = self.actions.get(&self.pool[number].action) else { return false };
        let may_ask = |peer: &NodeId| only.as_ref().is_none_or(|only| only == peer);
        let Some(heir) = self.offers.choose_heir(action, may_ask, self.memory(), self.hosts()) else { return false };
        let start_us = self.costs().start_us(action) + self.hosts().fetch_us(&heir, &action.spec);
        self.successions.begin_offer(number, only, self.now, self.now + overdue_after(start_us));
        self.timers.disarm_all(&Timer::Successors);
        self.successors_due();
        true
    }

    /// The eviction in this round can't wait for a successor, which is started all the same.
    pub(in crate::node) fn offer_evicted(&mut self, intent: IntentId) {
        let number = intent.container.number;
        let Some(action) = worth_offering(number, self.costs(), self.hosts()) else { return };
        let name = action.spec.action.clone();
        let asked = self.inventory().awaited_successor(number).flatten().cloned();
        let heir = asked.clone().or_else(|| self.offers.choose_heir(action, |_| true, self.memory(), self.hosts()));
        self.offers.note_full(self.now, &self.env.cfg);
        let Some(heir) = heir else { return };
        if asked.is_none() {
            self.note_offer(number, &heir);
        }
        self.send_start_ahead(heir, &name, 1, Some(intent));
    }

    pub(in crate::node) fn note_offer(&mut self, number: u64, heir: &NodeId) {
        let action = self.pool[number].action.clone();
        let memory_mb = self.actions.get(&action).map_or(0, |action| self.memory().first_allowance_mb(action));
        self.offers.note_made(heir, memory_mb, self.now, &self.env.cfg);
        self.actions.change(&action, |action| action.moves.note_made(number, heir.clone(), self.now));
        self.note(Event::Offered { container: number, action, heir: heir.clone() });
    }

    /// The heir's side. It declines by silence.
    pub(in crate::node) fn on_offer(&mut self, name: &ActionId, intent: &IntentId) {
        self.touch(name);
        let Some(action) = self.actions.get(name) else { return };
        if !self.hosts().trades_offers() {
            return;
        }
        if action.staying(&self.pool).next().is_none() && action.warmth.asked(self.now) == 0 {
            if !self.offers.accepts(action, &intent.container.owner, self.starts()) {
                return;
            }
            self.actions.change(name, |action| action.moves.note_taken(intent.container.owner.clone(), self.now));
            self.note(Event::OfferTaken { container: intent.container.clone(), action: name.clone() });
        }
        self.start_and_veto(name, 1, intent);
    }
}
