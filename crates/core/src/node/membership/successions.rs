//! A draining node's containers serve until their successors are warm.
//!
//! The owner proposes each one's removal to an *heir*, which starts the successor and vetoes each round until it is ready.
//! Runs don't cancel these rounds. An heir that is silent and has no successor is replaced.
//!
//! While a node does not drain, its successions are `offers`. They take the same rounds, but their containers stay.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::config::Config;
use crate::container::{Cause, Container, Lifecycle};
use crate::ids::{ActionHash, ActionId, ContainerId, Epoch, NodeId};
use crate::node::action::Actions;
use crate::node::membership::offers::Offers;
use crate::node::views::{Costs, HostRank, Starts};
use crate::parts::peer_view::PeerView;
use crate::parts::pool::ContainerPool;
use crate::time::{Micros, SECOND, Time};

/// The peers that are asked for one successor.
const MOST_HEIRS: usize = 3;
/// One miss may be a lost message, or gossip that is late.
const MOST_MISSES: u32 = 2;
/// A last copy that has run, or come up, this lately counts as in use.
const IN_USE_US: Micros = 60 * SECOND;
/// An idle copy gets a successor if its start takes so many times `slow_start`. Cheaper ones would delay those in use.
const EXPENSIVE: u64 = 5;
/// The most containers that wait for successors. Those in use come first, and then the slowest to start.
pub(super) const MOST_SUCCESSIONS: usize = 256;
/// An heir's veto holds for at most this many windows, so that the owner soon learns if the start has failed.
pub(super) const HOLD_WINDOWS: u64 = 4;

/// The own containers that wait for their successors, by number.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct Successions(BTreeMap<u64, Succession>);

/// What is due for one container.
pub(super) enum Due {
    End,
    AskHeir,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Succession {
    /// The container is in use or under `min_warm`. Otherwise it is an idle last copy.
    is_needed: bool,
    heir: Option<Heir>,
    /// An offer that evens the mesh out goes to no other peer.
    only: Option<NodeId>,
    declined: BTreeSet<NodeId>,
    /// The rounds in a row in which the heir was silent, or none was found.
    misses: u32,
    next_round: Time,
    /// The container retires then at the latest, which leaves its runs time before the drain's deadline.
    until: Time,
}

impl Succession {
    fn new(is_needed: bool, now: Time, until: Time) -> Self {
        Self { is_needed, heir: None, only: None, declined: BTreeSet::new(), misses: 0, next_round: now, until }
    }
}

/// The peer that starts a container's successor.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(in crate::node) struct Heir {
    pub(in crate::node) peer: NodeId,
    /// How many containers of the action the peer has once the successor is there.
    pub(super) containers: u32,
}

/// A peer that could take a container over. The greatest is asked.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct HeirRank<'n> {
    /// The peer has a spare container, or gets one by `min_warm` anyway, so nothing has to start.
    has_one: bool,
    rank: HostRank,
    /// A rolling restart has passed the node that started last.
    epoch: Epoch,
    name: &'n NodeId,
    containers: u32,
}

/// The peers' containers that get their successor at this node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct Predecessors {
    by_container: BTreeMap<ContainerId, Predecessor>,
}

impl Predecessors {
    /// How many containers this node has with that one's successor. Owners that drain together ask for the same number, so
    /// each gets the next that is free.
    pub(in crate::node) fn place(&mut self, container: &ContainerId, asked: u32, now: Time, cfg: &Config) -> u32 {
        self.by_container.retain(|_, known| now < known.until);
        let least = self.by_container.remove(container).map_or(asked, |known| known.place.max(asked));
        let taken = BTreeSet::from_iter(self.by_container.values().map(|other| other.place));
        let place = (least..u32::MAX).find(|place| !taken.contains(place)).unwrap_or(least);
        if self.by_container.len() < MOST_SUCCESSIONS {
            let until = now + 2 * HOLD_WINDOWS * cfg.window_us;
            self.by_container.insert(container.clone(), Predecessor { place, until });
        }
        place
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Predecessor {
    /// How many containers this node has once the successor is there.
    place: u32,
    until: Time,
}

impl Successions {
    pub(in crate::node) fn has(&self, number: u64) -> bool {
        self.0.contains_key(&number)
    }

    pub(in crate::node) fn has_any_of(&self, name: &ActionId, actions: &Actions) -> bool {
        actions.get(name).is_some_and(|action| action.containers.iter().any(|number| self.has(*number)))
    }

    pub(in crate::node) fn len(&self) -> usize {
        self.0.len()
    }

    pub(in crate::node) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(in crate::node) fn heir(&self, number: u64) -> Option<&Heir> {
        self.0.get(&number)?.heir.as_ref()
    }

    pub(in crate::node) fn begin_offer(&mut self, number: u64, only: Option<NodeId>, now: Time, until: Time) {
        self.0.insert(number, Succession { only, ..Succession::new(false, now, until) });
    }

    pub(super) fn remove(&mut self, number: u64) {
        self.0.remove(&number);
    }

    pub(super) fn due(&self, number: u64, costs: Costs<'_>) -> Option<Due> {
        let succession = &self.0[&number];
        let stays = |c: &&Container| costs.now < succession.until && !c.is_ending() && !costs.actions.is_outdated(c);
        let Some(container) = costs.pool.get(number).filter(stays) else { return Some(Due::End) };
        let is_free = container.intent.as_ref().is_none_or(|intent| intent.cause == Cause::Idle);
        (costs.now >= succession.next_round && is_free).then_some(Due::AskHeir)
    }

    /// Notes who is asked in this round. Returns false if the search for an heir is given up.
    pub(super) fn begin_round(&mut self, number: u64, heir: Option<Heir>, next_round: Time, peers: usize) -> bool {
        // Successors that are starting will be paused, which makes room for this one.
        let room_comes = self.0.values().any(|other| other.heir.is_some());
        let Some(succession) = self.0.get_mut(&number) else { return false };
        if succession.heir != heir {
            succession.misses = 0;
        }
        succession.misses += u32::from(heir.is_none() && !room_comes);
        succession.heir = heir;
        succession.next_round = next_round;
        succession.heir.is_some()
            || (succession.declined.len() < peers.min(MOST_HEIRS) && succession.misses <= MOST_MISSES)
    }

    pub(super) fn note_veto(&mut self, number: u64, holds_until: Time) {
        if let Some(succession) = self.0.get_mut(&number) {
            succession.next_round = holds_until;
            succession.misses = 0;
        }
    }

    /// A round has closed without a veto. Returns whether the heir's advert shows the successor ready.
    pub(super) fn note_silence(&mut self, number: u64, hash: ActionHash, peers: &PeerView) -> bool {
        let Some(succession) = self.0.get_mut(&number) else { return false };
        let Some(Heir { peer: heir, containers }) = succession.heir.clone() else { return false };
        let advert = peers.owners(hash).find(|(peer, _)| **peer == heir && peers.is_serving(peer));
        let advert = advert.map(|(_, advert)| advert).unwrap_or_default();
        if advert.containers() - advert.starting >= containers {
            return true;
        }
        // If the successor is starting, only the veto was lost.
        succession.misses += u32::from(advert.containers() < containers);
        if succession.misses >= MOST_MISSES {
            succession.heir = None;
            succession.misses = 0;
            succession.declined.insert(heir);
        }
        false
    }

    /// Chooses the containers that get a successor. Services and idle functions that the node's next epoch adopts need none.
    pub(in crate::node) fn planned(&self, deadline_us: Micros, starts: Starts<'_>) -> Self {
        let Starts { now, pool, actions, costs, memory, drain, .. } = starts;
        let plan = |(number, container): (u64, &Container)| {
            let action = actions.get(&container.action).filter(|action| action.trial.is_none())?;
            if container.is_service() && drain.is_adoptable(container) {
                return None;
            }
            let is_needed = container.state() == Lifecycle::Warm
                && container.runs_started > 0
                && container.is_lively(now, starts.cfg)
                || memory.is_last_copy(number) && now.since(container.idle_since) < IN_USE_US
                || actions.calls_waiting(&container.action) > 0
                || memory.is_kept_warm(number);
            let is_expensive = costs.start_us(action) >= EXPENSIVE * starts.cfg.slow_start_us;
            let is_worth_it =
                is_needed || (memory.is_last_copy(number) && is_expensive && !drain.is_adoptable(container));
            let runs_us = (costs.run_us(action) + 2 * starts.cfg.window_us).min(deadline_us / 2);
            let until = now + (deadline_us - runs_us);
            let new = Succession::new(is_needed, now, until);
            match self.0.get(&number) {
                Some(begun) => Some((number, Succession { until, ..begun.clone() })),
                None => (is_worth_it && costs.gets_successors(action) && !starts.copies.has_all_instances(action))
                    .then_some((number, new)),
            }
        };
        Self(pool.iter().filter_map(plan).collect())
    }

    pub(in crate::node) fn in_order_of_need(&self, costs: Costs<'_>) -> Vec<u64> {
        let start_us = |number| Some(costs.start_us(costs.actions.get(&costs.pool.get(number)?.action)?));
        let mut numbers = Vec::from_iter(self.0.keys().copied());
        numbers.sort_by_cached_key(|number| Reverse((self.0[number].is_needed, start_us(*number))));
        numbers
    }

    pub(in crate::node) fn choose_heir(&self, number: u64, offers: &Offers, starts: Starts<'_>) -> Option<Heir> {
        let Starts { pool, actions, hosts, memory, drain, .. } = starts;
        let succession = &self.0[&number];
        let action = actions.get(&pool[number].action)?;
        let shares: BTreeMap<_, _> = hosts.warm_shares(action, false).into_iter().collect();
        let askable = |peer: &NodeId| succession.declined.len() < MOST_HEIRS && !succession.declined.contains(peer);
        if !drain.is_active() {
            let may_ask = |peer: &NodeId| askable(peer) && succession.only.as_ref().is_none_or(|only| only == peer);
            return offers.choose_heir(action, may_ask, memory, hosts).map(|peer| Heir { peer, containers: 1 });
        }
        let ranked = hosts.starters(action).filter(|(name, _)| askable(name)).filter_map(|(name, peer)| {
            let advert = hosts.peers.owners(action.hash).find(|(owner, _)| *owner == name).map(|(_, advert)| advert);
            // A paused or starting container there is a successor already, unless `min_warm` counts it.
            let advert = advert.unwrap_or_default();
            let mut has = advert.warm.saturating_add(if shares.is_empty() { 0 } else { advert.paused });
            let mut inherited = 0;
            let mut unseen_mb = 0;
            for (other, containers) in self.inherited_by(name, pool) {
                if other.action == action.spec.action {
                    has = has.max(containers);
                }
                let shown = actions.get(&other.action).and_then(|action| hosts.peers.advert(name, action.hash));
                if shown.is_none_or(|advert| advert.containers() < containers) {
                    unseen_mb += other.memory_mb;
                }
                inherited += 1;
            }
            let rounds = inherited / (2 * memory.cfg.parallel_starts);
            let fit = peer.room.fit(action.spec.memory_mb + unseen_mb);
            // A successor serves the whole mesh, so the zone of the node that goes does not count.
            let rank = HostRank { is_near: false, rounds: Reverse(rounds), ..hosts.rank(name, &action.spec, fit) };
            let has_one = has < advert.containers().max(shares.get(name).copied().unwrap_or(0));
            let fits = if succession.is_needed { rank.has_room } else { fit.loss_us() == Some(0) && rounds == 0 };
            (has_one || fits).then_some(HeirRank {
                has_one,
                rank,
                epoch: peer.epoch,
                name,
                containers: has.saturating_add(1),
            })
        });
        ranked.max().map(|best| Heir { peer: best.name.clone(), containers: best.containers })
    }

    fn inherited_by<'n>(
        &'n self,
        peer: &'n NodeId,
        pool: &'n ContainerPool,
    ) -> impl Iterator<Item = (&'n Container, u32)> {
        self.0.iter().filter_map(move |(number, succession)| {
            let heir = succession.heir.as_ref().filter(|heir| heir.peer == *peer)?;
            Some((pool.get(*number)?, heir.containers))
        })
    }
}
