//! Per-action state: the newest revision, own containers, and waiting activations and peers.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::forecast::Forecast;
use super::min_warm::Warmth;
use super::reserve::{Ask, Lead};
use super::trials::Trial;
use super::{Activation, HomeStep, LeaseKey, Node, Published, Timer};
use crate::aside::Aside;
use crate::cause::ColdCause;
use crate::container::Container;
use crate::ids::{ActionHash, ActionId, ActionSpec, ActivationId, NodeId, RequestId, Revision};
use crate::output::{Denial, Refusal};
use crate::time::Time;

/// A node's state for one action, kept while the action is in use there.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Action {
    pub(super) spec: Arc<ActionSpec>,
    pub(super) hash: ActionHash,
    /// A newer revision deleted the action.
    pub(super) deleted: bool,
    /// Set if it stands for a revision that is not published yet.
    pub(super) trial: Option<Trial>,
    /// Own activations that wait, in order of arrival.
    pub(super) queue: BTreeMap<u64, ActivationId>,
    pub(super) containers: BTreeSet<u64>,
    pub(super) held: BTreeSet<LeaseKey>,
    /// The held leases that have a slot without a run. A busy holder has hundreds that have none.
    pub(super) held_with_room: BTreeSet<LeaseKey>,
    /// Reserves under way.
    pub(super) reserving: BTreeSet<u64>,
    /// Requests whose runs are believed to be in progress at peers.
    pub(super) out: BTreeSet<u64>,
    /// Reserves of peers that wait here, in order of arrival.
    pub(super) waiting: BTreeMap<u64, RequestId>,
    /// Since when no slot here has been idle, counted from the first peer that had to wait.
    pub(super) saturated_since: Option<Time>,
    /// Peers that were lately denied a place in the line, so that they start containers of their own.
    pub(super) sent_away: Vec<Time>,
    /// Its claims that wait for a permit or for memory.
    pub(super) claims: u32,
    /// The peer that was last asked to start a container, and why.
    pub(super) start_asked: Aside<Option<(NodeId, Arc<ColdCause>)>>,
    /// Starts of its containers that failed in a row.
    pub(super) starts_failed: u32,
    /// Consecutive starts for which the engine or the source of the code did not respond.
    pub(super) starts_away: u32,
    /// This host lacks what it needs; after that moment a start is tried again.
    pub(super) unfit_until: Option<Time>,
    /// Its starts failed again and again, and rest while a warm container serves.
    pub(super) starts_rest_until: Option<Time>,
    pub(super) warmth: Warmth,
    pub(super) forecast: Forecast,
    /// At a limit, the line and the own queue take turns.
    pub(super) is_lines_turn: bool,
    pub(super) home: HomeStep,
    pub(super) lead: Option<Lead>,
    /// Until when a peer is not asked again for what it denied.
    pub(super) backoff: BTreeMap<(NodeId, Ask), Time>,
    /// Peers that requested the action, with the time of their last request. They are notified of intents.
    pub(super) askers: BTreeMap<NodeId, Time>,
    pub(super) published: Option<Published>,
    /// Timers that are armed, so that there is one of each.
    pub(super) decide_armed: bool,
    pub(super) forget_armed: bool,
}

impl Action {
    pub(super) fn new(spec: Arc<ActionSpec>, hash: ActionHash) -> Self {
        Self {
            spec,
            hash,
            deleted: false,
            trial: None,
            queue: BTreeMap::new(),
            containers: BTreeSet::new(),
            held: BTreeSet::new(),
            held_with_room: BTreeSet::new(),
            reserving: BTreeSet::new(),
            out: BTreeSet::new(),
            waiting: BTreeMap::new(),
            saturated_since: None,
            sent_away: Vec::new(),
            claims: 0,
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
            askers: BTreeMap::new(),
            published: None,
            decide_armed: false,
            forget_armed: false,
        }
    }
}

impl Node {
    /// The action whose newest revision goes by that hash.
    pub(super) fn action_of(&self, hash: ActionHash) -> Option<&Action> {
        self.actions.get(self.hashes.get(&hash)?.first()?)
    }

    /// Own containers of the action's newest revision, oldest first, with their numbers.
    pub(super) fn current<'n>(&'n self, action: &'n Action) -> impl Iterator<Item = (u64, &'n Container)> {
        let own = action.containers.iter().filter_map(|number| Some((*number, self.containers.get(number)?)));
        own.filter(|(_, container)| container.revision == action.spec.revision)
    }

    pub(super) fn handle_changed(&mut self, spec: Arc<ActionSpec>) {
        self.want_cells(&spec, 0);
        let (name, asks) = (spec.action.clone(), &spec.constraints);
        // An action that is not in use on this node needs no state beyond the registry.
        if self.actions.contains_key(&name) || asks.min_warm > 0 || asks.tried_on.is_some() {
            self.learn_spec(spec);
            self.follow_trial(&name);
        }
    }

    /// Retires the containers that may have an earlier value of the secret.
    pub(super) fn handle_secret(&mut self, namespace: &str, secret: &String) {
        for name in self.actions_of(namespace) {
            if self.actions[&name].spec.constraints.secrets.contains(secret) {
                self.revoke_all(&name, |_| true);
                self.touch(&name);
            }
        }
    }

    /// The state for an action, made or brought to the newer revision.
    pub(super) fn learn_spec(&mut self, spec: Arc<ActionSpec>) {
        match self.actions.get_mut(&spec.action) {
            None => {
                let hash = spec.action_hash();
                self.hashes.entry(hash).or_default().insert(spec.action.clone());
                self.actions.insert(spec.action.clone(), Action::new(spec.clone(), hash));
                self.promote_trial(&spec.action);
                if spec.constraints.min_warm > 0 {
                    self.place_again(&spec.action);
                }
            }
            Some(action) if action.spec.revision < spec.revision => {
                let name = spec.action.clone();
                let old = std::mem::replace(&mut action.hash, spec.action_hash());
                let new = action.hash;
                action.spec = spec;
                action.deleted = false;
                (action.starts_failed, action.unfit_until, action.starts_rest_until) = (0, None, None);
                (action.home, action.lead) = (HomeStep::Unasked, None);
                action.backoff.clear();
                action.warmth = Warmth::default();
                let published = action.published.take();
                self.forget_hash(old, &name);
                self.hashes.entry(new).or_default().insert(name.clone());
                // Claims were costed with the old revision's memory.
                self.drop_claims_of(&name);
                // The denials applied to the old revision.
                self.for_each_queued(&name, Activation::forget_denials);
                let Some(action) = self.actions.get(&name) else { return };
                let outdated: Vec<u64> = action.containers.iter().copied().collect();
                for number in outdated {
                    if self.containers.get(&number).is_some_and(|c| c.revision < self.actions[&name].spec.revision) {
                        self.retire(number);
                    }
                }
                self.withdraw_advert(old, published);
                self.promote_trial(&name);
                self.follow_trial(&name);
                self.recount(&name);
                self.share_out_warmth(&name);
                self.touch(&name);
            }
            Some(_) => {}
        }
    }

    pub(super) fn handle_deleted(&mut self, action: &ActionId, revision: &Revision) {
        if self.actions.get(action).is_some_and(|state| state.spec.revision < *revision) {
            self.end_action(action);
        }
    }

    pub(super) fn end_action(&mut self, action: &ActionId) {
        let Some(state) = self.actions.get_mut(action) else { return };
        state.deleted = true;
        let waiting: Vec<ActivationId> = state.queue.values().copied().collect();
        let containers: Vec<u64> = state.containers.iter().copied().collect();
        for activation in waiting {
            self.refuse(activation, Refusal::Deleted);
        }
        self.deny_all_waiting(action, Denial::UnknownAction);
        self.drop_claims_of(action);
        for container in containers {
            self.retire(container);
        }
        self.touch(action);
    }

    pub(super) fn forget_due(&mut self, action: &ActionId) {
        if let Some(state) = self.actions.get_mut(action) {
            state.forget_armed = false;
            self.touch(action);
        }
    }

    /// Drops the state of an action that this node has nothing to do with any more.
    pub(super) fn forget_if_unused(&mut self, action: &ActionId) {
        let now = self.now;
        let Some(state) = self.actions.get_mut(action) else { return };
        state.askers.retain(|_, at| now.since(*at) < 60 * crate::time::SECOND);
        let unused = state.queue.is_empty()
            && state.containers.is_empty()
            && state.held.is_empty()
            && state.reserving.is_empty()
            && state.waiting.is_empty()
            && state.claims == 0 && (state.spec.constraints.min_warm == 0 || state.deleted)
            && state.published.is_none()
            && state.forecast.next().is_none()
            && state.home == HomeStep::Unasked
            // A dispatched activation may still return to the queue.
            && !self.activations.values().any(|a| a.action == *action);
        if !unused {
            return;
        }
        // Vetoes rely on the arrival forecast, so keep the state while the forecast can still cause one.
        let forecast_until = self.env.estimates.gap(action).map(|(_, last)| last + 2 * self.env.cfg.max_hold_us);
        match forecast_until.max(state.unfit_until) {
            Some(until) if now < until => {
                if !std::mem::replace(&mut state.forget_armed, true) {
                    self.arm(until, Timer::Forget(action.clone()));
                }
            }
            _ => {
                if let Some(state) = self.actions.remove(action) {
                    self.forget_hash(state.hash, action);
                    self.drop_claims_of(action);
                }
            }
        }
    }

    pub(super) fn forget_hash(&mut self, hash: ActionHash, name: &ActionId) {
        if let Entry::Occupied(mut names) = self.hashes.entry(hash) {
            names.get_mut().remove(name);
            if names.get().is_empty() {
                names.remove();
            }
        }
    }
}
