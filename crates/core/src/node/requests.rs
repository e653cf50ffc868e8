//! Requests under way at peers: what each asks for, and for how long its owner must keep the answer.

use std::collections::BTreeSet;

use super::{Action, Node};
use crate::ids::{ActionId, ActivationId, Fence, NodeId, RequestId};
use crate::output::{SendReserve, SendRun};
use crate::parts::held_leases::LeaseKey;
use crate::time::{Micros, SECOND, Time};

/// Sends of one request whose outcome is unknown, the first included.
pub(super) const MOST_TRIES: u32 = 2;

/// A healthy peer answers a Reserve within this time, plus the wait that the Reserve allows.
const ANSWERS_WITHIN: Micros = SECOND;

/// The minimum timeout of a retry.
pub(super) const RETRY_AT_LEAST: Micros = SECOND;

/// A request under way at a peer. Boxed, because a map moves its values at each insertion and removal.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum OutRequest {
    Reserve(Box<OutReserve>),
    Run(Box<OutRun>),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct OutReserve {
    pub(super) send: SendReserve,
    pub(super) run: Option<ActivationId>,
    /// The grant has arrived, and the attached run is still in flight.
    pub(super) granted: bool,
    /// The lease that it made.
    pub(super) lease: Option<LeaseKey>,
    pub(super) sent_at: Time,
    pub(super) tries: u32,
    /// An earlier send has an unknown outcome. Only the addressed owner epoch can confirm that it did not run.
    pub(super) unsure: bool,
    /// Recalls of leases that are not known here: one of them may be overtaking this request's grant.
    pub(super) early_recalls: BTreeSet<Fence>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct OutRun {
    pub(super) send: SendRun,
    pub(super) lease: LeaseKey,
    pub(super) sent_at: Time,
    pub(super) tries: u32,
    pub(super) unsure: bool,
}

impl OutReserve {
    /// The slots asked for beside that of the run that goes along.
    pub(super) fn slots_for_queue(&self) -> u32 {
        self.send.slots - u32::from(self.run.is_some())
    }

    /// Whether a healthy peer would have answered by now.
    pub(super) fn is_overdue(&self, now: Time) -> bool {
        now.since(self.sent_at) > self.send.wait_us + ANSWERS_WITHIN
    }
}

impl OutRequest {
    pub(super) fn reserve(send: SendReserve, now: Time) -> Self {
        Self::Reserve(Box::new(OutReserve {
            run: send.run.map(|r| r.activation),
            send,
            granted: false,
            lease: None,
            sent_at: now,
            tries: 1,
            unsure: false,
            early_recalls: BTreeSet::new(),
        }))
    }

    pub(super) fn to(&self) -> &NodeId {
        match self {
            OutRequest::Reserve(r) => &r.send.to,
            OutRequest::Run(r) => &r.send.to,
        }
    }

    pub(super) fn sent_at(&self) -> Time {
        match self {
            OutRequest::Reserve(r) => r.sent_at,
            OutRequest::Run(r) => r.sent_at,
        }
    }

    pub(super) fn action(&self) -> &ActionId {
        match self {
            OutRequest::Reserve(r) => &r.send.action,
            OutRequest::Run(r) => &r.send.action,
        }
    }

    /// Whether that peer has a slot for the body that it carries.
    pub(super) fn runs_body(&self) -> bool {
        match self {
            OutRequest::Reserve(r) => r.granted,
            OutRequest::Run(_) => true,
        }
    }

    /// The activation whose body the request carries.
    pub(super) fn activation(&self) -> Option<ActivationId> {
        match self {
            OutRequest::Reserve(r) => r.run,
            OutRequest::Run(r) => Some(r.send.attempt.activation),
        }
    }
}

/// The timeout of a retry: the rest of the original timeout, but at least enough to fetch a stored outcome.
pub(super) fn left(now: Time, reserve: &OutReserve) -> Micros {
    reserve.send.timeout_us.saturating_sub(now.since(reserve.sent_at)).max(RETRY_AT_LEAST)
}

impl Node {
    pub(super) fn next_request(&mut self, to: &NodeId) -> RequestId {
        self.counters.request += 1;
        let number = self.counters.request;
        if let Some(peer) = self.peers.get_mut(to) {
            peer.sent += 1;
            peer.open.insert(number, peer.sent);
        }
        RequestId { holder: self.id.clone(), epoch: self.epoch, number }
    }

    /// The lowest number that may still be retried at that peer.
    ///
    /// The owner keeps its answers from here up, and only so many: a request that has been out for long (a long
    /// run) gives up its right to a retry rather than shut out all later ones.
    pub(super) fn open_from(&mut self, to: &NodeId) -> u64 {
        let next = self.counters.request + 1;
        let most = self.env.cfg.answers_per_holder as u64 / 2;
        let Some(peer) = self.peers.get_mut(to) else { return next };
        while let Some((oldest, sent)) = peer.open.first_key_value().map(|(n, s)| (*n, *s)) {
            if peer.sent - sent <= most {
                return oldest;
            }
            peer.open.pop_first();
            match self.requests.get_mut(&oldest) {
                Some(OutRequest::Reserve(r)) => r.tries = MOST_TRIES,
                Some(OutRequest::Run(r)) => r.tries = MOST_TRIES,
                None => {}
            }
        }
        next
    }

    /// Whether the time to the answer is a round trip. A journaled body leaves only after a write to the disk.
    pub(super) fn left_at_once(&self, reserve: &OutReserve) -> bool {
        !reserve.run.is_some_and(|id| self.backlog.is_kept(id))
    }

    /// The action's Reserves that have no answer yet.
    pub(super) fn reserves<'n>(&'n self, action: &'n Action) -> impl Iterator<Item = &'n OutReserve> {
        action.reserving.iter().filter_map(|number| match self.requests.get(number)? {
            OutRequest::Reserve(reserve) => Some(&**reserve),
            OutRequest::Run(_) => None,
        })
    }

    /// Closes a request whose outcome is known or no longer awaited.
    pub(super) fn close_request(&mut self, number: u64) {
        let Some(request) = self.take_request(number) else { return };
        if let Some((to, number)) = self.backlog.note_handed(request.activation(), (request.to().clone(), number)) {
            self.owner_may_forget(&to, number);
        }
    }

    /// Drops a request that was never sent.
    pub(super) fn drop_request(&mut self, number: u64) {
        if let Some(request) = self.take_request(number) {
            self.owner_may_forget(request.to(), number);
        }
    }

    pub(super) fn take_request(&mut self, number: u64) -> Option<OutRequest> {
        let request = self.requests.remove(&number)?;
        if let Some(action) = self.actions.get_mut(request.action()) {
            action.out.remove(&number);
        }
        Some(request)
    }

    /// Lets the owner drop its answer to a request, once neither a retry nor a recovery after a crash can need it.
    pub(super) fn owner_may_forget(&mut self, to: &NodeId, number: u64) {
        if let Some(peer) = self.peers.get_mut(to) {
            peer.open.remove(&number);
        }
    }

    pub(super) fn forget_reserving(&mut self, name: &ActionId, number: u64) {
        if let Some(action) = self.actions.get_mut(name) {
            action.reserving.remove(&number);
        }
    }
}
