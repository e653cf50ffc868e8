//! Claims: an action's request for one more running container, or a stalled container's request to grow. The former is met
//! by resuming a paused container, or else by starting one. Only so many starts go on at once.
//!
//! Claims are served in the order of `ClaimRank`, and `planning` finds the next that can be met.

use super::planning::Next;
use crate::container::{Container, Lifecycle};
use crate::history::Fact;
use crate::ids::ActionId;
use crate::node::services::streams::awaits_grace;
use crate::node::{Node, Timer};
use crate::parts::claims::{Claim, Outlook};
use crate::time::Time;

impl Node {
    /// Makes a claim, or asks for its permit. Returns false if an earlier one is held back.
    pub(in crate::node) fn claim(&mut self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        if self.starts().is_held_back(name) {
            return false;
        }
        let is_limited = self.quotas.is_limited(&action.spec);
        let need = if is_limited { self.starts().needed_permit(action) } else { None };
        let may_start = !is_limited || self.actions.inherits_permit(action);
        match need {
            Some(need) if !self.starts().may_ask_for_permit(action, need) => return false,
            Some(need) => self.quotas.want(name, Some(need)),
            None => self.add_claim(Claim { may_start, ..self.claims.draft(&action.spec, self.now) }),
        }
        true
    }

    pub(in crate::node) fn add_claim(&mut self, claim: Claim) {
        let name = claim.action.clone();
        if self.hosts().open_mb(&name, &self.actions).is_some() {
            self.claims.hold_outside_share(claim);
        } else {
            self.queue_claim(claim);
        }
        self.recount(&name);
        self.serve_claims();
    }

    pub(in crate::node) fn queue_claim(&mut self, claim: Claim) {
        self.record(|_| Fact::StartQueued { action: claim.action.clone(), memory_mb: claim.memory_mb });
        self.claims.queue(claim, self.now, &mut self.actions);
    }

    /// Meets the claims that memory and the engine allow, and makes room for the others and for those to come.
    pub(in crate::node) fn serve_claims(&mut self) {
        self.env.memory_moved = false;
        self.drop_needless_claims();
        self.serve_outside_share();
        self.shed_excess();
        while !self.claims.queued().is_empty() {
            match self.plan() {
                Next::Meet { at, paused } => self.meet(at, paused),
                Next::Wait(plan) => {
                    if self.claims.lack_memory() && self.lower_allowances() {
                        continue;
                    }
                    self.make_room(&plan);
                    self.arm_claims(self.claims.next_look(self.now, self.cfg()));
                    break;
                }
            }
        }
        self.withdraw_turns();
        self.arm_offers();
        if self.claims.queued().is_empty() {
            self.make_room_ahead();
        }
    }

    fn meet(&mut self, at: usize, paused: Option<u64>) {
        if let Some(number) = self.claims.queued()[at].grows {
            self.grow(number);
            let claim = self.take_claim(at);
            return self.claims.note_met(claim);
        }
        let claim = self.take_claim(at);
        self.claims.had_turn(claim.action.namespace());
        let number = if paused.is_none() && claim.may_start { self.begin_start(&claim.action) } else { paused };
        // A claim that may only resume can find its paused container gone. The action then asks for another permit.
        let Some(number) = number else { return };
        if paused.is_some() {
            self.resume(number);
        }
        claim.record_permit(number, paused.is_some(), &mut self.env.effects);
        self.claims.note_met(claim);
        self.drop_needless_claims();
    }

    pub(in crate::node) fn drop_needless_claims(&mut self) {
        self.drop_claims(|node, claim| match claim.grows {
            Some(number) => !node.pool.get(number).is_some_and(|c| c.lacks_headroom() && c.allowance.is_used_up()),
            None => !node.actions.get(&claim.action).is_some_and(|action| node.starts().may_claim(action)),
        });
    }

    pub(in crate::node) fn drop_claims_of(&mut self, name: &ActionId) {
        self.quotas.want(name, None);
        self.drop_claims(|_, claim| claim.adds_to(name));
    }

    fn drop_claims(&mut self, which: impl Fn(&Node, &Claim) -> bool) {
        while let Some(at) = self.claims.outside_share().iter().position(|claim| which(self, claim)) {
            let claim = self.claims.take_outside_share(at);
            self.recount(&claim.action);
        }
        for at in (0..self.claims.queued().len()).rev() {
            if which(self, &self.claims.queued()[at]) {
                self.take_claim(at);
                self.env.memory_moved = true;
            }
        }
    }

    fn take_claim(&mut self, at: usize) -> Claim {
        let claim = self.claims.take(at, &mut self.actions);
        match claim.grows {
            Some(number) => self.pool.change(number, |c| c.allowance.stalled_since = None),
            None => self.record(|_| Fact::StartLeft { action: claim.action.clone() }),
        }
        self.touch(&claim.action);
        self.recount(&claim.action);
        claim
    }

    /// Gives up the claims that have waited too long, and refuses their activations unless a slot is in sight.
    pub(in crate::node) fn claims_due(&mut self) {
        if !self.claims.take_due(self.now) {
            return;
        }
        self.serve_claims();
        // Other containers are asked for their turn when a run ends, which a stream may never do, and a worker has none.
        let endless = self.pool.active().filter(|(_, it)| it.streams() > 0 || it.workload.stays_on());
        Vec::from_iter(endless.map(|(number, _)| number)).into_iter().for_each(|number| self.offer_turn(number));
        let since = self.now - self.cfg().max_memory_wait_us;
        let holdings = self.memory().holdings();
        let may_begin = self.pool.starting() < self.cfg().parallel_starts;
        let is_late = |node: &Node, claim: &Claim| {
            let is_coming = may_begin && claim.outlook.is_coming();
            let awaits_start =
                || matches!(claim.outlook, Outlook::AfterRuns(_)) && node.memory().awaits_start(claim, &holdings);
            claim.counts_from <= since
                && !awaits_start()
                && !is_coming
                && !node.memory().awaits_other_namespace(claim, &holdings)
                && !awaits_grace(node.memory().needed_mb(claim), node.memory())
        };
        let late: Vec<_> = self.claims.all().filter(|claim| is_late(self, claim)).cloned().collect();
        self.drop_claims(|node, claim| claim.grows.is_none() && is_late(node, claim));
        for Claim { action: name, grows, .. } in late {
            if let Some(number) = grows {
                self.give_up_growth(number);
                continue;
            }
            self.dismiss_visitors_of_paused(&name);
            let Some(action) = self.actions.get(&name) else { continue };
            let serves = |c: &Container| c.state() == Lifecycle::Warm || self.costs().is_under_way(c);
            let hopeful = self.queues().supply(action).reserving > 0
                || !action.held.is_empty()
                || action.current(&self.pool).any(|(_, container)| serves(container));
            if !hopeful {
                let is_late = |id: &_| self.backlog.get(*id).is_some_and(|it| it.waits_since <= since);
                let late = action.queue.values().copied().filter(|id| is_late(id) && !self.backlog.is_kept(*id));
                Vec::from_iter(late).into_iter().for_each(|id| self.refuse_for_lack(id));
            }
        }
    }

    pub(in crate::node) fn arm_claims(&mut self, at: Time) {
        if self.claims.arm(at) {
            self.timers.arm(at, Timer::Claims);
        }
    }
}
