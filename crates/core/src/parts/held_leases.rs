//! The leases that a node holds at peers: their slots, the runs on them, and until when they may be used.
//!
//! A lease *serves* while it is of the newest revision, not recalled and not expired, and its owner is worth sending to.
//! Gossip's verdict on an owner ends no lease; it only makes another slot the better choice.

use std::collections::btree_map::Range;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::Deref;
use std::sync::Arc;

use crate::aside::Aside;
use crate::cause::ColdCause;
use crate::ids::{ActionId, ActionSpec, ContainerId, Epoch, Fence, NodeId, Revision};
use crate::message::Reserve;
use crate::output::Served;
use crate::parts::PerAction;
use crate::time::Time;

const LAST_FENCE: Fence = Fence { epoch: Epoch(u64::MAX), counter: u64::MAX };

/// Names a held lease. The leases at one owner sort next to each other.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct LeaseKey {
    pub(crate) owner: NodeId,
    pub(crate) fence: Fence,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct HeldLeases {
    leases: BTreeMap<LeaseKey, HeldLease>,
}

/// The leases for one action. Reads like the set of all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Held {
    all: BTreeSet<LeaseKey>,
    /// Those that have a slot without a run. A busy holder has hundreds that have none.
    with_room: BTreeSet<LeaseKey>,
}

/// Only [`HeldLeases`] changes a lease.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct HeldLease {
    pub(crate) container: ContainerId,
    pub(crate) action: ActionId,
    pub(crate) revision: Revision,
    pub(crate) slots: u32,
    pub(crate) running: u32,
    /// Those runs that are streams. No queue counts on their slots.
    streams: u32,
    /// Most runs at once since the last send.
    peak: u32,
    /// Nothing is sent on it from this moment on.
    pub(crate) expires_at: Time,
    pub(crate) recalled: bool,
    /// The owner no longer knows the lease, so no response to a run renews it.
    lost: bool,
    /// No run was sent on it yet but the one it was made for.
    fresh: bool,
    /// When the last run was sent on it.
    sent_at: Aside<Time>,
    /// Until its first run: why the owner was asked to start the container.
    cold: Aside<Option<Arc<ColdCause>>>,
}

impl HeldLeases {
    pub(crate) fn get(&self, key: &LeaseKey) -> Option<&HeldLease> {
        self.leases.get(key)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&LeaseKey, &HeldLease)> {
        self.leases.iter()
    }

    /// The leases that the peer granted before that epoch.
    pub(crate) fn granted_before(&self, peer: &NodeId, epoch: Epoch) -> Vec<LeaseKey> {
        self.leases.keys().filter(|key| key.owner == *peer && key.fence.epoch < epoch).cloned().collect()
    }

    /// At each owner that `suits`, the first lease that serves and has a free slot.
    pub(crate) fn usable<'h>(
        &self,
        held: &'h Held,
        revision: &Revision,
        now: Time,
        suits: impl Fn(&NodeId) -> bool,
    ) -> impl Iterator<Item = &'h LeaseKey> {
        let serves =
            move |key: &&LeaseKey| self.get(key).is_some_and(|l| l.is_valid(now, revision)) && suits(&key.owner);
        let first_from = move |start| held.with_room.range((start, Unbounded)).find(&serves);
        successors(first_from(Unbounded), move |key| {
            first_from(Excluded(LeaseKey { owner: key.owner.clone(), fence: LAST_FENCE }))
        })
    }

    /// A lease on that container that serves and has a free slot.
    pub(crate) fn usable_on<'h>(
        &self,
        held: &'h Held,
        container: &ContainerId,
        revision: &Revision,
        now: Time,
    ) -> Option<&'h LeaseKey> {
        held.with_room
            .iter()
            .find(|key| self.get(key).is_some_and(|l| l.container == *container && l.is_valid(now, revision)))
    }

    /// The slots of the leases that serve. A busy holder counts hundreds of leases for each call that has to wait. Most
    /// are neighbours at one owner, so they need no search.
    pub(crate) fn slots(&self, held: &Held, revision: &Revision, now: Time, suits: impl Fn(&NodeId) -> bool) -> u32 {
        let (mut slots, mut neighbours, mut owner_suits) = (0, Range::default(), false);
        for key in &held.all {
            let mut found = neighbours.next().filter(|(next, _)| *next == key);
            if found.is_none() {
                neighbours = self.leases.range(key..=&LeaseKey { owner: key.owner.clone(), fence: LAST_FENCE });
                (found, owner_suits) = (neighbours.next(), suits(&key.owner));
            }
            slots += found
                .filter(|(_, lease)| owner_suits && lease.is_valid(now, revision))
                .map_or(0, |(_, l)| l.slots - l.streams);
        }
        slots
    }

    pub(crate) fn add(&mut self, key: LeaseKey, lease: HeldLease, held: &mut Held) {
        held.all.insert(key.clone());
        held.update_room(&key, &lease);
        self.leases.insert(key, lease);
    }

    pub(crate) fn remove(&mut self, key: &LeaseKey, actions: &mut impl PerAction<Held>) -> Option<HeldLease> {
        let lease = self.leases.remove(key)?;
        let held = actions.of(&lease.action)?;
        held.all.remove(key);
        held.with_room.remove(key);
        Some(lease)
    }

    /// Takes a free slot for a run, behind which `waiting` activations are queued. Also returns how that run is served.
    pub(crate) fn begin_run(
        &mut self,
        key: &LeaseKey,
        waiting: u32,
        now: Time,
        actions: &mut impl PerAction<Held>,
    ) -> Option<(&HeldLease, Served, Option<Arc<ColdCause>>)> {
        let lease = self.leases.get_mut(key)?;
        lease.running += 1;
        lease.sent_at.0 = now;
        let needed = lease.running.saturating_add(waiting);
        // Keep the peak use since the last send or the slots needed now, whichever is more.
        lease.slots = lease.peak.max(needed).min(lease.slots);
        lease.peak = lease.running;
        let served = if std::mem::take(&mut lease.fresh) { Served::NewLease } else { Served::HeldLease };
        let cold = lease.cold.0.take();
        actions.of(&lease.action)?.update_room(key, lease);
        Some((lease, served, cold))
    }

    /// A run was never sent, so the next one is served as it would have been.
    pub(crate) fn note_unsent(&mut self, key: &LeaseKey, served: Served) {
        if let Some(lease) = self.leases.get_mut(key) {
            lease.fresh = served == Served::NewLease;
        }
    }

    pub(crate) fn begin_stream(&mut self, key: &LeaseKey) {
        self.leases.get_mut(key).into_iter().for_each(|lease| lease.streams += 1);
    }

    pub(crate) fn end_stream(&mut self, key: &LeaseKey) {
        self.leases.get_mut(key).into_iter().for_each(|lease| lease.streams = lease.streams.saturating_sub(1));
    }

    pub(crate) fn end_run(&mut self, key: &LeaseKey, actions: &mut impl PerAction<Held>) {
        let Some(lease) = self.leases.get_mut(key) else { return };
        lease.peak = lease.peak.max(lease.running);
        lease.running -= 1;
        if let Some(held) = actions.of(&lease.action) {
            held.update_room(key, lease);
        }
    }

    /// Extends a lease, unless it is recalled or lost. Returns its end before, and now.
    pub(crate) fn renew(&mut self, key: &LeaseKey, until: Time) -> Option<(Time, Time)> {
        let lease = self.leases.get_mut(key).filter(|lease| !lease.recalled && !lease.lost)?;
        let before = lease.expires_at;
        lease.expires_at = before.max(until);
        Some((before, lease.expires_at))
    }

    /// No more runs are sent on the lease. Returns its action.
    pub(crate) fn recall(&mut self, key: &LeaseKey) -> Option<ActionId> {
        let lease = self.leases.get_mut(key)?;
        lease.recalled = true;
        Some(lease.action.clone())
    }

    /// Gives up the slots that no run uses. Returns the lease if it had any.
    pub(crate) fn shrink(&mut self, key: &LeaseKey, actions: &mut impl PerAction<Held>) -> Option<&HeldLease> {
        let lease = self.leases.get_mut(key).filter(|lease| lease.has_room())?;
        lease.slots = lease.running;
        actions.of(&lease.action)?.update_room(key, lease);
        Some(lease)
    }

    /// The owner does not know the lease any more. Returns false if this node does not either.
    pub(crate) fn lose(&mut self, key: &LeaseKey, now: Time) -> bool {
        let Some(lease) = self.leases.get_mut(key) else { return false };
        (lease.expires_at, lease.lost) = (now, true);
        true
    }

    pub(crate) fn check<'a>(
        &self,
        actions: impl Iterator<Item = (&'a ActionSpec, &'a Held)>,
        now: Time,
        suits: impl Fn(&NodeId) -> bool,
    ) -> Result<(), String> {
        let mut indexed = 0;
        for (ActionSpec { action, revision, .. }, held) in actions {
            indexed += held.len();
            if !held.iter().filter(|key| self.get(key).is_some_and(HeldLease::has_room)).eq(&held.with_room) {
                return Err(format!("the index of {action}'s leases with room is out of date"));
            }
            let leases = held.iter().filter(|key| suits(&key.owner)).filter_map(|key| self.get(key));
            let slots = leases.filter(|lease| lease.is_valid(now, revision)).map(|lease| lease.slots - lease.streams);
            if !held.is_empty() && slots.sum::<u32>() != self.slots(held, revision, now, &suits) {
                return Err(format!("the slots of {action}'s leases are miscounted"));
            }
        }
        if indexed != self.leases.len() {
            return Err("the index of held leases by action is out of date".to_owned());
        }
        Ok(())
    }
}

impl HeldLease {
    /// The lease that `reserve` has brought. A run that went along is in flight on it.
    pub(crate) fn new(
        reserve: &Reserve,
        container: ContainerId,
        slots: u32,
        now: Time,
        expires_at: Time,
        cold: Option<Arc<ColdCause>>,
    ) -> Self {
        let running = u32::from(reserve.run.is_some());
        Self {
            container,
            action: reserve.action.clone(),
            revision: reserve.revision.clone(),
            slots,
            running,
            streams: 0,
            peak: running,
            expires_at,
            recalled: false,
            lost: false,
            fresh: running == 0,
            sent_at: Aside(now),
            cold: Aside(cold),
        }
    }

    /// The slots that the holder believes to have at the owner.
    pub(crate) fn believed_slots(&self) -> u32 {
        if self.lost { 0 } else { self.slots }
    }

    /// When it last got a run. One that has a run does not rest.
    pub(crate) fn used_at(&self, now: Time) -> Time {
        if self.running > self.streams { now } else { self.sent_at.0 }
    }

    fn has_room(&self) -> bool {
        self.running < self.slots
    }

    fn is_valid(&self, now: Time, newest: &Revision) -> bool {
        !self.recalled && now < self.expires_at && self.revision == *newest
    }
}

impl Held {
    fn update_room(&mut self, key: &LeaseKey, lease: &HeldLease) {
        if lease.has_room() {
            self.with_room.insert(key.clone());
        } else {
            self.with_room.remove(key);
        }
    }
}

impl Deref for Held {
    type Target = BTreeSet<LeaseKey>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}
