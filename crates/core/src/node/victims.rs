//! The order in which paused containers are evicted, and what their eviction would cost.

use std::collections::BTreeMap;

use super::Node;
use super::memory::Survey;
use crate::container::Container;
use crate::output::Room;
use crate::policy::KeepView;
use crate::quota::Limit;

impl Node {
    /// The paused containers, the least valuable first. A slow start counts only within its namespace's share of what
    /// stays once `needed_mb` are gone, so that no team buys the node with slow imports.
    pub(super) fn by_worth(&self, needed_mb: u64) -> Vec<(u64, &Container)> {
        let mut shares_mb = self.paused_shares_mb(needed_mb);
        if shares_mb.len() < 2 && self.cfg().swap_mb == 0 {
            return self.pool.paused().collect();
        }
        let is_shared = shares_mb.len() > 1;
        let mut beyond_share = |(number, container): (u64, &Container)| {
            self.actions.get(&container.action).filter(|action| is_shared && self.is_slow(action))?;
            let share_mb = shares_mb.get_mut(container.action.namespace())?;
            let is_beyond = *share_mb < container.charge_mb;
            *share_mb = share_mb.saturating_sub(container.charge_mb);
            let view = is_beyond.then(|| self.keep_view(number))??;
            Some(self.env.keep.value(&KeepView { start_us: 0, ..view }))
        };
        let mut worth =
            |paused: (u64, &Container)| beyond_share(paused).or(self.worth_awake(paused.0)).or(paused.1.value);
        let mut all = Vec::from_iter(self.pool.paused().rev().map(|paused| (worth(paused), paused)));
        all.sort_by_key(|(worth, (number, _))| (*worth, *number));
        all.into_iter().map(|(_, paused)| paused).collect()
    }

    /// See [`Room::costly_mb`]. Evictions beyond `most_mb` of free memory are not looked at.
    pub(super) fn costly_mb(&self, survey: &Survey, most_mb: u64) -> [u64; Room::LOSSES_US.len()] {
        let (mut costly_mb, mut free_mb, mut loss_us) = ([0; Room::LOSSES_US.len()], survey.ready_mb, 0);
        let sleepers_last =
            [false, true].map(|it| self.pool.paused().filter(move |(_, c)| c.is_mostly_in_swap() == it));
        for (_, container) in sleepers_last.into_iter().flatten() {
            if free_mb >= most_mb {
                break;
            }
            loss_us += container.loss_us.0;
            for (mb, _) in
                costly_mb.iter_mut().zip(Room::LOSSES_US).filter(|(mb, most_us)| **mb == 0 && loss_us > *most_us)
            {
                *mb = survey.unused_mb.saturating_sub(free_mb);
            }
            free_mb += container.charge_mb;
        }
        costly_mb
    }

    /// Max-min shares by weight: what one namespace leaves of its share goes to the others.
    fn paused_shares_mb(&self, needed_mb: u64) -> BTreeMap<&str, u64> {
        let mut held = BTreeMap::<_, u64>::new();
        self.pool.paused().for_each(|(_, c)| *held.entry(c.action.namespace()).or_default() += c.charge_mb);
        let weight = |namespace| self.quotas.limits(namespace).and_then(|limits| limits.get(Limit::Weight));
        let mut held =
            Vec::from_iter(held.into_iter().map(|(name, mb)| (name, mb, weight(name).unwrap_or(1).clamp(1, 1 << 20))));
        held.sort_by_key(|(_, mb, weight)| (mb << 20) / weight);
        let mut left_mb = held.iter().map(|(_, mb, _)| mb).sum::<u64>().saturating_sub(needed_mb);
        let mut weights: u64 = held.iter().map(|(.., weight)| weight).sum();
        let share = |(namespace, held_mb, weight): (_, u64, u64)| {
            let share_mb = held_mb.min(left_mb * weight / weights);
            (left_mb, weights) = (left_mb - share_mb, weights - weight);
            (namespace, share_mb)
        };
        held.into_iter().map(share).collect()
    }
}
