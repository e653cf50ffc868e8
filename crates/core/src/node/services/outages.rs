//! Services that no node can serve just now: their starts fail, or all their containers are unready.
//!
//! Nodes gossip their failed starts. Until some node has a container again, requests wait only briefly for the next start.

use crate::ids::{ActionHash, ActionId, ActionSpec};
use crate::node::Node;
use crate::node::views::Copies;
use crate::output::{Advert, Refusal};
use crate::parts::failed_starts::FailedStarts;
use crate::time::{Micros, SECOND};

/// After a failed start, a request waits for this long plus so many of the service's usual starts.
const LEAST_PATIENCE_US: Micros = 5 * SECOND;
const STARTS_WAITED: u64 = 2;
/// A load balancer sends no request to a service that is down, so its health checks cause a start this often.
const RETRY_EVERY_US: Micros = 30 * SECOND;

/// Why a service is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outage {
    /// All its containers are awake, and fail their checks.
    Unready,
    /// It has no container, and its last start has failed. For a retry, the driver asks for a slot and gives it back.
    FailsToStart { is_retry_due: bool },
}

impl Node {
    pub fn outage(&self, spec: &ActionSpec) -> Option<Outage> {
        let hash = spec.action_hash();
        if fails_to_start(hash, &self.env.failed_starts, self.copies()) {
            let last_call = self.env.estimates.gap(&spec.action).map(|(_, last)| last);
            let is_retry_due = last_call.is_none_or(|at| self.now.since(at) >= RETRY_EVERY_US)
                && self.actions.calls_waiting(&spec.action) == 0
                && self.copies().adverts_of(hash).all(|advert| advert.starting == 0);
            return Some(Outage::FailsToStart { is_retry_due });
        }
        let mut copies = self.copies().adverts_of(hash).filter(Advert::has_copy);
        let is_unready =
            self.copies().has_copy(hash) && copies.all(|advert| advert.paused == 0 && advert.unready >= advert.warm);
        is_unready.then_some(Outage::Unready)
    }

    /// The revisions of services whose last start has failed, as this node gossips them.
    pub fn failed_starts(&self) -> impl Iterator<Item = ActionHash> {
        self.env.failed_starts.own()
    }

    /// Called in each probe period.
    pub(in crate::node) fn review_failed_starts(&mut self) {
        self.env.failed_starts.expire(self.now, |peer, epoch| self.peers.is_heard(peer, epoch));
        for hash in Vec::from_iter(self.failed_starts().filter(|hash| self.copies().has_copy(*hash))) {
            self.env.failed_starts.forget(hash);
        }
    }

    /// Refuses the requests that a successful start would have served by now. The start goes on without them.
    pub(in crate::node) fn refuse_if_starts_fail(&mut self, name: &ActionId) {
        let Some(action) =
            self.actions.get(name).filter(|action| fails_to_start(action.hash, &self.env.failed_starts, self.copies()))
        else {
            return;
        };
        // Without a start, they wait for memory or a permit, and that is the cause to tell.
        if self.copies().adverts_of(action.hash).all(|advert| advert.starting == 0) {
            return;
        }
        let start_us = self.env.prices.get(action.price_key).map_or(0, |price| price.start_us);
        let patience_us = LEAST_PATIENCE_US + STARTS_WAITED * start_us;
        let is_late = |id: &_| self.backlog.get(*id).is_some_and(|it| self.now.since(it.waits_since) >= patience_us);
        let late = action.queue.values().copied().take_while(is_late);
        for id in Vec::from_iter(late.filter(|id| !self.backlog.is_kept(*id))) {
            self.queueing().refuse(id, Refusal::InitFailed);
        }
    }
}

fn fails_to_start(hash: ActionHash, failed_starts: &FailedStarts, copies: Copies<'_>) -> bool {
    failed_starts.has(hash) && !copies.has_copy(hash)
}
