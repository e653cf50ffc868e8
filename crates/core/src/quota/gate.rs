//! Admits a namespace's calls at one node. A call within the node's permits asks nobody. Any other waits for the home's answer.
//! While the home gives none, the node admits its equal share of each limit.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::minute::Minute;
use super::{Allowance, Amount, Decision, Limit, Line, Resource, Shared};
use crate::ids::NodeId;
use crate::mutations::{Mutation, on};
use crate::time::{Micros, SECOND, Time};

/// Why a call is refused.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Throttle {
    pub limit: Limit,
    pub most: u64,
    pub used: u64,
    pub retry_after_us: Micros,
    /// Set if the cause is not simply that the limit is reached.
    pub reason: Option<Arc<str>>,
}

/// What a namespace's calls take at one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CallsInUse {
    pub last_minute: u64,
    pub in_flight: u64,
    pub bytes: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Gate {
    rate: Option<Batch>,
    concurrency: Option<Batch>,
    /// The number of live members, while the home does not answer.
    sharers: Option<u64>,
    most_bytes: Option<u64>,
    admitted: Minute,
    mb_ms: Minute,
    /// The bytes of each call.
    in_flight: BTreeMap<u64, u64>,
    /// Its bytes, and since when it waits.
    waiting: BTreeMap<u64, (u64, Time)>,
    /// Of both.
    bytes: u64,
    /// The home has just said that the rate is used up. Calls are refused until then without a new question.
    spent: Option<(Time, Throttle)>,
    /// The first and the last of such answers that have followed each other closely.
    shortage: Option<(Time, Time)>,
    /// When a waiting call was refused last.
    refused_at: Option<Time>,
}

/// The permits of one limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Batch {
    most: u64,
    permits: u64,
    /// The most that were in use since the last report.
    peak: u64,
}

impl Gate {
    pub(super) fn set_limits(&mut self, most: &BTreeMap<Resource, u64>, most_bytes: Option<u64>, shared: &mut Shared) {
        let batch = |resource| most.get(&resource).map(|most| Batch { most: *most, ..Batch::default() });
        (self.rate, self.concurrency) = (batch(Resource::Rate), batch(Resource::Calls));
        (self.most_bytes, self.spent, self.sharers) = (most_bytes, None, None);
        self.serve(shared);
    }

    pub(super) fn in_use(&self, now: Time) -> CallsInUse {
        let mut admitted = self.admitted.clone();
        admitted.advance(now);
        CallsInUse { last_minute: admitted.sum(), in_flight: self.in_flight.len() as u64, bytes: self.bytes }
    }

    pub(super) fn mb_ms(&self) -> u64 {
        self.mb_ms.sum()
    }

    pub(super) fn waits_since(&self) -> Option<Time> {
        self.waiting.values().next().map(|(_, since)| *since)
    }

    pub(super) fn admit_at_once(&mut self, call: u64, bytes: u64, shared: &mut Shared) -> bool {
        self.admitted.advance(shared.now);
        let fits = self.waiting.is_empty() && self.lack().is_none() && self.too_many_bytes(bytes).is_none();
        if fits {
            self.bytes += bytes;
            self.admit(call, bytes, shared);
        }
        fits
    }

    /// Lets a call wait, or refuses it.
    pub(super) fn queue(&mut self, call: u64, bytes: u64, shared: &mut Shared) {
        let spent = self.spent.as_ref().filter(|(until, _)| shared.now < *until && self.lack() == Some(Resource::Rate));
        let is_full = self.waiting.len() >= shared.cfg().queue_per_action;
        let throttle = (self.too_many_bytes(bytes))
            .or_else(|| spent.map(|(_, throttle)| throttle.clone()))
            .or_else(|| is_full.then(|| self.unanswered("too many calls wait for a permit".to_owned()))?);
        if throttle.is_some() {
            return shared.decisions.push_back(Decision::Admission { call, throttle });
        }
        self.bytes += bytes;
        self.waiting.insert(call, (bytes, shared.now));
        self.serve(shared);
    }

    pub(super) fn end(&mut self, call: u64, mb_ms: u64, shared: &mut Shared) {
        let bytes = self.in_flight.remove(&call).or_else(|| Some(self.waiting.remove(&call)?.0));
        self.bytes -= bytes.unwrap_or(0);
        if mb_ms > 0 {
            self.mb_ms.add(shared.now, mb_ms);
        }
        self.serve(shared);
    }

    /// Admits the waiting calls for which there are permits.
    pub(super) fn serve(&mut self, shared: &mut Shared) {
        self.admitted.advance(shared.now);
        self.mb_ms.advance(shared.now);
        while self.lack().is_none()
            && let Some((call, (bytes, _))) = self.waiting.pop_first()
        {
            self.admit(call, bytes, shared);
        }
    }

    /// Gives back the permits beyond the recent demand, or all that are unused, and describes the rest.
    pub(super) fn line(&mut self, resource: &Resource, keeps_spare: bool, now: Time) -> Option<Line> {
        let (waiting, frees_in_us) = (self.waiting.len() as u64, self.admitted.frees_in_us(now));
        let (batch, used) = self.batch(resource)?;
        let needed = if waiting > 0 { used + waiting } else { 0 };
        let demand = std::mem::take(&mut batch.peak).max(needed);
        // Four seconds of the whole rate outlast a renewal. A node that dies must not take more with it.
        let most_spare = if *resource == Resource::Rate { batch.most / 16 } else { u64::MAX };
        let desired = if keeps_spare && demand > 0 { demand + most_spare.min(demand / 2 + 2) } else { 0 };
        let permits = batch.permits.min(desired.max(needed).max(used));
        if !on(Mutation::SparePermitsKept) {
            batch.permits = permits;
        }
        Some(Line {
            most: batch.most,
            amount: Amount { held: permits.max(used), kept: used, leaving: 0 },
            needed,
            desired,
            frees_in_us: frees_in_us.filter(|_| *resource == Resource::Rate),
            idle_us: None,
        })
    }

    /// Takes the home's answer to the report that was sent at `sent_at`.
    pub(super) fn on_grant(&mut self, allowances: &BTreeMap<Resource, Allowance>, sent_at: Time, shared: &mut Shared) {
        for (resource, allowance) in allowances {
            if let Some((batch, _)) = self.batch(resource) {
                batch.permits = allowance.cap;
            }
        }
        self.serve(shared);
        let Some((resource, allowance)) = self.lack().and_then(|lack| allowances.get_key_value(&lack)) else { return };
        let Some(retry_after_us) = allowance.exhausted_for_us else { return };
        let Allowance { most, total: used, reason, .. } = allowance.clone();
        let throttle = Throttle { limit: resource.limit(), most, used, retry_after_us, reason };
        let (now, interval_us, turn_us) = (shared.now, shared.cfg().decide_interval_us, shared.cfg().quota_turn_us());
        if *resource == Resource::Rate {
            let first = self.shortage.filter(|(_, last)| now.since(*last) < turn_us).map_or(now, |(first, _)| first);
            self.shortage = Some((first, now));
            // A burst that had to wait a minute ago leaves the minute late, so calls sit out a short shortage.
            if now.since(first).saturating_add(retry_after_us) < turn_us {
                return;
            }
            self.refuse_until(sent_at, &throttle, shared);
            self.spent = Some((shared.now + interval_us.min(retry_after_us), throttle));
        } else {
            // The home adds up reports of different moments, so only a long wait shows that the limit is reached.
            let is_shown = self.refused_at.is_some_and(|at| now.since(at) < turn_us);
            self.refuse_until(sent_at - if is_shown { interval_us / 2 } else { turn_us }, &throttle, shared);
        }
    }

    /// Refuses the calls that have waited since `since` or longer.
    pub(super) fn give_up(&mut self, since: Time, home: &NodeId, shared: &mut Shared) {
        if self.waits_since().is_some_and(|first| first <= since)
            && let Some(throttle) = self.unanswered(format!(
                "node {home}, which counts them, does not answer, and this node has admitted its share"
            ))
        {
            self.refuse_until(since, &throttle, shared);
        }
    }

    pub(super) fn may_share(&self) -> bool {
        self.sharers.is_none() && self.rate.or(self.concurrency).is_some()
    }

    pub(super) fn share_with(&mut self, sharers: Option<u64>) {
        self.sharers = sharers;
    }

    pub(super) fn lapse(&mut self) {
        self.rate.iter_mut().chain(&mut self.concurrency).for_each(|batch| batch.permits = 0);
    }

    /// Whether the home has anything to count.
    pub(super) fn is_in_use(&self) -> bool {
        let in_use = |batch: Option<Batch>, used| batch.is_some_and(|batch| batch.permits > 0 || used > 0);
        let (last_minute, in_flight) = (self.admitted.sum(), self.in_flight.len() as u64);
        self.sharers.is_some()
            || in_use(self.rate, last_minute + self.mb_ms())
            || in_use(self.concurrency, in_flight + self.mb_ms())
    }

    fn admit(&mut self, call: u64, bytes: u64, shared: &mut Shared) {
        self.in_flight.insert(call, bytes);
        self.admitted.add(shared.now, 1);
        for resource in [Resource::Rate, Resource::Calls] {
            if let Some((batch, used)) = self.batch(&resource) {
                batch.peak = batch.peak.max(used);
            }
        }
        shared.decisions.push_back(Decision::Admission { call, throttle: None });
    }

    fn refuse_until(&mut self, arrived_by: Time, throttle: &Throttle, shared: &mut Shared) {
        while self.waits_since().is_some_and(|since| since <= arrived_by)
            && let Some((call, (bytes, _))) = self.waiting.pop_first()
        {
            self.bytes -= bytes;
            self.refused_at = Some(shared.now);
            shared.decisions.push_back(Decision::Admission { call, throttle: Some(throttle.clone()) });
        }
    }

    /// The resource of which the next call would lack a permit.
    fn lack(&self) -> Option<Resource> {
        let permits = |batch: Batch| batch.permits.max(self.sharers.map_or(0, |sharers| batch.most.div_ceil(sharers)));
        if self.rate.is_some_and(|batch| permits(batch) <= self.admitted.sum()) {
            Some(Resource::Rate)
        } else {
            self.concurrency.filter(|batch| permits(*batch) <= self.in_flight.len() as u64).map(|_| Resource::Calls)
        }
    }

    /// With the permits that are in use.
    fn batch(&mut self, resource: &Resource) -> Option<(&mut Batch, u64)> {
        match resource {
            Resource::Rate => self.rate.as_mut().zip(Some(self.admitted.sum())),
            Resource::Calls => self.concurrency.as_mut().zip(Some(self.in_flight.len() as u64)),
            _ => None,
        }
    }

    fn too_many_bytes(&self, bytes: u64) -> Option<Throttle> {
        let used = self.bytes.saturating_add(bytes);
        let most = self.most_bytes.filter(|most| used > *most)?;
        Some(Throttle { limit: Limit::QueuedBytes, most, used, retry_after_us: SECOND, reason: None })
    }

    fn unanswered(&self, reason: String) -> Option<Throttle> {
        let resource = self.lack()?;
        let Batch { most, permits: used, .. } = if resource == Resource::Rate { self.rate } else { self.concurrency }?;
        Some(Throttle { limit: resource.limit(), most, used, retry_after_us: SECOND, reason: Some(reason.into()) })
    }
}
