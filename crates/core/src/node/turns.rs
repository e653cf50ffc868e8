//! Turns: how namespaces, and within each its actions, share a pool that running calls fill.
//!
//! Shares are max-min fair in the memory of busy containers. The claim of whoever holds least goes first. A container
//! whose holder has more *gives way* to it at the end of a run, even with a backlog. Where there are fewer containers
//! than actions that want one, they rotate, and each keeps its container for a *turn*.

use std::collections::BTreeMap;

use super::Node;
use super::memory::Usage;
use crate::container::{Cause, Container, Lifecycle};
use crate::ids::ActionId;
use crate::mutations::{Mutation, on};
use crate::output::IntentKind;
use crate::parts::claims::Claim;
use crate::quota::Limit;
use crate::time::{Micros, Time};

/// The memory of each action's busy containers.
#[derive(Debug, Default)]
pub(super) struct Holdings {
    actions: BTreeMap<ActionId, u64>,
    namespaces: BTreeMap<String, u64>,
    /// Of the namespaces that have one.
    weights: BTreeMap<String, u64>,
}

impl Holdings {
    pub(super) fn of_action(&self, name: &ActionId) -> u64 {
        self.actions.get(name).copied().unwrap_or(0)
    }

    /// What the action's namespace would hold with `more_mb`, divided by its weight.
    fn share(&self, name: &ActionId, more_mb: u64) -> u64 {
        let held_mb = self.namespaces.get(name.namespace()).copied().unwrap_or(0) + more_mb;
        held_mb.saturating_mul(1 << 20) / self.weights.get(name.namespace()).map_or(1, |weight| *weight.max(&1))
    }

    fn add(&mut self, container: &Container) {
        *self.actions.entry(container.action.clone()).or_default() += container.charge_mb;
        match self.namespaces.get_mut(container.action.namespace()) {
            Some(held_mb) => *held_mb += container.charge_mb,
            None => drop(self.namespaces.insert(container.action.namespace().to_owned(), container.charge_mb)),
        }
    }

    /// Sorts claims into the order in which they are served.
    pub(super) fn place_of(&self, claim: &Claim) -> (u64, u64, u64, Time) {
        (self.share(&claim.action, 0), claim.turn, self.of_action(&claim.action), claim.asked_at)
    }

    /// Whether a busy container has to give way to a claim at that time: at once if that evens the shares out, and at the
    /// end of its turn if they only swap and the claim's action has nothing.
    fn owes(&self, container: &Container, claim: &Claim, at: Time) -> bool {
        let between_actions = container.action.namespace() == claim.action.namespace();
        let held =
            |name, more_mb| if between_actions { self.of_action(name) + more_mb } else { self.share(name, more_mb) };
        let holder = held(&container.action, 0);
        let rotates =
            held(&claim.action, 0) < holder && self.of_action(&claim.action) == 0 && at >= container.turn_ends;
        held(&claim.action, claim.memory_mb) < holder || rotates
    }
}

impl Node {
    pub(super) fn holdings(&self) -> Holdings {
        let mut holdings = Holdings::default();
        self.busy().for_each(|(_, container)| holdings.add(container));
        for name in self
            .pool
            .active()
            .map(|(_, container)| &container.action)
            .chain(self.claims.queued().iter().map(|c| &c.action))
        {
            let weight = self.quotas.limits(name.namespace()).and_then(|limits| limits.get(Limit::Weight));
            holdings.weights.extend(weight.map(|weight| (name.namespace().to_owned(), weight)));
        }
        holdings
    }

    fn busy(&self) -> impl Iterator<Item = (u64, &Container)> {
        self.pool.active().filter(|(_, container)| self.usage(container) == Usage::Busy)
    }

    /// A run has ended. The container gives way if it owes that to a claim for which no other memory is on its way.
    pub(super) fn offer_turn(&mut self, number: u64) {
        if self.claims.queued().is_empty() || on(Mutation::StageStarves) {
            return;
        }
        self.drop_needless_claims();
        let Some(container) = self.pool.get(number) else { return };
        if container.state() != Lifecycle::Warm || container.intent.is_some() {
            return;
        }
        let (mut holdings, mut unused_mb) = (self.holdings(), self.survey().unused_mb);
        if matches!(self.usage(container), Usage::Idle | Usage::Paused) {
            // Its caller may be back at once.
            holdings.add(container);
            unused_mb -= container.charge_mb;
        }
        let can_be_met = |claim: &Claim| {
            let owing = self.busy().filter(|(n, c)| *n != number && self.comes_free(c, claim, &holdings));
            claim.memory_mb <= unused_mb + container.charge_mb + owing.map(|(_, c)| c.charge_mb).sum::<u64>()
        };
        let owed = self.owed_by(container, &holdings).filter(|claim| can_be_met(claim));
        // A container that gives way but is held up by a long run does not excuse this one.
        let soon_us = self.busy_for_us(container) + self.cfg().urgent_window_us;
        let giving = self.busy().filter(|(_, c)| c.gives_way() && self.busy_for_us(c) <= soon_us);
        let giving_mb = giving.map(|(_, c)| c.charge_mb).sum();
        if owed.map(|claim| claim.memory_mb).sum::<u64>() > giving_mb {
            self.claims.gave_way(&container.action, self.now);
            self.open_urgent(number, IntentKind::Pause, Cause::Demand);
        }
    }

    /// Lets containers with several slots take calls again, if they began to give way in vain.
    pub(super) fn withdraw_turns(&mut self) {
        let is_for_claim = |c: &Container| c.intent.as_ref().is_some_and(|intent| intent.cause == Cause::Demand);
        let giving = self.pool.active().filter(|(_, container)| is_for_claim(container) && !container.unused());
        let in_vain = giving.filter(|(_, container)| self.owed_by(container, &self.holdings()).next().is_none());
        for number in in_vain.map(|(number, _)| number).collect::<Vec<_>>() {
            self.note_use(number);
            self.touch_container(number);
        }
    }

    /// The claims that depend on the end of a run, and for which the container has to give way.
    fn owed_by<'n>(&'n self, container: &'n Container, holdings: &'n Holdings) -> impl Iterator<Item = &'n Claim> {
        let unmet = self.claims.queued().iter().filter(|claim| !claim.outlook.is_coming());
        unmet.filter(|claim| holdings.owes(container, claim, self.now) && self.is_worth_waiting_for(container, claim))
    }

    /// How long it may take until busy containers have freed so much for the claim, and the MB that they free by then.
    /// `None` if that is not in sight.
    pub(super) fn runs_free(&self, claim: &Claim, short_mb: u64, holdings: &Holdings) -> Option<(Micros, u64)> {
        let coming = self.busy().filter(|(_, container)| self.comes_free(container, claim, holdings));
        let mut ends: Vec<_> =
            coming.map(|(_, container)| (self.busy_for_us(container), container.charge_mb)).collect();
        ends.sort_unstable();
        let mut freed_mb = 0;
        ends.into_iter().find_map(|(in_us, charge_mb)| {
            freed_mb += charge_mb;
            (freed_mb >= short_mb).then_some((in_us, freed_mb))
        })
    }

    /// Whether a busy container's memory can be expected to pass to the claim when its runs end.
    fn comes_free(&self, container: &Container, claim: &Claim, holdings: &Holdings) -> bool {
        let first_calls = match container.state() {
            Lifecycle::Warm | Lifecycle::Retiring => 0,
            _ if self.is_under_way(container) => container.slots as usize,
            _ => return false,
        };
        let ends = self.calls_waiting(&container.action) <= first_calls || holdings.owes(container, claim, Time::FAR);
        ends && container.action != claim.action && self.is_worth_waiting_for(container, claim)
    }

    /// An estimate of the rest of a container's start and runs. What has overrun is expected to take as long again.
    fn busy_for_us(&self, container: &Container) -> Micros {
        if container.streams() > 0 {
            return self.cfg().stream_grace_us;
        }
        let run_us = self.env.estimates.service(&container.action).unwrap_or(0);
        let (since, takes_us) = match container.state() {
            Lifecycle::Starting | Lifecycle::Initializing => {
                let start_us = self.actions.get(&container.action).map_or(0, |action| self.start_us(action));
                (container.created_at, start_us + run_us)
            }
            _ => (container.busy_since().unwrap_or(self.now), run_us),
        };
        let age_us = self.now.since(since);
        takes_us.checked_sub(age_us).unwrap_or(age_us)
    }

    /// No memory is kept free for the end of a start or run that has already lasted half of a claim's patience, unless
    /// the claim will outwait it. Streams end only for another namespace.
    fn is_worth_waiting_for(&self, container: &Container, claim: &Claim) -> bool {
        let since = match container.state() {
            Lifecycle::Starting | Lifecycle::Initializing => container.created_at,
            _ => container.runs().values().next().map_or(self.now, |run| run.started_at),
        };
        let ends_soon = container.streams() == 0 && self.now.since(since) < self.cfg().max_memory_wait_us / 2;
        ends_soon || self.is_foreign_backlog(container, claim)
    }

    fn is_foreign_backlog(&self, container: &Container, claim: &Claim) -> bool {
        container.action.namespace() != claim.action.namespace()
            && container.state() == Lifecycle::Warm
            && (self.calls_waiting(&container.action) > 0 || container.streams() > 0)
    }

    /// Whether another namespace's backlog owes the claim a turn. Such a claim outwaits the backlog's runs.
    pub(super) fn awaits_other_namespace(&self, claim: &Claim, holdings: &Holdings) -> bool {
        self.busy().any(|(_, c)| self.is_foreign_backlog(c, claim) && holdings.owes(c, claim, Time::FAR))
    }
}
