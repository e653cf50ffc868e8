//! Protects *local data*: a database file that a service has written outside a volume, and that ends with its container.
//!
//! The driver finds such files, and adverts tell the peers. While a container has one, no node starts another container of
//! the service, and those without a database of their own retire. It is never removed for idleness, moved or replaced, and is
//! the last to be evicted.

use std::cmp::Reverse;

use crate::container::Cause;
use crate::history::Fact;
use crate::ids::{ActionId, ActionSpec, NodeId};
use crate::node::{Action, Node};
use crate::output::{EndCause, IntentKind, LocalData};
use crate::placement::WorkloadKind;

impl Node {
    /// The nodes whose containers the driver has to search for local data before this one may serve. An advert may be too old
    /// for that. Only the second copy pays for a search: beyond it, the service has shown that it can run twice.
    pub fn nodes_to_search(&self, number: u64) -> Vec<NodeId> {
        let action = self.pool.get(number).and_then(|container| self.actions.get(&container.action));
        let Some(action) = action.filter(|it| it.may_be_split() && !it.spec.constraints.is_single()) else {
            return Vec::new();
        };
        let own = || action.staying(&self.pool).filter(|(other, _)| *other != number);
        let peers = || self.peers.owners(action.hash);
        let own_copies = own().filter(|(_, container)| container.state().is_copy()).count() as u64;
        let copies_at_peers: u64 = peers().map(|(_, advert)| u64::from(advert.warm) + u64::from(advert.paused)).sum();
        if own_copies + copies_at_peers > 1 {
            return Vec::new();
        }
        own().next().map(|_| &self.id).into_iter().chain(peers().map(|(peer, _)| peer)).cloned().collect()
    }

    /// Whether a starting container has to give way to another's local data. `found` has an entry for each container that was
    /// searched. It is `None` if the search has failed, since that container may have any data.
    pub fn must_give_way(&self, number: u64, found: &[(Option<LocalData>, NodeId)]) -> bool {
        let Some(container) = self.pool.get(number) else { return false };
        let outranks = |data: LocalData, node: &NodeId| {
            data != LocalData::None && *node != self.id && (data, node) > (container.local_data(), &self.id)
        };
        container.ending.cause.0 == Some(EndCause::Duplicate)
            || found.iter().any(|(data, node)| data.is_none_or(|data| outranks(data, node)))
    }

    /// `None` for a container that is ending.
    pub fn local_data(&self, number: u64) -> Option<LocalData> {
        Some(self.pool.get(number).filter(|container| !container.is_ending())?.local_data())
    }

    /// The peers that advertise containers of the revision, each with whether those have local data.
    pub fn owners_with_data(&self, spec: &ActionSpec) -> Vec<(NodeId, bool)> {
        let owners = self.peers.owners(spec.action_hash());
        owners.map(|(peer, advert)| (peer.clone(), advert.local_data != LocalData::None)).collect()
    }

    pub(in crate::node) fn handle_files_searched(&mut self, number: u64, has_local_data: bool) {
        let Some(container) = self.pool.get_mut(number) else { return };
        container.has_local_data = has_local_data;
        let name = container.action.clone();
        let is_about_to_go = container.intent.as_ref().is_some_and(|intent| {
            intent.kind == IntentKind::Remove && matches!(intent.cause, Cause::Idle | Cause::Memory | Cause::Offer)
        });
        if has_local_data && is_about_to_go {
            self.end_offer(number);
            self.overtake_intent(number);
        }
        if has_local_data {
            self.record(|_| Fact::HasLocalData { container: number });
        }
        self.reassess(number);
        self.arm_idle(number);
        self.retire_duplicates(&name);
        self.touch(&name);
    }

    /// Leaves the requests to the container that has the data. If visitors have written to several, all of those stay.
    pub(in crate::node) fn retire_duplicates(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name).filter(|action| self.copies().has_local_data(action)) else { return };
        let own = Vec::from_iter(action.staying(&self.pool).map(|(number, it)| (it.local_data(), Reverse(number))));
        let best_peer = self.peers.owners(action.hash).map(|(peer, advert)| (advert.local_data, peer)).max();
        let keeper = own.iter().copied().max().filter(|(data, _)| Some((*data, &self.id)) > best_peer);
        for (data, Reverse(number)) in own {
            if data != LocalData::Used && keeper != Some((data, Reverse(number))) {
                self.note_end_cause(number, EndCause::Duplicate);
                self.revoke(number);
            }
        }
    }
}

impl Action {
    /// Whether several containers would each get a part of its requests. A worker and a trial get none.
    pub(in crate::node) fn may_be_split(&self) -> bool {
        matches!(self.spec.constraints.workload, WorkloadKind::OnDemand | WorkloadKind::AlwaysOn)
            && self.trial.is_none()
    }
}
