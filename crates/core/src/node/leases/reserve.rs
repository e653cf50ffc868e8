//! Which peer to ask for a slot, and how. Slots change hands faster than gossip travels, so adverts only say who has
//! containers and whom to try first. The owner's answer settles the rest.

use std::cmp::Reverse;
use std::sync::Arc;

use crate::cause::ColdCause;
use crate::history::Fact;
use crate::ids::{ActionId, ActivationId, ContainerId, Epoch, NodeId};
use crate::message::Reserve;
use crate::node::views::{HostRank, Supply, overdue_after};
use crate::node::{Action, HomeStep, Node};
use crate::output::{Advert, Attempt, Denial, Fit, Output, SendReserve};
use crate::parts::backlog::Activation;
use crate::parts::peer_view::Peer;
use crate::parts::requests::OutReserve;
use crate::time::{Micros, SECOND};

/// Denials after which an activation stops asking for a free slot.
pub(in crate::node) const MOST_FREE_SLOT_ASKS: u32 = 8;
/// Denials after which an activation also stops asking for a place in a line.
const MOST_DENIALS: u32 = MOST_FREE_SLOT_ASKS + 2;
/// Peers that may fail to start a container for one activation.
pub(in crate::node) const MOST_STARTERS: usize = 3;
/// The most slots that one Reserve asks for.
const MOST_SLOTS: u32 = 64;
/// A Reserve may wait for a paused or starting container for this many times the action's start time.
const STARTS_IN_LINE: u64 = 4;
/// The first backoff from a busy owner is `decide_interval` divided by this.
const FIRST_BACKOFF_DIVISOR: u64 = 10;

/// What a Reserve asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(in crate::node) enum Ask {
    /// A slot that is free now.
    FreeSlot,
    /// A place in the owner's line.
    Wait,
    /// A new container.
    Start,
    /// Slots of one container, for its visitors.
    Visit,
}

/// An owner that a grant or the action's home made known before gossip did.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(in crate::node) struct Lead {
    pub(in crate::node) owner: NodeId,
    pub(in crate::node) epoch: Epoch,
    pub(in crate::node) advert: Advert,
}

/// The peer that was last asked to start a container, and why.
#[derive(Debug, Clone)]
pub(in crate::node) struct StartAsked {
    pub(in crate::node) peer: NodeId,
    pub(in crate::node) cause: Arc<ColdCause>,
}

/// A Reserve that could be sent.
pub(in crate::node) struct Candidate {
    peer: NodeId,
    ask: Ask,
    pub(in crate::node) cost: Micros,
    /// The time that the activation has spent on denied Reserves.
    pub(in crate::node) lost_us: Micros,
    wait_us: Micros,
    /// The activation whose body goes along.
    run: Option<Attempt>,
}

/// The candidate with the least rank is sent. The order of the fields is the rule.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct CandidateRank {
    ask: Ask,
    /// The action is slow to start, and the owner has no copy of it yet.
    awaits_slow_start: bool,
    is_outside_zone: bool,
    /// The owner advertises no free slot or, if asked for a place in its line, no paused container.
    is_long_shot: bool,
}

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

impl Node {
    /// The best Reserve that costs less than waiting: a free slot, else a place in a line, else a start at a peer.
    pub(in crate::node) fn best_candidate(&mut self, name: &ActionId, supply: &Supply) -> Option<Candidate> {
        let draw = self.random(usize::MAX);
        let action = self.actions.get(name)?;
        let queued = action.queue.len() as u32;
        let pays = |c: &Candidate| match c.ask {
            // A slot that is free now is worth taking even while others are on their way.
            Ask::FreeSlot => c.cost < supply.wait_now_us(queued),
            Ask::Wait | Ask::Visit => c.cost < supply.wait_us(queued),
            Ask::Start => c.cost < self.queues().demand_us(action, supply, supply.coming),
        };
        let is_slow = self.costs().is_slow(action);
        let asker = self.asker(action);
        let rank = |(peer, advert): (&NodeId, Advert)| {
            let candidate = self.candidate(action, asker?, peer, advert).filter(pays)?;
            let promising = if candidate.ask == Ask::FreeSlot { advert.free_bucket > 0 } else { advert.paused > 0 };
            let rank = CandidateRank {
                ask: candidate.ask,
                awaits_slow_start: is_slow && !advert.has_copy(),
                is_outside_zone: !self.hosts().is_in_own_zone(peer),
                is_long_shot: !promising,
            };
            Some((rank, candidate))
        };
        let mut ranked: Vec<_> = self.copies().owners(action).filter_map(rank).collect();
        let Some(best) = ranked.iter().map(|(rank, _)| *rank).min() else {
            let is_short = action.queue.len() as u32 > supply.reserving + supply.coming;
            return if is_short { self.peer_with_room(action, &pays) } else { None };
        };
        // A random one of the best, so that origins spread over the owners.
        ranked.retain(|(rank, _)| *rank == best);
        let (_, candidate) = ranked.swap_remove(draw % ranked.len());
        Some(candidate)
    }

    /// The first activation in the queue that may still ask a peer.
    fn asker(&self, action: &Action) -> Option<(ActivationId, &Activation)> {
        let mut queue = action.queue.values().filter_map(|id| Some((*id, self.backlog.get(*id)?)));
        queue.find(|(_, activation)| activation.search.denials < MOST_DENIALS)
    }

    fn candidate(
        &self,
        action: &Action,
        (id, asker): (ActivationId, &Activation),
        peer: &NodeId,
        advert: Advert,
    ) -> Option<Candidate> {
        let start_us = self.costs().start_us(action);
        let longest_us = self.cfg().longest_wait_us();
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
                delay_us: self.costs().resume_us(action),
                wait_us: STARTS_IN_LINE * start_us,
                carries: false,
            }
        } else if advert.warm > 0 {
            let service_us = self.costs().run_us(action);
            // A body can't be called back, so a backlog beyond the peer's slots stays here. So does all of a
            // slow action's, which may wait long.
            let slots = advert.warm.saturating_mul(self.costs().slots(action)) as usize;
            let carries =
                self.requests.unanswered(&action.asked, peer).count() <= slots && !self.costs().is_slow(action);
            Terms { ask: Ask::Wait, delay_us: (2 * service_us).min(start_us / 2), wait_us: start_us, carries }
        } else {
            Terms { ask: Ask::Wait, delay_us: start_us / 2, wait_us: STARTS_IN_LINE * start_us, carries: false }
        };
        // An unanswered Reserve for a free slot is a floor for the round trip, so that a peer that hangs soon
        // gets no more bodies.
        let silence_us = free_slot_asks()
            .filter(|reserve| self.left_at_once(reserve))
            .map(|reserve| self.now.since(reserve.sent_at));
        let rtt_us = silence_us.fold(self.env.estimates.rtt(peer), Micros::max);
        // The home's advice is followed whatever the estimates say.
        let advised = advert.warm == 0 && action.lead.as_ref().is_some_and(|lead| lead.owner == *peer);
        let fetch_us = if advert.warm > 0 || advert.paused > 0 { 0 } else { self.hosts().fetch_us(peer, &action.spec) };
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
    fn peer_with_room(&self, action: &Action, pays: &dyn Fn(&Candidate) -> bool) -> Option<Candidate> {
        let failed = &self.backlog.last_in(&action.queue)?.search.failed_starters;
        let candidate = |peer: &NodeId, delay_us| {
            let cost = delay_us + self.costs().start_us(action);
            let wait_us = self.cfg().longest_wait_us();
            Some(Candidate { peer: peer.clone(), ask: Ask::Start, cost, lost_us: 0, wait_us, run: None }).filter(pays)
        };
        // Most backlogs are short, and are settled without a look at every peer.
        if candidate(&self.id, 0).is_none() || failed.len() >= MOST_STARTERS {
            return None;
        }
        // The peer would wait for the same permit.
        if self.copies().has_all_instances(action) || self.quotas.wanted_since(&action.spec.action).is_some() {
            return None;
        }
        if self.copies().leaves_starts_to_home(action) || self.copies().awaits_container(action) {
            return None;
        }
        let hosts = self.hosts();
        let spec = &*action.spec;
        if let Some(peer) = self.roomier_peer(action) {
            return candidate(peer, self.env.estimates.rtt(peer) + hosts.fetch_us(peer, spec));
        }
        let mut own_fit = if self.starts().may_claim_again(action) && !self.copies().lacks_processors(action) {
            self.starts().own_fit(action)
        } else {
            Fit::Busy
        };
        // A busy peer can only offer a turn, which is for actions that run nowhere.
        if self.copies().runs_at_peers(action) {
            own_fit = own_fit.max(Fit::Busy);
        }
        let own = hosts.rank(&self.id, spec, own_fit);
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
        candidate(peer, self.env.estimates.rtt(peer) + rank.fetch_us.0)
    }

    /// The peer that gets an action's first container although it would fit here. Only one is tried, so a peer that is
    /// slow or fuller than gossip says costs one Reserve.
    fn roomier_peer<'n>(&'n self, action: &'n Action) -> Option<&'n NodeId> {
        let is_first = action.staying(&self.pool).next().is_none()
            && action.claims.count() == 0
            && action.held.is_empty()
            && self.copies().owners(action).next().is_none();
        let has_asked = action.asked.is_reserving() || !action.backoff.is_empty() || action.home != HomeStep::Unasked;
        if !is_first || has_asked || self.starts().own_fit(action) != Fit::Ready {
            return None;
        }
        let hosts = self.hosts();
        let spec = &*action.spec;
        let unseen = Vec::from_iter(self.requests.starts());
        let peers = hosts.starters(action).filter(|(_, peer)| hosts.may_host(peer, action)).map(|(name, peer)| {
            let asked = unseen.iter().filter(|send| send.to == *name).filter_map(|send| self.actions.get(&send.action));
            let asked_mb: u64 = asked.clone().map(|other| other.spec.memory_mb).sum();
            let rank = HostRank {
                is_near: self.profile().zone().is_none() || hosts.is_in_own_zone(name),
                rounds: Reverse(asked.count() / self.cfg().parallel_starts),
                ..hosts.rank(name, spec, peer.room.fit(spec.memory_mb + asked_mb))
            };
            (rank, peer.room.ready_mb.saturating_sub(asked_mb), name)
        });
        let own =
            (hosts.rank(&self.id, spec, Fit::Ready), self.memory().room_for(Some(spec.memory_mb)).ready_mb, &self.id);
        // `peer_with_room` weighs the peers that are better for another reason.
        let equals = peers.filter(|(rank, ..)| *rank == own.0).chain([own]);
        let (_, best) = HostRank::compare_room(equals)
            .max_by_key(|(rank, name)| (*rank, **name == self.id, action.hash.weight(name)))?;
        (*best != self.id && hosts.suits_best(action)).then_some(best)
    }

    /// Whether the next container is left to a peer that suits the action better, and has not turned it down.
    pub(in crate::node) fn prefers_peer(&self, action: &Action) -> bool {
        if self.roomier_peer(action).is_some() {
            return true;
        }
        if action.spec.constraints.prefer.is_empty() && !self.peers.knows_dedicated() && !self.is_saturated() {
            return false;
        }
        let Some(last) = self.backlog.last_in(&action.queue).map(|last| &last.search) else {
            return false;
        };
        let is_willing = |name: &NodeId| {
            !last.failed_starters.contains(name)
                && !self.hosts().shuns(name, &action.spec)
                && action.backoff.get(&(name.clone(), Ask::Start)).is_none_or(|until| *until <= self.now)
                && !self.requests.unanswered(&action.asked, name).any(|reserve| reserve.is_overdue(self.now))
        };
        let is_better = |name, peer: &Peer| {
            self.hosts().prefers(name, &action.spec, peer.room.fit(action.spec.memory_mb))
                && self.hosts().may_host(peer, action)
        };
        last.failed_starters.len() < MOST_STARTERS
            && self.peers.serving().any(|(name, peer)| is_better(name, peer) && is_willing(name))
    }

    /// A peer is left alone during its backoff, while an answer is overdue, and while the queue has a place in its line.
    fn may_ask(&self, action: &Action, peer: &NodeId, ask: Ask) -> bool {
        let blocks =
            |reserve: &OutReserve| reserve.is_overdue(self.now) || (ask != Ask::FreeSlot && reserve.run.is_none());
        action.backoff.get(&(peer.clone(), ask)).is_none_or(|until| *until <= self.now)
            && !self.requests.unanswered(&action.asked, peer).any(blocks)
    }

    pub(in crate::node) fn reserve_for_visitors(&mut self, name: &ActionId, wanted: &ContainerId, visitors: u32) {
        let wait_us = self.cfg().longest_wait_us();
        let candidate =
            Candidate { peer: wanted.owner.clone(), ask: Ask::Visit, cost: 0, lost_us: 0, wait_us, run: None };
        self.send_reserve(name, candidate, visitors, Some(wanted.number));
    }

    pub(in crate::node) fn send_reserve(
        &mut self,
        name: &ActionId,
        candidate: Candidate,
        needed: u32,
        container: Option<u64>,
    ) -> bool {
        let Candidate { peer: to, ask, wait_us, run, .. } = candidate;
        let Some(owner_epoch) = self.peers.get(&to).map(|peer| peer.epoch) else { return false };
        let (request, open_from) = self.next_request(&to);
        let Some(state) = self.actions.get(name) else { return false };
        let timeout_us = wait_us + run.map_or(SECOND, |_| self.longest_run_us(&to, state.spec.timeout_us));
        let cause = (ask == Ask::Start).then(|| self.cold_cause(state));
        let demand = if ask == Ask::Wait { self.queues().demand_for(state, &to) } else { 1 };
        // A lease is on one container.
        let most_slots = if container.is_some() { state.spec.concurrency } else { self.costs().slots(state) };
        let slots = needed.min(most_slots).min(MOST_SLOTS);
        // No slot is closed before a run has been measured.
        let waited_us = if self.costs().run_us(state) > 0 { self.queues().waited_us(state) } else { 0 };
        let Some(state) = self.actions.get_mut(name) else { return false };
        if let Some(cause) = cause
            && state.start_asked.0.as_ref().is_none_or(|asked| asked.peer != to)
        {
            state.start_asked.0 = Some(StartAsked { peer: to.clone(), cause });
        }
        let action = name.clone();
        let revision = state.spec.revision.clone();
        let start = ask == Ask::Start;
        let message = Reserve {
            request,
            owner_epoch,
            open_from,
            action,
            revision,
            slots,
            wait_us,
            start,
            demand,
            waited_us,
            container,
            run,
        };
        if let Some(run) = run {
            self.dequeue(run.activation);
            if wait_us > 0 && self.env.estimates.service(name).is_some() {
                // The home has to hear of a call that waits in a line. A fixed beat meets short waits in proportion.
                self.arm_decide_at(name, self.now.next_beat(self.cfg().decide_interval_us));
            }
        }
        self.record(|_| Fact::Asked { to: to.clone(), owner_epoch });
        let send = SendReserve { to, message, timeout_us };
        self.emit(Output::SendReserve(send.clone()));
        self.requests.add_reserve(send, self.now, &mut self.actions);
        true
    }

    /// A grant shows that its owner has a warm container, which gossip may not have told yet.
    pub(in crate::node) fn learn_from_grant(&mut self, send: &SendReserve, slots: u32) {
        if !self.is_current(send) {
            return;
        }
        let Some(action) = self.actions.get_mut(&send.action) else { return };
        if self.peers.advert(&send.to, action.hash).is_none_or(|a| a.warm == 0) {
            let free_bucket = Advert::bucket(action.spec.concurrency.saturating_sub(slots));
            let advert = Advert { warm: 1, free_bucket, ..Advert::default() };
            action.lead = Some(Lead { owner: send.to.clone(), epoch: send.owner_epoch, advert });
        }
    }

    /// Backs off from a peer that denied a Reserve, or (`None`) gave no usable answer.
    pub(in crate::node) fn back_off(&mut self, reserve: &OutReserve, denial: Option<Denial>) {
        let send = &reserve.send;
        if let Some(number) = send.container {
            return self.on_visit_denied(send, number, denial);
        }
        let now = self.now;
        let news_us = self.cfg().news_within_us();
        let Some(action) = self.actions.get(&send.action) else { return };
        if !self.is_current(send) {
            return;
        }
        if denial == Some(Denial::AtLimit) && send.wait_us > 0 {
            return;
        }
        // A revision's first start has no estimate, so only the limits of its engine and its code bound the wait.
        let is_first = denial == Some(Denial::WorthWaiting) && !self.costs().is_priced(action);
        let limit_us = if is_first { action.spec.start_timeout_us } else { self.cfg().max_memory_wait_us };
        let start_us = self.costs().start_us(action) + self.hosts().fetch_us(&send.to, &action.spec);
        let patience_us = overdue_after(start_us).max(if self.costs().is_priced(action) { 0 } else { limit_us });
        let denial = denial.map(|denial| if denial == Denial::WorthWaiting { Denial::StillComing } else { denial });
        let asker = reserve.run.or_else(|| self.asker(action).map(|(id, _)| id));
        let waited_us = asker.and_then(|id| self.backlog.get(id)).map_or(0, |asker| now.since(asker.waits_since));
        if let Some(asker) = asker.and_then(|id| self.backlog.search_mut(id)) {
            // A start that this node asked for gets the whole patience, however long the activation waited before.
            let asked_at = asker.peer_starts_since.take().or(send.start.then_some(reserve.sent_at));
            if denial == Some(Denial::StillComing) && asked_at.map_or(waited_us, |at| now.since(at)) < patience_us {
                asker.peer_starts_since = asked_at;
                if is_first {
                    self.actions.change(&send.action, |action| action.loaded_at_peer_us.0 = waited_us);
                }
                return;
            }
            if !send.start {
                asker.setback.0 = Some(match denial {
                    Some(Denial::NoContainer) => ColdCause::StaleAdvert,
                    Some(Denial::NoCapacity | Denial::Busy | Denial::StillComing) => ColdCause::AllBusy,
                    _ => ColdCause::Denied,
                });
            }
            asker.denials += 1;
            asker.lost_us += now.since(reserve.sent_at);
        }
        // A busy owner is left alone for as long as the activation has waited, so the pauses double.
        let busy_us = waited_us.max(self.cfg().decide_interval_us / FIRST_BACKOFF_DIVISOR).min(news_us);
        let (asks, pause_us): (&[Ask], _) = match denial {
            Some(Denial::NoRoom) => (&[Ask::Start], news_us),
            Some(Denial::NoContainer | Denial::StartFailed) => (&[Ask::FreeSlot, Ask::Wait], busy_us),
            Some(Denial::NoCapacity | Denial::Busy) if send.wait_us == 0 => (&[Ask::FreeSlot], busy_us),
            Some(Denial::NoCapacity | Denial::Busy) => (&[Ask::FreeSlot, Ask::Wait], busy_us),
            _ => (&[Ask::FreeSlot, Ask::Wait, Ask::Start], news_us),
        };
        if send.start && !matches!(denial, None | Some(Denial::NoRoom | Denial::StillComing)) {
            self.backlog.change_searches(&action.queue, |search| search.failed_starters.extend([send.to.clone()]));
        }
        let Some(action) = self.actions.get_mut(&send.action) else { return };
        action.start_asked.0.take_if(|asked| asked.peer == send.to);
        action.lead.take_if(|lead| lead.owner == send.to && asks.contains(&Ask::Wait));
        action.backoff.retain(|_, until| *until > now);
        action.backoff.extend(asks.iter().map(|ask| ((send.to.clone(), *ask), now + pause_us)));
        if denial == Some(Denial::StartFailed) {
            self.on_start_failed_at_peer(&send.action);
        }
    }

    /// Gossip shows that a peer has something to offer now, whatever it denied before.
    pub(in crate::node) fn end_backoff(&mut self, name: &ActionId, peer: &NodeId) {
        if let Some(action) = self.actions.get_mut(name) {
            action.backoff.retain(|(other, _), _| other != peer);
            self.backlog.change_searches(&action.queue, |search| search.failed_starters.retain(|other| other != peer));
        }
    }

    /// An answer about an older revision, or from an older epoch, says nothing about the peer as it is now.
    fn is_current(&self, send: &SendReserve) -> bool {
        self.peers.get(&send.to).is_some_and(|peer| peer.epoch == send.owner_epoch)
            && self.actions.get(&send.action).is_some_and(|action| action.spec.revision == send.revision)
    }
}
