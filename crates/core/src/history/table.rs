//! One container as derived from the records: its state, leases, runs and rounds.

use std::collections::{BTreeMap, BTreeSet};

use super::ledger::Life;
use super::{Fact, Record};
use crate::aside::Aside;
use crate::container::{Cause, Lifecycle};
use crate::ids::{ActionId, Epoch, Fence, NodeId, Revision, RunId};
use crate::input::RunEnd;
use crate::output::IntentEnd;
use crate::time::Time;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Container {
    pub(super) action: ActionId,
    pub(super) revision: Revision,
    pub(super) slots: u32,
    pub(super) memory_mb: u64,
    pub(super) charge_mb: u64,
    pub(super) is_service: bool,
    pub(super) state: Lifecycle,
    /// The engine is lowering its allowance.
    pub(super) lowers: bool,
    /// When its last start or resume began, and when that ended.
    pub(super) woke: Aside<(Time, Time)>,
    pub(super) leases: BTreeMap<Fence, Lease>,
    pub(super) runs: BTreeMap<RunId, Run>,
    /// Leases of which slots were taken back, until they would have ended: their holders may not know yet.
    pub(super) taken_back: Aside<BTreeMap<Fence, Time>>,
    /// Runs that the container itself has and has not answered.
    pub(super) inside: BTreeSet<RunId>,
    pub(super) round: Option<Round>,
    /// A round closed in this step, whose cause has yet to appear in the records.
    pub(super) closing: Option<Closing>,
    /// Rounds cancelled without a run in between, as the owner counts them, and those of them that were in vain.
    pub(super) cancelled: u32,
    pub(super) in_vain: u32,
    pub(super) busy_until: Option<Time>,
    /// When the first of the rounds for its idleness opened that followed one another without a run.
    pub(super) rounds_since: Aside<Option<Time>>,
    pub(super) hold_until: Time,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Lease {
    pub(super) holder: NodeId,
    pub(super) holder_epoch: Epoch,
    pub(super) slots: u32,
    pub(super) running: u32,
    pub(super) expires_at: Time,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Run {
    pub(super) lease: Option<Fence>,
    /// Over its time-out, or its connection broke: its slot never returns.
    pub(super) overdue: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Round {
    pub(super) number: u32,
    pub(super) closes_at: Time,
    pub(super) window_us: Aside<u64>,
    pub(super) last_word: bool,
    pub(super) cause: Aside<Cause>,
    pub(super) asks_heir: bool,
    pub(super) gives_way: bool,
    pub(super) awaits_engine: bool,
    /// Vetoes that count, each with its hold.
    pub(super) vetoes: BTreeMap<NodeId, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Closing {
    pub(super) end: IntentEnd,
    pub(super) own_waits: bool,
}

impl Life {
    pub(super) fn apply_to_container(&mut self, record: &Record) {
        let at = record.at;
        let expires_at = at + self.premises.accepts_us;
        let number = match &record.what {
            Fact::Made { container, action, revision, slots, memory_mb, charge_mb, is_service } => {
                let mut made = Container::new(action.clone(), revision.clone(), *slots, *memory_mb);
                made.charge_mb = charge_mb.unwrap_or(*memory_mb);
                made.is_service = *is_service;
                made.woke = Aside((at, at));
                self.containers.insert(*container, made);
                return;
            }
            Fact::Gone { container } => {
                self.containers.remove(container);
                return;
            }
            Fact::Moved { container, .. }
            | Fact::Charged { container, .. }
            | Fact::Lowers { container }
            | Fact::Lowered { container }
            | Fact::PagedOut { container }
            | Fact::Works { container, .. }
            | Fact::HasLocalData { container }
            | Fact::Granted { container, .. }
            | Fact::RunBegan { container, .. }
            | Fact::RunEnded { container, .. }
            | Fact::Released { container, .. }
            | Fact::TakenBack { container, .. }
            | Fact::Expired { container, .. }
            | Fact::Entered { container, .. }
            | Fact::Left { container, .. } => *container,
            Fact::Opened { intent, .. } | Fact::AwaitsEngine { intent } | Fact::Closed { intent, .. } => {
                intent.container.number
            }
            Fact::Veto { container, counted: true, .. } => container.number,
            _ => return,
        };
        let Some(container) = self.containers.get_mut(&number) else { return };
        match &record.what {
            Fact::Moved { to, .. } => container.moved(*to, at),
            Fact::Charged { charge_mb, .. } => container.charge_mb = *charge_mb,
            Fact::Lowers { .. } => container.lowers = true,
            Fact::Lowered { .. } => container.lowers = false,
            Fact::Granted { request, fence, slots, .. } => {
                container.explain(|end| *end == IntentEnd::Used, true);
                let (holder, holder_epoch) = (request.holder.clone(), request.epoch);
                let lease = Lease { holder, holder_epoch, slots: *slots, running: 0, expires_at };
                container.leases.insert(*fence, lease);
                // Between rounds there may be any number of them, each with its time.
                container.rounds_since = Aside(None);
            }
            Fact::Works { busy_until, .. } => {
                container.note_use();
                container.busy_until = *busy_until;
            }
            Fact::RunBegan { run, lease, .. } => {
                container.note_use();
                let on = lease.as_ref().map(|l| l.fence);
                container.runs.insert(*run, Run { lease: on, overdue: false });
                if let Some(shown) = lease
                    && let Some(lease) = container.leases.get_mut(&shown.fence)
                {
                    lease.running += 1;
                    lease.slots = shown.keep.clamp(lease.running.min(lease.slots), lease.slots);
                    if shown.renewed {
                        lease.expires_at = expires_at;
                    }
                }
            }
            Fact::RunEnded { run, end, .. } => container.run_ended(*run, *end),
            Fact::Released { fence, slots: 0, .. } => {
                container.leases.remove(fence);
            }
            Fact::Released { fence, slots, .. } => {
                if let Some(lease) = container.leases.get_mut(fence) {
                    lease.slots = *slots;
                }
            }
            Fact::TakenBack { fence, slots, .. } => {
                if let Some(lease) = container.leases.get_mut(fence) {
                    lease.slots = *slots;
                    container.taken_back.0.retain(|_, ends_at| *ends_at > at);
                    container.taken_back.0.insert(*fence, lease.expires_at);
                }
                if *slots == 0 {
                    container.leases.remove(fence);
                }
            }
            Fact::Expired { fence, .. } => {
                container.leases.remove(fence);
                for run in container.runs.values_mut().filter(|r| r.lease == Some(*fence)) {
                    run.lease = None;
                }
            }
            Fact::Entered { run, .. } => {
                container.inside.insert(*run);
            }
            Fact::Left { run, .. } => {
                container.inside.remove(run);
            }
            Fact::Opened { intent, window_us, last_word, cause, .. } => {
                container
                    .explain(|end| *end == IntentEnd::Overtaken && (cause.is_urgent() || cause.asks_heir()), false);
                if *cause == Cause::Idle {
                    container.rounds_since.0.get_or_insert(at);
                }
                container.round = Some(Round {
                    number: intent.round,
                    closes_at: at + *window_us,
                    window_us: Aside(*window_us),
                    last_word: *last_word,
                    cause: Aside(*cause),
                    asks_heir: cause.asks_heir(),
                    gives_way: matches!(cause, Cause::Demand | Cause::Limit),
                    awaits_engine: false,
                    vetoes: BTreeMap::new(),
                });
            }
            Fact::HasLocalData { .. } => {
                container.explain(|end| *end == IntentEnd::Overtaken, false);
                container.rounds_since = Aside(None);
            }
            Fact::AwaitsEngine { .. } => {
                if let Some(round) = &mut container.round {
                    round.awaits_engine = true;
                }
            }
            Fact::Veto { from, hold_us, .. } => {
                let hold_us = (*hold_us).min(self.premises.max_hold_us);
                if let Some(round) = &mut container.round {
                    let hold = round.vetoes.entry(from.clone()).or_default();
                    *hold = (*hold).max(hold_us);
                }
            }
            Fact::Closed { end, own_waits, .. } => container.closed(end, *own_waits, at, self.hands_over),
            _ => {}
        }
    }
}

impl Container {
    pub(super) fn new(action: ActionId, revision: Revision, slots: u32, memory_mb: u64) -> Self {
        Self {
            action,
            revision,
            slots,
            memory_mb,
            charge_mb: memory_mb,
            is_service: false,
            state: Lifecycle::Starting,
            lowers: false,
            woke: Aside::default(),
            leases: BTreeMap::new(),
            runs: BTreeMap::new(),
            taken_back: Aside::default(),
            inside: BTreeSet::new(),
            round: None,
            closing: None,
            cancelled: 0,
            in_vain: 0,
            busy_until: None,
            rounds_since: Aside(None),
            hold_until: Time::default(),
        }
    }

    /// Leased slots and runs outside of leases.
    pub(super) fn taken(&self) -> u32 {
        let leased: u32 = self.leases.values().map(|l| l.slots).sum();
        leased + self.runs.values().filter(|r| r.lease.is_none()).count() as u32
    }

    pub(super) fn moved(&mut self, to: Lifecycle, at: Time) {
        match to {
            Lifecycle::Failed => {
                self.leases.clear();
                self.runs.clear();
                self.round = None;
            }
            Lifecycle::Resuming => {
                self.woke.0.0 = at;
                self.explain(|end| *end == IntentEnd::Used, true);
            }
            Lifecycle::Warm => self.woke.0.1 = at,
            Lifecycle::Retiring => self.explain(|end| *end == IntentEnd::Overtaken, false),
            Lifecycle::Pausing | Lifecycle::Removing => self.explain(|end| *end == IntentEnd::Committed, false),
            _ => {}
        }
        self.state = to;
    }

    /// A round that this step closed gets its reason; one that no run follows may have been in vain.
    pub(super) fn explain(&mut self, by: impl Fn(&IntentEnd) -> bool, without_run: bool) {
        if let Some(closing) = self.closing.take_if(|c| by(&c.end)) {
            let own = self.state == Lifecycle::Paused && closing.own_waits;
            if without_run && !own {
                self.in_vain += 1;
            }
        }
    }

    fn note_use(&mut self) {
        self.explain(|end| *end == IntentEnd::Used, false);
        self.cancelled = 0;
        self.in_vain = 0;
        self.hold_until = Time::default();
        self.rounds_since = Aside(None);
    }

    pub(super) fn run_ended(&mut self, run: RunId, end: RunEnd) {
        match end {
            RunEnd::Answered | RunEnd::Spoiled | RunEnd::NeverStarted | RunEnd::Withdrawn => {
                if let Some(lease) = self.runs.remove(&run).and_then(|r| self.leases.get_mut(&r.lease?)) {
                    lease.running = lease.running.saturating_sub(1);
                }
            }
            RunEnd::TimedOut | RunEnd::Lost => {
                let Some(overdue) = self.runs.get_mut(&run) else { return };
                overdue.overdue = true;
                if let Some(fence) = overdue.lease.take()
                    && let Some(lease) = self.leases.get_mut(&fence)
                {
                    lease.running = lease.running.saturating_sub(1);
                    lease.slots = lease.slots.saturating_sub(1);
                    if lease.slots == 0 {
                        self.leases.remove(&fence);
                    }
                }
            }
        }
    }

    pub(super) fn closed(&mut self, end: &IntentEnd, own_waits: bool, at: Time, hands_over: bool) {
        let round = self.round.take();
        // The rounds of a drain or an offer are bounded by its deadline, and count for nothing afterwards.
        if round.as_ref().is_some_and(|round| round.asks_heir) {
            self.rounds_since = Aside(None);
            return;
        }
        // Time spent waiting for the engine or in a stalled owner must not count towards R7's bound, so restart it.
        if matches!(end, IntentEnd::Committed | IntentEnd::Late) || round.as_ref().is_some_and(|r| r.awaits_engine) {
            self.rounds_since = Aside(None);
        }
        let used = !self.leases.is_empty() || !self.runs.is_empty();
        let explained = match end {
            IntentEnd::Used => used,
            IntentEnd::Overtaken => match self.state {
                Lifecycle::Warm => false,
                Lifecycle::Paused => hands_over,
                _ => true,
            },
            IntentEnd::Committed | IntentEnd::Replaced => false,
            IntentEnd::Vetoed { .. } | IntentEnd::Late => true,
        };
        match end {
            IntentEnd::Vetoed { .. } => {
                self.cancelled += 1;
                self.in_vain += 1;
                let hold = round.iter().flat_map(|r| r.vetoes.values()).max().copied().unwrap_or(0);
                self.hold_until = at + hold;
            }
            IntentEnd::Used if self.runs.is_empty() => {
                self.cancelled += 1;
                self.hold_until = self.hold_until.max(at);
            }
            _ => {}
        }
        self.closing = (!explained).then(|| Closing { end: end.clone(), own_waits });
    }
}
