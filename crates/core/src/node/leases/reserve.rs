//! Which peer to ask for a slot, and how. Slots change hands faster than gossip travels, so adverts only say who has
//! containers and whom to try first. The owner's answer settles the rest.

use std::sync::Arc;

use crate::cause::ColdCause;
use crate::history::Fact;
use crate::ids::{ActionId, Epoch, NodeId};
use crate::message::Reserve;
use crate::node::calls::causes::cold_cause;
use crate::node::views::{Candidates, Queues, Supply, overdue_after};
use crate::node::{Action, Node};
use crate::output::{Advert, Attempt, Denial, Output, SendReserve};
use crate::parts::backlog::Backlog;
use crate::parts::peer_view::PeerView;
use crate::parts::requests::OutReserve;
use crate::time::{Micros, SECOND};

/// Denials after which an activation stops asking for a free slot.
pub(in crate::node) const MOST_FREE_SLOT_ASKS: u32 = 8;
/// Peers that may fail to start a container for one activation.
pub(in crate::node) const MOST_STARTERS: usize = 3;
/// The most slots that one Reserve asks for.
const MOST_SLOTS: u32 = 64;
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
    pub(in crate::node) peer: NodeId,
    pub(in crate::node) ask: Ask,
    pub(in crate::node) cost: Micros,
    /// The time that the activation has spent on denied Reserves.
    pub(in crate::node) lost_us: Micros,
    pub(in crate::node) wait_us: Micros,
    /// The activation whose body goes along.
    pub(in crate::node) run: Option<Attempt>,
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

impl Node {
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
        let cause = (ask == Ask::Start).then(|| cold_cause(state, &self.backlog, &self.env.evictions, self.copies()));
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
            self.queueing().dequeue(run.activation);
            if wait_us > 0 && self.env.estimates.service(name).is_some() {
                // The home has to hear of a call that waits in a line. A fixed beat meets short waits in proportion.
                let at = self.now.next_beat(self.cfg().decide_interval_us);
                self.actions.change(name, |action| action.arm_decide(at, &mut self.timers));
            }
        }
        self.record(|_| Fact::Asked { to: to.clone(), owner_epoch });
        let send = SendReserve { to, message, timeout_us };
        self.emit(Output::SendReserve(send.clone()));
        self.requests.add_reserve(send, self.now, &mut self.actions);
        true
    }

    /// Backs off from a peer that denied a Reserve, or (`None`) gave no usable answer.
    pub(in crate::node) fn back_off(&mut self, reserve: &OutReserve, denial: Option<Denial>) {
        let send = &reserve.send;
        if let Some(number) = send.container {
            return self.on_visit_denied(send, number, denial);
        }
        let now = self.now;
        let news_us = self.cfg().news_within_us();
        let Some(action) = self.actions.get(&send.action).filter(|it| it.is_current(send, &self.peers)) else { return };
        if denial == Some(Denial::AtLimit) && send.wait_us > 0 {
            return;
        }
        // A revision's first start has no estimate, so only the limits of its engine and its code bound the wait.
        let is_first = denial == Some(Denial::WorthWaiting) && !self.costs().is_priced(action);
        let limit_us = if is_first { action.spec.start_timeout_us } else { self.cfg().max_memory_wait_us };
        let start_us = self.costs().start_us(action) + self.hosts().fetch_us(&send.to, &action.spec);
        let patience_us = overdue_after(start_us).max(if self.costs().is_priced(action) { 0 } else { limit_us });
        let denial = denial.map(|denial| if denial == Denial::WorthWaiting { Denial::StillComing } else { denial });
        let asker = reserve.run.or_else(|| self.candidates().asker(action).map(|(id, _)| id));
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
}

impl Candidates<'_> {
    /// The best Reserve that costs less than waiting: a free slot, else a place in a line, else a start at a peer.
    /// `draw` is a random number, which chooses among equals.
    pub(in crate::node) fn best(
        &self,
        action: &Action,
        supply: &Supply,
        queues: Queues<'_>,
        draw: usize,
    ) -> Option<Candidate> {
        let queued = action.queue.len() as u32;
        let pays = |c: &Candidate| match c.ask {
            // A slot that is free now is worth taking even while others are on their way.
            Ask::FreeSlot => c.cost < supply.wait_now_us(queued),
            Ask::Wait | Ask::Visit => c.cost < supply.wait_us(queued),
            Ask::Start => c.cost < queues.demand_us(action, supply, supply.coming),
        };
        let is_slow = self.costs.is_slow(action);
        let asker = self.asker(action);
        let rank = |(peer, advert): (&NodeId, Advert)| {
            let candidate = self.candidate(action, asker?, peer, advert).filter(pays)?;
            let promising = if candidate.ask == Ask::FreeSlot { advert.free_bucket > 0 } else { advert.paused > 0 };
            let rank = CandidateRank {
                ask: candidate.ask,
                awaits_slow_start: is_slow && !advert.has_copy(),
                is_outside_zone: !self.hosts.is_in_own_zone(peer),
                is_long_shot: !promising,
            };
            Some((rank, candidate))
        };
        let mut ranked: Vec<_> = self.copies.owners(action).filter_map(rank).collect();
        let Some(best) = ranked.iter().map(|(rank, _)| *rank).min() else {
            let is_short = action.queue.len() as u32 > supply.reserving + supply.coming;
            return if is_short { self.peer_with_room(action, &pays) } else { None };
        };
        // A random one of the best, so that origins spread over the owners.
        ranked.retain(|(rank, _)| *rank == best);
        let (_, candidate) = ranked.swap_remove(draw % ranked.len());
        Some(candidate)
    }
}

impl Action {
    /// A grant shows that its owner has a warm container, which gossip may not have told yet.
    pub(super) fn learn_from_grant(&mut self, send: &SendReserve, slots: u32, peers: &PeerView) {
        if self.is_current(send, peers) && peers.advert(&send.to, self.hash).is_none_or(|advert| advert.warm == 0) {
            let free_bucket = Advert::bucket(self.spec.concurrency.saturating_sub(slots));
            let advert = Advert { warm: 1, free_bucket, ..Advert::default() };
            self.lead = Some(Lead { owner: send.to.clone(), epoch: send.owner_epoch, advert });
        }
    }

    /// Gossip shows that a peer has something to offer now, whatever it denied before.
    pub(in crate::node) fn end_backoff(&mut self, peer: &NodeId, backlog: &mut Backlog) {
        self.backoff.retain(|(other, _), _| other != peer);
        backlog.change_searches(&self.queue, |search| search.failed_starters.retain(|other| other != peer));
    }

    /// An answer about an older revision, or from an older epoch, says nothing about the peer as it is now.
    fn is_current(&self, send: &SendReserve, peers: &PeerView) -> bool {
        peers.get(&send.to).is_some_and(|peer| peer.epoch == send.owner_epoch) && self.spec.revision == send.revision
    }
}
