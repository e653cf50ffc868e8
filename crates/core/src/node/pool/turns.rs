//! Turns: how namespaces, and within each its actions, share a pool that running calls fill.
//!
//! Shares are max-min fair in the memory of busy containers. The claim of whoever holds least goes first. A container
//! whose holder has more *gives way* to it at the end of a run, even with a backlog. Where there are fewer containers
//! than actions that want one, they rotate, and each keeps its container for a *turn*.
//!
//! `views::memory` computes who owes a turn to whom. This file opens and withdraws the rounds for it.

use crate::container::{Cause, Container};
use crate::mutations::{Mutation, on};
use crate::node::Node;
use crate::output::IntentKind;

impl Node {
    /// A run has ended, after which its container may have to give way.
    pub(in crate::node) fn offer_turn(&mut self, number: u64) {
        if self.claims.queued().is_empty() || on(Mutation::StageStarves) {
            return;
        }
        self.drop_needless_claims();
        if self.memory().has_to_give_way(number) {
            self.claims.gave_way(&self.pool[number].action, self.now);
            self.open_urgent(number, IntentKind::Pause, Cause::Demand);
        }
    }

    /// Lets containers with several slots take calls again, if they began to give way in vain.
    pub(in crate::node) fn withdraw_turns(&mut self) {
        let is_for_claim = |c: &Container| c.intent.as_ref().is_some_and(|intent| intent.cause == Cause::Demand);
        let giving = self
            .pool
            .active()
            .filter(|(_, container)| is_for_claim(container) && !container.unused() && !container.is_stalled());
        let in_vain = giving
            .filter(|(_, container)| self.memory().owed_by(container, &self.memory().holdings()).next().is_none());
        for number in in_vain.map(|(number, _)| number).collect::<Vec<_>>() {
            self.note_use(number);
            self.touch_container(number);
        }
    }
}
