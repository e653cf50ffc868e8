//! Turns: how namespaces, and within each its actions, share a pool that running calls fill.
//!
//! Shares are max-min fair in the memory of busy containers. The claim of whoever holds least goes first. A container
//! whose holder has more *gives way* to it at the end of a run, even with a backlog. Where there are fewer containers
//! than actions that want one, they rotate, and each keeps its container for a *turn*.
//!
//! `views::memory` computes who owes a turn to whom. This file opens and withdraws the rounds for it.

use crate::container::{Cause, Container, Lifecycle};
use crate::mutations::{Mutation, on};
use crate::node::Node;
use crate::node::views::Usage;
use crate::output::IntentKind;
use crate::parts::claims::Claim;

impl Node {
    /// A run has ended. The container gives way if it owes that to a claim for which no other memory is on its way.
    pub(in crate::node) fn offer_turn(&mut self, number: u64) {
        if self.claims.queued().is_empty() || on(Mutation::StageStarves) {
            return;
        }
        self.drop_needless_claims();
        let Some(container) = self.pool.get(number) else { return };
        if container.state() != Lifecycle::Warm || container.intent.is_some() {
            return;
        }
        // A worker may be slow to exit, and until then its share seems unchanged.
        let is_leaving = |c: &Container| c.workload.stays_on() && (c.is_ending() || c.gives_way());
        if container.workload.stays_on() && self.pool.active().any(|(_, other)| is_leaving(other)) {
            return;
        }
        let mut holdings = self.memory().holdings();
        let survey = self.memory().survey();
        let mut unused_mb = survey.unused_mb;
        if matches!(self.memory().usage(container), Usage::Idle | Usage::Paused) {
            // Its caller may be back at once.
            holdings.add(container);
            unused_mb -= container.charge_mb.min(unused_mb);
        }
        let memory = self.memory();
        let can_be_met = |claim: &Claim| {
            let owing = memory.busy().filter(|(n, c)| *n != number && memory.comes_free(c, claim, &holdings));
            let giving = Vec::from_iter(owing.chain([(number, container)]));
            let freed_mb = giving.iter().map(|(_, c)| c.charge_mb).sum::<u64>();
            let kept_mb = || giving.iter().map(|(n, c)| memory.kept_from_copies_mb(*n, c)).sum::<u64>();
            let copy_lacks_mb = memory.copy_lacks_mb(claim, &memory.need_of(claim, 0));
            memory.needed_mb(claim) <= unused_mb + freed_mb && copy_lacks_mb.is_none_or(|mb| mb + kept_mb() <= freed_mb)
        };
        let owed = Vec::from_iter(memory.owed_by(container, &holdings).filter(|claim| can_be_met(claim)));
        let charges_mb: u64 = owed.iter().map(|claim| claim.charge_mb).sum();
        let short_mb = owed.first().map_or(0, |claim| memory.needed_mb(claim).saturating_sub(unused_mb));
        // A container that gives way but is held up by a long run does not excuse this one.
        let soon_us = self.costs().busy_for_us(container) + self.cfg().urgent_window_us;
        let giving = self
            .memory()
            .busy()
            .filter(|(_, c)| c.gives_way() && !c.is_stalled() && self.costs().busy_for_us(c) <= soon_us);
        let giving_mb = giving.map(|(_, c)| c.charge_mb).sum();
        if charges_mb.max(short_mb) > giving_mb {
            self.claims.gave_way(&container.action, self.now);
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
