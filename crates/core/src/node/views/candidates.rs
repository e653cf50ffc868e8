//! Which peer is worth asking for a slot or a start, and on what terms.

use std::cmp::Reverse;

use crate::ids::{ActivationId, NodeId};
use crate::node::Action;
use crate::node::leases::reserve::{Ask, Candidate, MOST_FREE_SLOT_ASKS, MOST_STARTERS};
use crate::node::placement::home::HomeStep;
use crate::node::views::{Copies, Costs, HostRank, Hosts, Starts};
use crate::output::{Advert, Attempt, Fit};
use crate::parts::backlog::{Activation, Backlog};
use crate::parts::peer_view::{Peer, PeerView};
use crate::parts::requests::{OutReserve, Requests};
use crate::time::{Micros, Time};

/// Denials after which an activation also stops asking for a place in a line.
const MOST_DENIALS: u32 = MOST_FREE_SLOT_ASKS + 2;
/// A Reserve may wait for a paused or starting container for this many times the action's start time.
const STARTS_IN_LINE: u64 = 4;

/// How an owner is asked for a slot.
struct Terms {
    ask: Ask,
    /// How long the slot is expected to take, beyond the round trip.
    delay_us: Micros,
    /// How long the owner may keep the Reserve in its line.
    wait_us: Micros,
    /// Whether a body may go along with the Reserve.
    carries: bool,
}

#[derive(Clone, Copy)]
pub(in crate::node) struct Candidates<'n> {
    pub(in crate::node) now: Time,
    pub(in crate::node) costs: Costs<'n>,
    pub(in crate::node) hosts: Hosts<'n>,
    pub(in crate::node) peers: &'n PeerView,
    pub(in crate::node) backlog: &'n Backlog,
    pub(in crate::node) requests: &'n Requests,
    pub(in crate::node) copies: Copies<'n>,
    pub(in crate::node) starts: Starts<'n>,
}

impl<'n> Candidates<'n> {
    /// The first activation in the queue that may still ask a peer.
    pub(in crate::node) fn asker(&self, action: &Action) -> Option<(ActivationId, &'n Activation)> {
        let mut queue = action.queue.values().filter_map(|id| Some((*id, self.backlog.get(*id)?)));
        queue.find(|(_, activation)| activation.search.denials < MOST_DENIALS)
    }

    pub(in crate::node) fn candidate(
        &self,
        action: &Action,
        (id, asker): (ActivationId, &Activation),
        peer: &NodeId,
        advert: Advert,
    ) -> Option<Candidate> {
        let start_us = self.costs.start_us(action);
        let longest_us = self.costs.cfg.longest_wait_us();
        let free_slot_asks =
            || self.requests.unanswered(&action.asked, peer).filter(|reserve| reserve.send.wait_us == 0);
        let most_asks = if advert.warm > 0 && asker.search.denials < MOST_FREE_SLOT_ASKS {
            advert.free_at_least().max(1)
        } else {
            0
        };
        let asks_free_slot = free_slot_asks().count() < most_asks as usize && self.may_ask(action, peer, Ask::FreeSlot);
        let Terms { ask, delay_us, wait_us, carries } = if asks_free_slot {
            Terms { ask: Ask::FreeSlot, delay_us: 0, wait_us: 0, carries: true }
        } else if !self.may_ask(action, peer, Ask::Wait) {
            return None;
        } else if advert.paused > 0 {
            Terms {
                ask: Ask::Wait,
                delay_us: self.costs.resume_us(action),
                wait_us: STARTS_IN_LINE * start_us,
                carries: false,
            }
        } else if advert.warm > 0 {
            let service_us = self.costs.run_us(action);
            // A body can't be called back, so a backlog beyond the peer's slots stays here. So does all of a
            // slow action's, which may wait long.
            let slots = advert.warm.saturating_mul(self.costs.slots(action)) as usize;
            let carries = self.requests.unanswered(&action.asked, peer).count() <= slots && !self.costs.is_slow(action);
            Terms { ask: Ask::Wait, delay_us: (2 * service_us).min(start_us / 2), wait_us: start_us, carries }
        } else {
            Terms { ask: Ask::Wait, delay_us: start_us / 2, wait_us: STARTS_IN_LINE * start_us, carries: false }
        };
        // An unanswered Reserve for a free slot is a floor for the round trip, so that a peer that hangs soon
        // gets no more bodies.
        let silence_us = free_slot_asks()
            .filter(|reserve| reserve.left_at_once(self.backlog))
            .map(|reserve| self.now.since(reserve.sent_at));
        let rtt_us = silence_us.fold(self.costs.estimates.rtt(peer), Micros::max);
        // The home's advice is followed whatever the estimates say.
        let advised = advert.warm == 0 && action.lead.as_ref().is_some_and(|lead| lead.owner == *peer);
        let fetch_us = if advert.warm > 0 || advert.paused > 0 { 0 } else { self.hosts.fetch_us(peer, &action.spec) };
        let cost = fetch_us + if advised { 0 } else { rtt_us + delay_us };
        // A journaled body would end as indeterminate if the owner died while it waited in the line.
        let carries = carries && (ask == Ask::FreeSlot || !self.backlog.is_kept(id));
        let run = (carries && asker.has_small_body).then_some(Attempt { activation: id, attempt: asker.attempt });
        Some(Candidate {
            peer: peer.clone(),
            ask,
            cost,
            lost_us: asker.search.lost_us,
            wait_us: wait_us.min(longest_us),
            run,
        })
    }

    /// The peer into which a new container fits best, if it fits better there than here or spares a fetch. Among equals
    /// all nodes choose the same, so that calls which come together share one start.
    pub(in crate::node) fn peer_with_room(
        &self,
        action: &Action,
        pays: &dyn Fn(&Candidate) -> bool,
    ) -> Option<Candidate> {
        let failed = &self.backlog.last_in(&action.queue)?.search.failed_starters;
        let candidate = |peer: &NodeId, delay_us| {
            let cost = delay_us + self.costs.start_us(action);
            let wait_us = self.costs.cfg.longest_wait_us();
            Some(Candidate { peer: peer.clone(), ask: Ask::Start, cost, lost_us: 0, wait_us, run: None }).filter(pays)
        };
        // Most backlogs are short, and are settled without a look at every peer.
        if candidate(self.hosts.id, 0).is_none() || failed.len() >= MOST_STARTERS {
            return None;
        }
        // The peer would wait for the same permit.
        if self.copies.has_all_instances(action) || self.hosts.quotas.wanted_since(&action.spec.action).is_some() {
            return None;
        }
        if self.copies.leaves_starts_to_home(action) || self.copies.awaits_container(action) {
            return None;
        }
        let hosts = self.hosts;
        let spec = &*action.spec;
        if let Some(peer) = self.roomier_peer(action) {
            return candidate(peer, self.costs.estimates.rtt(peer) + hosts.fetch_us(peer, spec));
        }
        let mut own_fit = if self.starts.may_claim_again(action) && !self.copies.lacks_processors(action) {
            self.starts.own_fit(action)
        } else {
            Fit::Busy
        };
        // A busy peer can only offer a turn, which is for actions that run nowhere.
        if self.copies.runs_at_peers(action) {
            own_fit = own_fit.max(Fit::Busy);
        }
        let own = hosts.rank(self.hosts.id, spec, own_fit);
        let better = self.peers.serving().filter_map(|(name, peer)| {
            let rank = hosts.rank(name, spec, peer.room.fit(spec.memory_mb));
            let is_wanted = (rank.relieves(own) || rank.spares_fetch(own))
                && !failed.contains(name)
                && hosts.may_host(peer, action)
                && self.may_ask(action, name, Ask::Start)
                && !hosts.shuns(name, spec);
            is_wanted.then_some((rank, peer.room.ready_mb, name))
        });
        let (rank, peer) =
            HostRank::compare_room(better).max_by_key(|(rank, name)| (*rank, action.hash.weight(name)))?;
        candidate(peer, self.costs.estimates.rtt(peer) + rank.fetch_us.0)
    }

    /// The peer that gets an action's first container although it would fit here. Only one is tried, so a peer that is
    /// slow or fuller than gossip says costs one Reserve.
    fn roomier_peer(&self, action: &'n Action) -> Option<&'n NodeId> {
        let is_first = action.staying(self.costs.pool).next().is_none()
            && action.claims.count() == 0
            && action.held.is_empty()
            && self.copies.owners(action).next().is_none();
        let has_asked = action.asked.is_reserving() || !action.backoff.is_empty() || action.home != HomeStep::Unasked;
        if !is_first || has_asked || self.starts.own_fit(action) != Fit::Ready {
            return None;
        }
        let hosts = self.hosts;
        let spec = &*action.spec;
        let unseen = Vec::from_iter(self.requests.starts());
        let peers = hosts.starters(action).filter(|(_, peer)| hosts.may_host(peer, action)).map(|(name, peer)| {
            let asked =
                unseen.iter().filter(|send| send.to == *name).filter_map(|send| self.costs.actions.get(&send.action));
            let asked_mb: u64 = asked.clone().map(|other| other.spec.memory_mb).sum();
            let rank = HostRank {
                is_near: self.hosts.profile.zone().is_none() || hosts.is_in_own_zone(name),
                rounds: Reverse(asked.count() / self.costs.cfg.parallel_starts),
                ..hosts.rank(name, spec, peer.room.fit(spec.memory_mb + asked_mb))
            };
            (rank, peer.room.ready_mb.saturating_sub(asked_mb), name)
        });
        let own = (
            hosts.rank(self.hosts.id, spec, Fit::Ready),
            self.starts.memory.room_for(Some(spec.memory_mb)).ready_mb,
            self.hosts.id,
        );
        // `peer_with_room` weighs the peers that are better for another reason.
        let equals = peers.filter(|(rank, ..)| *rank == own.0).chain([own]);
        let (_, best) = HostRank::compare_room(equals)
            .max_by_key(|(rank, name)| (*rank, **name == *self.hosts.id, action.hash.weight(name)))?;
        (*best != *self.hosts.id && hosts.suits_best(action)).then_some(best)
    }

    /// Whether the next container is left to a peer that suits the action better, and has not turned it down.
    fn prefers_peer(&self, action: &Action) -> bool {
        if self.roomier_peer(action).is_some() {
            return true;
        }
        if action.spec.constraints.prefer.is_empty()
            && !self.peers.knows_dedicated()
            && !self.copies.processors.is_saturated()
        {
            return false;
        }
        let Some(last) = self.backlog.last_in(&action.queue).map(|last| &last.search) else {
            return false;
        };
        let is_willing = |name: &NodeId| {
            !last.failed_starters.contains(name)
                && !self.hosts.shuns(name, &action.spec)
                && action.backoff.get(&(name.clone(), Ask::Start)).is_none_or(|until| *until <= self.now)
                && !self.requests.unanswered(&action.asked, name).any(|reserve| reserve.is_overdue(self.now))
        };
        let is_better = |name, peer: &Peer| {
            self.hosts.prefers(name, &action.spec, peer.room.fit(action.spec.memory_mb))
                && self.hosts.may_host(peer, action)
        };
        last.failed_starters.len() < MOST_STARTERS
            && self.peers.serving().any(|(name, peer)| is_better(name, peer) && is_willing(name))
    }

    /// A peer is left alone during its backoff, while an answer is overdue, and while the queue has a place in its line.
    pub(in crate::node) fn may_ask(&self, action: &Action, peer: &NodeId, ask: Ask) -> bool {
        let blocks =
            |reserve: &OutReserve| reserve.is_overdue(self.now) || (ask != Ask::FreeSlot && reserve.run.is_none());
        action.backoff.get(&(peer.clone(), ask)).is_none_or(|until| *until <= self.now)
            && !self.requests.unanswered(&action.asked, peer).any(blocks)
    }

    pub(in crate::node) fn starts_here(&self, action: &Action) -> bool {
        self.starts.may_start(&action.spec.action)
            && !self.copies.has_all_instances(action)
            && !self.prefers_peer(action)
            && !self.copies.lacks_processors(action)
    }
}
