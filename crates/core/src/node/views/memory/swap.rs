//! Which paused containers may go to swap, and which sleepers make way for them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::{Memory, Usage};
use crate::container::{Cause, Container, Lifecycle, Stage};
use crate::output::IntentKind;
use crate::policy::KeepView;
use crate::quota::Limit;

/// Paging out a smaller container is not worth a round.
pub(in crate::node) const LEAST_SLEEPER_MB: u64 = 16;

impl Memory<'_> {
    /// Whether the container may be paged out and that pays, given room in the swap. A run may touch all that is in
    /// swap, and may spend half of its timeout on that.
    pub(in crate::node) fn may_sleep(&self, container: &Container) -> bool {
        let cfg = self.cfg;
        let is_possible = container.footprint_mb() <= cfg.swap_mb
            && container.state() == Lifecycle::Paused
            && container.sleep.stage == Stage::Awake
            && container.sleep.call.is_none()
            && !self.is_draining;
        is_possible
            && container.charge_mb >= LEAST_SLEEPER_MB
            && !self.swap.is_slow(self.now)
            && self.swap.may_write(container.charge_mb, cfg.swap_writes_mb, self.now)
            && self.actions.get(&container.action).is_some_and(|action| {
                2 * self.costs.wake_us(container) < self.costs.start_us(action)
                    && 2 * self.costs.read_us(container.footprint_mb()) <= action.spec.timeout_us
            })
    }

    pub(in crate::node) fn may_sleep_at_once(&self, container: &Container) -> bool {
        self.may_sleep(container) && self.swap_short_mb(container) == 0
    }

    /// The worth of staying in memory, if the container could sleep instead: it saves wakes, and not starts.
    pub(in crate::node) fn worth_awake(&self, number: u64) -> Option<u64> {
        let container = self.pool.get(number).filter(|container| self.may_sleep(container))?;
        self.swap_victims(number, Cause::Demand, &[])?;
        let start_us = self.costs.wake_us(container);
        let memory_mb = container.frees_mb(IntentKind::Sleep);
        Some(self.keep.value(&KeepView { start_us, memory_mb, ..self.keep_view(number)? }))
    }

    /// Whether a container that has been paused for its idle timeout would stay longer asleep, and the swap has room.
    pub(in crate::node) fn sleeps_when_idle(&self, number: u64) -> bool {
        self.pool.get(number).zip(self.keep_view(number)).is_some_and(|(container, view)| {
            self.may_sleep_at_once(container)
                && view.last_copy
                && self.idle_timeout_us(container, &view) < self.cfg.longest_idle_us
        })
    }

    /// Whether a page-out is under way or proposed. Sleeps for which no call waits go one at a time.
    pub(in crate::node) fn pages_out(&self) -> bool {
        self.pool.active().any(|(_, c)| c.sleep.stage == Stage::PagingOut || c.intends(IntentKind::Sleep))
    }

    /// Whether a call may still wait for the container's memory.
    pub(in crate::node) fn pages_out_in_time(&self, container: &Container) -> bool {
        let patience_us = || {
            let least_us = self.cfg.max_memory_wait_us * 2 / 5;
            let most_us = 2 * self.cfg.max_memory_wait_us;
            (self.costs.read_us(container.sleep.swap_mb) / 2).clamp(least_us, most_us)
        };
        container.sleep.stage == Stage::PagingOut
            && container.sleep.call.is_some_and(|call| self.now.since(call.began) < patience_us())
    }

    /// How many more sleepers may begin to wake. Together they would all be slow, and so would their neighbours.
    pub(in crate::node) fn free_wakes(&self) -> usize {
        let waking = self.pool.active().filter(|(_, c)| c.sleep.turn_until.is_some_and(|until| self.now < until));
        self.cfg.parallel_starts.saturating_sub(waking.count())
    }

    /// What the swap lacks for the container's sleep, beside those of the open rounds.
    pub(in crate::node) fn swap_short_mb(&self, container: &Container) -> u64 {
        let more_mb = |c: &Container| c.footprint_mb() - c.sleep.swap_mb;
        let promised = self.pool.active().filter(|(_, c)| c.intends(IntentKind::Sleep)).map(|(_, c)| more_mb(c));
        let own_mb = if container.intends(IntentKind::Sleep) { 0 } else { more_mb(container) };
        (self.pool.swap_mb() + promised.sum::<u64>() + own_mb).saturating_sub(self.cfg.swap_mb)
    }

    /// The sleepers that make way for this container: those of namespaces with a larger share of the swap, and those of
    /// its own that are worth less. `None` if they don't suffice.
    pub(in crate::node) fn swap_victims(&self, number: u64, cause: Cause, pinned: &[u64]) -> Option<Vec<u64>> {
        let newcomer = self.pool.get(number)?;
        let goes = |c: &Container| {
            self.usage(c) == Usage::Leaving(c.charge_mb) || (c.state() == Lifecycle::Removing && !c.is_stuck(self.now))
        };
        let leaving_mb = self.pool.active().filter(|(_, c)| goes(c)).map(|(_, c)| c.sleep.swap_mb).sum();
        let mut short_mb = self.swap_short_mb(newcomer).saturating_sub(leaving_mb);
        if short_mb == 0 {
            return Some(Vec::new());
        }
        let own = newcomer.action.namespace();
        let mut held = BTreeMap::from([(own, newcomer.charge_mb)]);
        self.pool.containers().for_each(|c| *held.entry(c.action.namespace()).or_default() += c.sleep.swap_mb);
        let share = |namespace: &str| {
            let weight = self.quotas.limits(namespace).and_then(|limits| limits.get(Limit::Weight));
            (held.get(namespace).copied().unwrap_or(0) << 20) / weight.unwrap_or(1).max(1)
        };
        let makes_way = |(other, c): &(u64, &Container)| {
            let namespace = c.action.namespace();
            c.sleep.swap_mb > 0
                && (*other != number && !pinned.contains(other))
                && self.usage(c) == Usage::Paused
                && self.may_take(c, cause)
                && !self.is_claimed(*other, c)
                && if namespace == own { c.value <= newcomer.value } else { share(namespace) > share(own) }
        };
        let mut sleepers = Vec::from_iter(self.pool.paused().filter(makes_way));
        sleepers.sort_by_cached_key(|(_, c)| Reverse(share(c.action.namespace())));
        let mut victims = Vec::new();
        for (victim, container) in sleepers {
            if short_mb > 0 {
                victims.push(victim);
                short_mb = short_mb.saturating_sub(container.sleep.swap_mb);
            }
        }
        (short_mb == 0).then_some(victims)
    }
}
