//! A container's slots, and the leases and runs that take them. Every grant and every run passes the checks here.

use std::collections::BTreeMap;

use crate::aside::Aside;
use crate::container::{Container, Lifecycle};
use crate::ids::{ActivationId, Epoch, Fence, NodeId, RunId};
use crate::input::RunFailure;
use crate::mutations::{Mutation, on};
use crate::output::{RunRefusal, Served};
use crate::time::{Micros, Time};

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct SlotTable {
    leases: BTreeMap<Fence, Lease>,
    runs: BTreeMap<RunId, Run>,
    /// The sum of the slots of `leases`.
    leased: u32,
    /// Runs on no lease, those over their time-out included.
    outside: u32,
    /// Runs that are streams.
    streams: u32,
}

/// A right of a holder to `slots` slots, as its owner keeps it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Lease {
    pub holder: NodeId,
    pub holder_epoch: Epoch,
    pub slots: u32,
    /// Runs of the holder in flight on it, ≤ slots.
    pub running: u32,
    /// Slots whose first run has not arrived yet.
    pub awaited: u32,
    pub granted_at: Time,
    /// The owner accepts runs before this moment and not from it on.
    pub expires_at: Time,
    /// It is not renewed any more.
    pub recalled: bool,
}

impl Lease {
    /// Slots that have been used and are idle now.
    fn idle(&self) -> u32 {
        let running = if on(Mutation::BusyTakenBack) { 0 } else { self.running };
        self.slots.saturating_sub(running + self.awaited)
    }

    /// Shrinks the lease to `keep` slots, but not below its runs in flight. Returns the number of slots freed.
    fn shrink(&mut self, keep: u32) -> u32 {
        let kept = keep.clamp(self.running, self.slots);
        self.awaited = self.awaited.min(kept - self.running);
        std::mem::replace(&mut self.slots, kept) - kept
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Run {
    pub activation: ActivationId,
    /// The lease it runs on; none for own runs, and once that lease has ended.
    pub lease: Option<Fence>,
    pub started_at: Time,
    /// Over its time-out: answered as failed, its slot never returns.
    pub overdue: bool,
    pub is_stream: bool,
    /// Set if this run is the first after a start or a resume.
    pub fresh: Option<Served>,
    /// The peer that it runs for.
    pub(crate) holder: Option<NodeId>,
    /// See [`crate::capacity::Sample::crowd`]. `None` if the run has failed, so that its time says nothing.
    pub(super) crowd: Aside<Option<u32>>,
}

impl Run {
    /// None for a peer's run. After a takeover, this node may have its own attempt of the same activation.
    pub(crate) fn own_activation(&self) -> Option<ActivationId> {
        self.holder.is_none().then_some(self.activation)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.crowd.0.is_none()
    }
}

/// The remainder of a lease after its owner took a slot back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TakenBack {
    pub fence: Fence,
    pub holder: NodeId,
    pub slots: u32,
}

impl Container {
    pub fn leases(&self) -> &BTreeMap<Fence, Lease> {
        &self.table.leases
    }

    pub fn runs(&self) -> &BTreeMap<RunId, Run> {
        &self.table.runs
    }

    pub fn streams(&self) -> u32 {
        self.table.streams
    }

    pub fn leased_slots(&self) -> u32 {
        self.table.leased
    }

    pub fn connections(&self) -> u32 {
        self.connections
    }

    /// Slots that are neither leased nor busy; none unless it takes new work.
    pub fn free(&self) -> u32 {
        self.slots_beside(self.table.leased)
    }

    /// Slots without a run, leased or not. Excludes leased slots that await their first run.
    pub fn idle(&self) -> u32 {
        self.slots_beside(self.table.leased - self.table.leases.values().map(Lease::idle).sum::<u32>())
    }

    fn slots_beside(&self, leased: u32) -> u32 {
        let forgotten = if on(Mutation::StreamLosesSlot) { self.table.streams } else { 0 };
        let taken = leased + self.table.outside + self.connections;
        if self.takes_work() { (self.slots + forgotten).saturating_sub(taken) } else { 0 }
    }

    /// Whether a connection has taken a slot that is still leased.
    pub(crate) fn is_overbooked(&self) -> bool {
        self.table.leased + self.table.outside + self.connections > self.slots
    }

    /// Since when the oldest run has been in progress or awaited. Streams do not count.
    pub fn busy_since(&self) -> Option<Time> {
        let awaited = self.table.leases.values().filter(|lease| lease.awaited > 0).map(|lease| lease.granted_at);
        self.table.runs.values().find(|run| !run.is_stream).map(|run| run.started_at).into_iter().chain(awaited).min()
    }

    /// Neither run nor lease.
    pub fn unused(&self) -> bool {
        let forgotten = if on(Mutation::PausedUnderStream) { self.table.streams } else { 0 };
        self.table.leases.is_empty() && self.table.runs.len() == forgotten as usize
    }

    /// Whether a retiring container may be removed: it has no lease, and no run except timed-out ones.
    pub fn may_end(&self) -> bool {
        self.table.leases.is_empty() && self.table.runs.values().all(|r| r.overdue)
    }

    /// Grants a lease. The caller has checked that `slots` are free.
    pub fn grant(&mut self, fence: Fence, lease: Lease) {
        debug_assert!(lease.slots <= self.free() && lease.slots > 0);
        self.table.leased += lease.slots;
        self.table.leases.insert(fence, lease);
    }

    /// Starts an own run. The caller has checked that a slot is free.
    pub fn start_own(&mut self, run: RunId, activation: ActivationId, fresh: Option<Served>, now: Time) {
        debug_assert!(self.free() > 0);
        self.table.outside += 1;
        self.begin(
            run,
            Run {
                activation,
                lease: None,
                started_at: now,
                overdue: false,
                is_stream: false,
                fresh,
                holder: None,
                crowd: Aside(Some(self.crowd() + 1)),
            },
        );
    }

    /// Starts a run on a lease: the owner's one check of fence, holder, time and slot.
    pub fn start_leased(
        &mut self,
        run: RunId,
        activation: ActivationId,
        holder: (&NodeId, Epoch),
        fence: Fence,
        keep: u32,
        now: Time,
    ) -> Result<(), RunRefusal> {
        match self.state {
            Lifecycle::Warm => {}
            Lifecycle::Retiring => return Err(RunRefusal::Retiring),
            _ => return Err(RunRefusal::UnknownContainer),
        }
        let fence = self.meant(fence, holder, on(Mutation::FenceUnchecked));
        if on(Mutation::RenewsExpired) && self.free() > 0 {
            self.bring_back(fence, holder, now);
        }
        let lease = self.table.leases.get_mut(&fence).ok_or(RunRefusal::UnknownLease)?;
        if (&lease.holder, lease.holder_epoch) != holder || now >= lease.expires_at {
            return Err(RunRefusal::UnknownLease);
        }
        if lease.running >= lease.slots {
            return Err(RunRefusal::NoSlot);
        }
        lease.running += 1;
        lease.awaited = lease.awaited.saturating_sub(1);
        self.table.leased -= lease.shrink(keep);
        let holder = Some(holder.0.clone());
        self.begin(
            run,
            Run {
                activation,
                lease: Some(fence),
                started_at: now,
                overdue: false,
                is_stream: false,
                fresh: None,
                holder,
                crowd: Aside(Some(self.crowd() + 1)),
            },
        );
        Ok(())
    }

    /// Returns the run, unless it is over or a stream already.
    pub(crate) fn begin_stream(&mut self, run: RunId) -> Option<&Run> {
        let run = self.table.runs.get_mut(&run).filter(|run| !run.is_stream)?;
        run.is_stream = true;
        self.table.streams += 1;
        Some(run)
    }

    pub(crate) fn note_failed(&mut self, run: RunId, failure: RunFailure, now: Time) {
        let Some(run) = self.table.runs.get_mut(&run) else { return };
        run.crowd.0 = None;
        let started_at = run.started_at;
        if self.is_service() {
            self.note_failure(failure, started_at, now);
        }
    }

    /// Renews a lease from `now`, unless it was recalled, is too old, or `refuse` says so.
    pub fn renew(&mut self, fence: Fence, now: Time, ttl_and_grace: Micros, max_age: Micros, refuse: bool) -> bool {
        let warm = self.state == Lifecycle::Warm;
        let Some(lease) = self.table.leases.get_mut(&fence) else { return false };
        let renew = warm && !refuse && !lease.recalled && now.since(lease.granted_at) < max_age;
        if renew {
            lease.expires_at = now + ttl_and_grace;
        }
        renew
    }

    /// Marks a lease as not to be renewed; `false` if it was already, or is gone.
    pub fn recall(&mut self, fence: Fence) -> bool {
        self.table.leases.get_mut(&fence).is_some_and(|l| !std::mem::replace(&mut l.recalled, true))
    }

    /// Takes an idle slot back from the least recently granted or renewed lease, for a request that needs it now.
    pub fn take_back(&mut self) -> Option<TakenBack> {
        let idle = self.table.leases.iter().filter(|(_, lease)| lease.idle() > 0);
        let fence = idle.min_by_key(|(fence, lease)| (lease.expires_at, **fence)).map(|(fence, _)| *fence)?;
        let lease = self.table.leases.get_mut(&fence)?;
        lease.slots -= 1;
        lease.recalled = true;
        self.table.leased -= 1;
        let (holder, slots) = (lease.holder.clone(), lease.slots);
        if slots == 0 {
            self.table.leases.remove(&fence);
        }
        Some(TakenBack { fence, holder, slots })
    }

    /// Gives back what the holder doesn't keep; runs in flight keep their slots.
    pub fn release(&mut self, fence: Fence, holder: (&NodeId, Epoch), keep: u32, now: Time) -> bool {
        let fence = self.meant(fence, holder, on(Mutation::ReleaseIgnoresFence));
        let Some(lease) = self.table.leases.get_mut(&fence) else { return false };
        if (&lease.holder, lease.holder_epoch) != holder {
            return false;
        }
        self.table.leased -= lease.shrink(keep);
        if lease.slots == 0 {
            self.table.leases.remove(&fence);
            self.note_idle(now);
        }
        true
    }

    /// Ends an expired lease. Its runs keep their slots, as runs outside any lease.
    pub fn expire(&mut self, fence: Fence, now: Time) -> Option<Lease> {
        let lease = self.table.leases.remove(&fence)?;
        self.table.leased -= lease.slots;
        self.table.outside += lease.running;
        for run in self.table.runs.values_mut().filter(|r| r.lease == Some(fence)) {
            run.lease = None;
        }
        self.note_idle(now);
        Some(lease)
    }

    /// Ends a run that the container has answered, or that never reached it.
    pub fn end_run(&mut self, run: RunId, now: Time) -> Option<Run> {
        let ended = self.take_run(run, now)?;
        self.runs_ended += 1;
        self.work.0.asked_at = now;
        Some(ended)
    }

    /// Takes a run back that was not begun: the container is as before.
    pub fn withdraw_run(&mut self, run: RunId, now: Time) -> Option<Run> {
        let withdrawn = self.take_run(run, now)?;
        self.runs_started -= 1;
        self.fresh = self.fresh.or(withdrawn.fresh);
        Some(withdrawn)
    }

    fn take_run(&mut self, run: RunId, now: Time) -> Option<Run> {
        self.meter(now);
        let ended = self.table.runs.remove(&run)?;
        self.table.streams -= u32::from(ended.is_stream);
        match ended.lease.and_then(|fence| self.table.leases.get_mut(&fence)) {
            Some(lease) => lease.running -= 1,
            None => self.table.outside -= 1,
        }
        self.note_idle(now);
        Some(ended)
    }

    /// Marks a run as timed out. The run leaves its lease, and its slot is never freed.
    pub fn overdue(&mut self, run: RunId) -> Option<&Run> {
        let found = self.table.runs.get_mut(&run)?;
        found.overdue = true;
        if let Some(fence) = found.lease.take()
            && let Some(lease) = self.table.leases.get_mut(&fence)
        {
            lease.running -= 1;
            lease.slots -= 1;
            lease.awaited = lease.awaited.min(lease.slots - lease.running);
            self.table.leased -= 1;
            self.table.outside += 1;
            if lease.slots == 0 {
                self.table.leases.remove(&fence);
            }
        }
        self.table.runs.get(&run)
    }

    /// The container is dead: all leases on it are void and all runs are over.
    pub fn void(&mut self) -> (BTreeMap<Fence, Lease>, BTreeMap<RunId, Run>) {
        self.table.leased = 0;
        self.table.outside = 0;
        self.table.streams = 0;
        self.intent = None;
        (std::mem::take(&mut self.table.leases), std::mem::take(&mut self.table.runs))
    }

    /// What must hold after every step.
    pub fn check(&self) -> Result<(), String> {
        let leased: u32 = self.table.leases.values().map(|l| l.slots).sum();
        let running: u32 = self.table.leases.values().map(|l| l.running).sum();
        let outside = self.table.runs.values().filter(|r| r.lease.is_none()).count();
        if leased != self.table.leased || outside != self.table.outside as usize {
            return Err(format!(
                "counters are off: {leased}/{} leased, {outside}/{} outside",
                self.table.leased, self.table.outside
            ));
        }
        if running as usize + outside != self.table.runs.len() {
            return Err("a run belongs to no lease and is not outside either".to_owned());
        }
        if self.table.leased + self.table.outside > self.slots {
            return Err(format!("L1_owner_table_within_slots: {leased} + {outside} > {}", self.slots));
        }
        if self.table.leases.values().any(|l| l.running + l.awaited > l.slots || l.slots == 0) {
            return Err("a lease has more runs than slots, or no slot".to_owned());
        }
        let runs_code = matches!(self.state, Lifecycle::Resuming | Lifecycle::Warm | Lifecycle::Pausing);
        if runs_code && self.charge_mb < self.allowance.mb {
            return Err(format!("M1_memory_within_limit: it is {} and charged {} MB", self.state, self.charge_mb));
        }
        let used = !self.may_end();
        if used && matches!(self.state, Lifecycle::Pausing | Lifecycle::Paused | Lifecycle::Removing) {
            return Err(format!("R1_nothing_begins_on_a_used_container: {:?}", self.state));
        }
        Ok(())
    }

    fn begin(&mut self, id: RunId, run: Run) {
        self.meter(run.started_at).calls += 1;
        self.runs_started += 1;
        self.rounds.used();
        self.table.runs.insert(id, run);
    }

    /// Returns `fence` itself, unless a planted bug selects another lease.
    fn meant(&self, fence: Fence, holder: (&NodeId, Epoch), any: bool) -> Fence {
        if !any || self.table.leases.contains_key(&fence) {
            return fence;
        }
        let mut of_holder = self.table.leases.iter().filter(|(_, l)| (&l.holder, l.holder_epoch) == holder);
        of_holder.next().map_or(fence, |(other, _)| *other)
    }

    /// Planted bug: restores a lease that has ended.
    fn bring_back(&mut self, fence: Fence, (holder, holder_epoch): (&NodeId, Epoch), now: Time) {
        self.table.leases.entry(fence).or_insert_with(|| {
            self.table.leased += 1;
            let (holder, expires_at) = (holder.clone(), Time(u64::MAX));
            let (slots, running, awaited) = (1, 0, 0);
            Lease { holder, holder_epoch, slots, running, awaited, granted_at: now, expires_at, recalled: true }
        });
    }

    fn note_idle(&mut self, now: Time) {
        if self.table.runs.is_empty() {
            self.idle_since = now;
        }
    }
}
