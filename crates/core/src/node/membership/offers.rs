//! Offers: an only copy that is slow to start gets a successor at a peer with room, before it is lost to an eviction.
//!
//! ```text
//! one more resume would evict it ──► rounds, as in `successors` ──► successor is warm: the original is a spare copy
//! it is evicted ───────────────────► one request, without a round
//! ```
//!
//! An offer removes nothing. A server may hold logins, so the original serves until its memory is wanted. `intents::relief` makes
//! offers for a node that pages, and `intents::spreading` for one that has more services than a peer.

use std::cmp::Reverse;

use crate::aside::Aside;
use crate::config::Config;
use crate::ids::NodeId;
use crate::node::Action;
use crate::node::views::{Costs, HostRank, Hosts, Memory, Starts, Usage, Victim};
use crate::output::{Fit, Room};
use crate::pressure::Paging;
use crate::time::{Micros, SECOND, Time};

/// An heir needs room for the charges of so many containers of the action, so that the successor does not leave it short itself.
const HEIR_ROOM: u64 = 2;
/// The time between two offers, which lets the first show in the faults and in its heir's room.
const BETWEEN_OFFERS_US: Micros = 10 * SECOND;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct Offers {
    pub(in crate::node) is_armed: bool,
    /// Until then this node takes no offer, since it has evicted an only copy itself. Between its runs it looks roomy.
    full_until: Aside<Time>,
    /// The node offers no further idle app before then.
    relief_at: Aside<Time>,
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
    pub(in crate::node) fn has_replaced(&self, number: u64) -> bool {
        self.is_accepted && self.offer_of(number).is_some()
    }

    /// When that container was last offered.
    pub(in crate::node) fn offered_at(&self, number: u64) -> Option<Time> {
        self.offer_of(number).map(|made| made.at)
    }

    fn offer_of(&self, number: u64) -> Option<&Move> {
        self.made.as_ref().filter(|(original, _)| *original == number).map(|(_, made)| made)
    }

    pub(in crate::node) fn note_made(&mut self, number: u64, heir: NodeId, at: Time) {
        self.made = Some((number, Move { peer: heir, at }));
        self.is_accepted = false;
    }

    pub(in crate::node) fn note_accepted(&mut self, number: u64) {
        self.is_accepted |= self.offer_of(number).is_some();
    }

    pub(in crate::node) fn note_taken(&mut self, owner: NodeId, at: Time) {
        self.taken = Some(Move { peer: owner, at });
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Move {
    peer: NodeId,
    at: Time,
}

impl Offers {
    /// The node has evicted an only copy.
    pub(in crate::node) fn note_full(&mut self, now: Time, cfg: &Config) {
        self.full_until.0 = now + cfg.idle_timeout_us;
    }

    pub(in crate::node) fn note_made(&mut self, heir: &NodeId, memory_mb: u64, now: Time, cfg: &Config) {
        self.unseen.retain(|offer| now < offer.until);
        self.unseen.push(Unseen { heir: heir.clone(), memory_mb, until: now + cfg.news_within_us() });
    }

    /// Returns whether the node may offer its next idle app now.
    pub(in crate::node) fn take_relief_turn(&mut self, now: Time) -> bool {
        let is_due = now >= self.relief_at.0;
        if is_due {
            self.relief_at.0 = now + BETWEEN_OFFERS_US;
        }
        is_due
    }

    /// Whether this node starts a successor for that owner. It goes by its true room, since several owners may have chosen
    /// it by the same gossip.
    pub(in crate::node) fn accepts(&self, action: &Action, owner: &NodeId, starts: Starts<'_>) -> bool {
        let Starts { now, memory, .. } = starts;
        let promised = memory.actions.values().filter(|a| a.warmth.asked(now) > 0 && a.claims.count() == 0);
        let promised_mb = promised.map(|other| memory.first_allowance_mb(other)).sum();
        let at_owner = memory.peers.get(owner).map(|owner| owner.room.paging).unwrap_or_default();
        action.warmth.declines_until.is_none_or(|until| until <= now)
            && now >= self.full_until.0
            && has_room_for(memory.room(), action, promised_mb, at_owner, memory)
            && starts.may_start(&action.spec.action)
    }

    pub(in crate::node) fn choose_heir(
        &self,
        action: &Action,
        may_ask: impl Fn(&NodeId) -> bool,
        memory: Memory<'_>,
        hosts: Hosts<'_>,
    ) -> Option<NodeId> {
        let spec = &*action.spec;
        let giver = action.moves.taken.as_ref().filter(|taken| memory.now.since(taken.at) < memory.cfg.idle_timeout_us);
        let willing = hosts.starters(action).filter(|(name, peer)| {
            peer.takes_offers() && may_ask(name) && giver.is_none_or(|giver| giver.peer != **name)
        });
        let ranked = willing.filter_map(|(name, peer)| {
            let unseen = self.unseen.iter().filter(|offer| offer.heir == *name && memory.now < offer.until);
            let unseen_mb = unseen.clone().map(|offer| offer.memory_mb).sum();
            if !has_room_for(peer.room, action, unseen_mb, hosts.paging, memory) {
                return None;
            }
            let rounds = Reverse(unseen.count() / memory.cfg.parallel_starts);
            let rank = HostRank { rounds, ..hosts.rank(name, spec, Fit::Ready) };
            Some((rank, peer.room.ready_mb.saturating_sub(unseen_mb), name))
        });
        let (_, heir) = HostRank::compare_room(ranked).max_by_key(|(rank, name)| (*rank, action.hash.weight(name)))?;
        Some(heir.clone())
    }
}

/// A quick check that spares most nodes the timer.
pub(in crate::node) fn may_run_short(memory: Memory<'_>) -> bool {
    memory.pool.paused().next().is_some()
        && memory.peers.serving().any(|(_, peer)| peer.takes_offers() && peer.room.unused_mb > 0)
}

/// The paused containers that one resume could evict, if it grew to its limit. The largest evicts most, but not its own container.
pub(in crate::node) fn next_victims(memory: Memory<'_>) -> Vec<u64> {
    let ready_mb = memory.ready_mb(&memory.survey());
    let resumes = memory.pool.paused().map(|(number, c)| (c.memory_mb.saturating_sub(c.charge_mb + ready_mb), number));
    let mut resumes = Vec::from_iter(resumes.filter(|(short_mb, _)| *short_mb > 0));
    resumes.sort_unstable();
    resumes.into_iter().rev().take(2).flat_map(|(short_mb, number)| victims_of(number, short_mb, memory)).collect()
}

fn victims_of(resumed: u64, mut short_mb: u64, memory: Memory<'_>) -> Vec<u64> {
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

/// Whether a successor fits into a room of which `promised_mb` are taken, or is paged less there than at its owner.
fn has_room_for(room: Room, action: &Action, promised_mb: u64, at_owner: Paging, memory: Memory<'_>) -> bool {
    let allowance_mb = memory.first_allowance_mb(action);
    let needed_mb = action.spec.memory_mb.max(HEIR_ROOM * allowance_mb);
    room.fit(needed_mb + promised_mb) == Fit::Ready || room.relieves(at_owner, allowance_mb + promised_mb)
}

pub(in crate::node) fn worth_offering<'n>(number: u64, costs: Costs<'n>, hosts: Hosts<'_>) -> Option<&'n Action> {
    movable(number, costs, hosts).filter(|action| costs.is_slow(action))
}

/// The container's action, if that has no other copy. `min_warm` replaces its own containers.
pub(in crate::node) fn movable<'n>(number: u64, costs: Costs<'n>, hosts: Hosts<'_>) -> Option<&'n Action> {
    let container = costs.pool.get(number)?;
    let action = costs.actions.get(&container.action)?;
    let is_only = action.staying(costs.pool).map(|(other, _)| other).eq([number])
        && !hosts.peers.owners(action.hash).any(|(peer, _)| hosts.peers.is_serving(peer));
    // Each move after the first needs a call, so an idle container can't wander.
    let may_move = (action.moves.taken.is_none() || container.runs_started > 0) && !container.has_local_data;
    (hosts.trades_offers() && is_only && may_move && action.spec.constraints.min_warm == 0).then_some(action)
}
