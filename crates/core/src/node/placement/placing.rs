//! What becomes of actions that may not run here, or nowhere; see [`crate::placement`].

use std::sync::Arc;

use crate::container::Container;
use crate::ids::{ActionId, Epoch, NodeId};
use crate::node::pool::permits::victim_of_limit;
use crate::node::{Action, Node};
use crate::output::{Denial, IntentKind};
use crate::placement::Profile;
use crate::quota::{Amount, least_idle_us};

impl Node {
    pub(in crate::node) fn on_profile(&mut self, name: &NodeId, epoch: Epoch, profile: Arc<Profile>) {
        if self.peers.on_profile(name, epoch, profile) {
            if !self.verdicts().lost.contains(name) {
                self.quotas.on_live(name, epoch);
            }
            self.follow_fitness();
            self.members_changed();
        }
    }

    /// Looks again at the actions whose place depends on the other nodes.
    pub(in crate::node) fn members_changed(&mut self) {
        let depends = |action: &Action| action.spec.constraints.needs_majority || action.spec.constraints.min_warm > 0;
        let names: Vec<_> = self.actions.iter().filter(|(_, action)| depends(action)).map(|(n, _)| n.clone()).collect();
        names.iter().for_each(|name| self.place_again(name));
    }

    /// Retires the action's containers if it may no longer run here, and finds out how many this node keeps warm.
    pub(in crate::node) fn place_again(&mut self, name: &ActionId) {
        if let Some(action) = self.actions.get(name).filter(|action| !self.hosts().belongs_here(&action.spec)) {
            let fits = self.hosts().fits(&action.spec);
            self.revoke_all(name, |container| !(fits && container.is_adopted_soon()));
            self.deny_all_waiting(name, Denial::NoCapacity);
        }
        self.share_out_warmth(name);
        self.touch(name);
    }

    /// Lets the claims go on that fit into the memory outside this node's dedicated share, and makes room there for the next.
    pub(in crate::node) fn serve_outside_share(&mut self) {
        loop {
            let starves = |name| self.actions.get(name).is_some_and(|action| self.starts().starves(action));
            let line = self.claims.outside_share().iter().enumerate();
            let Some((at, claim)) = line.min_by_key(|(_, claim)| (!starves(&claim.action), claim.asked_at)) else {
                return;
            };
            let open_mb = |name: &ActionId| self.hosts().open_mb(name, &self.actions);
            let is_outside = |container: &Container| open_mb(&container.action).is_some();
            let queued = self.claims.queued().iter().filter(|c| c.grows.is_none() && open_mb(&c.action).is_some());
            let claimed_mb = queued.map(|claim| claim.memory_mb).sum();
            let running = self.pool.active().filter(|(_, container)| is_outside(container));
            let used = running
                .map(|(_, c)| c.amount_freed_by(IntentKind::Pause, self.now))
                .fold(Amount::in_use(claimed_mb), Amount::plus);
            let short_mb = (used.held + claim.memory_mb).saturating_sub(open_mb(&claim.action).unwrap_or(u64::MAX));
            if short_mb == 0 {
                let claim = self.claims.take_outside_share(at);
                self.queue_claim(claim);
                continue;
            }
            if short_mb > used.leaving {
                let least_idle_us = least_idle_us(starves(&claim.action), self.now.since(claim.asked_at), self.cfg());
                let least_idle_us = least_idle_us.max((short_mb <= used.held - used.kept).into());
                let victim = victim_of_limit(IntentKind::Pause, is_outside, self.memory());
                self.give_way(victim, IntentKind::Pause, least_idle_us);
            }
            return self.arm_claims(self.now + self.cfg().decide_interval_us);
        }
    }
}
