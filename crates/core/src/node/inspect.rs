//! What a node shows of itself: plain copies for people's tables and for tests.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::Node;
use crate::container::{Container, Lifecycle};
use crate::ids::{ActionId, ActivationId, ContainerId, Fence, NodeId, RunId};
use crate::output::IntentNotice;
use crate::parts::held_leases::LeaseKey;
use crate::time::Micros;

#[derive(Debug, Clone)]
pub struct ContainerView<'a> {
    pub id: ContainerId,
    pub container: &'a Container,
    pub idle_us: Micros,
}

/// A lease, held by this node or granted by it.
#[derive(Debug, Clone)]
pub struct LeaseView {
    pub owner: NodeId,
    pub holder: NodeId,
    pub container: ContainerId,
    pub action: ActionId,
    pub fence: Fence,
    pub slots: u32,
    pub running: u32,
    /// Until this node stops using it, or takes the slots back.
    pub expires_in_us: Micros,
}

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

/// An intent, own or heard of.
#[derive(Debug, Clone)]
pub struct IntentView {
    pub notice: IntentNotice,
    pub action: Option<ActionId>,
    pub closes_in_us: Micros,
    pub vetoes: Vec<(NodeId, Micros)>,
}

impl Node {
    /// Actions that this node still has something to do with.
    pub fn known_actions(&self) -> impl Iterator<Item = &ActionId> {
        self.actions.keys()
    }

    pub fn containers(&self) -> impl Iterator<Item = ContainerView<'_>> {
        self.pool.iter().map(|(number, container)| ContainerView {
            id: self.container_id(number),
            container,
            idle_us: if container.unused() { self.now.since(container.idle_since) } else { 0 },
        })
    }

    pub fn held_leases(&self) -> impl Iterator<Item = LeaseView> {
        self.held.iter().map(|(LeaseKey { owner, fence }, lease)| LeaseView {
            owner: owner.clone(),
            holder: self.id.clone(),
            container: lease.container.clone(),
            action: lease.action.clone(),
            fence: *fence,
            slots: lease.slots,
            running: lease.running,
            expires_in_us: lease.expires_at.since(self.now),
        })
    }

    pub fn granted_leases(&self) -> impl Iterator<Item = LeaseView> {
        self.pool.iter().flat_map(move |(number, container)| {
            container.leases().iter().map(move |(fence, lease)| LeaseView {
                owner: self.id.clone(),
                holder: lease.holder.clone(),
                container: self.container_id(number),
                action: container.action.clone(),
                fence: *fence,
                slots: lease.slots,
                running: lease.running,
                expires_in_us: lease.expires_at.since(self.now),
            })
        })
    }

    pub fn intents(&self) -> Vec<IntentView> {
        let own = self.pool.iter().filter_map(|(number, container)| {
            let intent = container.intent.as_ref()?;
            Some(IntentView {
                notice: IntentNotice {
                    container: self.container_id(number),
                    hash: crate::ids::ActionHash::of(&container.action, &container.revision),
                    round: intent.round,
                    kind: intent.kind,
                    urgent: intent.urgent(),
                    window_us: intent.window_us,
                    last_copy: self.memory().is_last_copy(number),
                },
                action: Some(container.action.clone()),
                closes_in_us: intent.closes_at.since(self.now),
                vetoes: intent.vetoes.iter().map(|(n, h)| (n.clone(), *h)).collect(),
            })
        });
        let heard = self.heard.open(self.now).map(|h| IntentView {
            notice: h.notice.clone(),
            action: self.actions.with_hash(h.notice.hash).map(|a| a.spec.action.clone()),
            closes_in_us: h.until.since(self.now),
            vetoes: Vec::new(),
        });
        own.chain(heard).collect()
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
                None => Some(&self.id),
            };
            UnfinishedView { id, action: action.clone(), runs_at: if is_bound { runs_at.cloned() } else { None } }
        };
        chosen.into_iter().map(view).collect()
    }

    /// The runs of an activation in this node's containers of that namespace, whichever node has taken the call.
    pub fn runs_of(&self, namespace: &str, id: ActivationId) -> impl Iterator<Item = (u64, RunId)> {
        let own = self.pool.active().filter(move |(_, container)| container.action.namespace() == namespace);
        own.flat_map(move |(number, container)| {
            container
                .runs()
                .iter()
                .filter(move |(_, run)| run.activation == id && !run.overdue)
                .map(move |(run, _)| (number, *run))
        })
    }

    /// Own activations that wait.
    pub fn queued(&self) -> usize {
        self.actions.values().map(|a| a.queue.count_all()).sum()
    }

    pub fn running(&self) -> usize {
        self.pool.containers().map(|c| c.runs().len()).sum()
    }

    /// The sum of the containers' charges, without what is in swap or would go there.
    pub fn memory_used_mb(&self) -> u64 {
        self.pool.charged_mb().saturating_sub(self.pool.swap_mb()).min(self.cfg().memory_mb)
    }

    pub fn draining(&self) -> bool {
        self.drain.is_active()
    }

    pub fn live_peers(&self) -> usize {
        self.peers.live().count()
    }

    /// Whether the activation waits or runs.
    pub fn knows_activation(&self, id: ActivationId) -> bool {
        self.backlog.get(id).is_some()
    }

    /// Whether the activation waits or runs, or the journal still owes its record.
    pub fn owes_record(&self, id: ActivationId) -> bool {
        self.knows_activation(id) || self.backlog.is_kept(id)
    }

    /// Whether this node has an activation or a request of its own to see to.
    pub fn has_own_requests(&self) -> bool {
        !self.backlog.is_idle() || self.backlog.kept() > 0 || !self.requests.is_empty()
    }

    pub fn is_adopting(&self, container: u64) -> bool {
        self.pool.get(container).is_some_and(|container| container.state() == Lifecycle::Adopting)
    }

    pub fn is_paused(&self, container: u64) -> bool {
        self.pool.get(container).is_some_and(|container| container.state() == Lifecycle::Paused)
    }

    /// The number of that namespace's activations in the journal.
    pub fn journaled_of(&self, namespace: &str) -> u64 {
        self.backlog.kept_of(namespace)
    }

    /// Whether a request of that peer waits here for a slot.
    pub fn keeps_waiting(&self, peer: &NodeId) -> bool {
        self.lines.has_any_of(peer)
    }

    /// Forgets what that peer was answered and when it asked, not that it did: for a model that knows that nothing of
    /// it is under way and that it will never ask again. So does the peer itself forget how often it asked.
    pub fn forget_asker(&mut self, peer: &NodeId) {
        self.answers.forget(peer);
        self.actions.forget_asker(peer);
        if *peer == self.id {
            self.requests.forget_numbers();
        }
    }

    /// Forgets the intents that it heard of: for a model that knows that it will have nothing to say to any.
    pub fn forget_heard(&mut self) {
        self.heard.clear();
    }

    pub fn owns(&self, container: &ContainerId) -> bool {
        container.owner == self.id && container.epoch == self.epoch && self.pool.get(container.number).is_some()
    }
}
