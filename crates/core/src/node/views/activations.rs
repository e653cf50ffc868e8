//! The calls that wait or run at this node, for the driver and for tests.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::ids::{ActionId, ActivationId, NodeId};
use crate::node::action::Actions;
use crate::parts::backlog::Backlog;
use crate::parts::lines::Lines;
use crate::parts::requests::Requests;

/// An own activation that has not ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnfinishedView {
    pub id: ActivationId,
    pub action: ActionId,
    /// None while it waits for a slot.
    pub runs_at: Option<NodeId>,
}

/// Activations that are looked at for one view, of those that wait or run and of those that are promised.
const MOST_LOOKED_AT: usize = 10_000;

#[derive(Clone, Copy)]
#[expect(missing_debug_implementations, reason = "it only borrows the node's parts")]
pub struct Activations<'n> {
    pub(in crate::node) id: &'n NodeId,
    pub(in crate::node) actions: &'n Actions,
    pub(in crate::node) backlog: &'n Backlog,
    pub(in crate::node) requests: &'n Requests,
    pub(in crate::node) lines: &'n Lines,
}

impl Activations<'_> {
    /// Whether an own activation waits for a slot, and so has not been sent anywhere.
    pub fn is_queued(&self, id: ActivationId) -> bool {
        self.backlog.get(id).is_some_and(|activation| activation.is_queued())
    }

    /// Own activations that have not ended, the highest id first: of those ids, at most `most` that `wanted` chooses.
    pub fn unfinished(
        &self,
        ids: RangeInclusive<ActivationId>,
        most: usize,
        wanted: impl Fn(&ActionId) -> bool,
    ) -> Vec<UnfinishedView> {
        let mut chosen: Vec<_> =
            self.backlog.unfinished(ids, MOST_LOOKED_AT).filter(|(_, action, _)| wanted(action)).collect();
        chosen.sort_unstable_by_key(|(id, ..)| Reverse(*id));
        chosen.truncate(most);
        let bodies = self.requests.bodies();
        let at_peers: BTreeMap<ActivationId, _> = if chosen.is_empty() { BTreeMap::new() } else { bodies.collect() };
        let view = |(id, action, is_bound): (ActivationId, &ActionId, bool)| {
            let runs_at = match at_peers.get(&id) {
                Some(request) => request.runs_body().then(|| request.to()),
                None => Some(self.id),
            };
            UnfinishedView { id, action: action.clone(), runs_at: if is_bound { runs_at.cloned() } else { None } }
        };
        chosen.into_iter().map(view).collect()
    }

    /// Own activations that wait.
    pub fn queued(&self) -> usize {
        self.actions.values().map(|a| a.queue.count_all()).sum()
    }

    /// Whether the activation waits or runs, or the journal still owes its record.
    pub fn owes_record(&self, id: ActivationId) -> bool {
        self.backlog.get(id).is_some() || self.backlog.is_kept(id)
    }

    /// Whether this node has an activation or a request of its own to see to.
    pub fn has_own_requests(&self) -> bool {
        !self.backlog.is_idle() || self.backlog.kept() > 0 || !self.requests.is_empty()
    }

    /// The number of that namespace's activations in the journal.
    pub fn journaled_of(&self, namespace: &str) -> u64 {
        self.backlog.kept_of(namespace)
    }

    /// Whether a request of that peer waits here for a slot.
    pub fn keeps_waiting(&self, peer: &NodeId) -> bool {
        self.lines.has_any_of(peer)
    }
}
