//! Keeps all instances of a worker running, and those of a server that is always on.
//!
//! A container that runs stays where it is, whatever nodes come. Each node reads from the adverts how many are missing, and
//! takes its turn to start one. Permits keep the number from being exceeded, so the turns need not be exact.

use std::cmp::Reverse;

use crate::ids::NodeId;
use crate::node::views::{Copies, Starts};
use crate::node::{Action, Node};
use crate::output::Fit;
use crate::time::Micros;

/// A node waits for so many times `news_within` for each node before it, which may be unable to start one.
const NEWS_PER_TURN: u64 = 2;

impl Node {
    /// Called in each probe period.
    pub(in crate::node) fn review_workers(&mut self) {
        let workers = self.actions.iter().filter(|(_, action)| action.spec.constraints.workload.stays_on());
        for name in Vec::from_iter(workers.map(|(name, _)| name.clone())) {
            self.share_out_warmth(&name);
            if self.actions.get(&name).is_some_and(|action| action.lacks_warmth(&self.pool, self.now)) {
                self.touch(&name);
            }
        }
    }
}

/// How many instances the mesh lacks, as far as this node can know.
pub(in crate::node) fn missing_workers(action: &Action, copies: Copies<'_>) -> u32 {
    let own = action.staying(copies.pool).count() as u32;
    let at_peers = copies.owners(action).map(|(_, advert)| advert.containers()).sum::<u32>();
    let is_known = !copies.quotas.is_joining() && !copies.awaits_container(action) && action.switch.is_none();
    if is_known { action.spec.constraints.min_warm.saturating_sub(own + at_peers) } else { 0 }
}

/// Even the first waits until gossip would have shown a container that has just begun. `None` if this node can't run one.
pub(in crate::node) fn wait_for_turn_us(action: &Action, missing: u32, starts: Starts<'_>) -> Option<Micros> {
    let spec = &action.spec;
    let rank = |node: &NodeId, fit: Fit, containers: u32| {
        let rank = starts.hosts.rank(node, spec, fit);
        (rank.has_runtime, rank.has_room, rank.preference, Reverse(containers), action.hash.weight(node))
    };
    let own_fit = Some(starts.own_fit(action)).filter(|fit| *fit > Fit::TooSmall)?;
    let own = rank(starts.hosts.id, own_fit, action.staying(starts.pool).count() as u32);
    let peers = starts.hosts.starters(action).map(|(name, peer)| {
        let containers = starts.hosts.peers.advert(name, action.hash).map_or(0, |advert| advert.containers());
        rank(name, peer.room.fit(spec.memory_mb), containers)
    });
    let ahead = peers.filter(|rank| *rank > own).count() as u64;
    let turn = (ahead + 1).saturating_sub(missing.into());
    Some(starts.cfg.news_within_us() * (1 + NEWS_PER_TURN * turn))
}
