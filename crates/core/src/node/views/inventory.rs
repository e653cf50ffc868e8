//! What the driver, people's tables and tests ask about this node's containers, leases and intents.

use std::cmp::Reverse;

use crate::container::{Container, Lifecycle};
use crate::ids::{ActionHash, ActionId, ActionSpec, ActivationId, ContainerId, Epoch, Fence, NodeId, RunId};
use crate::node::Action;
use crate::node::action::Actions;
use crate::node::deployments::trials::Trial;
use crate::node::membership::drain::Drain;
use crate::node::membership::successions::Successions;
use crate::node::services::revivals::Revivals;
use crate::node::views::Memory;
use crate::output::IntentNotice;
use crate::parts::heard_intents::HeardIntents;
use crate::parts::held_leases::{HeldLeases, LeaseKey};
use crate::parts::pool::ContainerPool;
use crate::placement::WorkloadKind;
use crate::time::{Micros, Time};

/// The most containers whose processor time is measured, of each kind: under load, instances that stay on, and idle servers.
const MOST_MEASURED: usize = 128;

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

/// An intent, own or heard of.
#[derive(Debug, Clone)]
pub struct IntentView {
    pub notice: IntentNotice,
    pub action: Option<ActionId>,
    pub closes_in_us: Micros,
    pub vetoes: Vec<(NodeId, Micros)>,
}

#[derive(Clone, Copy)]
#[expect(missing_debug_implementations, reason = "it only borrows the node's parts")]
pub struct Inventory<'n> {
    pub(in crate::node) epoch: Epoch,
    pub(in crate::node) now: Time,
    pub(in crate::node) pool: &'n ContainerPool,
    pub(in crate::node) actions: &'n Actions,
    pub(in crate::node) held: &'n HeldLeases,
    pub(in crate::node) heard: &'n HeardIntents,
    pub(in crate::node) drain: &'n Drain,
    pub(in crate::node) successions: &'n Successions,
    pub(in crate::node) revivals: &'n Revivals,
    pub(in crate::node) memory: Memory<'n>,
}

impl<'n> Inventory<'n> {
    /// Actions that this node still has something to do with.
    pub fn known_actions(self) -> impl Iterator<Item = &'n ActionId> {
        self.actions.keys()
    }

    pub fn held_leases(self) -> impl Iterator<Item = LeaseView> {
        self.held.iter().map(move |(LeaseKey { owner, fence }, lease)| LeaseView {
            owner: owner.clone(),
            holder: self.memory.id.clone(),
            container: lease.container.clone(),
            action: lease.action.clone(),
            fence: *fence,
            slots: lease.slots,
            running: lease.running,
            expires_in_us: lease.expires_at.since(self.now),
        })
    }

    pub fn granted_leases(self) -> impl Iterator<Item = LeaseView> {
        self.pool.iter().flat_map(move |(number, container)| {
            container.leases().iter().map(move |(fence, lease)| LeaseView {
                owner: self.memory.id.clone(),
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
                    hash: ActionHash::of(&container.action, &container.revision),
                    round: intent.round,
                    kind: intent.kind,
                    urgent: intent.urgent(),
                    window_us: intent.window_us,
                    last_copy: self.memory.is_last_copy(number),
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

    /// The runs of an activation in this node's containers of that namespace, whichever node has taken the call.
    pub fn runs_of(self, namespace: &str, id: ActivationId) -> impl Iterator<Item = (u64, RunId)> {
        let own = self.pool.active().filter(move |(_, container)| container.action.namespace() == namespace);
        own.flat_map(move |(number, container)| {
            container
                .runs()
                .iter()
                .filter(move |(_, run)| run.activation == id && !run.overdue)
                .map(move |(run, _)| (number, *run))
        })
    }

    /// Rises with each run and each start.
    pub fn beginnings(&self) -> u64 {
        self.pool.beginnings()
    }

    /// How many containers a survey of the node looks at.
    pub fn active_count(&self) -> usize {
        self.pool.active_count()
    }

    pub fn running(&self) -> usize {
        self.pool.containers().map(|c| c.runs().len()).sum()
    }

    pub fn is_adopting(&self, container: u64) -> bool {
        self.pool.get(container).is_some_and(|container| container.state() == Lifecycle::Adopting)
    }

    pub fn is_paused(&self, container: u64) -> bool {
        self.pool.get(container).is_some_and(|container| container.state() == Lifecycle::Paused)
    }

    /// The trials that keep this revision of a service with one instance from being tried, and whose servers still load.
    pub fn trials_overtaken_by(&self, new: &ActionSpec) -> Vec<ActionId> {
        let is_overtaken = |name: &ActionId, action: &Action| {
            action.trial == Some(Trial::Open)
                && !action.spec.constraints.is_one_off
                && name.published() == new.action
                && action.spec.revision < new.revision
                && self.pool.of(&action.containers).any(|(_, it)| it.state() == Lifecycle::Initializing)
        };
        let overtaken = self.actions.iter().filter(|(name, it)| new.constraints.is_single() && is_overtaken(name, it));
        overtaken.map(|(name, _)| name.clone()).collect()
    }

    pub fn has_container_of(&self, name: &ActionId) -> bool {
        self.actions.get(name).is_some_and(|action| !action.containers.is_empty())
    }

    /// Whether it still matters how the start of this container ends.
    pub fn awaits_start(&self, number: u64) -> bool {
        self.pool.get(number).is_some_and(|container| !container.has_given_way())
    }

    /// Containers that stay for the next life of this node: nothing runs in them.
    pub fn handed_over(&self) -> Vec<u64> {
        let kept = self.pool.iter().filter(|(_, container)| self.drain.is_handed_over(container));
        kept.map(|(number, _)| number).collect()
    }

    /// The services for [`Input::ServiceRecalled`](crate::Input::ServiceRecalled) in the next life of this node.
    pub fn services_to_recall(&self) -> Vec<ActionId> {
        self.revivals.to_recall(self.memory)
    }

    /// Whether slow work holds a restart up, so that services still take new requests.
    pub fn holds_restart_up(&self) -> bool {
        self.drain.holds_restart_up()
    }

    /// Whether a container serves until its successor is warm, and the peer that starts it, once one is chosen.
    pub fn awaited_successor(&self, number: u64) -> Option<Option<&'n NodeId>> {
        self.successions.has(number).then(|| self.successions.heir(number).map(|heir| &heir.peer))
    }

    /// The containers whose processor time the next [`ProcessorUse`](crate::pressure::ProcessorUse) should have.
    pub fn measured_containers(&self) -> Vec<u64> {
        let is_loaded = |c: &Container| c.is_under_load(self.now, self.memory.processors);
        let loaded = self.pool.active().filter(|(_, container)| is_loaded(container));
        let others = self.pool.active().filter(|(_, c)| c.may_work(self.now, self.memory.cfg) && !is_loaded(c));
        let (instances, mut servers): (Vec<_>, Vec<_>) = others.partition(|(_, it)| it.workload.stays_on());
        // A server's work mostly begins with a request.
        servers.sort_by_key(|(_, it)| Reverse((it.is_working(), it.work.0.asked_at)));
        let kinds = [loaded.collect(), instances, servers];
        kinds.into_iter().flat_map(|kind| kind.into_iter().take(MOST_MEASURED)).map(|(number, _)| number).collect()
    }

    /// Whether the service is in a hold: a switch without a trial.
    pub fn holds(&self, name: &ActionId) -> bool {
        self.actions.is_held(name)
    }

    /// The trial of a worker's container that has started, and is not promoted yet.
    pub fn trial_of_worker(&self, number: u64) -> Option<ActionId> {
        let container = self.pool.get(number).filter(|it| it.workload == WorkloadKind::Worker)?;
        (container.state() == Lifecycle::Warm && container.action.is_on_trial()).then(|| container.action.clone())
    }

    /// The service's containers in which a command may run without a slot, the newest first. It has to end when its container is no
    /// longer among them.
    pub fn open_to_commands(self, service: &ActionId, with_outdated: bool) -> Vec<u64> {
        let Some(action) = self.actions.get(service).filter(|_| !self.drain.is_active()) else { return Vec::new() };
        let is_open =
            |it: &Container| it.takes_work() && !it.is_ending() && (with_outdated || !self.actions.is_outdated(it));
        let open = self.pool.of(&action.containers).filter(|(_, it)| is_open(it));
        let mut numbers = Vec::from_iter(open.map(|(number, _)| number));
        numbers.reverse();
        numbers
    }

    fn container_id(&self, number: u64) -> ContainerId {
        ContainerId { owner: self.memory.id.clone(), epoch: self.epoch, number }
    }
}
