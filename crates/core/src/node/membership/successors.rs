//! A draining node's containers serve until their successors are warm.
//!
//! The owner proposes each one's removal to an *heir*, which starts the successor and vetoes each round until it is ready.
//! Runs don't cancel these rounds. An heir that is silent and has no successor is replaced.
//!
//! While a node does not drain, its successions are `offers`. They take the same rounds, but their containers stay.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::container::{Cause, Container, Lifecycle};
use crate::ids::{ActionId, ContainerId, Epoch, IntentId, NodeId};
use crate::mutations::{Mutation, on};
use crate::node::views::HostRank;
use crate::node::{Node, Timer};
use crate::output::{Denial, IntentEnd, IntentKind};
use crate::policy::{Veto, VetoReason};
use crate::time::{Micros, SECOND, Time};

/// The peers that are asked for one successor.
const MOST_HEIRS: usize = 3;
/// One miss may be a lost message, or gossip that is late.
const MOST_MISSES: u32 = 2;
/// An heir's veto holds for at most this many windows, so that the owner soon learns if the start has failed.
const HOLD_WINDOWS: u64 = 4;
/// A last copy that has run, or come up, this lately counts as in use.
const IN_USE_US: Micros = 60 * SECOND;
/// An idle copy gets a successor if its start takes so many times `slow_start`. Cheaper ones would delay those in use.
const EXPENSIVE: u64 = 5;
/// The most containers that wait for successors. Those in use come first, and then the slowest to start.
const MOST_SUCCESSIONS: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(in crate::node) struct Succession {
    /// The container is in use or under `min_warm`. Otherwise it is an idle last copy.
    is_needed: bool,
    heir: Option<Heir>,
    declined: BTreeSet<NodeId>,
    /// The rounds in a row in which the heir was silent, or none was found.
    misses: u32,
    next_round: Time,
    /// The container retires then at the latest, which leaves its runs time before the drain's deadline.
    until: Time,
}

/// The peer that starts a container's successor.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Heir {
    peer: NodeId,
    /// How many containers of the action the peer has once the successor is there.
    containers: u32,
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

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Predecessor {
    /// How many containers this node has once the successor is there.
    place: u32,
    until: Time,
}

impl Succession {
    fn new(is_needed: bool, now: Time, until: Time) -> Self {
        Self { is_needed, heir: None, declined: BTreeSet::new(), misses: 0, next_round: now, until }
    }
}

impl Predecessors {
    /// How many containers this node has with that one's successor. Owners that drain together ask for the same number, so
    /// each gets the next that is free.
    fn place(&mut self, container: &ContainerId, asked: u32, now: Time, until: Time) -> u32 {
        self.by_container.retain(|_, known| now < known.until);
        let least = self.by_container.remove(container).map_or(asked, |known| known.place.max(asked));
        let taken = BTreeSet::from_iter(self.by_container.values().map(|other| other.place));
        let place = (least..u32::MAX).find(|place| !taken.contains(place)).unwrap_or(least);
        if self.by_container.len() < MOST_SUCCESSIONS {
            self.by_container.insert(container.clone(), Predecessor { place, until });
        }
        place
    }
}

impl Node {
    /// Whether a container serves until its successor is warm, and the peer that starts it, once one is chosen.
    pub fn awaited_successor(&self, number: u64) -> Option<Option<&NodeId>> {
        Some(self.successions.get(&number)?.heir.as_ref().map(|heir| &heir.peer))
    }

    pub(in crate::node) fn awaits_successors(&self, name: &ActionId) -> bool {
        self.actions.get(name).is_some_and(|action| action.containers.iter().any(|n| self.successions.contains_key(n)))
    }

    /// Chooses the containers that get a successor. Services and idle functions that the node's next epoch adopts need none.
    pub(in crate::node) fn plan_successors(&mut self, deadline_us: Micros) {
        let plan = |(number, container): (u64, &Container)| {
            let action = self.actions.get(&container.action).filter(|action| action.trial.is_none())?;
            if container.is_service() && self.drain.is_adoptable(container) {
                return None;
            }
            let is_needed = container.state() == Lifecycle::Warm && container.runs_started > 0
                || self.memory().is_last_copy(number) && self.now.since(container.idle_since) < IN_USE_US
                || self.actions.calls_waiting(&container.action) > 0
                || self.memory().is_kept_warm(number);
            let is_expensive = self.costs().start_us(action) >= EXPENSIVE * self.cfg().slow_start_us;
            let is_worth_it = is_needed
                || (self.memory().is_last_copy(number) && is_expensive && !self.drain.is_adoptable(container));
            let runs_us = (self.costs().run_us(action) + 2 * self.cfg().window_us).min(deadline_us / 2);
            let until = self.now + (deadline_us - runs_us);
            let new = Succession::new(is_needed, self.now, until);
            match self.successions.get(&number) {
                Some(begun) => Some((number, Succession { until, ..begun.clone() })),
                None => {
                    (is_worth_it && self.costs().gets_successors(action) && !self.copies().has_all_instances(action))
                        .then_some((number, new))
                }
            }
        };
        self.successions = self.pool.iter().filter_map(plan).collect();
        for number in self.in_order_of_need().into_iter().skip(MOST_SUCCESSIONS) {
            self.end_succession(number);
        }
        self.successors_due();
    }

    pub(in crate::node) fn begin_offer(&mut self, number: u64, until: Time) {
        self.successions.insert(number, Succession::new(false, self.now, until));
        self.timers.disarm_all(&Timer::Successors);
        self.successors_due();
    }

    /// Ends the rounds of a container's offer, if it has one. A successor that is starting still comes.
    pub(in crate::node) fn end_offer(&mut self, number: u64) {
        if !self.drain.is_active() && self.successions.contains_key(&number) {
            self.end_succession(number);
        }
    }

    pub(in crate::node) fn end_successions(&mut self) {
        self.in_order_of_need().into_iter().for_each(|number| self.end_succession(number));
    }

    /// Opens the rounds that are due.
    pub(in crate::node) fn successors_due(&mut self) {
        for number in self.in_order_of_need() {
            let succession = &self.successions[&number];
            let container = self.pool.get(number);
            if self.now >= succession.until || container.is_none_or(Container::is_ending) || self.is_outdated(number) {
                self.end_succession(number);
            } else if self.now >= succession.next_round
                && self.pool[number].intent.as_ref().is_none_or(|i| i.cause == Cause::Idle)
            {
                self.ask_heir(number);
            }
        }
        if !self.successions.is_empty() {
            self.timers.arm(self.now + self.cfg().decide_interval_us, Timer::Successors);
        }
    }

    /// The window of a round for a successor has closed with these vetoes.
    pub(in crate::node) fn close_heirs_round(&mut self, number: u64, by: Vec<(NodeId, Micros)>) {
        let hash = self.actions.get(&self.pool[number].action).map(|action| action.hash);
        let Some((succession, hash)) = self.successions.get_mut(&number).zip(hash) else {
            return self.overtake_intent(number);
        };
        if let Some(hold_us) = by.iter().map(|(_, hold_us)| *hold_us).max() {
            succession.next_round = self.now + hold_us;
            succession.misses = 0;
            return self.end_round(number, IntentEnd::Vetoed { by }, |_, _| {});
        }
        let Some(Heir { peer: heir, containers }) = succession.heir.clone() else {
            return self.overtake_intent(number);
        };
        let advert = self.peers.owners(hash).find(|(peer, _)| **peer == heir && self.peers.is_serving(peer));
        let advert = advert.map(|(_, advert)| advert).unwrap_or_default();
        if advert.containers() - advert.starting >= containers {
            self.note_offer_accepted(number);
            let stays = !self.drain.is_active() && !on(Mutation::OfferCommits);
            self.end_round(number, if stays { IntentEnd::Replaced } else { IntentEnd::Committed }, |_, _| {});
            return self.end_succession(number);
        }
        // If the successor is starting, only the veto was lost.
        succession.misses += u32::from(advert.containers() < containers);
        if succession.misses >= MOST_MISSES {
            succession.heir = None;
            succession.misses = 0;
            succession.declined.insert(heir);
        }
        self.overtake_intent(number);
    }

    /// The heir's side of a drain.
    pub(in crate::node) fn start_successor(&mut self, name: &ActionId, asked: u32, intent: &IntentId) {
        let now = self.now;
        let window_us = self.cfg().window_us;
        let Some(action) = self.actions.get_mut(name) else { return };
        let containers = action.predecessors.place(&intent.container, asked, now, now + 2 * HOLD_WINDOWS * window_us);
        self.start_and_veto(name, containers, intent);
    }

    /// Starts the successor, and vetoes the round unless that is ready or has failed.
    pub(in crate::node) fn start_and_veto(&mut self, name: &ActionId, containers: u32, intent: &IntentId) {
        let window_us = self.cfg().window_us;
        self.want_containers(name, containers);
        let Some(action) = self.actions.get(name) else { return };
        let ready = action.staying(&self.pool).filter(|(_, container)| !container.is_starting()).count();
        let is_coming = action.staying(&self.pool).count() > ready
            || self.claims.of(name, &action.claims).any(|claim| claim.outlook.wait_us().is_some())
            || self.starts().expects_permit(name);
        if ready < containers as usize && is_coming {
            let hold_us = self.costs().ready_in_us(action).saturating_sub(window_us).min(HOLD_WINDOWS * window_us);
            self.send_veto(&intent.container, intent.round, Veto { hold_us, reason: VetoReason::Successor });
        }
    }

    fn in_order_of_need(&self) -> Vec<u64> {
        let start_us = |number| Some(self.costs().start_us(self.actions.get(&self.pool.get(number)?.action)?));
        let mut numbers = Vec::from_iter(self.successions.keys().copied());
        numbers.sort_by_cached_key(|number| Reverse((self.successions[number].is_needed, start_us(*number))));
        numbers
    }

    fn ask_heir(&mut self, number: u64) {
        let chosen = self.successions[&number].heir.clone().filter(|heir| self.peers.is_serving(&heir.peer));
        let heir = chosen.or_else(|| self.choose_heir(number));
        let next_round = self.now + self.cfg().window_us;
        let peers = self.peers.serving().count();
        // Successors that are starting will be paused, which makes room for this one.
        let room_comes = self.successions.values().any(|other| other.heir.is_some());
        let Some(succession) = self.successions.get_mut(&number) else { return };
        let is_new = succession.heir != heir;
        if is_new {
            succession.misses = 0;
        }
        succession.heir = heir.clone();
        succession.next_round = next_round;
        let Some(heir) = heir else {
            succession.misses += u32::from(!room_comes);
            if succession.declined.len() >= peers.min(MOST_HEIRS) || succession.misses > MOST_MISSES {
                self.end_succession(number);
            }
            return;
        };
        self.overtake_intent(number);
        let cause = if self.drain.is_active() { Cause::Drain } else { Cause::Offer };
        if cause == Cause::Offer && is_new {
            self.note_offer(number, &heir.peer);
        }
        let intent = self.open_intent(number, IntentKind::Remove, cause);
        let name = self.pool[number].action.clone();
        self.send_start_ahead(heir.peer, &name, heir.containers, intent);
    }

    fn choose_heir(&self, number: u64) -> Option<Heir> {
        let succession = &self.successions[&number];
        let action = self.actions.get(&self.pool[number].action)?;
        let shares: BTreeMap<_, _> = self.hosts().warm_shares(action, false).into_iter().collect();
        let askable = |peer: &NodeId| succession.declined.len() < MOST_HEIRS && !succession.declined.contains(peer);
        if !self.drain.is_active() {
            return self.heir_of_offer(action, askable).map(|peer| Heir { peer, containers: 1 });
        }
        let ranked = self.hosts().starters(action).filter(|(name, _)| askable(name)).filter_map(|(name, peer)| {
            let advert = self.peers.owners(action.hash).find(|(owner, _)| *owner == name).map(|(_, advert)| advert);
            // A paused or starting container there is a successor already, unless `min_warm` counts it.
            let advert = advert.unwrap_or_default();
            let mut has = advert.warm.saturating_add(if shares.is_empty() { 0 } else { advert.paused });
            let mut starts = 0;
            let mut unseen_mb = 0;
            for (other, containers) in self.inherited_by(name) {
                if other.action == action.spec.action {
                    has = has.max(containers);
                }
                let shown = self.actions.get(&other.action).and_then(|action| self.peers.advert(name, action.hash));
                if shown.is_none_or(|advert| advert.containers() < containers) {
                    unseen_mb += other.memory_mb;
                }
                starts += 1;
            }
            let rounds = starts / (2 * self.cfg().parallel_starts);
            let fit = peer.room.fit(action.spec.memory_mb + unseen_mb);
            // A successor serves the whole mesh, so the zone of the node that goes does not count.
            let rank =
                HostRank { is_near: false, rounds: Reverse(rounds), ..self.hosts().rank(name, &action.spec, fit) };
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

    fn inherited_by<'n>(&'n self, peer: &'n NodeId) -> impl Iterator<Item = (&'n Container, u32)> {
        self.successions.iter().filter_map(move |(number, succession)| {
            let heir = succession.heir.as_ref().filter(|heir| heir.peer == *peer)?;
            Some((self.pool.get(*number)?, heir.containers))
        })
    }

    /// If the node still drains, the container retires before the step ends.
    fn end_succession(&mut self, number: u64) {
        self.successions.remove(&number);
        let Some(container) = self.pool.get(number) else { return };
        let name = container.action.clone();
        if container.asks_heir() {
            self.overtake_intent(number);
        }
        if self.drain.is_active() && !self.awaits_successors(&name) {
            self.deny_all_waiting(&name, Denial::Draining);
        }
        self.arm_idle(number);
        self.touch(&name);
    }
}
