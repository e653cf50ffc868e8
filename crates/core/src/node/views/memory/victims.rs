//! The order in which paused containers are evicted, and what their eviction would cost.

use std::collections::BTreeMap;

use super::{Memory, Need, Survey, Usage};
use crate::config::IdleServices;
use crate::container::{Cause, Container, SESSION_US};
use crate::ids::ActionHash;
use crate::mutations::{Mutation, on};
use crate::output::Room;
use crate::policy::{KeepView, STARTS_HELD};
use crate::quota::Limit;
use crate::time::{Micros, SECOND};

/// What peers are told that the eviction of local data costs. It is more than any start.
const DATA_LOSS_US: Micros = 24 * 3_600 * SECOND;

/// The memory of one namespace's paused containers.
struct PausedMemory<'n> {
    namespace: &'n str,
    held_mb: u64,
    weight: u64,
}

/// A paused container that could be evicted.
pub(in crate::node) struct Victim<'n> {
    pub(in crate::node) number: u64,
    pub(in crate::node) container: &'n Container,
    /// Beyond its namespace's share, a container is in use only for as long as one that starts at once.
    is_in_use: bool,
}

impl<'n> Memory<'n> {
    /// The paused containers, the least valuable first, and those in use last. A slow start counts only within its
    /// namespace's share of what stays once `needed_mb` are gone, so that no team buys the node with slow imports.
    pub(in crate::node) fn by_worth(&self, needed_mb: u64) -> Vec<Victim<'n>> {
        let mut shares_mb = self.paused_shares_mb(needed_mb);
        if shares_mb.len() < 2 {
            let victim = |(number, container): (u64, &'n Container)| Victim {
                number,
                container,
                is_in_use: container.is_in_use(self.now),
            };
            return self.in_use_last().map(victim).collect();
        }
        let mut beyond_share = |(number, container): (u64, &Container)| {
            let action = self.actions.get(&container.action)?;
            if !self.costs.is_slow(action) {
                return None;
            }
            let share_mb = shares_mb.get_mut(container.action.namespace())?;
            let is_beyond = *share_mb < container.charge_mb;
            *share_mb = share_mb.saturating_sub(container.charge_mb);
            if !is_beyond {
                return None;
            }
            let view = KeepView { start_us: 0, ..self.keep_view(number)? };
            let is_recent = self.now.since(container.idle_since) < self.keep.in_use_us(&view);
            Some((container.is_in_use(self.now) && is_recent, Some(self.keep.value(&view))))
        };
        let mut worth = |(number, container): (u64, &Container)| {
            beyond_share((number, container)).unwrap_or((container.is_in_use(self.now), container.worth.value))
        };
        let mut all = Vec::from_iter(self.pool.paused().rev().map(|paused| (worth(paused), paused)));
        all.sort_by_key(|(worth, (number, _))| (*worth, *number));
        all.into_iter().map(|((is_in_use, _), (number, container))| Victim { number, container, is_in_use }).collect()
    }

    /// How long the containers in use take to start again, if so much memory is freed by evictions.
    pub(super) fn restarts_us(&self, mut short_mb: u64) -> Micros {
        if short_mb == 0 || self.has_unused(short_mb) {
            return 0;
        }
        let mut restarts_us = 0;
        for Victim { container, is_in_use, .. } in self.by_worth(short_mb) {
            if self.usage(container) != Usage::Paused {
                continue;
            }
            if is_in_use {
                restarts_us += self.actions.get(&container.action).map_or(0, |action| self.costs.start_us(action));
            }
            short_mb = short_mb.saturating_sub(container.charge_mb);
            if short_mb == 0 {
                break;
            }
        }
        restarts_us
    }

    /// Whether paused containers that are not in use hold so much. It spares most claims the sorting.
    fn has_unused(&self, mut wanted_mb: u64) -> bool {
        let mut unused = self.pool.paused().filter(|(_, c)| !c.is_in_use(self.now) && self.usage(c) == Usage::Paused);
        unused.any(|(_, container)| {
            wanted_mb = wanted_mb.saturating_sub(container.charge_mb);
            wanted_mb == 0
        })
    }

    /// Whether no other container of that size could run beside the claim's, unless one that is in use were evicted.
    pub(in crate::node) fn is_crowded_by(&self, need: &Need, survey: &Survey) -> bool {
        let short_mb = (2 * need.charge_mb).saturating_sub(survey.ready_mb);
        short_mb > 0 && self.restarts_us(short_mb) > 0
    }

    fn in_use_last(self) -> impl Iterator<Item = (u64, &'n Container)> {
        [false, true]
            .into_iter()
            .flat_map(move |it| self.pool.paused().filter(move |(_, c)| c.is_in_use(self.now) == it))
    }

    /// See [`Room::costly_mb`]. Evictions beyond `most_mb` of free memory are not looked at.
    pub(super) fn costly_mb(&self, survey: &Survey, most_mb: u64) -> [u64; Room::LOSSES_US.len()] {
        let mut costly_mb = [0; Room::LOSSES_US.len()];
        let mut free_mb = survey.ready_mb;
        let mut loss_us = 0;
        // An idle service would be paused first, which `ready_mb` counts.
        let awake = self.pool.active().filter(|(_, c)| c.stays_awake(self.cfg) && self.usage(c) == Usage::Idle);
        let awake = awake.map(|(_, c)| (c, c.paused_mb.min(c.charge_mb)));
        let all = self.pool.paused().map(|(_, c)| (c, c.charge_mb)).chain(awake);
        let (with_data, others): (Vec<_>, Vec<_>) =
            if free_mb < most_mb { all.partition(|(c, _)| c.has_local_data) } else { Default::default() };
        for (container, held_mb) in others.into_iter().chain(with_data) {
            if free_mb >= most_mb {
                break;
            }
            loss_us += if container.is_frozen {
                container.worth.loss_us.0
            } else {
                let start_us = self.actions.get(&container.action).map_or(0, |action| self.costs.start_us(action));
                self.loss_us(container, start_us)
            };
            for (mb, _) in
                costly_mb.iter_mut().zip(Room::LOSSES_US).filter(|(mb, most_us)| **mb == 0 && loss_us > *most_us)
            {
                *mb = survey.unused_mb.saturating_sub(free_mb);
            }
            free_mb += held_mb;
        }
        costly_mb
    }

    /// What the eviction of a last copy costs. One that has been called often would be started again and again.
    pub(in crate::node) fn loss_us(&self, container: &Container, start_us: Micros) -> Micros {
        let starts = if start_us >= self.cfg.slow_start_us { 1 + container.runs_started.max(1).ilog2() } else { 0 };
        if container.has_local_data { DATA_LOSS_US } else { start_us * u64::from(starts) }
    }

    /// Max-min shares by weight: what one namespace leaves of its share goes to the others.
    fn paused_shares_mb(&self, needed_mb: u64) -> BTreeMap<&str, u64> {
        let mut held = BTreeMap::<_, u64>::new();
        self.pool.paused().for_each(|(_, c)| *held.entry(c.action.namespace()).or_default() += c.charge_mb);
        let mut held = Vec::from_iter(held.into_iter().map(|(namespace, held_mb)| PausedMemory {
            namespace,
            held_mb,
            weight: self.weight(namespace),
        }));
        held.sort_by_key(|paused| (paused.held_mb << 20) / paused.weight);
        let mut left_mb = held.iter().map(|paused| paused.held_mb).sum::<u64>().saturating_sub(needed_mb);
        let mut weights: u64 = held.iter().map(|paused| paused.weight).sum();
        let share = |PausedMemory { namespace, held_mb, weight }| {
            let share_mb = held_mb.min(left_mb * weight / weights);
            left_mb -= share_mb;
            weights -= weight;
            (namespace, share_mb)
        };
        held.into_iter().map(share).collect()
    }

    pub(in crate::node) fn weight(&self, namespace: &str) -> u64 {
        self.quotas.limits(namespace).and_then(|limits| limits.get(Limit::Weight)).unwrap_or(1).clamp(1, 1 << 20)
    }

    pub(in crate::node) fn keep_view(&self, number: u64) -> Option<KeepView> {
        let container = self.pool.get(number)?;
        Some(KeepView {
            runs: container.runs_started,
            start_us: self.actions.get(&container.action).map_or(0, |action| self.costs.start_us(action)),
            memory_mb: container.charge_mb,
            last_copy: self.is_last_copy(number),
            clock: container.worth.eviction_clock,
        })
    }

    /// Whether a container counts as the mesh's last copy: it is the oldest here, and this node comes first in
    /// rendezvous order among those that advertise one. Between an offered container and its successor, it is the successor.
    pub(in crate::node) fn is_last_copy(&self, number: u64) -> bool {
        let Some(container) = self.pool.get(number) else { return false };
        let Some(action) = self.actions.get(&container.action) else { return true };
        let is_copy = |c: &Container| c.revision == container.revision && c.state().is_copy();
        let oldest = action.containers.iter().find(|n| self.pool.get(**n).is_some_and(is_copy));
        let hash = ActionHash::of(&container.action, &container.revision);
        let own = (hash.weight(self.id), self.id);
        let others =
            || self.peers.owners(hash).filter(|(peer, advert)| advert.has_copy() && self.peers.is_serving(peer));
        let comes_before = |peer| match action.moves.succeeds(number, peer) {
            Some(succeeds) if others().count() == 1 => succeeds,
            _ => (hash.weight(peer), peer) < own,
        };
        oldest.is_none_or(|oldest| *oldest == number)
            && others().all(|(peer, _)| comes_before(peer) && !on(Mutation::AllAreSpare))
    }

    /// A spare copy that calls have needed, or that was offered, stays until the last copy goes and leaves it that role.
    pub(in crate::node) fn idle_timeout_us(&self, container: &Container, view: &KeepView) -> Micros {
        let earned_us = if !view.last_copy {
            let was_offered = self.actions.get(&container.action).is_some_and(|action| action.moves.has_offered());
            if view.runs > 0 || was_offered { Micros::MAX } else { 0 }
        } else if self.swap.room_mb() > 0 && !container.never_pauses {
            Micros::MAX
        } else if container.has_sessions(container.idle_since) {
            SESSION_US.max(view.start_us * STARTS_HELD)
        } else {
            view.start_us * STARTS_HELD
        };
        earned_us.min(self.cfg.longest_idle_us).max(self.cfg.idle_timeout_us)
    }

    /// Whether it is the last container of a service, and no timeout is set for that.
    pub(in crate::node) fn outlasts_idleness(&self, number: u64) -> bool {
        self.pool[number].is_service() && self.cfg.idle_services < IdleServices::Remove && self.is_last_copy(number)
    }

    /// Whether `min_warm` or an expected call keeps the container. It then never idles out, and is
    /// the last to be removed for memory.
    pub(in crate::node) fn is_kept_warm(&self, number: u64) -> bool {
        let action = self.pool.get(number).and_then(|container| self.actions.get(&container.action));
        action.is_some_and(|a| {
            let share = if a.spec.constraints.workload.stays_on() { u32::MAX } else { a.warmth.share };
            let kept = share.max(self.costs.holds_for_forecast(a).into());
            kept > 0 && a.staying(self.pool).take(kept as usize).any(|(n, _)| n == number)
        })
    }

    pub(in crate::node) fn is_claimed(&self, number: u64, container: &Container) -> bool {
        self.actions.get(&container.action).is_some_and(|action| action.claims.count() > 0) || self.is_kept_warm(number)
    }

    /// Whether a container can be reclaimed for that cause. Only a waiting call overrules a veto. An heir's veto
    /// moves no eviction to another container, whose successor would come later.
    pub(in crate::node) fn may_take(&self, container: &Container, cause: Cause) -> bool {
        let is_vetoed = container.intent.as_ref().is_some_and(|i| !i.vetoes.is_empty() && i.cause != Cause::Offer);
        let held_until = container.rounds.hold_until.max(container.work.0.held_until);
        cause == Cause::Demand || (!is_vetoed && container.veto(self.now, self.cfg).is_none() && self.now >= held_until)
    }
}
