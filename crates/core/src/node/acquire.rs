//! The ladder: where the next slot for a queue comes from. One cost rule on measured figures decides; the
//! order of the rungs only breaks ties.
//!
//! ```text
//! wait    (queued + 1) · S / slots; where a peer has a free slot, what starts or resumes here counts once it is there
//! lease   rtt, and what the peer's slot takes to come free, if it shows none
//! resume  resume
//! start   create + init
//! ```

use std::collections::{BTreeMap, BTreeSet};

use super::home::{HomeStep, lasts_us};
use super::peers::PeerAdvert;
use super::requests::{ANSWERS_WITHIN, OutRequest};
use super::{Action, Node, Timer};
use crate::container::{Container, Lifecycle};
use crate::history::What;
use crate::ids::{ActionId, ActivationId, Epoch, NodeId};
use crate::message::Reserve;
use crate::output::{Advert, Attempt, Output, Refusal, SendReserve};
use crate::time::{Micros, SECOND, Time};

/// Times that an origin asks peers for one activation.
const MOST_ASKED: usize = 3;
/// Steps of one look at a backlog; the next look follows after `decide_interval`.
const MOST_STEPS: usize = 64;
/// Most slots asked for in one Reserve.
const MOST_SLOTS: u32 = 64;

/// A peer that may have a slot.
#[derive(Debug, Clone)]
struct Candidate {
    peer: NodeId,
    free: u32,
    /// Slots to ask it for.
    most: u32,
    cost: Micros,
    /// How long the owner may hold the request; 0 when it shows free slots.
    wait_us: Micros,
    start: bool,
    /// A small body goes along: a slot is free there, or runs end.
    carries: bool,
}

/// One Reserve as it is decided; the rest of the message follows from it.
#[derive(Debug)]
pub(super) struct Ask {
    pub(super) to: NodeId,
    pub(super) owner_epoch: Epoch,
    pub(super) slots: u32,
    pub(super) wait_us: Micros,
    pub(super) start: bool,
    pub(super) run: Option<Attempt>,
    /// Since when that peer is asked to wait for a container that comes.
    pub(super) waits_since: Time,
}

/// What the queue can count on already.
#[derive(Debug, Default)]
pub(super) struct Supply {
    /// Slots that serve this queue, busy ones included, whoever has a right to them.
    pub(super) slots: u32,
    /// Slots asked for at peers that can still be expected to answer.
    pub(super) reserving: u32,
    /// Slots of containers that start, resume or are just being paused here.
    under_way: u32,
    /// Slots of starts that have yet to have their turn.
    planned: u32,
    /// Those of the two that will come: for want of memory a planned start may never.
    pub(super) coming: u32,
    /// How long the first of these will take.
    comes_in: Micros,
}

/// How long something will still take: one that is overdue, as long again as it is.
fn expected(takes: Micros, elapsed: Micros) -> Micros {
    takes.abs_diff(elapsed)
}

impl Supply {
    fn add_under_way(&mut self, slots: u32, comes_in: Micros) {
        self.under_way += slots;
        self.add_coming(slots, comes_in);
    }

    fn add_coming(&mut self, slots: u32, comes_in: Micros) {
        self.comes_in = if self.coming == 0 { comes_in } else { self.comes_in.min(comes_in) };
        self.coming += slots;
    }
}

impl Node {
    /// Serves one action: queues first, then peers that wait, then looks for more slots.
    pub(super) fn serve(&mut self, name: &ActionId) {
        self.serve_queue(name);
        self.serve_waiting(name);
        self.deny_in_vain(name);
        self.acquire(name);
        self.resume_for_waiting(name);
        self.start_for_waiting(name);
    }

    fn acquire(&mut self, name: &ActionId) {
        for _ in 0..MOST_STEPS {
            let Some(action) = self.actions.get(name) else { return };
            let queued = action.queue.len() as u32;
            if queued == 0 {
                return;
            }
            let supply = self.supply(name);
            let wait = self.wait_cost(name, queued, &supply);
            let lease = (queued > supply.reserving).then(|| self.best_candidate(name)).flatten();
            let covered = supply.reserving + supply.under_way;
            let resume = (queued > covered).then(|| self.resumable(name)).flatten();
            // One more start would wait with those that are planned.
            let with_planned = supply.slots + covered + supply.planned;
            let start = (queued > covered + supply.planned).then(|| self.start_cost(name)).flatten();
            let start = start.filter(|cost| *cost < self.drained_in(name, queued, with_planned));

            let lease_cost = lease.as_ref().map_or(Micros::MAX, |c| c.cost);
            let resume_cost = if resume.is_some() { self.resume_cost(name) } else { Micros::MAX };
            let start_cost = start.unwrap_or(Micros::MAX);
            let best = lease_cost.min(resume_cost).min(start_cost);
            // A slot that is free at a peer saves the time until what comes here is there.
            let free_at_peer = lease.as_ref().is_some_and(|c| c.wait_us == 0 && c.cost == best);
            let wait = if free_at_peer { wait.max(self.wait_for_coming(name, queued, &supply)) } else { wait };
            if best >= wait {
                break;
            }
            let went_on = if lease_cost == best {
                lease.is_some_and(|candidate| self.reserve_at(name, candidate, queued - supply.reserving))
            } else if resume_cost == best {
                resume.is_some_and(|number| self.resume(number))
            } else {
                self.start_or_ask_home(name)
            };
            if !went_on {
                break;
            }
        }
        let waiting = self.actions.get(name).is_some_and(|a| !a.queue.is_empty());
        if waiting {
            if self.is_unfit(name) && !self.is_anywhere(name) {
                self.refuse_unstartable(name);
            }
            self.refuse_too_large(name);
            self.arm_decide(name);
        }
    }

    /// Whether a container of the action is known here or at a peer, or may come.
    fn is_anywhere(&mut self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let at_peers =
            !action.reserving.is_empty() || !action.held.is_empty() || self.adverts.contains_key(&action.hash);
        at_peers || self.worth_waiting(name) || self.best_candidate(name).is_some()
    }

    /// Refuses who waits for what this host can't start, if no peer is left to ask for it. One that has no room at the
    /// moment is waited for like memory here; so are all after a restart, for what the journal keeps.
    fn refuse_unstartable(&mut self, name: &ActionId) {
        let now = self.now;
        let Some(action) = self.actions.get(name) else { return };
        for id in action.queue.values().copied().collect::<Vec<_>>() {
            let Some(activation) = self.activations.get(&id) else { continue };
            let mut starters = self.peers.iter().filter(|(_, peer)| peer.live && !peer.draining);
            let may_ask = activation.asked.len() < MOST_ASKED
                && starters.any(|(peer, _)| !activation.asked_to_start.contains(peer));
            let kept = self.kept.contains_key(&id);
            let patience_us = match (kept, may_ask) {
                (true, true) => self.cfg().max_promise_wait_us,
                (true, false) => self.cfg().max_queue_wait_us,
                (false, _) => self.cfg().max_memory_wait_us,
            };
            if now.since(activation.waits_since) < patience_us && (may_ask || kept) {
                continue;
            }
            let full = Refusal::NoCapacity { retry_after_us: SECOND };
            self.refuse(id, if may_ask { full } else { Refusal::StartFailed });
        }
    }

    /// Refuses who waits for what only a peer could start, where there never was one. What is promised waits for one.
    fn refuse_too_large(&mut self, name: &ActionId) {
        let alone = self.cfg().alone && self.peers.is_empty();
        if alone && self.is_too_large(name) {
            let needs_mb = self.actions.get(name).map_or(0, |action| action.spec.memory_mb);
            self.refuse_queue(name, Refusal::TooLarge { needs_mb }, false);
        }
    }

    /// Looks at the backlog again after a while: estimates age, and a slow run makes a start worth it.
    pub(super) fn arm_decide(&mut self, name: &ActionId) {
        let at = self.now + self.cfg().decide_interval_us;
        let Some(action) = self.actions.get_mut(name) else { return };
        if !std::mem::replace(&mut action.decide_armed, true) {
            self.arm(at, Timer::Decide(name.clone()));
        }
    }

    pub(super) fn decide_due(&mut self, name: &ActionId) {
        if let Some(action) = self.actions.get_mut(name) {
            action.decide_armed = false;
            self.touch(name);
        }
    }

    pub(super) fn supply(&self, name: &ActionId) -> Supply {
        let mut supply = Supply::default();
        let Some(action) = self.actions.get(name) else { return supply };
        let start_us = self.env.estimates.start(&action.spec.image);
        let resume_us = self.env.estimates.resume(start_us);
        let own = action.containers.iter().filter_map(|n| self.containers.get(n));
        for container in own.filter(|c| c.revision == action.spec.revision) {
            let elapsed = self.now.since(container.since);
            match container.state() {
                Lifecycle::Warm => supply.slots += container.slots,
                _ if !self.is_under_way(container) => {}
                Lifecycle::Starting | Lifecycle::Initializing => {
                    let left = expected(start_us, self.now.since(container.created_at));
                    supply.add_under_way(container.slots, left);
                }
                Lifecycle::Resuming => supply.add_under_way(container.slots, expected(resume_us, elapsed)),
                // It is resumed as soon as it is paused.
                Lifecycle::Pausing => supply.add_under_way(container.slots, resume_us),
                _ => {}
            }
        }
        let asks_home = matches!(action.home, HomeStep::Asked { .. });
        supply.planned = (action.starts_queued + u32::from(asks_home)) * action.spec.concurrency;
        if supply.planned > 0 && self.has_room(action.spec.memory_mb) {
            supply.add_coming(supply.planned, start_us);
        }
        let held = action.held.iter().filter(|key| self.serves(key, action));
        supply.slots += held.filter_map(|k| self.held.get(k)).map(|l| l.slots).sum::<u32>();
        let asked = action.reserving.iter().filter_map(|n| self.requests.get(n));
        let answers = asked.filter(|r| self.peers.get(r.to()).is_some_and(|p| p.live) && !r.is_overdue(self.now));
        supply.reserving = answers.map(OutRequest::asked_for_queue).sum();
        supply
    }

    /// Whether it will have slots soon. An engine that hangs over a pause or a resume is not waited for.
    pub(super) fn is_under_way(&self, container: &Container) -> bool {
        match container.state() {
            Lifecycle::Starting | Lifecycle::Initializing => true,
            Lifecycle::Pausing | Lifecycle::Resuming => {
                let start_us =
                    self.actions.get(&container.action).map_or(0, |a| self.env.estimates.start(&a.spec.image));
                self.now.since(container.since) < lasts_us(start_us)
            }
            _ => false,
        }
    }

    /// What the last in the queue would wait; infinite with nothing to wait for.
    fn wait_cost(&self, name: &ActionId, queued: u32, supply: &Supply) -> Micros {
        self.drained_in(name, queued, supply.slots + supply.reserving + supply.coming)
    }

    /// The same, where slots count only once they are there; 0 when none is on its way.
    fn wait_for_coming(&self, name: &ActionId, queued: u32, supply: &Supply) -> Micros {
        if supply.coming == 0 {
            return 0;
        }
        match self.drained_in(name, queued, supply.slots + supply.reserving) {
            // Not known yet.
            0 => supply.comes_in,
            without => without.min(supply.comes_in),
        }
    }

    /// How long so many slots take for the queue.
    pub(super) fn drained_in(&self, name: &ActionId, queued: u32, slots: u32) -> Micros {
        if slots == 0 {
            return Micros::MAX;
        }
        let service = self.env.estimates.service(name).unwrap_or(0).max(self.oldest_run(name));
        u64::from(queued + 1).saturating_mul(service) / u64::from(slots)
    }

    /// How long the oldest run of the action has lasted: a floor for its service time.
    fn oldest_run(&self, name: &ActionId) -> Micros {
        let Some(action) = self.actions.get(name) else { return 0 };
        let containers = action.containers.iter().filter_map(|n| self.containers.get(n));
        let own = containers.filter_map(Container::busy_since);
        let leased = action.out.iter().filter_map(|n| self.requests.get(n)).map(OutRequest::sent_at);
        own.chain(leased).map(|since| self.now.since(since)).max().unwrap_or(0)
    }

    fn resume_cost(&self, name: &ActionId) -> Micros {
        let start_us = self.actions.get(name).map_or(0, |a| self.env.estimates.start(&a.spec.image));
        self.env.estimates.resume(start_us)
    }

    fn resumable(&self, name: &ActionId) -> Option<u64> {
        let action = self.actions.get(name)?;
        action.containers.iter().copied().find(|n| {
            self.containers.get(n).is_some_and(|c| c.state() == Lifecycle::Paused && c.revision == action.spec.revision)
        })
    }

    /// What a start here costs, with those under way before it; none if it can never fit.
    fn start_cost(&self, name: &ActionId) -> Option<Micros> {
        let action = self.actions.get(name)?;
        if !self.may_start(name) {
            return None;
        }
        let alone = self.env.estimates.start(&action.spec.image);
        let ahead = self.starting() as u64 + self.starts.iter().count() as u64;
        let crowded = alone.saturating_mul(1 + ahead / self.cfg().parallel_starts as u64);
        // When memory is short, somebody has to go first.
        let short = !self.has_room(action.spec.memory_mb);
        Some(if short { crowded + self.cfg().urgent_window_us } else { crowded })
    }

    /// The cheapest peer to ask for the activation that would ask, which has not just asked it in vain; of two random
    /// ones that show free slots, the freer.
    fn best_candidate(&mut self, name: &ActionId) -> Option<Candidate> {
        let action = self.actions.get(name)?;
        let asker = self.asker(name)?;
        let asked = &self.activations.get(&asker)?.asked;
        let hint = self.activations.get(&asker)?.hint.clone();
        let asking: Vec<&NodeId> = self.asking(action).collect();
        let silent = self.silent(action);
        let start_us = self.env.estimates.start(&action.spec.image);
        let service_us = self.env.estimates.service(name).unwrap_or(0);
        let adverts = self.adverts.get(&action.hash);
        let mut free: Vec<Candidate> = Vec::new();
        let mut rest: Vec<Candidate> = Vec::new();
        for (peer, facts) in &self.peers {
            if !facts.live || facts.draining {
                continue;
            }
            let silence = silent.get(peer).copied().unwrap_or(0);
            if silence > ANSWERS_WITHIN {
                continue;
            }
            let rtt = self.env.estimates.rtt(peer).max(silence);
            let shown = adverts.and_then(|a| a.get(peer)).filter(|a| a.epoch == facts.epoch);
            let shown_free = shown.map_or(0, |a| a.free(self.now, self.cfg()));
            // What gossip shows is believed again some time after it was asked for in vain.
            let may_serve = shown_free > 0 || shown.is_some_and(|a| a.shows_paused(self.now, self.cfg()));
            let (was_asked, hinted) = (asked.contains(peer), hint.as_ref() == Some(peer));
            if was_asked && ((!may_serve && !hinted) || asking.contains(&peer)) {
                continue;
            }
            let candidate = |free, cost, wait_us| {
                let most = if shown.is_some_and(PeerAdvert::shows_many) { MOST_SLOTS } else { free };
                let carries = wait_us == 0;
                Candidate { peer: peer.clone(), free, most, cost: rtt + cost, wait_us, start: false, carries }
            };
            if shown_free > 0 {
                free.push(candidate(shown_free, 0, 0));
            } else if asking.contains(&peer) {
                continue;
            } else if hinted && !was_asked {
                free.push(candidate(1, 0, 0));
            } else {
                let advert = shown.map_or_else(Advert::default, |a| a.advert);
                let wait_us = self.cfg().longest_wait_us().min(start_us.saturating_mul(4));
                if advert.paused > 0 {
                    rest.push(candidate(1, self.env.estimates.resume(start_us), wait_us));
                } else if hinted || advert.warm > 0 {
                    // Its owner knows whether a slot is free by now, or comes free sooner than a start would be done. If
                    // not, it says so at once.
                    let cost = (2 * service_us).min(start_us / 2);
                    rest.push(Candidate { carries: true, ..candidate(1, cost, wait_us.min(start_us)) });
                } else if advert.starting > 0 {
                    rest.push(candidate(1, start_us / 2, wait_us));
                }
            }
        }
        if !free.is_empty() {
            let one = self.random(free.len());
            let other = self.random(free.len());
            let pick = if free[other].free > free[one].free { other } else { one };
            return Some(free.swap_remove(pick));
        }
        let not_yet_free = rest.into_iter().min_by_key(|c| c.cost);
        not_yet_free.or_else(|| self.peer_with_room(name))
    }

    /// How long peers have not answered a Reserve that they were to answer at once: a floor for their round trip.
    fn silent(&self, action: &Action) -> BTreeMap<&NodeId, Micros> {
        let mut silent: BTreeMap<&NodeId, Micros> = BTreeMap::new();
        for request in action.reserving.iter().filter_map(|number| self.requests.get(number)) {
            if let Some(since) = request.unanswered_since().filter(|_| self.left_at_once(request)) {
                let longest = silent.entry(request.to()).or_default();
                *longest = self.now.since(since).max(*longest);
            }
        }
        silent
    }

    /// When this host can't start it (now), or memory is short here: a peer with room to start a container.
    fn peer_with_room(&self, name: &ActionId) -> Option<Candidate> {
        let action = self.actions.get(name)?;
        let needed_mb = action.spec.memory_mb;
        if self.has_room(needed_mb) && self.may_start(name) {
            return None;
        }
        let asked = &self.activations.get(&self.start_asker(name)?)?.asked_to_start;
        let start_us = self.env.estimates.start(&action.spec.image);
        let asking: BTreeSet<&NodeId> = self.asking(action).collect();
        let roomy = self.peers.iter().filter(|(peer, facts)| {
            let has_room = facts.room_mb >= needed_mb && facts.no_room_until.is_none_or(|until| self.now >= until);
            facts.live && !facts.draining && has_room && !asked.contains(peer) && !asking.contains(peer)
        });
        let (peer, facts) = roomy.max_by_key(|(_, facts)| facts.room_mb)?;
        debug_assert!(facts.live);
        let cost = self.env.estimates.rtt(peer) + start_us;
        let wait_us = self.cfg().longest_wait_us();
        Some(Candidate { peer: peer.clone(), free: 1, most: 1, cost, wait_us, start: true, carries: false })
    }

    /// Peers that are asked for slots without a body at the moment.
    fn asking<'n>(&'n self, action: &'n Action) -> impl Iterator<Item = &'n NodeId> {
        let requests = action.reserving.iter().filter_map(|number| self.requests.get(number));
        requests.filter(|request| !request.carries_body()).map(OutRequest::to)
    }

    /// The first in the queue that may still ask a peer.
    fn asker(&self, name: &ActionId) -> Option<ActivationId> {
        self.actions.get(name)?.queue.values().find(|id| self.asked_by(id) < MOST_ASKED).copied()
    }

    /// The same for a start at a peer; or the last in the queue, if the first has asked all peers there are.
    fn start_asker(&self, name: &ActionId) -> Option<ActivationId> {
        let first = self.asker(name)?;
        let last = *self.actions.get(name)?.queue.values().next_back()?;
        let instead = self.asked_by(&first) >= self.live_peers() && self.asked_by(&last) < self.asked_by(&first);
        Some(if instead { last } else { first })
    }

    fn asked_by(&self, id: &ActivationId) -> usize {
        self.activations.get(id).map_or(MOST_ASKED, |activation| activation.asked.len())
    }

    /// Sends a Reserve; a small body travels with it to a peer that has a warm container.
    fn reserve_at(&mut self, name: &ActionId, candidate: Candidate, needed: u32) -> bool {
        let asker = if candidate.start { self.start_asker(name) } else { self.asker(name) };
        let Some(id) = asker else { return false };
        let Some(epoch) = self.peers.get(&candidate.peer).map(|p| p.epoch) else { return false };
        let Some(activation) = self.activations.get_mut(&id) else { return false };
        activation.asked.push(candidate.peer.clone());
        if candidate.start {
            activation.asked_to_start.push(candidate.peer.clone());
        }
        activation.hint = None;
        let carried = candidate.carries && activation.has_small_body;
        let run = carried.then_some(Attempt { activation: id, attempt: activation.attempt });
        if carried {
            self.dequeue(id);
        }
        let slots = needed.min(candidate.most).max(1);
        let Candidate { peer, wait_us, start, .. } = candidate;
        let ask = Ask { to: peer, owner_epoch: epoch, slots, wait_us, start, run, waits_since: self.now };
        self.send_reserve(name, ask)
    }

    pub(super) fn send_reserve(&mut self, name: &ActionId, ask: Ask) -> bool {
        let Ask { to, owner_epoch, slots, wait_us, start, run, waits_since } = ask;
        let slots = slots.min(MOST_SLOTS);
        let Some(action) = self.actions.get(name) else { return false };
        let (revision, timeout_us) = (action.spec.revision.clone(), action.spec.timeout_us);
        self.count_taken(name, &to, slots);
        let request = self.next_request(&to);
        let open_from = self.open_from(&to);
        let number = request.number;
        self.record(|_| What::Asked { to: to.clone(), owner_epoch });
        let message =
            Reserve { request, owner_epoch, open_from, action: name.clone(), revision, slots, wait_us, start, run };
        let reserve =
            SendReserve { to, message, timeout_us: wait_us + if run.is_some() { timeout_us } else { SECOND } };
        self.emit(Output::SendReserve(reserve.clone()));
        self.requests.insert(number, OutRequest::reserve(reserve, waits_since, self.now));
        if let Some(action) = self.actions.get_mut(name) {
            action.reserving.insert(number);
        }
        true
    }
}
