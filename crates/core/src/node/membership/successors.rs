//! The rounds in which an owner asks an heir for a successor, and the heir's answers. `successions` decides on them.

use crate::container::Cause;
use crate::ids::{ActionId, IntentId, NodeId};
use crate::mutations::{Mutation, on};
use crate::node::membership::successions::{Due, HOLD_WINDOWS};
use crate::node::{Node, Timer};
use crate::output::{Denial, IntentEnd, IntentKind};
use crate::policy::{Veto, VetoReason};
use crate::time::Micros;

impl Node {
    /// Ends the rounds of a container's offer, if it has one. A successor that is starting still comes.
    pub(in crate::node) fn end_offer(&mut self, number: u64) {
        if !self.drain.is_active() && self.successions.has(number) {
            self.end_succession(number);
        }
    }

    pub(in crate::node) fn end_successions(&mut self) {
        self.successions.in_order_of_need(self.costs()).into_iter().for_each(|number| self.end_succession(number));
    }

    /// Opens the rounds that are due.
    pub(in crate::node) fn successors_due(&mut self) {
        for number in self.successions.in_order_of_need(self.costs()) {
            match self.successions.due(number, self.costs()) {
                Some(Due::End) => self.end_succession(number),
                Some(Due::AskHeir) => self.ask_heir(number),
                None => {}
            }
        }
        if !self.successions.is_empty() {
            self.timers.arm(self.now + self.cfg().decide_interval_us, Timer::Successors);
        }
    }

    /// The window of a round for a successor has closed with these vetoes.
    pub(in crate::node) fn close_heirs_round(&mut self, number: u64, by: Vec<(NodeId, Micros)>) {
        let action = self.actions.get(&self.pool[number].action).filter(|_| self.successions.has(number));
        let Some(hash) = action.map(|action| action.hash) else { return self.overtake_intent(number) };
        if let Some(hold_us) = by.iter().map(|(_, hold_us)| *hold_us).max() {
            self.successions.note_veto(number, self.now + hold_us);
            self.end_round(number, IntentEnd::Vetoed { by }, |_, _| {});
        } else if self.successions.note_silence(number, hash, &self.peers) {
            self.actions.change(&self.pool[number].action, |it| it.moves.note_accepted(number));
            let stays = !self.drain.is_active() && !on(Mutation::OfferCommits);
            self.end_round(number, if stays { IntentEnd::Replaced } else { IntentEnd::Committed }, |_, _| {});
            self.end_succession(number);
        } else {
            self.overtake_intent(number);
        }
    }

    /// Starts the successor, and vetoes the round unless that is ready or has failed.
    pub(in crate::node) fn start_and_veto(&mut self, name: &ActionId, containers: u32, intent: &IntentId) {
        let window_us = self.cfg().window_us;
        self.want_containers(name, containers);
        let Some(action) = self.actions.get(name) else { return };
        let ready = action.staying(&self.pool).filter(|(_, container)| !container.is_starting()).count();
        let is_coming = action.staying(&self.pool).count() > ready
            || self.claims.of(name, &action.claims).any(|claim| claim.outlook.wait_us().is_some())
            || self.starts().expects_permit(name);
        if ready < containers as usize && is_coming {
            let hold_us = self.costs().ready_in_us(action).saturating_sub(window_us).min(HOLD_WINDOWS * window_us);
            self.send_veto(&intent.container, intent.round, Veto { hold_us, reason: VetoReason::Successor });
        }
    }

    fn ask_heir(&mut self, number: u64) {
        let chosen = self.successions.heir(number).filter(|heir| self.peers.is_serving(&heir.peer)).cloned();
        let heir = chosen.or_else(|| self.successions.choose_heir(number, &self.offers, self.starts()));
        let is_new = self.successions.heir(number) != heir.as_ref();
        let next_round = self.now + self.cfg().window_us;
        if !self.successions.begin_round(number, heir.clone(), next_round, self.peers.serving().count()) {
            return self.end_succession(number);
        }
        let Some(heir) = heir else { return };
        self.overtake_intent(number);
        let cause = if self.drain.is_active() { Cause::Drain } else { Cause::Offer };
        if cause == Cause::Offer && is_new {
            self.note_offer(number, &heir.peer);
        }
        let intent = self.open_intent(number, IntentKind::Remove, cause);
        let name = self.pool[number].action.clone();
        self.send_start_ahead(heir.peer, &name, heir.containers, intent);
    }

    /// If the node still drains, the container retires before the step ends.
    pub(super) fn end_succession(&mut self, number: u64) {
        self.successions.remove(number);
        let Some(container) = self.pool.get(number) else { return };
        let name = container.action.clone();
        if container.asks_heir() {
            self.overtake_intent(number);
        }
        if self.drain.is_active() && !self.successions.has_any_of(&name, &self.actions) {
            self.deny_all_waiting(&name, Denial::Draining);
        }
        self.arm_idle(number);
        self.touch(&name);
    }
}
