//! What a node keeps for each action that is in use there, and the table that finds it by name or by gossip hash.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;

use super::HomeStep;
use super::deployments::switches::Switch;
use super::deployments::trials::Trial;
use super::leases::reserve::{Ask, Lead, StartAsked};
use super::membership::offers::Moves;
use super::membership::successions::Predecessors;
use super::placement::ahead::AskedAhead;
use super::placement::bottleneck::Throughput;
use super::placement::forecast::Forecast;
use super::placement::min_warm::Warmth;
use super::services::healing::Replacements;
use crate::aside::Aside;
use crate::config::Config;
use crate::container::Container;
use crate::ids::{ActionHash, ActionId, ActionSpec, ActivationId, NodeId};
use crate::node::intents::askers::Askers;
use crate::parts::PerAction;
use crate::parts::backlog::Queue;
use crate::parts::claims::Claimed;
use crate::parts::held_leases::Held;
use crate::parts::lines::Line;
use crate::parts::own_adverts::Published;
use crate::parts::pool::{ContainerPool, Containers};
use crate::parts::requests::Asked;
use crate::time::{Micros, Time};

/// A node's state for one action, kept while the action is in use there.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Action {
    pub(super) spec: Arc<ActionSpec>,
    pub(super) hash: ActionHash,
    pub(super) price_key: ActionHash,
    /// How long a call has waited for a peer's first container, whose price is not known yet.
    pub(super) loaded_at_peer_us: Aside<Micros>,
    pub(super) throughput: Aside<Throughput>,
    pub(super) replacements: Aside<Replacements>,
    pub(super) asked_ahead: BTreeMap<NodeId, AskedAhead>,
    pub(super) predecessors: Predecessors,
    pub(super) moves: Moves,
    /// Until when peers may not know that a copy here has gone. Only for slow actions.
    pub(super) gone_news_until: Option<Time>,
    /// A newer revision deleted the action.
    pub(super) deleted: bool,
    /// Set if the action stands for a revision that is not published yet.
    pub(super) trial: Option<Trial>,
    pub(super) switch: Option<Switch>,
    /// Own activations that wait, in order of arrival.
    pub(super) queue: Queue,
    pub(super) containers: Containers,
    pub(super) held: Held,
    pub(super) asked: Asked,
    /// Reserves of peers that wait here, in order of arrival.
    pub(super) waiting: Line,
    /// Peers that were lately denied a place in the line, so that they start containers of their own.
    pub(super) sent_away: Vec<Time>,
    /// The action's claims that wait for memory or the engine.
    pub(super) claims: Claimed,
    pub(super) start_asked: Aside<Option<StartAsked>>,
    /// Starts of the action's containers that failed in a row.
    pub(super) starts_failed: u32,
    /// Consecutive starts for which the engine or the source of the code did not respond.
    pub(super) starts_away: u32,
    /// This host lacks what the action needs, and tries no start before this time.
    pub(super) unfit_until: Option<Time>,
    /// The action's starts have failed again and again, and rest until this time.
    pub(super) starts_rest_until: Option<Time>,
    pub(super) warmth: Warmth,
    pub(super) forecast: Forecast,
    /// At a limit, the line and the own queue take turns.
    pub(super) is_lines_turn: bool,
    pub(super) home: HomeStep,
    pub(super) lead: Option<Lead>,
    /// Until when a peer is not asked again for what it denied.
    pub(super) backoff: BTreeMap<(NodeId, Ask), Time>,
    pub(super) askers: Askers,
    pub(super) published: Option<Published>,
    /// Timers that are armed, so that there is one of each.
    pub(super) decide_armed: bool,
    pub(super) forget_armed: bool,
}

impl Action {
    /// A trial measures the price of the revision that it stands for.
    pub(super) fn priced_revision(&self) -> ActionHash {
        if self.trial.is_some() {
            ActionHash::of(&self.spec.action.published(), &self.spec.revision)
        } else {
            self.hash
        }
    }

    /// Own containers of the action's newest revision, oldest first, with their numbers.
    pub(super) fn current<'n>(&'n self, pool: &'n ContainerPool) -> impl Iterator<Item = (u64, &'n Container)> {
        pool.of(&self.containers).filter(|(_, container)| container.revision == self.spec.revision)
    }

    /// The own containers of the newest revision that are not ending, oldest first.
    pub(super) fn staying<'n>(&'n self, pool: &'n ContainerPool) -> impl Iterator<Item = (u64, &'n Container)> {
        self.current(pool).filter(|(_, container)| !container.is_ending())
    }

    /// Whether requests, own ones or those of peers, wait for particular containers.
    pub(super) fn has_visitors(&self) -> bool {
        !self.queue.visitors().is_empty() || !self.waiting.visitors().is_empty()
    }

    /// Whether visitors wait for this container of the node `own`.
    pub(super) fn awaits(&self, own: &NodeId, number: u64) -> bool {
        self.waiting.visitors().contains_key(&number)
            || self.queue.visitors().keys().any(|wanted| wanted.owner == *own && wanted.number == number)
    }

    /// All own activations that wait, visitors included.
    pub(super) fn queued(&self) -> Vec<ActivationId> {
        self.queue.all().map(|(_, id)| *id).collect()
    }

    pub(super) fn lacks_warmth(&self, pool: &ContainerPool, now: Time) -> bool {
        let share = if self.trial == Some(Trial::Passed) { 0 } else { self.warmth.share };
        let wanted = share.max(self.forecast.keeps_one.into()).max(self.warmth.asked(now));
        wanted > 0 && !self.deleted && self.staying(pool).count() < wanted as usize
    }

    pub(super) fn new(spec: Arc<ActionSpec>, hash: ActionHash) -> Self {
        Self {
            price_key: spec.action.price_key(),
            spec,
            hash,
            loaded_at_peer_us: Aside::default(),
            throughput: Aside::default(),
            replacements: Aside::default(),
            asked_ahead: BTreeMap::new(),
            predecessors: Predecessors::default(),
            moves: Moves::default(),
            gone_news_until: None,
            deleted: false,
            trial: None,
            switch: None,
            queue: Queue::default(),
            containers: Containers::default(),
            held: Held::default(),
            asked: Asked::default(),
            waiting: Line::default(),
            sent_away: Vec::new(),
            claims: Claimed::default(),
            start_asked: Aside::default(),
            starts_failed: 0,
            starts_away: 0,
            unfit_until: None,
            starts_rest_until: None,
            warmth: Warmth::default(),
            forecast: Forecast::default(),
            is_lines_turn: false,
            home: HomeStep::Unasked,
            lead: None,
            backoff: BTreeMap::new(),
            askers: Askers::default(),
            published: None,
            decide_armed: false,
            forget_armed: false,
        }
    }
}

/// The actions in use at this node. The table reads like a map by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Actions {
    by_name: BTreeMap<ActionId, Action>,
    /// By the gossip hash of the newest revision, to avoid scanning thousands of actions.
    by_hash: BTreeMap<ActionHash, BTreeSet<ActionId>>,
}

impl Actions {
    /// The action whose newest revision goes by that hash.
    pub(super) fn with_hash(&self, hash: ActionHash) -> Option<&Action> {
        self.by_name.get(self.by_hash.get(&hash)?.first()?)
    }

    pub(super) fn in_namespace(&self, namespace: &str) -> Vec<ActionId> {
        self.by_name.keys().filter(|name| name.namespace() == namespace).cloned().collect()
    }

    /// Those of the chosen actions for which own activations wait.
    pub(super) fn with_queue(&self, which: impl Fn(&Action) -> bool) -> Vec<ActionId> {
        self.by_name.iter().filter(|(_, a)| !a.queue.is_empty() && which(a)).map(|(name, _)| name.clone()).collect()
    }

    /// Own activations and peers that wait for the action, or the user who waits for its trial.
    pub(super) fn calls_waiting(&self, name: &ActionId) -> usize {
        self.get(name).map_or(0, |action| {
            action.queue.len()
                + action.waiting.len()
                + usize::from(
                    matches!(action.trial, Some(Trial::Releasing | Trial::Open))
                        && !action.deleted
                        && action.containers.is_empty(),
                )
        })
    }

    /// The caller must leave `spec` and `hash` alone: only [`Self::revise`] changes them.
    pub(super) fn get_mut(&mut self, name: &ActionId) -> Option<&mut Action> {
        self.by_name.get_mut(name)
    }

    pub(super) fn change(&mut self, name: &ActionId, change: impl FnOnce(&mut Action)) {
        if let Some(action) = self.get_mut(name) {
            change(action);
        }
    }

    pub(super) fn add(&mut self, spec: Arc<ActionSpec>) {
        let hash = spec.action_hash();
        self.by_hash.entry(hash).or_default().insert(spec.action.clone());
        self.by_name.insert(spec.action.clone(), Action::new(spec, hash));
    }

    /// Brings an action to a newer revision, and forgets what was learnt of the old one. Returns the old one's hash and
    /// advert.
    pub(super) fn revise(&mut self, spec: Arc<ActionSpec>) -> Option<(ActionHash, Option<Published>)> {
        let name = spec.action.clone();
        let new = spec.action_hash();
        let action = self.by_name.get_mut(&name)?;
        let old = std::mem::replace(&mut action.hash, new);
        action.spec = spec;
        action.deleted = false;
        action.starts_failed = 0;
        action.unfit_until = None;
        action.starts_rest_until = None;
        action.home = HomeStep::Unasked;
        action.lead = None;
        action.backoff.clear();
        action.asked_ahead.clear();
        action.predecessors = Predecessors::default();
        action.moves = Moves::default();
        action.loaded_at_peer_us.0 = 0;
        action.throughput = Aside::default();
        action.replacements = Aside::default();
        action.warmth = Warmth::default();
        let published = action.published.take();
        self.forget_hash(old, &name);
        self.by_hash.entry(new).or_default().insert(name);
        Some((old, published))
    }

    pub(super) fn remove(&mut self, name: &ActionId) {
        if let Some(action) = self.by_name.remove(name) {
            self.forget_hash(action.hash, name);
        }
    }

    /// Forgets when the peer asked, not that it did.
    pub(super) fn forget_asker(&mut self, peer: &NodeId) {
        self.by_name.values_mut().for_each(|action| action.askers.forget_time(peer));
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let hashed = self.by_hash.values().map(BTreeSet::len).sum::<usize>();
        if hashed != self.by_name.len() {
            return Err(format!("of {} actions {hashed} are found by their hash", self.by_name.len()));
        }
        for (name, action) in &self.by_name {
            if !self.by_hash.get(&action.hash).is_some_and(|names| names.contains(name)) {
                return Err(format!("{name} is not found by its hash"));
            }
        }
        Ok(())
    }

    fn forget_hash(&mut self, hash: ActionHash, name: &ActionId) {
        if let Entry::Occupied(mut names) = self.by_hash.entry(hash) {
            names.get_mut().remove(name);
            if names.get().is_empty() {
                names.remove();
            }
        }
    }

    /// Whether the container's action is deleted or has a newer revision, or the container is revoked.
    pub(super) fn is_outdated(&self, container: &Container) -> bool {
        self.get(&container.action)
            .is_none_or(|a| a.deleted || a.spec.revision != container.revision || container.ending.is_revoked)
    }

    /// Whether the action needs more memory than all containers here may take.
    pub(in crate::node) fn is_too_large(&self, name: &ActionId, cfg: &Config) -> bool {
        self.get(name).is_some_and(|action| action.spec.memory_mb > cfg.memory_mb)
    }
}

impl Deref for Actions {
    type Target = BTreeMap<ActionId, Action>;

    fn deref(&self) -> &Self::Target {
        &self.by_name
    }
}

impl PerAction<Containers> for Actions {
    fn of(&mut self, name: &ActionId) -> Option<&mut Containers> {
        Some(&mut self.get_mut(name)?.containers)
    }
}

impl PerAction<Claimed> for Actions {
    fn of(&mut self, name: &ActionId) -> Option<&mut Claimed> {
        Some(&mut self.get_mut(name)?.claims)
    }
}

impl PerAction<Queue> for Actions {
    fn of(&mut self, name: &ActionId) -> Option<&mut Queue> {
        Some(&mut self.get_mut(name)?.queue)
    }
}

impl PerAction<Held> for Actions {
    fn of(&mut self, name: &ActionId) -> Option<&mut Held> {
        Some(&mut self.get_mut(name)?.held)
    }
}

impl PerAction<Asked> for Actions {
    fn of(&mut self, name: &ActionId) -> Option<&mut Asked> {
        Some(&mut self.get_mut(name)?.asked)
    }
}

impl PerAction<Line> for Actions {
    fn of(&mut self, name: &ActionId) -> Option<&mut Line> {
        Some(&mut self.get_mut(name)?.waiting)
    }
}
