//! A node's own activations until they end, the queues in which they wait, and the bytes of their bodies.
//!
//! A body is counted once: as kept while the journal holds it, and otherwise as queued while its activation waits.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use crate::aside::Aside;
use crate::cause::{ColdCause, QueueLimit};
use crate::config::Config;
use crate::ids::{ActionId, ActivationId, ContainerId, Epoch, NodeId};
use crate::input::Calls;
use crate::output::Refusal;
use crate::parts::PerAction;
use crate::parts::waiters::Waiters;
use crate::share::{Bound, Holdings};
use crate::time::{Micros, Time};

/// Times a body may fail to reach its container before the activation is given up.
const MOST_NEVER_STARTED: u32 = 3;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Backlog {
    activations: BTreeMap<ActivationId, Box<Activation>>,
    queued_bytes: u64,
    /// Journaled bodies. They count against `queue_bytes` like queued bodies.
    kept: BTreeMap<ActivationId, Kept>,
    kept_bytes: u64,
    /// The queued and kept bytes of each namespace, and the number of its kept bodies.
    held_bytes: Holdings,
    kept_bodies: Holdings,
    /// Per action, the number of journaled activations that the driver has yet to submit.
    awaited: BTreeMap<ActionId, usize>,
}

/// One action's waiting activations.
pub(crate) type Queue = Waiters<ContainerId, ActivationId>;

/// Only the backlog changes an activation. It lends out nothing but the `search`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Activation {
    pub(crate) action: ActionId,
    /// Set for a visitor, which no other container may serve.
    pub(crate) container: Option<ContainerId>,
    /// Bytes counted against `queue_bytes`. Zero for a journaled body, which is counted in `kept`.
    counted_bytes: u64,
    pub(crate) body_bytes: u64,
    /// The body is small enough to send with a Reserve that may be denied.
    pub(crate) has_small_body: bool,
    /// Its place in the queue, which it gets back when an owner refuses it.
    seq: u64,
    /// Since when it waits: its arrival, or when it was to be run again.
    pub(crate) waits_since: Time,
    pub(crate) search: Search,
    pub(crate) attempt: u32,
    never_started: u32,
    /// How much longer than usual it may wait, because its container was loading when its patience ended.
    extension_us: Micros,
    /// An earlier attempt may have run, so the outcome is never reported as 'has not run'.
    pub(crate) maybe_ran: bool,
    /// While queued: when the activation is refused or, if journaled, asks peers again.
    gives_up_at: Option<Time>,
    /// The caller has left, or a user has cancelled the call.
    pub(crate) cancelled: Option<Refusal>,
}

/// What an activation has learnt by asking peers for a slot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Search {
    /// Reserves for it that brought no slot, and the time that they took.
    pub(crate) denials: u32,
    pub(crate) lost_us: Micros,
    /// What the last of these Reserves showed.
    pub(crate) setback: Aside<Option<ColdCause>>,
    /// Peers that had room and did not start a container while it waited.
    pub(crate) failed_starters: BTreeSet<NodeId>,
    /// The starts of a service that have failed at peers while it waited. Unlike `failed_starters`, no advert undoes them.
    pub(crate) failed_starts: usize,
    /// When a peer was asked for the start that this activation still awaits.
    pub(crate) peer_starts_since: Option<Time>,
}

/// Bookkeeping for a journaled body.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Kept {
    action: ActionId,
    bytes: u64,
    /// The last request that carried the body, once that request is answered.
    handed: Option<(NodeId, u64)>,
    /// Set while the activation is journaled but not in progress. The driver will submit it later.
    awaited: Option<ActionId>,
    /// A user has cancelled it, so it is refused when it is submitted again.
    is_aborted: bool,
}

impl Backlog {
    pub(crate) fn get(&self, id: ActivationId) -> Option<&Activation> {
        self.activations.get(&id).map(|activation| &**activation)
    }

    pub(crate) fn first_in(&self, queue: &Queue) -> Option<&Activation> {
        self.get(*queue.values().next()?)
    }

    pub(crate) fn last_in(&self, queue: &Queue) -> Option<&Activation> {
        self.get(*queue.values().next_back()?)
    }

    /// Whether no activation waits or runs.
    pub(crate) fn is_idle(&self) -> bool {
        self.activations.is_empty()
    }

    /// The number of arrival of the oldest activation.
    pub(crate) fn first_arrival(&self) -> Option<u64> {
        self.activations.values().map(|activation| activation.seq).min()
    }

    /// Whether an activation of the action waits or runs.
    pub(crate) fn has_any_of(&self, name: &ActionId) -> bool {
        self.activations.values().any(|activation| activation.action == *name)
    }

    pub(crate) fn is_kept(&self, id: ActivationId) -> bool {
        self.kept.contains_key(&id)
    }

    pub(crate) fn kept(&self) -> usize {
        self.kept.len()
    }

    pub(crate) fn kept_of(&self, namespace: &str) -> u64 {
        self.kept_bodies.of(namespace)
    }

    pub(crate) fn is_aborted(&self, id: ActivationId) -> bool {
        self.kept.get(&id).is_some_and(|kept| kept.is_aborted)
    }

    /// Whether the driver has yet to submit a journaled activation of the action.
    pub(crate) fn awaits(&self, name: &ActionId) -> bool {
        self.awaited.contains_key(name)
    }

    /// The bytes that are queued, and those that are kept.
    pub(crate) fn bytes(&self) -> (u64, u64) {
        (self.queued_bytes, self.kept_bytes)
    }

    /// Of those ids, the highest `most` that are under way and those awaited, each with whether it has left its queue.
    pub(crate) fn unfinished(
        &self,
        ids: RangeInclusive<ActivationId>,
        most: usize,
    ) -> impl Iterator<Item = (ActivationId, &ActionId, bool)> {
        let under_way = self.activations.range(ids.clone()).rev().take(most);
        let under_way = under_way.map(|(id, activation)| (*id, &activation.action, !activation.is_queued()));
        let promised = self.kept.range(ids).rev().take(most);
        under_way.chain(promised.filter_map(|(id, kept)| Some((*id, kept.awaited.as_ref()?, false))))
    }

    /// How long an activation may wait for a slot. A journaled one has its own limit, because no caller is blocked.
    pub(crate) fn patience_us(&self, id: ActivationId, cfg: &Config) -> Micros {
        let usual_us = if self.is_kept(id) { cfg.max_promise_wait_us } else { cfg.max_queue_wait_us };
        usual_us + self.get(id).map_or(0, |activation| activation.extension_us)
    }

    /// Returns false if earlier extensions of the activation's patience add up to more than `most_us`.
    pub(crate) fn extend_patience(&mut self, id: ActivationId, by_us: Micros, most_us: Micros) -> bool {
        let open = self.activations.get_mut(&id).filter(|activation| activation.extension_us <= most_us && by_us > 0);
        open.map(|activation| activation.extension_us += by_us).is_some()
    }

    /// The limit that another call of the action would pass.
    pub(crate) fn passed_limit(
        &self,
        namespace: &str,
        queue: &Queue,
        more_bytes: u64,
        journaled: bool,
        cfg: &Config,
    ) -> Option<QueueLimit> {
        if queue.count_all() >= cfg.queue_per_action {
            return Some(QueueLimit::Calls);
        }
        // The last eighth is for actions that have little queued, so that no backlog shuts the others out.
        let passes = |used: u64, limit: u64| {
            let total = used.saturating_add(more_bytes);
            !Bound::within(limit).admits(total, || self.held_bytes.of(namespace))
                || (total > limit - limit / 8 && self.has_queued_more_than(queue, limit / 64))
        };
        // Journaled activations may wait long, so they get only half of `queue_bytes`.
        let too_many = passes(self.queued_bytes.saturating_add(self.kept_bytes), cfg.queue_bytes)
            || (journaled && passes(self.kept_bytes, cfg.queue_bytes / 2));
        (more_bytes > 0 && too_many).then_some(QueueLimit::Bytes)
    }

    fn has_queued_more_than(&self, queue: &Queue, bytes: u64) -> bool {
        let mut queued_bytes = 0;
        queue.all().any(|(_, id)| {
            queued_bytes += self.activations.get(id).map_or(0, |activation| activation.counted_bytes);
            queued_bytes += self.kept.get(id).map_or(0, |kept| kept.bytes);
            queued_bytes > bytes
        })
    }

    /// Adds an activation that is not queued yet. Returns the action of which none is awaited any more, if there is one.
    pub(crate) fn add(
        &mut self,
        id: ActivationId,
        mut activation: Box<Activation>,
        journaled: bool,
    ) -> Option<ActionId> {
        if journaled {
            self.count_kept(id, &activation.action, activation.counted_bytes);
        }
        if self.is_kept(id) {
            activation.counted_bytes = 0;
        }
        self.activations.insert(id, activation);
        self.set_awaited(id, None)
    }

    /// Ends an activation that is not queued. A kept body stays.
    pub(crate) fn remove(&mut self, id: ActivationId) -> Option<Box<Activation>> {
        self.activations.remove(&id)
    }

    /// Like [`Self::remove`], but the driver will submit a journaled activation again. Returns the action.
    pub(crate) fn withdraw(&mut self, id: ActivationId) -> Option<ActionId> {
        let name = self.remove(id)?.action;
        self.set_awaited(id, Some(name.clone()));
        Some(name)
    }

    /// Puts an activation in its place in the queue, and returns its action and its deadline.
    pub(crate) fn enqueue(
        &mut self,
        id: ActivationId,
        now: Time,
        cfg: &Config,
        actions: &mut impl PerAction<Queue>,
    ) -> Option<(ActionId, Time)> {
        let activation = self.activations.get_mut(&id)?;
        actions.of(&activation.action)?.insert(activation.container.as_ref(), activation.seq, id);
        self.queued_bytes += activation.counted_bytes;
        self.held_bytes.add(activation.action.namespace(), activation.counted_bytes);
        let name = activation.action.clone();
        self.renew_deadline(id, now, cfg).map(|(_, at)| (name, at))
    }

    /// Sets when a queued activation is looked at again. Returns the deadline before, and the new one.
    pub(crate) fn renew_deadline(&mut self, id: ActivationId, now: Time, cfg: &Config) -> Option<(Option<Time>, Time)> {
        let patience_us = self.patience_us(id, cfg);
        let activation = self.activations.get_mut(&id)?;
        let at = (now + cfg.max_queue_wait_us).min(activation.waits_since + patience_us);
        Some((activation.gives_up_at.replace(at), at))
    }

    /// Returns the activation's deadline, if it was queued.
    pub(crate) fn dequeue(&mut self, id: ActivationId, actions: &mut impl PerAction<Queue>) -> Option<Time> {
        let activation = self.activations.get_mut(&id)?;
        let gives_up_at = activation.gives_up_at.take()?;
        self.queued_bytes -= activation.counted_bytes;
        self.held_bytes.remove(activation.action.namespace(), activation.counted_bytes);
        if let Some(queue) = actions.of(&activation.action) {
            queue.remove(activation.container.as_ref(), activation.seq);
        }
        Some(gives_up_at)
    }

    /// Lets any container serve the activations that wait for this one. They keep their places.
    pub(crate) fn dismiss_visitors(&mut self, name: &ActionId, of: &ContainerId, actions: &mut impl PerAction<Queue>) {
        let Some(queue) = actions.of(name) else { return };
        for (seq, id) in queue.visitors().get(of).cloned().unwrap_or_default() {
            queue.remove(Some(of), seq);
            queue.insert(None, seq, id);
            self.activations.get_mut(&id).into_iter().for_each(|activation| activation.container = None);
        }
    }

    /// An adopted container keeps its number, so its visitors ask the owner's new epoch. Returns whether there are any.
    pub(crate) fn follow_restart(
        &mut self,
        name: &ActionId,
        owner: &NodeId,
        epoch: Epoch,
        actions: &mut impl PerAction<Queue>,
    ) -> bool {
        let Some(queue) = actions.of(name) else { return false };
        let earlier = queue.visitors().iter().filter(|(of, _)| of.owner == *owner && of.epoch < epoch);
        let earlier = Vec::from_iter(earlier.map(|(of, line)| (of.clone(), line.clone())));
        for (of, line) in &earlier {
            let adopted = ContainerId { epoch, ..of.clone() };
            for (seq, id) in line {
                queue.remove(Some(of), *seq);
                queue.insert(Some(&adopted), *seq, *id);
                self.activations.get_mut(id).into_iter().for_each(|it| it.container = Some(adopted.clone()));
            }
        }
        !earlier.is_empty()
    }

    /// The journal holds the body from now on. Returns the same as [`Self::add`].
    pub(crate) fn keep_body(&mut self, id: ActivationId, name: ActionId, bytes: u64) -> Option<ActionId> {
        self.count_kept(id, &name, bytes);
        let Some(activation) = self.activations.get_mut(&id) else { return self.set_awaited(id, Some(name)) };
        let counted = std::mem::take(&mut activation.counted_bytes);
        if activation.is_queued() {
            self.queued_bytes -= counted;
            self.held_bytes.remove(activation.action.namespace(), counted);
        }
        self.set_awaited(id, None)
    }

    /// Returns the same as [`Self::add`], and the request whose answer an owner has kept for this body.
    pub(crate) fn drop_body(&mut self, id: ActivationId) -> (Option<ActionId>, Option<(NodeId, u64)>) {
        let complete = self.set_awaited(id, None);
        let Some(kept) = self.kept.remove(&id) else { return (complete, None) };
        self.kept_bodies.remove(kept.action.namespace(), 1);
        self.held_bytes.remove(kept.action.namespace(), kept.bytes);
        self.kept_bytes -= kept.bytes;
        (complete, kept.handed)
    }

    /// A request that carried the body is closed. Returns the request whose answer its owner may forget now.
    pub(crate) fn note_handed(&mut self, id: Option<ActivationId>, request: (NodeId, u64)) -> Option<(NodeId, u64)> {
        match id.and_then(|id| self.kept.get_mut(&id)) {
            // Until its record is on disk a crash would forget that outcome: the owner keeps it meanwhile.
            Some(kept) => kept.handed.replace(request),
            None => Some(request),
        }
    }

    /// The caller has left.
    pub(crate) fn cancel(&mut self, id: ActivationId) -> Option<&Activation> {
        let activation = self.activations.get_mut(&id)?;
        activation.cancelled = Some(Refusal::Cancelled);
        Some(activation)
    }

    /// Marks the chosen calls as aborted. Returns those that are queued, and the action of each that is awaited.
    pub(crate) fn abort(&mut self, namespace: &str, calls: &Calls) -> (Vec<ActivationId>, Vec<ActionId>) {
        let is_chosen = |id: ActivationId, action: &ActionId| {
            action.namespace() == namespace
                && match calls {
                    Calls::One(one) => id == *one,
                    Calls::Backlog(name) => action.name() == name,
                }
        };
        let (mut waiting, mut awaited) = (Vec::new(), Vec::new());
        for (id, kept) in &mut self.kept {
            let action = kept.awaited.as_ref().or(self.activations.get(id).map(|activation| &activation.action));
            if action.is_some_and(|action| is_chosen(*id, action)) {
                kept.is_aborted = true;
                awaited.extend(kept.awaited.clone());
            }
        }
        for (id, activation) in self.activations.iter_mut().filter(|(id, a)| is_chosen(**id, &a.action)) {
            activation.cancelled = Some(Refusal::Aborted);
            waiting.extend(activation.is_queued().then_some(*id));
        }
        (waiting, awaited)
    }

    /// The body did not reach its container. Returns whether the activation may try again.
    pub(crate) fn note_never_started(&mut self, id: ActivationId) -> bool {
        let Some(activation) = self.activations.get_mut(&id) else { return false };
        activation.never_started += 1;
        // The owner of that container may start another.
        activation.search.forget_denials();
        activation.never_started < MOST_NEVER_STARTED
    }

    /// The outcome of an attempt is unknown. Returns whether another attempt begins.
    pub(crate) fn note_unknown(&mut self, id: ActivationId, idempotent: bool, now: Time) -> bool {
        let Some(activation) = self.activations.get_mut(&id) else { return false };
        activation.maybe_ran = true;
        let retries = idempotent && activation.attempt < 2;
        if retries {
            activation.attempt += 1;
            activation.waits_since = now;
        }
        retries
    }

    pub(crate) fn search_mut(&mut self, id: ActivationId) -> Option<&mut Search> {
        Some(&mut self.activations.get_mut(&id)?.search)
    }

    pub(crate) fn change_searches(&mut self, queue: &Queue, change: impl Fn(&mut Search)) {
        for id in queue.values() {
            if let Some(search) = self.search_mut(*id) {
                change(search);
            }
        }
    }

    pub(crate) fn check<'a>(&self, actions: impl Iterator<Item = (&'a ActionId, &'a Queue)>) -> Result<(), String> {
        let mut queued_bytes = 0;
        for (name, queue) in actions {
            for (seq, id) in queue.all() {
                let known = self.get(*id).filter(|a| a.is_queued() && a.seq == *seq && a.action == *name);
                queued_bytes +=
                    known.ok_or_else(|| format!("{id} waits for {name} and is not known to"))?.counted_bytes;
            }
        }
        let bytes = (queued_bytes, self.kept.values().map(|kept| kept.bytes).fold(0, u64::saturating_add));
        if bytes != self.bytes() {
            return Err(format!("{bytes:?} bytes are queued and kept, counted {:?}", self.bytes()));
        }
        if self.kept.values().filter(|kept| kept.awaited.is_some()).count() != self.awaited.values().sum::<usize>() {
            return Err("the awaited activations are miscounted".to_owned());
        }
        Ok(())
    }

    fn count_kept(&mut self, id: ActivationId, action: &ActionId, bytes: u64) {
        let kept = self.kept.entry(id).or_insert_with(|| {
            self.kept_bodies.add(action.namespace(), 1);
            Kept { action: action.clone(), bytes: 0, handed: None, awaited: None, is_aborted: false }
        });
        let before = std::mem::replace(&mut kept.bytes, bytes);
        self.held_bytes.add(kept.action.namespace(), bytes);
        self.held_bytes.remove(kept.action.namespace(), before);
        self.kept_bytes = (self.kept_bytes - before).saturating_add(bytes);
    }

    /// Marks a journaled activation as awaiting submission (`Some`) or not (`None`).
    fn set_awaited(&mut self, id: ActivationId, action: Option<ActionId>) -> Option<ActionId> {
        let before = std::mem::replace(&mut self.kept.get_mut(&id)?.awaited, action.clone());
        if let Some(action) = action {
            *self.awaited.entry(action).or_default() += 1;
        }
        let Entry::Occupied(mut count) = self.awaited.entry(before?) else { return None };
        *count.get_mut() -= 1;
        (*count.get() == 0).then(|| count.remove_entry().0)
    }
}

impl Activation {
    pub(crate) fn new(action: ActionId, seq: u64, body_bytes: u64, attempt: u32, now: Time, cfg: &Config) -> Self {
        Self {
            action,
            container: None,
            counted_bytes: body_bytes,
            body_bytes,
            has_small_body: body_bytes <= cfg.small_body_bytes,
            seq,
            waits_since: now,
            search: Search::default(),
            attempt,
            never_started: 0,
            extension_us: 0,
            maybe_ran: attempt > 0,
            gives_up_at: None,
            cancelled: None,
        }
    }

    pub(crate) fn is_queued(&self) -> bool {
        self.gives_up_at.is_some()
    }
}

impl Search {
    /// Lets the activation ask peers as if it had just arrived.
    pub(crate) fn forget_denials(&mut self) {
        (self.denials, self.lost_us, self.peer_starts_since) = (0, 0, None);
        self.failed_starters.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn journaled_calls_that_wait_in_no_queue_leave_bytes_for_another_namespace() {
        let cfg = Config { queue_bytes: 3200, ..Config::default() };
        let mut backlog = Backlog::default();
        backlog.keep_body(ActivationId(1), ActionId::new("lab", "retried"), 1500);
        let limits =
            ["lab", "shop"].map(|namespace| backlog.passed_limit(namespace, &Queue::default(), 10, true, &cfg));
        assert_eq!(limits, [Some(QueueLimit::Bytes), None]);
        backlog.drop_body(ActivationId(1));
        assert_eq!(backlog, Backlog::default());
    }
}
