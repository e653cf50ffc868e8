//! Which busy containers owe their memory to a claim, and when it comes free.

use std::collections::BTreeMap;

use super::{Memory, Usage};
use crate::container::{Container, Lifecycle};
use crate::ids::ActionId;
use crate::parts::claims::Claim;
use crate::quota::Limit;
use crate::time::{Micros, Time};

/// The limits of each action's busy containers.
#[derive(Debug, Default)]
pub(in crate::node) struct Holdings {
    actions: BTreeMap<ActionId, u64>,
    namespaces: BTreeMap<String, u64>,
    /// The weights of the namespaces that have one.
    weights: BTreeMap<String, u64>,
}

/// The claim with the least rank is served first. The order of the fields is the rule.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::node) struct ClaimRank {
    /// Stalled containers go first, since their runs have begun.
    is_for_new_runs: bool,
    /// Of these, the one that is nearest to its limit goes first.
    gap_mb: u64,
    namespace_share: u64,
    turn: u64,
    /// Resumes go before the next start for a while, or the starts would take all the time of a full pool.
    yields: bool,
    action_mb: u64,
    asked_at: Time,
}

impl Holdings {
    pub(in crate::node) fn of_action(&self, name: &ActionId) -> u64 {
        self.actions.get(name).copied().unwrap_or(0)
    }

    /// What the action's namespace would hold with `more_mb`, divided by its weight.
    fn share(&self, name: &ActionId, more_mb: u64) -> u64 {
        let held_mb = self.namespaces.get(name.namespace()).copied().unwrap_or(0) + more_mb;
        held_mb.saturating_mul(1 << 20) / self.weights.get(name.namespace()).map_or(1, |weight| *weight.max(&1))
    }

    pub(in crate::node) fn add(&mut self, container: &Container) {
        *self.actions.entry(container.action.clone()).or_default() += container.booked_mb();
        match self.namespaces.get_mut(container.action.namespace()) {
            Some(held_mb) => *held_mb += container.booked_mb(),
            None => drop(self.namespaces.insert(container.action.namespace().to_owned(), container.booked_mb())),
        }
    }

    /// Sorts claims into the order in which they are served.
    pub(in crate::node) fn place_of(&self, claim: &Claim, yields: bool) -> ClaimRank {
        ClaimRank {
            is_for_new_runs: claim.grows.is_none(),
            gap_mb: claim.grows.map_or(0, |_| claim.memory_mb),
            namespace_share: self.share(&claim.action, 0),
            turn: claim.turn,
            yields,
            action_mb: self.of_action(&claim.action),
            asked_at: claim.asked_at,
        }
    }

    /// Whether a busy container has to give way to a claim at that time: at once if that evens the shares out, and at the
    /// end of its turn if they only swap and the claim's action has nothing. All that can end their runs give way to a growth.
    /// One that stays on gives way only to even the shares of namespaces out.
    fn owes(&self, container: &Container, claim: &Claim, at: Time) -> bool {
        if claim.grows.is_some() {
            return !container.is_stalled();
        }
        let between_actions = container.action.namespace() == claim.action.namespace();
        let held =
            |name, more_mb| if between_actions { self.of_action(name) + more_mb } else { self.share(name, more_mb) };
        let holder = held(&container.action, 0);
        let rotates =
            held(&claim.action, 0) < holder && self.of_action(&claim.action) == 0 && at >= container.turn_ends;
        let is_uneven = held(&claim.action, claim.memory_mb) < holder;
        if container.workload.stays_on() { is_uneven && !between_actions } else { is_uneven || rotates }
    }
}

impl<'n> Memory<'n> {
    pub(in crate::node) fn holdings(&self) -> Holdings {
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

    pub(in crate::node) fn busy(self) -> impl Iterator<Item = (u64, &'n Container)> {
        self.pool.active().filter(move |(_, container)| self.usage(container) == Usage::Busy)
    }

    /// The claims that depend on the end of a run, and for which the container has to give way.
    pub(in crate::node) fn owed_by(
        self,
        container: &'n Container,
        holdings: &'n Holdings,
    ) -> impl Iterator<Item = &'n Claim> {
        let unmet = self.claims.queued().iter().filter(|claim| !claim.outlook.is_coming());
        unmet.filter(move |claim| {
            holdings.owes(container, claim, self.now) && self.is_worth_waiting_for(container, claim)
        })
    }

    /// How long it may take until busy containers have freed so much for the claim, and the MB that they free by then.
    /// `None` if that is not in sight.
    pub(in crate::node) fn runs_free(
        &self,
        claim: &Claim,
        short_mb: u64,
        holdings: &Holdings,
    ) -> Option<(Micros, u64)> {
        let coming = self.busy().filter(|(_, container)| self.comes_free(container, claim, holdings));
        let mut ends = Vec::from_iter(coming.map(|(_, c)| (self.costs.busy_for_us(c), c.charge_mb)));
        ends.sort_unstable();
        let mut freed_mb = 0;
        ends.into_iter().find_map(|(in_us, charge_mb)| {
            freed_mb += charge_mb;
            (freed_mb >= short_mb).then_some((in_us, freed_mb))
        })
    }

    /// Whether a busy container's memory can be expected to pass to the claim when its runs end.
    pub(in crate::node) fn comes_free(&self, container: &Container, claim: &Claim, holdings: &Holdings) -> bool {
        let first_calls = match container.state() {
            _ if container.is_stalled() && claim.grows.is_some() => return false,
            Lifecycle::Warm | Lifecycle::Retiring => 0,
            _ if self.costs.is_under_way(container) => container.slots as usize,
            _ => return false,
        };
        let has_last_calls =
            self.actions.calls_waiting(&container.action) <= first_calls && !container.workload.stays_on();
        let ends = has_last_calls || holdings.owes(container, claim, Time::FAR);
        ends && !claim.adds_to(&container.action) && self.is_worth_waiting_for(container, claim)
    }

    /// No memory is kept free for the end of an overdue start, or of a run that has already lasted half of a claim's patience,
    /// unless the claim will outwait it. Streams end only for another namespace, or for a growth that has waited as long.
    fn is_worth_waiting_for(&self, container: &Container, claim: &Claim) -> bool {
        let half_us = self.cfg.max_memory_wait_us / 2;
        if claim.grows.is_some() {
            return (container.streams() == 0 && !container.never_pauses) || self.now.since(claim.asked_at) >= half_us;
        }
        let since = match container.state() {
            Lifecycle::Initializing if self.costs.loads_in_time(container) => return true,
            Lifecycle::Starting | Lifecycle::Initializing => container.start.began_at,
            _ => container.runs().values().next().map_or(self.now, |run| run.started_at),
        };
        let ends_soon = container.streams() == 0 && !container.workload.stays_on() && self.now.since(since) < half_us;
        ends_soon || self.is_foreign_backlog(container, claim)
    }

    fn is_foreign_backlog(&self, container: &Container, claim: &Claim) -> bool {
        container.action.namespace() != claim.action.namespace()
            && container.state() == Lifecycle::Warm
            && (self.actions.calls_waiting(&container.action) > 0
                || container.streams() > 0
                || container.workload.stays_on())
    }

    /// Whether starts hold more of the memory than runs do.
    pub(in crate::node) fn is_mostly_starting(&self) -> bool {
        let held_mb =
            |starts| self.busy().filter(|(_, c)| c.is_starting() == starts).map(|(_, c)| c.charge_mb).sum::<u64>();
        held_mb(true) > held_mb(false)
    }

    /// Whether a start holds memory that will pass to the claim. Such a claim outwaits the start.
    pub(in crate::node) fn awaits_start(&self, claim: &Claim, holdings: &Holdings) -> bool {
        self.busy().any(|(_, container)| container.is_starting() && self.comes_free(container, claim, holdings))
    }

    /// Whether another namespace's backlog owes the claim a turn. Such a claim outwaits the backlog's runs.
    pub(in crate::node) fn awaits_other_namespace(&self, claim: &Claim, holdings: &Holdings) -> bool {
        self.busy().any(|(_, c)| self.is_foreign_backlog(c, claim) && holdings.owes(c, claim, Time::FAR))
    }

    /// Whether a container owes its memory to claims for which no other memory is on its way.
    pub(in crate::node) fn has_to_give_way(&self, number: u64) -> bool {
        let Some(container) = self.pool.get(number) else { return false };
        if container.state() != Lifecycle::Warm || container.intent.is_some() {
            return false;
        }
        // A worker may be slow to exit, and until then its share seems unchanged.
        let is_leaving = |c: &Container| c.workload.stays_on() && (c.is_ending() || c.gives_way());
        if container.workload.stays_on() && self.pool.active().any(|(_, other)| is_leaving(other)) {
            return false;
        }
        let mut holdings = self.holdings();
        let survey = self.survey();
        let mut unused_mb = survey.unused_mb;
        if matches!(self.usage(container), Usage::Idle | Usage::Paused) {
            // Its caller may be back at once.
            holdings.add(container);
            unused_mb -= container.charge_mb.min(unused_mb);
        }
        let can_be_met = |claim: &Claim| {
            let owing = self.busy().filter(|(n, c)| *n != number && self.comes_free(c, claim, &holdings));
            let giving = Vec::from_iter(owing.chain([(number, container)]));
            let freed_mb = giving.iter().map(|(_, c)| c.charge_mb).sum::<u64>();
            let kept_mb = || giving.iter().map(|(n, c)| self.kept_from_copies_mb(*n, c)).sum::<u64>();
            let copy_lacks_mb = self.copy_lacks_mb(claim, &self.need_of(claim, 0));
            self.needed_mb(claim) <= unused_mb + freed_mb && copy_lacks_mb.is_none_or(|mb| mb + kept_mb() <= freed_mb)
        };
        let owed = Vec::from_iter(self.owed_by(container, &holdings).filter(|claim| can_be_met(claim)));
        let charges_mb: u64 = owed.iter().map(|claim| claim.charge_mb).sum();
        let short_mb = owed.first().map_or(0, |claim| self.needed_mb(claim).saturating_sub(unused_mb));
        // A container that gives way but is held up by a long run does not excuse this one.
        let soon_us = self.costs.busy_for_us(container) + self.cfg.urgent_window_us;
        let giving =
            self.busy().filter(|(_, c)| c.gives_way() && !c.is_stalled() && self.costs.busy_for_us(c) <= soon_us);
        let giving_mb = giving.map(|(_, c)| c.charge_mb).sum();
        charges_mb.max(short_mb) > giving_mb
    }
}
