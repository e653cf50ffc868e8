//! Which idle containers are paused to make room, and which paused ones are evicted.

use std::collections::BTreeSet;

use crate::container::{Cause, Container, Lifecycle};
use crate::node::views::{Memory, Usage};
use crate::output::IntentKind;
use crate::parts::claims::{Claim, Outlook};
use crate::policy::VetoReason;
use crate::time::{Micros, Time};

/// An idle container that could be paused. The least goes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Pausable {
    is_busy: bool,
    has_work: bool,
    idle_since: Time,
    number: u64,
    frees_mb: u64,
}

/// What puts a container's eviction off, whatever its worth. The weightiest reason comes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Reprieve {
    has_local_data: bool,
    is_busy: bool,
    is_claimed: bool,
    is_vetoed: bool,
}

#[derive(Default)]
pub(in crate::node) struct Pauses {
    pub(in crate::node) containers: Vec<u64>,
    /// If these free too little: since when the next candidate has been idle.
    pub(in crate::node) next_idle_since: Option<Time>,
}

impl Memory<'_> {
    /// The idle containers with whose pauses `wanted_mb` are free or being freed.
    pub(in crate::node) fn pauses_to_free(&self, wanted_mb: u64, cause: Cause) -> Pauses {
        let short_mb = wanted_mb.saturating_sub(self.survey().coming_mb);
        self.pauses(short_mb, |container| Some(container.frees_mb(IntentKind::Pause)), 0, cause)
    }

    /// The same ahead of need, among those that have been idle for `idle_us` and that idleness would pause anyway.
    pub(in crate::node) fn pauses_ahead(&self, wanted_mb: u64, idle_us: Micros) -> Pauses {
        let frees_mb = |c: &Container| (!c.stays_awake(self.cfg)).then(|| c.frees_mb(IntentKind::Pause));
        self.pauses(wanted_mb.saturating_sub(self.survey().coming_mb), frees_mb, idle_us, Cause::Memory)
    }

    /// What is free, or can be freed by pauses to which nobody objects.
    pub(in crate::node) fn unopposed_mb(&self) -> u64 {
        let idle = self.pool.active().filter(|(_, c)| self.usage(c) == Usage::Idle && self.may_take(c, Cause::Memory));
        self.survey().coming_mb + idle.map(|(_, c)| c.frees_mb(IntentKind::Pause)).sum::<u64>()
    }

    /// Whether room is being made for a request, or for a container that is stalled.
    pub(in crate::node) fn has_waiting_request(&self) -> bool {
        let is_for_request = |claim: &Claim| claim.grows.is_some() || self.actions.calls_waiting(&claim.action) > 0;
        self.claims.queued().iter().any(|claim| claim.outlook != Outlook::Unknown && is_for_request(claim))
    }

    /// The idle functions with whose pauses `wanted_mb` are spare, or will be.
    pub(in crate::node) fn pauses_to_spare(&self, wanted_mb: u64, cause: Cause) -> Pauses {
        let spared_mb = |c: &Container| (!c.is_service() && !c.is_frozen).then_some(c.charge_mb);
        let leaving = self.pool.active().filter(|(_, c)| matches!(self.usage(c), Usage::Leaving(_)));
        let coming_mb = self.survey().spare_mb + leaving.filter_map(|(_, c)| spared_mb(c)).sum::<u64>();
        self.pauses(wanted_mb.saturating_sub(coming_mb), spared_mb, 0, cause)
    }

    /// The paused containers whose removal frees `needed_mb`.
    pub(in crate::node) fn evictions(&self, needed_mb: u64, spared: &BTreeSet<u64>, cause: Cause) -> Vec<u64> {
        // Containers that are being paused will be candidates in a moment, so nobody's veto is overruled yet.
        let pausing = |c: &Container| matches!(self.usage(c), Usage::Leaving(frees_mb) if frees_mb < c.charge_mb);
        if needed_mb == 0 || (cause == Cause::Demand && self.pool.active().any(|(_, container)| pausing(container))) {
            return Vec::new();
        }
        // A container that never pauses goes after the paused ones, and only for a call that waits.
        let awake = || self.pool.active().filter(|(_, c)| c.never_pauses && c.state() == Lifecycle::Warm);
        let mut awake = if cause == Cause::Demand { Vec::from_iter(awake()) } else { Vec::new() };
        awake.sort_by_key(|(_, container)| container.has_sessions(self.now));
        let candidates = self
            .by_worth(needed_mb)
            .into_iter()
            .map(|victim| (victim.number, victim.container))
            .chain(awake)
            .filter(|(_, c)| self.usage(c) == Usage::Paused && self.may_take(c, cause));
        // A container that a claim waits to resume goes last, and not at all if room is being made for that claim.
        // So does one that is kept warm, or has local data. Vetoed ones go before these.
        // Data is also worth the wait for a program that is slow to end.
        let is_any_exiting = || self.pool.iter().any(|(_, container)| container.is_exiting(self.now));
        let may_go = |(number, c): &(u64, &Container)| {
            if spared.contains(number) || (c.has_local_data && is_any_exiting()) {
                false
            } else if self.is_claimed(*number, c) || c.has_local_data {
                cause == Cause::Demand
            } else {
                let is_for_slack = self.claims.queued().is_empty();
                !(is_for_slack && cause != Cause::Demand && c.is_in_use(self.now))
            }
        };
        let mut candidates = Vec::from_iter(candidates.filter(may_go));
        candidates.sort_by_cached_key(|(n, c)| Reprieve {
            has_local_data: c.has_local_data,
            is_busy: c.veto(self.now, self.cfg) == Some(VetoReason::Busy),
            is_claimed: self.is_claimed(*n, c),
            is_vetoed: !self.may_take(c, Cause::Memory),
        });
        let mut victims = Vec::new();
        let mut freed_mb = 0;
        for (number, container) in candidates {
            victims.push((number, container.charge_mb));
            freed_mb += container.charge_mb;
            if freed_mb >= needed_mb {
                break;
            }
        }
        // A large victim may free so much that smaller ones before it can stay.
        for at in (0..victims.len()).rev() {
            let (_, frees_mb) = victims[at];
            let without_mb = freed_mb - frees_mb;
            if without_mb >= needed_mb {
                victims.remove(at);
                freed_mb = without_mb;
            }
        }
        victims.into_iter().map(|(number, _)| number).collect()
    }

    /// `frees_mb` is `None` for a container that is no candidate.
    fn pauses(
        &self,
        mut short_mb: u64,
        frees_mb: impl Fn(&Container) -> Option<u64>,
        idle_us: Micros,
        cause: Cause,
    ) -> Pauses {
        let mut pauses = Pauses::default();
        if short_mb == 0 {
            return pauses;
        }
        let idle = self
            .pool
            .active()
            .filter(|(_, c)| self.usage(c) == Usage::Idle && self.may_take(c, cause))
            .filter_map(|(number, c)| Some((number, c, frees_mb(c)?)));
        let mut idle = Vec::from_iter(idle.map(|(number, c, frees_mb)| Pausable {
            is_busy: c.veto(self.now, self.cfg) == Some(VetoReason::Busy),
            has_work: c.veto(self.now, self.cfg).is_some(),
            idle_since: c.idle_since,
            number,
            frees_mb,
        }));
        idle.sort_unstable();
        for Pausable { idle_since, number, frees_mb, .. } in idle {
            if short_mb == 0 || self.now.since(idle_since) < idle_us {
                pauses.next_idle_since = (short_mb > 0).then_some(idle_since);
                break;
            }
            pauses.containers.push(number);
            short_mb = short_mb.saturating_sub(frees_mb);
        }
        pauses
    }
}
