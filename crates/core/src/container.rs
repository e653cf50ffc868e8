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
//! of `slots`, in one step each. An open intent is no state: the container stays usable while it is open.

mod allowance;
mod charge;
mod intent;
mod lifecycle;
mod pace;
mod sessions;
mod slots;
mod vitals;
mod work;

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use crate::aside::Aside;
use crate::cause::ColdCause;
use crate::ids::{ActionId, NodeId, Revision};
use crate::mutations::{Mutation, on};
use crate::output::{EndCause, IntentKind, LocalData, Served};
use crate::parts::swap::Pages;
use crate::placement::WorkloadKind;
use crate::policy::VetoReason;
use crate::time::{Micros, SECOND, Time};
use crate::usage::Used;

pub use allowance::Allowance;
pub use intent::{Cause, Closing, OpenIntent, Rounds};
pub use lifecycle::{IllegalMove, Lifecycle};
use pace::Pace;
pub(crate) use sessions::SESSION_US;
use sessions::Sessions;
use slots::SlotTable;
pub use slots::{Lease, Run, TakenBack};
use vitals::Vitals;
pub(crate) use vitals::{FailedChecks, Standing};
use work::Work;
pub(crate) use work::{LEAST_PAUSE_US, MOMENT_US};

/// An engine call that takes longer is stuck.
pub(crate) const STUCK_CALL_US: Micros = 10 * SECOND;
/// A container counts as in use for so long after its last visitor, who may be reading a page.
pub(crate) const VISIT_US: Micros = 300 * SECOND;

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
    pub(crate) pages: Aside<Pages>,
    pub(crate) pace: Aside<Box<Pace>>,
    pub(crate) vitals: Aside<Box<Vitals>>,
    pub(crate) work: Aside<Box<Work>>,
    pub(crate) sessions: Aside<Sessions>,
    pub(crate) start: Start,
    pub(crate) worth: Worth,
    pub(crate) ending: Ending,
    table: SlotTable,
    state: Lifecycle,
    /// When the container entered its current state.
    pub since: Time,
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
    /// Set by a start or a resume, taken by the first run after it.
    pub fresh: Option<Served>,
    /// When the armed idle timer fires. Prevents duplicate timers.
    pub idle_timer: Option<Time>,
    /// From then on it may have to make way for an action that has no container.
    pub turn_ends: Time,
    /// These three are copied from its action's constraints.
    pub(crate) workload: WorkloadKind,
    pub(crate) never_pauses: bool,
    pub(crate) stop_timeout_us: Option<Micros>,
    /// The driver has found a database file that would end with it.
    pub(crate) has_local_data: bool,
    /// What it has used up to that moment, and since the driver last asked.
    meter: Aside<(Time, Used)>,
}

/// How a container is started or adopted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Start {
    /// When the start began, or would have without a stem cell.
    pub(crate) began_at: Time,
    /// The part of the start that a stem cell had done.
    pub(crate) head_start_us: Aside<Micros>,
    pub(crate) cause: Option<Arc<ColdCause>>,
    /// The start waits for a bundle, and does not occupy the engine.
    pub(crate) awaits_code: bool,
    /// The engine has adopted the container, which stays frozen until its home has counted it again.
    pub(crate) awaits_permit: bool,
    /// An earlier epoch has started the container, so it is older than `began_at` says.
    pub(crate) is_inherited: bool,
}

/// What decides a paused container's place in the order of eviction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Worth {
    /// The node's eviction clock at the container's last use.
    pub(crate) eviction_clock: u64,
    /// The value by the keep-alive policy. Only a paused container has one.
    pub(crate) value: Option<u64>,
    /// The slow starts that a removal would cost.
    pub(crate) loss_us: Aside<Micros>,
    pub(crate) in_use_until: Aside<Time>,
    /// Until when its requests keep a service in use, and how many of them that counts.
    pub(crate) earned: Aside<(Time, u64)>,
}

/// Why and how a container ends.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Ending {
    /// The container retires only to be handed over to the node's next epoch.
    pub(crate) is_handover: bool,
    /// The container has lost its permit or its place on this node, and retires as soon as it can.
    pub(crate) is_revoked: bool,
    /// Set where the container's state and its action do not show the cause.
    pub(crate) cause: Aside<Option<EndCause>>,
    /// The part of the charge that lets a paused service exit. No limit of its namespace counts it.
    pub(crate) exit_mb: u64,
}

/// For the model checker, omits timestamps that no step will read again: the creation time once the container has
/// served, `since` while it is warm, and `idle_since` while it is in use.
impl Hash for Container {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let Self { action, revision, slots, memory_mb, state, since, start, table, worth, ending, .. } = self;
        let Self { idle_since, runs_started, runs_ended, intent, rounds, fresh, idle_timer, .. } = self;
        (action, revision, slots, memory_mb, state, table, worth, ending.is_handover, ending.is_revoked).hash(hasher);
        (runs_started, runs_ended, intent, rounds, fresh, idle_timer, self.charge_mb, self.has_local_data).hash(hasher);
        (*runs_ended == 0).then_some(start.began_at).hash(hasher);
        (self.paused_mb, self.turn_ends, self.swap_mb, &self.allowance).hash(hasher);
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
            pages: Aside::default(),
            pace: Aside::default(),
            vitals: Aside::default(),
            work: Aside(Box::new(Work::new(now))),
            state: Lifecycle::Starting,
            since: now,
            sessions: Aside::default(),
            start: Start { began_at: now, ..Start::default() },
            worth: Worth::default(),
            ending: Ending::default(),
            table: SlotTable::default(),
            connections: 0,
            idle_since: now,
            runs_started: 0,
            runs_ended: 0,
            intent: None,
            rounds: Rounds::default(),
            vetoed_by: Aside::default(),
            fresh: None,
            idle_timer: None,
            turn_ends: now,
            workload: WorkloadKind::Function,
            stop_timeout_us: None,
            never_pauses: false,
            has_local_data: false,
            meter: Aside((now, Used::default())),
        }
    }

    /// A container that survived from an earlier epoch of its node.
    pub fn found(action: ActionId, revision: Revision, slots: u32, memory_mb: u64, now: Time) -> Self {
        let start = Start { began_at: now, is_inherited: true, ..Start::default() };
        Self { state: Lifecycle::Adopting, start, ..Self::new(action, revision, slots, memory_mb, now) }
    }

    pub fn state(&self) -> Lifecycle {
        self.state
    }

    pub(crate) fn is_service(&self) -> bool {
        self.workload.is_service()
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

    /// Whether it only finishes its runs, and is then paused or removed for another action.
    pub fn gives_way(&self) -> bool {
        self.intent.as_ref().is_some_and(|intent| matches!(intent.cause, Cause::Demand | Cause::Limit))
    }

    pub fn is_starting(&self) -> bool {
        matches!(self.state, Lifecycle::Starting | Lifecycle::Initializing)
    }

    pub(crate) fn lacks_permit(&self) -> bool {
        self.start.awaits_permit && self.state == Lifecycle::Adopting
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
        self.ending.is_revoked || matches!(self.state, Lifecycle::Retiring | Lifecycle::Failed | Lifecycle::Removing)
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

    pub(crate) fn is_in_use(&self, now: Time) -> bool {
        now < self.worth.in_use_until.0 && !on(Mutation::EvictsWhatIsInUse)
    }

    /// Whether an intent of that kind can be carried out in its present state.
    pub(crate) fn fits(&self, kind: IntentKind) -> bool {
        match kind {
            IntentKind::Pause => self.state == Lifecycle::Warm,
            IntentKind::Remove => matches!(self.state, Lifecycle::Warm | Lifecycle::Paused),
        }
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
}

#[cfg(test)]
mod tests;
