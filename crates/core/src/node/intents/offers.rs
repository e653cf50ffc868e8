//! Offers: an only copy that is slow to start gets a successor at a peer with room, before it is lost to an eviction.
//!
//! ```text
//! one more resume would evict it ──► rounds, as in `successors` ──► successor is warm: the original is a spare copy
//! it is evicted ───────────────────► one request, without a round
//! ```
//!
//! An offer removes nothing. A server may hold logins, so the original serves until its memory is wanted. `relief` makes
//! offers for a node that pages.

use std::cmp::Reverse;

use crate::aside::Aside;
use crate::ids::{ActionId, IntentId, NodeId};
use crate::node::views::{HostRank, Usage, Victim, overdue_after};
use crate::node::{Action, Node, Timer};
use crate::output::{Event, Fit, Room};
use crate::pressure::Paging;
use crate::time::Time;

/// An heir needs room for the charges of so many containers of the action, so that the successor does not leave it short itself.
const HEIR_ROOM: u64 = 2;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct Offers {
    is_armed: bool,
    /// Until then this node takes no offer, since it has evicted an only copy itself. Between its runs it looks roomy.
    full_until: Aside<Time>,
    /// A node that pages makes no further offer before then.
    pub(super) relief_at: Aside<Time>,
    /// The offers that gossip may not show in their heirs' room yet. That room bounds their number.
    unseen: Vec<Unseen>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Unseen {
    heir: NodeId,
    memory_mb: u64,
    until: Time,
}

/// The latest offers of one action that this node has made and taken.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct Moves {
    /// With the number of the original.
    made: Option<(u64, Move)>,
    /// The heir of that offer has vetoed, or has the successor.
    is_accepted: bool,
    taken: Option<Move>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Move {
    peer: NodeId,
    at: Time,
}

impl Moves {
    /// Whether an own container succeeds the peer's, or the other way round. `None` if no offer links them.
    pub(in crate::node) fn succeeds(&self, number: u64, peer: &NodeId) -> Option<bool> {
        if self.is_accepted && self.offer_of(number).is_some_and(|made| made.peer == *peer) {
            return Some(false);
        }
        self.taken.as_ref().is_some_and(|taken| taken.peer == *peer).then_some(true)
    }

    pub(in crate::node) fn has_offered(&self) -> bool {
        self.made.is_some()
    }

    /// Whether an heir has taken that container over.
    pub(super) fn has_replaced(&self, number: u64) -> bool {
        self.is_accepted && self.offer_of(number).is_some()
    }

    /// When that container was last offered.
    pub(super) fn offered_at(&self, number: u64) -> Option<Time> {
        self.offer_of(number).map(|made| made.at)
    }

    fn offer_of(&self, number: u64) -> Option<&Move> {
        self.made.as_ref().filter(|(original, _)| *original == number).map(|(_, made)| made)
    }
}

impl Node {
    /// The use of memory has changed, here or at a peer. The look comes a window later, when a short run is over.
    pub(in crate::node) fn arm_offers(&mut self) {
        if !self.offers.is_armed && self.hosts().trades_offers() && self.may_run_short() {
            self.offers.is_armed = true;
            self.timers.arm(self.now + self.cfg().window_us, Timer::Offers);
        }
    }

    pub(in crate::node) fn offers_due(&mut self) {
        self.offers.is_armed = false;
        for number in self.next_victims() {
            if self.successions.len() >= self.cfg().parallel_starts {
                return self.arm_offers();
            }
            let Some(action) = self.worth_offering(number) else { continue };
            let idle_since = self.pool[number].idle_since;
            let rests = |made: &Move| idle_since < made.at + self.cfg().idle_timeout_us;
            // At a limit, the successor would take the permit of a container that need not go yet.
            if action.moves.offer_of(number).is_some_and(rests) || self.quotas.is_limited(&action.spec) {
                continue;
            }
            self.offer(number);
        }
    }

    /// Begins the rounds for a container's successor. Returns false if no peer has room.
    pub(super) fn offer(&mut self, number: u64) -> bool {
        let Some(action) = self.actions.get(&self.pool[number].action) else { return false };
        let Some(heir) = self.heir_of_offer(action, |_| true) else { return false };
        let start_us = self.costs().start_us(action) + self.hosts().fetch_us(&heir, &action.spec);
        self.begin_offer(number, self.now + overdue_after(start_us));
        true
    }

    /// The eviction in this round can't wait for a successor, which is started all the same.
    pub(in crate::node) fn offer_evicted(&mut self, intent: IntentId) {
        let number = intent.container.number;
        if self.worth_offering(number).is_some() {
            self.offers.full_until.0 = self.now + self.cfg().idle_timeout_us;
        }
        let Some(action) = self.worth_offering(number) else { return };
        let name = action.spec.action.clone();
        let asked = self.awaited_successor(number).flatten().cloned();
        let Some(heir) = asked.clone().or_else(|| self.heir_of_offer(action, |_| true)) else { return };
        if asked.is_none() {
            self.note_offer(number, &heir);
        }
        self.send_start_ahead(heir, &name, 1, Some(intent));
    }

    pub(in crate::node) fn heir_of_offer(&self, action: &Action, may_ask: impl Fn(&NodeId) -> bool) -> Option<NodeId> {
        let spec = &*action.spec;
        let giver = action.moves.taken.as_ref().filter(|taken| self.now.since(taken.at) < self.cfg().idle_timeout_us);
        let willing = self.hosts().starters(action).filter(|(name, peer)| {
            peer.takes_offers() && may_ask(name) && giver.is_none_or(|giver| giver.peer != **name)
        });
        let ranked = willing.filter_map(|(name, peer)| {
            let unseen = self.offers.unseen.iter().filter(|offer| offer.heir == *name && self.now < offer.until);
            let unseen_mb = unseen.clone().map(|offer| offer.memory_mb).sum();
            if !self.has_room_for(peer.room, action, unseen_mb, self.hosts().paging) {
                return None;
            }
            let rounds = Reverse(unseen.count() / self.cfg().parallel_starts);
            let rank = HostRank { rounds, ..self.hosts().rank(name, spec, Fit::Ready) };
            Some((rank, peer.room.ready_mb.saturating_sub(unseen_mb), name))
        });
        let (_, heir) = HostRank::compare_room(ranked).max_by_key(|(rank, name)| (*rank, action.hash.weight(name)))?;
        Some(heir.clone())
    }

    pub(in crate::node) fn note_offer(&mut self, number: u64, heir: &NodeId) {
        let action = self.pool[number].action.clone();
        let memory_mb = self.actions.get(&action).map_or(0, |action| self.memory().first_allowance_mb(action));
        let now = self.now;
        let until = now + self.cfg().news_within_us();
        self.offers.unseen.retain(|offer| now < offer.until);
        self.offers.unseen.push(Unseen { heir: heir.clone(), memory_mb, until });
        self.actions.change(&action, |action| {
            action.moves.made = Some((number, Move { peer: heir.clone(), at: now }));
            action.moves.is_accepted = false;
        });
        self.note(Event::Offered { container: number, action, heir: heir.clone() });
    }

    pub(in crate::node) fn note_offer_accepted(&mut self, number: u64) {
        let name = self.pool[number].action.clone();
        let moves = self.actions.get_mut(&name).map(|action| &mut action.moves);
        if let Some(moves) = moves.filter(|moves| moves.offer_of(number).is_some()) {
            moves.is_accepted = true;
        }
    }

    /// The heir's side. It goes by its true room, since several owners may have chosen it by the same gossip, and
    /// declines by silence.
    pub(in crate::node) fn on_offer(&mut self, name: &ActionId, intent: &IntentId) {
        self.touch(name);
        let Some(action) = self.actions.get(name) else { return };
        if !self.hosts().trades_offers() {
            return;
        }
        if action.staying(&self.pool).next().is_none() && action.warmth.asked(self.now) == 0 {
            let has_failed = action.warmth.declines_until.is_some_and(|until| self.now < until);
            let promised = self.actions.values().filter(|a| a.warmth.asked(self.now) > 0 && a.claims.count() == 0);
            let promised_mb = promised.map(|other| self.memory().first_allowance_mb(other)).sum();
            let at_owner = self.peers.get(&intent.container.owner).map(|owner| owner.room.paging).unwrap_or_default();
            let has_room = self.has_room_for(self.room(), action, promised_mb, at_owner);
            if has_failed || self.now < self.offers.full_until.0 || !has_room || !self.starts().may_start(name) {
                return;
            }
            let taken = Move { peer: intent.container.owner.clone(), at: self.now };
            self.actions.change(name, |action| action.moves.taken = Some(taken));
            self.note(Event::OfferTaken { container: intent.container.clone(), action: name.clone() });
        }
        self.start_and_veto(name, 1, intent);
    }

    /// A quick check that spares most nodes the timer.
    fn may_run_short(&self) -> bool {
        self.pool.paused().next().is_some()
            && self.peers.serving().any(|(_, peer)| peer.takes_offers() && peer.room.unused_mb > 0)
    }

    /// The paused containers that one resume could evict, if it grew to its limit. The largest evicts most, but not its own container.
    fn next_victims(&self) -> Vec<u64> {
        let ready_mb = self.memory().ready_mb(&self.memory().survey());
        let resumes =
            self.pool.paused().map(|(number, c)| (c.memory_mb.saturating_sub(c.charge_mb + ready_mb), number));
        let mut resumes = Vec::from_iter(resumes.filter(|(short_mb, _)| *short_mb > 0));
        resumes.sort_unstable();
        resumes.into_iter().rev().take(2).flat_map(|(short_mb, number)| self.victims_of(number, short_mb)).collect()
    }

    fn victims_of(&self, resumed: u64, mut short_mb: u64) -> Vec<u64> {
        let memory = self.memory();
        let mut victims = Vec::new();
        for Victim { number, container, .. } in memory.by_worth(short_mb) {
            if short_mb == 0 {
                break;
            }
            let is_spared = number == resumed || memory.is_claimed(number, container);
            if memory.usage(container) == Usage::Paused && !is_spared {
                short_mb = short_mb.saturating_sub(container.charge_mb);
                victims.extend(container.intent.is_none().then_some(number));
            }
        }
        victims
    }

    fn worth_offering(&self, number: u64) -> Option<&Action> {
        self.movable(number).filter(|action| self.costs().is_slow(action))
    }

    /// The container's action, if that has no other copy. `min_warm` replaces its own containers.
    pub(super) fn movable(&self, number: u64) -> Option<&Action> {
        let container = self.pool.get(number)?;
        let action = self.actions.get(&container.action)?;
        let is_only = action.staying(&self.pool).map(|(other, _)| other).eq([number])
            && !self.peers.owners(action.hash).any(|(peer, _)| self.peers.is_serving(peer));
        // Each move after the first needs a call, so an idle container can't wander.
        let may_move = (action.moves.taken.is_none() || container.runs_started > 0) && !container.has_local_data;
        (self.hosts().trades_offers() && is_only && may_move && action.spec.constraints.min_warm == 0).then_some(action)
    }

    /// Whether a successor fits into a room of which `promised_mb` are taken, or is paged less there than at its owner.
    fn has_room_for(&self, room: Room, action: &Action, promised_mb: u64, at_owner: Paging) -> bool {
        let allowance_mb = self.memory().first_allowance_mb(action);
        let needed_mb = action.spec.memory_mb.max(HEIR_ROOM * allowance_mb);
        room.fit(needed_mb + promised_mb) == Fit::Ready || room.relieves(at_owner, allowance_mb + promised_mb)
    }
}
