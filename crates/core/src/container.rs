//! One own container: its life cycle, its slots, and who has a right to them.
//!
//! ```text
//! Starting -> Initializing -> Warm <-> Pausing -> Paused -> Resuming -> Warm
//!                 Adopting ----+--------------------+
//!                              |                    |
//!                              +----- Retiring -----+-----> Removing -> Removed
//! Failed -> Removing
//! ```
//!
//! The container is the only authority over its slots: every grant, run and removal goes through the checks
//! here, in one step each. An open intent is no state: the container stays usable while it is open.

mod allowance;
mod intent;
mod lifecycle;
mod pace;
mod vitals;
mod work;

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use crate::aside::Aside;
use crate::cause::ColdCause;
use crate::ids::{ActionId, ActivationId, Epoch, Fence, NodeId, Revision, RunId};
use crate::input::RunFailure;
use crate::mutations::{Mutation, on};
use crate::output::{EndCause, IntentKind, LocalData, RunRefusal, Served};
use crate::parts::swap::{Compressed, StartPages};
use crate::placement::WorkloadKind;
use crate::policy::VetoReason;
use crate::time::{Micros, SECOND, Time};
use crate::usage::Used;

pub use allowance::Allowance;
pub use intent::{Cause, Closing, OpenIntent, Rounds};
pub use lifecycle::{IllegalMove, Lifecycle};
use pace::Pace;
use vitals::Vitals;
pub(crate) use vitals::{Relapse, Standing};
pub(crate) use work::Call;
use work::Work;

/// An engine call that takes longer is stuck.
pub(crate) const STUCK_CALL_US: Micros = 10 * SECOND;
/// A container counts as in use for so long after its last visitor, who may be reading a page.
pub(crate) const VISIT_US: Micros = 300 * SECOND;
/// A container is taken to have sessions for so long after its last visitor. That is Tomcat's default, and more than PHP's.
pub(crate) const SESSION_US: Micros = 1_800 * SECOND;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Container {
    pub action: ActionId,
    pub revision: Revision,
    pub slots: u32,
    /// The action's limit.
    pub memory_mb: u64,
    /// What counts against the node's memory and swap together: its allowance, or what it holds while it `is_frozen`.
    pub charge_mb: u64,
    pub allowance: Allowance,
    /// From the end of a pause until a resume, whatever its state.
    pub(crate) is_frozen: bool,
    /// The charge that its next pause is expected to leave.
    pub paused_mb: u64,
    /// The part of its charge that was last seen in swap.
    pub swap_mb: u64,
    /// The engine has been told to page others out first.
    pub(crate) is_protected: Aside<bool>,
    pub(crate) start_pages: Aside<StartPages>,
    pub(crate) compressed: Aside<Compressed>,
    pub(crate) pace: Aside<Box<Pace>>,
    pub(crate) vitals: Aside<Box<Vitals>>,
    pub(crate) work: Aside<Box<Work>>,
    state: Lifecycle,
    /// When the container entered its current state.
    pub since: Time,
    /// When its start began, or would have without a stem cell.
    pub created_at: Time,
    /// The part of its start that a stem cell had done.
    pub(crate) head_start_us: Aside<Micros>,
    /// Its start waits for a bundle, and does not occupy the engine.
    pub(crate) awaits_code: bool,
    leases: BTreeMap<Fence, Lease>,
    runs: BTreeMap<RunId, Run>,
    /// Σ slots of `leases`.
    leased: u32,
    /// Runs on no lease, those over their time-out included.
    outside: u32,
    /// Runs that are streams.
    streams: u32,
    /// The open connections to a TCP service. Each takes a slot, but is no run: the container may be paused under it.
    pub(crate) connections: u32,
    /// When its last run or lease ended.
    pub idle_since: Time,
    /// Runs started since it began, and ended.
    pub runs_started: u64,
    pub runs_ended: u64,
    pub intent: Option<OpenIntent>,
    pub rounds: Rounds,
    /// The vetoes of its last round, until a run follows them.
    pub(crate) vetoed_by: Aside<BTreeMap<NodeId, VetoReason>>,
    /// While it is paused: the slow starts that its removal would cost.
    pub(crate) loss_us: Aside<Micros>,
    /// While it is paused: until when it counts as in use.
    pub(crate) in_use_until: Aside<Time>,
    /// Until when its requests keep a service in use, and how many of them that counts.
    pub(crate) earned: Aside<(Time, u64)>,
    /// When it last began a session, or had a visitor.
    pub(crate) visited_at: Aside<Option<Time>>,
    /// When a client last came back with its session.
    pub(crate) revisited_at: Aside<Option<Time>>,
    /// Set by a start or a resume, taken by the first run after it.
    pub fresh: Option<Served>,
    /// When the armed idle timer fires. Prevents duplicate timers.
    pub idle_timer: Option<Time>,
    /// The container retires only to be handed over to the node's next epoch.
    pub stays: bool,
    /// The engine has adopted it, and it stays frozen until its home has counted it again.
    pub(crate) awaits_permit: bool,
    /// The node's eviction clock at the last use.
    pub eviction_clock: u64,
    /// While it is paused: its value by the keep-alive policy.
    pub value: Option<u64>,
    /// From then on it may have to make way for an action that has no container.
    pub turn_ends: Time,
    /// Why it was started.
    pub cold_cause: Option<Arc<ColdCause>>,
    /// It has lost its permit or its place on this node, and retires as soon as it can.
    pub is_revoked: bool,
    /// Why it ends, where its state and its action do not show that.
    pub(crate) end_cause: Aside<Option<EndCause>>,
    pub(crate) workload: WorkloadKind,
    pub(crate) stop_timeout_us: Option<Micros>,
    /// The part of its charge that lets a paused service exit. No limit of its namespace counts it.
    pub(crate) exit_mb: u64,
    /// As its action asks.
    pub(crate) never_pauses: bool,
    /// The driver has found a database file that would end with it.
    pub(crate) has_local_data: bool,
    /// What it has used up to that moment, and since the driver last asked.
    meter: Aside<(Time, Used)>,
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
    crowd: Aside<Option<u32>>,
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

/// The remainder of a lease after its owner took a slot back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TakenBack {
    pub fence: Fence,
    pub holder: NodeId,
    pub slots: u32,
}

/// For the model checker, omits timestamps that no step will read again: the creation time once the container has
/// served, `since` while it is warm, and `idle_since` while it is in use.
impl Hash for Container {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let Self {
            action, revision, slots, memory_mb, state, since, created_at, leases, runs, leased, outside, ..
        } = self;
        let Self { idle_since, runs_started, runs_ended, intent, rounds, fresh, idle_timer, stays, .. } = self;
        (action, revision, slots, memory_mb, state, leases, runs, leased, outside).hash(hasher);
        (runs_started, runs_ended, intent, rounds, fresh, idle_timer, stays, self.charge_mb, self.is_revoked)
            .hash(hasher);
        (*runs_ended == 0).then_some(created_at).hash(hasher);
        (self.eviction_clock, self.value, self.paused_mb, self.turn_ends, self.swap_mb, &self.allowance).hash(hasher);
        self.has_local_data.hash(hasher);
        let warm = *state == Lifecycle::Warm;
        ((!warm).then_some(since), (warm && self.unused()).then_some(idle_since)).hash(hasher);
    }
}

impl Container {
    pub fn new(action: ActionId, revision: Revision, slots: u32, memory_mb: u64, now: Time) -> Self {
        Self {
            action,
            revision,
            slots,
            memory_mb,
            charge_mb: memory_mb,
            allowance: Allowance { mb: memory_mb, ..Allowance::default() },
            is_frozen: false,
            paused_mb: 0,
            swap_mb: 0,
            is_protected: Aside::default(),
            start_pages: Aside::default(),
            compressed: Aside::default(),
            pace: Aside::default(),
            vitals: Aside::default(),
            work: Aside(Box::new(Work::new(now))),
            state: Lifecycle::Starting,
            since: now,
            created_at: now,
            head_start_us: Aside::default(),
            awaits_code: false,
            leases: BTreeMap::new(),
            runs: BTreeMap::new(),
            leased: 0,
            outside: 0,
            streams: 0,
            connections: 0,
            idle_since: now,
            runs_started: 0,
            runs_ended: 0,
            intent: None,
            rounds: Rounds::default(),
            vetoed_by: Aside::default(),
            loss_us: Aside::default(),
            in_use_until: Aside::default(),
            earned: Aside::default(),
            visited_at: Aside::default(),
            revisited_at: Aside::default(),
            fresh: None,
            idle_timer: None,
            stays: false,
            awaits_permit: false,
            eviction_clock: 0,
            value: None,
            turn_ends: now,
            cold_cause: None,
            is_revoked: false,
            end_cause: Aside::default(),
            workload: WorkloadKind::Function,
            stop_timeout_us: None,
            exit_mb: 0,
            never_pauses: false,
            has_local_data: false,
            meter: Aside((now, Used::default())),
        }
    }

    /// A container that survived from an earlier epoch of its node.
    pub fn found(action: ActionId, revision: Revision, slots: u32, memory_mb: u64, now: Time) -> Self {
        Self { state: Lifecycle::Adopting, ..Self::new(action, revision, slots, memory_mb, now) }
    }

    pub fn state(&self) -> Lifecycle {
        self.state
    }

    pub(crate) fn is_service(&self) -> bool {
        self.workload.is_service()
    }

    pub fn leases(&self) -> &BTreeMap<Fence, Lease> {
        &self.leases
    }

    pub fn runs(&self) -> &BTreeMap<RunId, Run> {
        &self.runs
    }

    pub fn streams(&self) -> u32 {
        self.streams
    }

    pub fn leased_slots(&self) -> u32 {
        self.leased
    }

    pub fn connections(&self) -> u32 {
        self.connections
    }

    /// Slots that are neither leased nor busy; none unless it takes new work.
    pub fn free(&self) -> u32 {
        self.slots_beside(self.leased)
    }

    /// Slots without a run, leased or not. Excludes leased slots that await their first run.
    pub fn idle(&self) -> u32 {
        self.slots_beside(self.leased - self.leases.values().map(Lease::idle).sum::<u32>())
    }

    fn slots_beside(&self, leased: u32) -> u32 {
        let forgotten = if on(Mutation::StreamLosesSlot) { self.streams } else { 0 };
        let taken = leased + self.outside + self.connections;
        if self.takes_work() { (self.slots + forgotten).saturating_sub(taken) } else { 0 }
    }

    /// Whether a connection has taken a slot that is still leased.
    pub(crate) fn is_overbooked(&self) -> bool {
        self.leased + self.outside + self.connections > self.slots
    }

    pub fn takes_work(&self) -> bool {
        self.state == Lifecycle::Warm && !self.gives_way()
    }

    /// An open round that has the last word allows no new lease.
    pub(crate) fn may_lend(&self) -> bool {
        !self.intent.as_ref().is_some_and(|intent| intent.last_word)
    }

    pub(crate) fn local_data(&self) -> LocalData {
        if !self.has_local_data {
            LocalData::None
        } else if self.is_starting() || self.fresh == Some(Served::Cold) {
            LocalData::Unused
        } else {
            LocalData::Used
        }
    }

    pub(crate) fn has_sessions(&self, now: Time) -> bool {
        self.visited_at.0.is_some_and(|at| now.since(at) < SESSION_US)
    }

    pub(crate) fn has_used_sessions(&self, now: Time) -> bool {
        self.revisited_at.0.is_some_and(|at| now.since(at) < SESSION_US)
    }

    /// Whether it only finishes its runs, and is then paused or removed for another action.
    pub fn gives_way(&self) -> bool {
        self.intent.as_ref().is_some_and(|intent| matches!(intent.cause, Cause::Demand | Cause::Limit))
    }

    pub fn is_starting(&self) -> bool {
        matches!(self.state, Lifecycle::Starting | Lifecycle::Initializing)
    }

    pub(crate) fn lacks_permit(&self) -> bool {
        self.awaits_permit && self.state == Lifecycle::Adopting
    }

    /// Whether it is adopted as a paused container. A running one may have to finish a long run first.
    pub(crate) fn is_adopted_soon(&self) -> bool {
        self.state == Lifecycle::Adopting && self.is_frozen
    }

    pub(crate) fn asks_heir(&self) -> bool {
        self.intent.as_ref().is_some_and(|intent| intent.cause.asks_heir())
    }

    /// Whether it will never take another run.
    pub fn is_ending(&self) -> bool {
        self.is_revoked || matches!(self.state, Lifecycle::Retiring | Lifecycle::Failed | Lifecycle::Removing)
    }

    /// Whether its removal may be waiting for the program, which usually has `STUCK_CALL_US` after its SIGTERM.
    pub(crate) fn is_exiting(&self, now: Time) -> bool {
        let exit_us = self.stop_timeout_us.unwrap_or(STUCK_CALL_US) + STUCK_CALL_US;
        self.is_service() && self.state == Lifecycle::Removing && now.since(self.since) < exit_us
    }

    /// Whether its removal has taken the engine `STUCK_CALL_US` or more.
    pub(crate) fn is_stuck(&self, now: Time) -> bool {
        self.state == Lifecycle::Removing && now.since(self.since) >= STUCK_CALL_US && !self.is_exiting(now)
    }

    /// What counts for its namespace's limits, usage and fair share: the limit, unless it is frozen.
    pub fn booked_mb(&self) -> u64 {
        if self.is_frozen { self.resident_mb() } else { self.memory_mb }
    }

    /// Whether it waits for memory to grow into.
    pub fn is_stalled(&self) -> bool {
        self.allowance.stalled_since.is_some()
    }

    pub(crate) fn is_in_use(&self, now: Time) -> bool {
        now < self.in_use_until.0 && !on(Mutation::EvictsWhatIsInUse)
    }

    pub(crate) fn may_grow(&self) -> bool {
        !self.is_frozen && !matches!(self.state, Lifecycle::Failed | Lifecycle::Removing)
    }

    pub(crate) fn lacks_headroom(&self) -> bool {
        let runs_on = self.may_grow() && self.state != Lifecycle::Pausing;
        runs_on && self.allowance.mb < self.memory_mb && self.allowance.is_nearly_used_up()
    }

    /// By how much it may still outgrow its charge.
    pub(crate) fn gap_mb(&self) -> u64 {
        if self.may_grow() { self.memory_mb - self.charge_mb } else { 0 }
    }

    /// By how much its charge has to rise to restore its headroom.
    pub(crate) fn growth_mb(&self) -> u64 {
        self.allowance.wanted_mb(self.memory_mb).saturating_sub(self.charge_mb)
    }

    /// Its charge once the engine has confirmed a lower allowance.
    pub(crate) fn lowered_mb(&self) -> u64 {
        self.allowance.asked_mb.filter(|_| self.may_grow()).map_or(self.charge_mb, |mb| mb.min(self.charge_mb))
    }

    /// The charge that a resume gives it.
    pub(crate) fn resumed_mb(&self) -> u64 {
        self.allowance.mb.max(self.charge_mb)
    }

    /// Brings its use up to date. Has to precede each change of its runs or its charge.
    pub fn meter(&mut self, now: Time) -> &mut Used {
        let booked_mb = self.booked_mb();
        let (at, used) = &mut self.meter.0;
        let sum = if self.runs.is_empty() { &mut used.warm_mb_us } else { &mut used.running_mb_us };
        *sum = sum.saturating_add(booked_mb.saturating_mul(now.since(std::mem::replace(at, now))));
        used
    }

    /// The memory that a pause is expected to free, or that a removal frees.
    pub fn frees_mb(&self, kind: IntentKind) -> u64 {
        self.charge_mb.saturating_sub(match kind {
            IntentKind::Pause => self.paused_mb,
            IntentKind::Remove => 0,
        })
    }

    /// The part of its charge that is not in swap.
    pub fn resident_mb(&self) -> u64 {
        self.charge_mb.saturating_sub(self.swap_mb)
    }

    /// Whether it is paused, and mostly in swap. Its resume is then a *wake*.
    pub fn is_asleep(&self) -> bool {
        self.state == Lifecycle::Paused && self.swap_mb > self.resident_mb()
    }

    /// Whether an intent of that kind can be carried out in its present state.
    pub(crate) fn fits(&self, kind: IntentKind) -> bool {
        match kind {
            IntentKind::Pause => self.state == Lifecycle::Warm,
            IntentKind::Remove => matches!(self.state, Lifecycle::Warm | Lifecycle::Paused),
        }
    }

    /// Since when the oldest run has been in progress or awaited. Streams do not count.
    pub fn busy_since(&self) -> Option<Time> {
        let awaited = self.leases.values().filter(|lease| lease.awaited > 0).map(|lease| lease.granted_at);
        self.runs.values().find(|run| !run.is_stream).map(|run| run.started_at).into_iter().chain(awaited).min()
    }

    /// Neither run nor lease.
    pub fn unused(&self) -> bool {
        let forgotten = if on(Mutation::PausedUnderStream) { self.streams } else { 0 };
        self.leases.is_empty() && self.runs.len() == forgotten as usize
    }

    /// Whether a retiring container may be removed: it has no lease, and no run except timed-out ones.
    pub fn may_end(&self) -> bool {
        self.leases.is_empty() && self.runs.values().all(|r| r.overdue)
    }

    /// Moves to another state, or says why that can't be.
    pub fn transition(&mut self, to: Lifecycle, now: Time) -> Result<(), IllegalMove> {
        self.state = self.state.moved(to)?;
        self.since = now;
        if matches!(to, Lifecycle::Paused | Lifecycle::Resuming | Lifecycle::Warm) {
            self.meter(now);
            self.is_frozen = to == Lifecycle::Paused;
        }
        if to == Lifecycle::Warm {
            self.idle_since = now;
        }
        Ok(())
    }

    /// Grants a lease. The caller has checked that `slots` are free.
    pub fn grant(&mut self, fence: Fence, lease: Lease) {
        debug_assert!(lease.slots <= self.free() && lease.slots > 0);
        self.leased += lease.slots;
        self.leases.insert(fence, lease);
    }

    /// Starts an own run. The caller has checked that a slot is free.
    pub fn start_own(&mut self, run: RunId, activation: ActivationId, fresh: Option<Served>, now: Time) {
        debug_assert!(self.free() > 0);
        self.outside += 1;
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
        let lease = self.leases.get_mut(&fence).ok_or(RunRefusal::UnknownLease)?;
        if (&lease.holder, lease.holder_epoch) != holder || now >= lease.expires_at {
            return Err(RunRefusal::UnknownLease);
        }
        if lease.running >= lease.slots {
            return Err(RunRefusal::NoSlot);
        }
        lease.running += 1;
        lease.awaited = lease.awaited.saturating_sub(1);
        self.leased -= lease.shrink(keep);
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
        let run = self.runs.get_mut(&run).filter(|run| !run.is_stream)?;
        run.is_stream = true;
        self.streams += 1;
        Some(run)
    }

    pub(crate) fn note_failed(&mut self, run: RunId, failure: RunFailure, now: Time) {
        let Some(run) = self.runs.get_mut(&run) else { return };
        run.crowd.0 = None;
        let started_at = run.started_at;
        if self.is_service() {
            self.note_failure(failure, started_at, now);
        }
    }

    /// Renews a lease from `now`, unless it was recalled, is too old, or `refuse` says so.
    pub fn renew(&mut self, fence: Fence, now: Time, ttl_and_grace: Micros, max_age: Micros, refuse: bool) -> bool {
        let warm = self.state == Lifecycle::Warm;
        let Some(lease) = self.leases.get_mut(&fence) else { return false };
        let renew = warm && !refuse && !lease.recalled && now.since(lease.granted_at) < max_age;
        if renew {
            lease.expires_at = now + ttl_and_grace;
        }
        renew
    }

    /// Marks a lease as not to be renewed; `false` if it was already, or is gone.
    pub fn recall(&mut self, fence: Fence) -> bool {
        self.leases.get_mut(&fence).is_some_and(|l| !std::mem::replace(&mut l.recalled, true))
    }

    /// Takes an idle slot back from the least recently granted or renewed lease, for a request that needs it now.
    pub fn take_back(&mut self) -> Option<TakenBack> {
        let idle = self.leases.iter().filter(|(_, lease)| lease.idle() > 0);
        let fence = idle.min_by_key(|(fence, lease)| (lease.expires_at, **fence)).map(|(fence, _)| *fence)?;
        let lease = self.leases.get_mut(&fence)?;
        lease.slots -= 1;
        lease.recalled = true;
        self.leased -= 1;
        let (holder, slots) = (lease.holder.clone(), lease.slots);
        if slots == 0 {
            self.leases.remove(&fence);
        }
        Some(TakenBack { fence, holder, slots })
    }

    /// Gives back what the holder doesn't keep; runs in flight keep their slots.
    pub fn release(&mut self, fence: Fence, holder: (&NodeId, Epoch), keep: u32, now: Time) -> bool {
        let fence = self.meant(fence, holder, on(Mutation::ReleaseIgnoresFence));
        let Some(lease) = self.leases.get_mut(&fence) else { return false };
        if (&lease.holder, lease.holder_epoch) != holder {
            return false;
        }
        self.leased -= lease.shrink(keep);
        if lease.slots == 0 {
            self.leases.remove(&fence);
            self.note_idle(now);
        }
        true
    }

    /// Ends an expired lease. Its runs keep their slots, as runs outside any lease.
    pub fn expire(&mut self, fence: Fence, now: Time) -> Option<Lease> {
        let lease = self.leases.remove(&fence)?;
        self.leased -= lease.slots;
        self.outside += lease.running;
        for run in self.runs.values_mut().filter(|r| r.lease == Some(fence)) {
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
        let ended = self.runs.remove(&run)?;
        self.streams -= u32::from(ended.is_stream);
        match ended.lease.and_then(|fence| self.leases.get_mut(&fence)) {
            Some(lease) => lease.running -= 1,
            None => self.outside -= 1,
        }
        self.note_idle(now);
        Some(ended)
    }

    /// Marks a run as timed out. The run leaves its lease, and its slot is never freed.
    pub fn overdue(&mut self, run: RunId) -> Option<&Run> {
        let found = self.runs.get_mut(&run)?;
        found.overdue = true;
        if let Some(fence) = found.lease.take()
            && let Some(lease) = self.leases.get_mut(&fence)
        {
            lease.running -= 1;
            lease.slots -= 1;
            lease.awaited = lease.awaited.min(lease.slots - lease.running);
            self.leased -= 1;
            self.outside += 1;
            if lease.slots == 0 {
                self.leases.remove(&fence);
            }
        }
        self.runs.get(&run)
    }

    /// The container is dead: all leases on it are void and all runs are over.
    pub fn void(&mut self) -> (BTreeMap<Fence, Lease>, BTreeMap<RunId, Run>) {
        self.leased = 0;
        self.outside = 0;
        self.streams = 0;
        self.intent = None;
        (std::mem::take(&mut self.leases), std::mem::take(&mut self.runs))
    }

    /// What must hold after every step.
    pub fn check(&self) -> Result<(), String> {
        let leased: u32 = self.leases.values().map(|l| l.slots).sum();
        let running: u32 = self.leases.values().map(|l| l.running).sum();
        let outside = self.runs.values().filter(|r| r.lease.is_none()).count();
        if leased != self.leased || outside != self.outside as usize {
            return Err(format!(
                "counters are off: {leased}/{} leased, {outside}/{} outside",
                self.leased, self.outside
            ));
        }
        if running as usize + outside != self.runs.len() {
            return Err("a run belongs to no lease and is not outside either".to_owned());
        }
        if self.leased + self.outside > self.slots {
            return Err(format!("L1_owner_table_within_slots: {leased} + {outside} > {}", self.slots));
        }
        if self.leases.values().any(|l| l.running + l.awaited > l.slots || l.slots == 0) {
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
        self.runs.insert(id, run);
    }

    /// Returns `fence` itself, unless a planted bug selects another lease.
    fn meant(&self, fence: Fence, holder: (&NodeId, Epoch), any: bool) -> Fence {
        if !any || self.leases.contains_key(&fence) {
            return fence;
        }
        let mut of_holder = self.leases.iter().filter(|(_, l)| (&l.holder, l.holder_epoch) == holder);
        of_holder.next().map_or(fence, |(other, _)| *other)
    }

    /// Planted bug: restores a lease that has ended.
    fn bring_back(&mut self, fence: Fence, (holder, holder_epoch): (&NodeId, Epoch), now: Time) {
        self.leases.entry(fence).or_insert_with(|| {
            self.leased += 1;
            let (holder, expires_at) = (holder.clone(), Time(u64::MAX));
            let (slots, running, awaited) = (1, 0, 0);
            Lease { holder, holder_epoch, slots, running, awaited, granted_at: now, expires_at, recalled: true }
        });
    }

    fn note_idle(&mut self, now: Time) {
        if self.runs.is_empty() {
            self.idle_since = now;
        }
    }
}

#[cfg(test)]
mod tests;
