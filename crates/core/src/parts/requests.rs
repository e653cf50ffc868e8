//! Requests under way at peers: what each asks for, and for how long its owner must keep the answer.

use std::collections::{BTreeMap, BTreeSet};

use crate::config::Config;
use crate::ids::{ActionId, ActivationId, Fence, NodeId};
use crate::mutations::{Mutation, on};
use crate::output::{Output, SendReserve, SendRun};
use crate::parts::PerAction;
use crate::parts::held_leases::LeaseKey;
use crate::time::{Micros, SECOND, Time};

/// Sends of one request whose outcome is unknown, the first included.
const MOST_TRIES: u32 = 2;

/// A healthy peer answers a Reserve within this time, plus the wait that the Reserve allows.
const ANSWERS_WITHIN: Micros = SECOND;

/// The minimum timeout of a retry.
const RETRY_AT_LEAST: Micros = SECOND;

/// Recalls kept for a grant that may still be on its way.
const MOST_EARLY_RECALLS: usize = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Requests {
    by_number: BTreeMap<u64, OutRequest>,
    windows: BTreeMap<NodeId, Window>,
    /// No number is used twice in one epoch.
    last_number: u64,
}

/// The requests for one action.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Asked {
    /// Reserves that have no answer yet.
    reserving: BTreeSet<u64>,
    /// Requests whose runs are believed to be in progress at peers.
    running: BTreeSet<u64>,
}

/// The answers that one peer has to keep.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Window {
    /// How many requests were sent to it.
    sent: u64,
    /// The numbers of the requests that may still be retried, each with the value that `sent` had then.
    open: BTreeMap<u64, u64>,
}

/// A request under way at a peer. Boxed, because a map moves its values at each insertion and removal.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum OutRequest {
    Reserve(Box<OutReserve>),
    Run(Box<OutRun>),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct OutReserve {
    pub(crate) send: SendReserve,
    pub(crate) run: Option<ActivationId>,
    /// The grant has arrived, and the attached run is still in flight.
    pub(crate) granted: bool,
    /// The lease that it made.
    pub(crate) lease: Option<LeaseKey>,
    pub(crate) sent_at: Time,
    pub(crate) tries: u32,
    /// An earlier send has an unknown outcome. Only the addressed owner epoch can confirm that it did not run.
    pub(crate) unsure: bool,
    /// Recalls of leases that are not known here: one of them may be overtaking this request's grant.
    pub(crate) early_recalls: BTreeSet<Fence>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct OutRun {
    pub(crate) send: SendRun,
    pub(crate) lease: LeaseKey,
    pub(crate) sent_at: Time,
    pub(crate) tries: u32,
    pub(crate) unsure: bool,
    pub(crate) is_stream: bool,
}

impl Requests {
    /// The open Reserves that ask a peer for a new container.
    pub(crate) fn starts(&self) -> impl Iterator<Item = &SendReserve> {
        self.by_number.values().filter_map(|request| match request {
            OutRequest::Reserve(reserve) if reserve.send.start => Some(&reserve.send),
            _ => None,
        })
    }

    pub(crate) fn get(&self, number: u64) -> Option<&OutRequest> {
        self.by_number.get(&number)
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.by_number.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_number.is_empty()
    }

    /// The requests that carry a body, each with its activation.
    pub(crate) fn bodies(&self) -> impl Iterator<Item = (ActivationId, &OutRequest)> {
        self.by_number.values().filter_map(|request| Some((request.activation()?, request)))
    }

    /// An action's Reserves that have no answer yet.
    pub(crate) fn reserves<'r>(&'r self, asked: &'r Asked) -> impl Iterator<Item = &'r OutReserve> {
        asked.reserving.iter().filter_map(|number| match self.get(*number)? {
            OutRequest::Reserve(reserve) => Some(&**reserve),
            OutRequest::Run(_) => None,
        })
    }

    /// When the oldest of an action's runs at peers was sent. Streams do not count.
    pub(crate) fn running_since(&self, asked: &Asked) -> Option<Time> {
        // Requests are numbered as they are sent, so the first is the oldest.
        let mut running = asked.running.iter().filter_map(|number| self.get(*number));
        running.find(|request| !matches!(request, OutRequest::Run(run) if run.is_stream)).map(OutRequest::sent_at)
    }

    /// Whether the peer has to keep an answer for this node.
    pub(crate) fn is_open_at(&self, peer: &NodeId) -> bool {
        self.windows.get(peer).is_some_and(|window| !window.open.is_empty())
    }

    /// Returns the number for a new request, and the lowest that may still be retried at that peer.
    ///
    /// The owner keeps its answers from there up, and only so many: a request that has been out for long (a long
    /// run) gives up its right to a retry rather than shut out all later ones.
    pub(crate) fn open(&mut self, to: &NodeId, cfg: &Config) -> (u64, u64) {
        self.last_number += 1;
        let window = self.windows.entry(to.clone()).or_default();
        window.sent += 1;
        window.open.insert(self.last_number, window.sent);
        while let Some(oldest) = window.open.first_entry() {
            if window.sent - oldest.get() <= cfg.answers_per_holder as u64 / 2 {
                return (self.last_number, *oldest.key());
            }
            if let Some(request) = self.by_number.get_mut(&oldest.remove_entry().0) {
                request.forbid_retry();
            }
        }
        (self.last_number, self.last_number)
    }

    pub(crate) fn add_reserve(&mut self, send: SendReserve, now: Time, actions: &mut impl PerAction<Asked>) {
        let number = send.request.number;
        if let Some(asked) = actions.of(&send.action) {
            asked.reserving.insert(number);
        }
        let reserve = OutReserve {
            run: send.run.map(|r| r.activation),
            send,
            granted: false,
            lease: None,
            sent_at: now,
            tries: 1,
            unsure: false,
            early_recalls: BTreeSet::new(),
        };
        self.by_number.insert(number, OutRequest::Reserve(Box::new(reserve)));
    }

    pub(crate) fn add_run(&mut self, send: SendRun, lease: LeaseKey, now: Time, actions: &mut impl PerAction<Asked>) {
        let number = send.request.number;
        if let Some(asked) = actions.of(&send.action) {
            asked.running.insert(number);
        }
        let run = OutRun { lease, sent_at: now, tries: 1, unsure: false, is_stream: false, send };
        self.by_number.insert(number, OutRequest::Run(Box::new(run)));
    }

    /// Returns the run, unless it is over or a stream already.
    pub(crate) fn begin_stream(&mut self, number: u64) -> Option<&OutRun> {
        let OutRequest::Run(run) = self.by_number.get_mut(&number)? else { return None };
        (!std::mem::replace(&mut run.is_stream, true)).then_some(run)
    }

    /// A Reserve that carries a run has made a lease, and stays until that run ends.
    pub(crate) fn note_grant(&mut self, number: u64, lease: LeaseKey, actions: &mut impl PerAction<Asked>) {
        let Some(OutRequest::Reserve(reserve)) = self.by_number.get_mut(&number) else { return };
        (reserve.granted, reserve.lease) = (true, Some(lease));
        if let Some(asked) = actions.of(&reserve.send.action) {
            asked.reserving.remove(&number);
            asked.running.insert(number);
        }
    }

    /// Remembers the recall of an unknown lease with each Reserve whose grant it may have overtaken.
    pub(crate) fn note_early_recall(&mut self, owner: &NodeId, fence: Fence) {
        for request in self.by_number.values_mut() {
            if let OutRequest::Reserve(reserve) = request
                && !reserve.granted
                && reserve.send.to == *owner
            {
                reserve.early_recalls.insert(fence);
                if reserve.early_recalls.len() > MOST_EARLY_RECALLS {
                    reserve.early_recalls.pop_first();
                }
            }
        }
    }

    /// The outcome of a send is unknown. Returns the next send, if the request carries a body and has a try left.
    pub(crate) fn retry(&mut self, number: u64, now: Time) -> Option<Output> {
        // The rest of the original timeout, but at least enough to fetch a stored outcome.
        let left_us = |timeout_us: Micros, sent_at| timeout_us.saturating_sub(now.since(sent_at)).max(RETRY_AT_LEAST);
        match self.by_number.get_mut(&number)? {
            OutRequest::Reserve(reserve) if reserve.run.is_some() && reserve.tries < MOST_TRIES => {
                (reserve.tries, reserve.unsure) = (reserve.tries + 1, true);
                if on(Mutation::CountsFromLastSend) && !reserve.granted {
                    reserve.sent_at = now;
                }
                let timeout_us = left_us(reserve.send.timeout_us, reserve.sent_at);
                Some(Output::SendReserve(SendReserve { timeout_us, ..reserve.send.clone() }))
            }
            OutRequest::Run(run) if run.tries < MOST_TRIES => {
                (run.tries, run.unsure) = (run.tries + 1, true);
                let timeout_us = left_us(run.send.timeout_us, run.sent_at);
                Some(Output::SendRun(SendRun { timeout_us, ..run.send.clone() }))
            }
            _ => None,
        }
    }

    pub(crate) fn forbid_retry(&mut self, number: u64) {
        if let Some(request) = self.by_number.get_mut(&number) {
            request.forbid_retry();
        }
    }

    /// The owner still keeps its answer, until [`Self::owner_may_forget`].
    pub(crate) fn remove(&mut self, number: u64, actions: &mut impl PerAction<Asked>) -> Option<OutRequest> {
        let request = self.by_number.remove(&number)?;
        if let Some(asked) = actions.of(request.action()) {
            let index = if request.runs_body() { &mut asked.running } else { &mut asked.reserving };
            index.remove(&number);
        }
        Some(request)
    }

    /// Drops a request that was never sent.
    pub(crate) fn remove_unsent(&mut self, number: u64, actions: &mut impl PerAction<Asked>) {
        if let Some(request) = self.remove(number, actions) {
            self.owner_may_forget(request.to(), number);
        }
    }

    /// Lets the owner drop its answer to a request, once neither a retry nor a recovery after a crash can need it.
    pub(crate) fn owner_may_forget(&mut self, to: &NodeId, number: u64) {
        if let Some(window) = self.windows.get_mut(to) {
            window.open.remove(&number);
        }
    }

    pub(crate) fn forget_peer(&mut self, peer: &NodeId) {
        self.windows.remove(peer);
    }

    /// For a model that knows that no request is open, and none will follow.
    pub(crate) fn forget_numbers(&mut self) {
        self.last_number = 0;
        self.windows.clear();
    }

    pub(crate) fn check<'a>(&self, actions: impl Iterator<Item = &'a Asked>) -> Result<(), String> {
        let are = |numbers: &BTreeSet<u64>, running| {
            numbers.iter().all(|number| self.get(*number).is_some_and(|request| request.runs_body() == running))
        };
        for asked in actions {
            if !are(&asked.reserving, false) || !are(&asked.running, true) {
                return Err("the index of requests by action is out of date".to_owned());
            }
        }
        Ok(())
    }

    /// An action's open Reserves at one peer, without those for visitors.
    pub(crate) fn unanswered<'r>(&'r self, asked: &'r Asked, peer: &'r NodeId) -> impl Iterator<Item = &'r OutReserve> {
        self.reserves(asked).filter(move |reserve| reserve.send.to == *peer && reserve.send.container.is_none())
    }
}

impl Asked {
    pub(crate) fn is_reserving(&self) -> bool {
        !self.reserving.is_empty()
    }
}

impl OutReserve {
    /// The slots asked for beside that of the run that goes along, unless they are for visitors.
    pub(crate) fn slots_for_queue(&self) -> u32 {
        if self.send.container.is_some() { 0 } else { self.send.slots - u32::from(self.run.is_some()) }
    }

    /// Whether a healthy peer would have answered by now.
    pub(crate) fn is_overdue(&self, now: Time) -> bool {
        now.since(self.sent_at) > self.send.wait_us + ANSWERS_WITHIN
    }
}

impl OutRequest {
    pub(crate) fn to(&self) -> &NodeId {
        match self {
            OutRequest::Reserve(r) => &r.send.to,
            OutRequest::Run(r) => &r.send.to,
        }
    }

    pub(crate) fn sent_at(&self) -> Time {
        match self {
            OutRequest::Reserve(r) => r.sent_at,
            OutRequest::Run(r) => r.sent_at,
        }
    }

    pub(crate) fn action(&self) -> &ActionId {
        match self {
            OutRequest::Reserve(r) => &r.send.action,
            OutRequest::Run(r) => &r.send.action,
        }
    }

    /// Whether that peer has a slot for the body that it carries.
    pub(crate) fn runs_body(&self) -> bool {
        match self {
            OutRequest::Reserve(r) => r.granted,
            OutRequest::Run(_) => true,
        }
    }

    /// The activation whose body the request carries.
    pub(crate) fn activation(&self) -> Option<ActivationId> {
        match self {
            OutRequest::Reserve(r) => r.run,
            OutRequest::Run(r) => Some(r.send.attempt.activation),
        }
    }

    fn forbid_retry(&mut self) {
        match self {
            OutRequest::Reserve(r) => r.tries = MOST_TRIES,
            OutRequest::Run(r) => r.tries = MOST_TRIES,
        }
    }
}
