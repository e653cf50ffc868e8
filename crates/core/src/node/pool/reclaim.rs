//! Makes room: pauses idle containers, least recently used first, and then removes paused ones, least valuable
//! first.
//!
//! All go through urgent intents. A veto moves the choice to another container. A waiting call overrules vetoes when
//! none is left, or when they have held it up for long. Once a call has had to wait, room is also made ahead of need,
//! like a kernel's background reclaim. `views::memory` orders the paused containers by their worth.

use std::collections::BTreeSet;

use crate::container::{Cause, Container, Lifecycle};
use crate::node::Node;
use crate::node::views::Usage;
use crate::output::{Event, IntentKind};
use crate::policy::VetoReason;
use crate::time::{Micros, Time};

/// A claim overrules vetoes at once when it has waited for `max_memory_wait` divided by this.
const OVERRULE_DIVISOR: u64 = 5;

/// The room that the waiting claims need, all together.
#[derive(Debug, Default)]
pub(in crate::node) struct Plan {
    /// The room to be made by pausing idle containers, as far as they suffice.
    pub(in crate::node) pause_for_mb: u64,
    /// What has to be spare, for which idle functions are paused.
    pub(in crate::node) spare_mb: u64,
    /// The room to be made by removing paused containers too.
    pub(in crate::node) remove_for_mb: u64,
    /// The part of that which is for further copies.
    pub(in crate::node) for_copies_mb: u64,
    /// The paused containers that these claims will resume, and the cells that they will bind.
    pub(in crate::node) pinned: Vec<u64>,
    /// The place of the first of these claims.
    pub(in crate::node) first: Option<usize>,
}

/// An idle container that could be paused. The least goes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Pausable {
    is_busy: bool,
    has_work: bool,
    idle_since: Time,
    number: u64,
    frees_mb: u64,
}

/// What puts a container's eviction off, whatever its worth. The weightiest reason comes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Reprieve {
    has_local_data: bool,
    is_busy: bool,
    is_claimed: bool,
    is_vetoed: bool,
}

impl Node {
    pub(in crate::node) fn make_room(&mut self, plan: &Plan) {
        let Some(waited_us) = plan.first.and_then(|at| self.claims.note_shortage(at, self.now)) else { return };
        // Holds may lapse faster than the containers are tried.
        let is_overdue = waited_us >= self.cfg().max_memory_wait_us / OVERRULE_DIVISOR;
        let causes: &[Cause] = if is_overdue { &[Cause::Demand] } else { &[Cause::Memory, Cause::Demand] };
        for number in &plan.pinned {
            // A container that is about to be resumed counts as used.
            if self.pool.get(*number).and_then(|c| c.intent.as_ref()).is_some_and(|intent| !intent.last_word) {
                self.note_use(*number);
                self.touch_container(*number);
            }
        }
        for &cause in causes {
            self.pause_functions(plan.spare_mb, cause);
            self.pause_idle(plan.pause_for_mb, 0, cause);
        }
        let mut spared = BTreeSet::from_iter(plan.pinned.iter().copied());
        for &cause in causes {
            self.remove_paused(plan.remove_for_mb.saturating_sub(plan.for_copies_mb), &spared, cause);
        }
        if plan.for_copies_mb > 0 {
            let memory = self.memory();
            let kept = self.pool.iter().filter(|(number, c)| memory.kept_from_copies_mb(*number, c) > 0);
            spared.extend(kept.map(|(number, _)| number));
            for &cause in causes {
                self.remove_paused(plan.remove_for_mb, &spared, cause);
            }
        }
        self.shrink_cells(self.memory().survey().coming_mb.saturating_sub(plan.remove_for_mb), &plan.pinned);
    }

    /// The swap has shrunk. If vetoes could put this off, the kernel would kill containers of its own choice.
    pub(in crate::node) fn shed_excess(&mut self) {
        if self.pool.charged_mb() + self.cells.charged_mb() > self.memory().capacity_mb() {
            self.shrink_cells(self.memory().free_mb(), &[]);
        }
        if let excess_mb @ 1.. = self.memory().excess_mb() {
            self.remove_paused(excess_mb, &BTreeSet::new(), Cause::Demand);
            self.pause_idle(excess_mb, 0, Cause::Demand);
        }
    }

    /// Keeps the watermark free by pauses, and a little slack by removals.
    pub(in crate::node) fn make_room_ahead(&mut self) {
        let Some((watermark_mb, rest_us)) = self.watermark() else { return };
        if let Some(idle_since) = self.pause_idle(watermark_mb, rest_us, Cause::Memory) {
            self.arm_claims((idle_since + rest_us).max(self.now + self.short_window_us()));
        }
        let survey = self.memory().survey();
        let slack_mb = self.pool.slack_mb(self.cfg().memory_mb);
        if survey.ready_mb < slack_mb && survey.unused_mb < self.memory().capacity_mb() {
            self.remove_paused(slack_mb - (survey.ready_mb - survey.coming_mb), &BTreeSet::new(), Cause::Memory);
        }
    }

    /// A container's last run or awaited slot is gone.
    pub(in crate::node) fn became_idle(&mut self) {
        if self.claims.all().next().is_some() {
            self.env.memory_moved = true;
        } else if let Some((_, rest_us)) = self.watermark() {
            self.arm_claims(self.now + rest_us);
        }
    }

    /// While less than the watermark is free: the watermark, and how long a container must be idle to be paused for it.
    fn watermark(&self) -> Option<(u64, Micros)> {
        let (watermark_mb, rest_us) = self.claims.watermark(self.cfg().memory_mb, self.now)?;
        if self.drain.is_active() || self.memory().free_mb() >= watermark_mb {
            return None;
        }
        Some((watermark_mb, rest_us.max(self.short_window_us())))
    }

    /// Pauses containers that have been idle for `rest_us`, until `wanted_mb` are free or being freed. If that is not
    /// reached, returns since when the next candidate has been idle.
    fn pause_idle(&mut self, wanted_mb: u64, rest_us: Micros, cause: Cause) -> Option<Time> {
        let short_mb = wanted_mb.saturating_sub(self.memory().survey().coming_mb);
        self.pause_until_freed(short_mb, |container| Some(container.frees_mb(IntentKind::Pause)), rest_us, cause)
    }

    /// Pauses idle functions until `wanted_mb` are spare, or will be.
    fn pause_functions(&mut self, wanted_mb: u64, cause: Cause) {
        let memory = self.memory();
        let spared_mb = |c: &Container| (!c.is_service() && !c.is_frozen).then_some(c.charge_mb);
        let leaving = self.pool.active().filter(|(_, c)| matches!(memory.usage(c), Usage::Leaving(_)));
        let coming_mb = memory.survey().spare_mb + leaving.filter_map(|(_, c)| spared_mb(c)).sum::<u64>();
        self.pause_until_freed(wanted_mb.saturating_sub(coming_mb), spared_mb, 0, cause);
    }

    /// `frees_mb` is `None` for a container that is no candidate.
    fn pause_until_freed(
        &mut self,
        mut short_mb: u64,
        frees_mb: fn(&Container) -> Option<u64>,
        rest_us: Micros,
        cause: Cause,
    ) -> Option<Time> {
        if short_mb == 0 {
            return None;
        }
        let idle = self
            .pool
            .active()
            .filter(|(_, c)| self.memory().usage(c) == Usage::Idle && self.memory().may_take(c, cause))
            .filter_map(|(number, c)| Some((number, c, frees_mb(c)?)));
        let mut idle = Vec::from_iter(idle.map(|(number, c, frees_mb)| Pausable {
            is_busy: c.veto(self.now, self.cfg()) == Some(VetoReason::Busy),
            has_work: c.veto(self.now, self.cfg()).is_some(),
            idle_since: c.idle_since,
            number,
            frees_mb,
        }));
        idle.sort_unstable();
        for Pausable { idle_since, number, frees_mb, .. } in idle {
            if self.now.since(idle_since) < rest_us {
                return Some(idle_since);
            }
            self.open_urgent(number, IntentKind::Pause, cause);
            short_mb = short_mb.checked_sub(frees_mb).filter(|short_mb| *short_mb > 0)?;
        }
        None
    }

    /// Removes paused containers until `wanted_mb` are free or being freed.
    fn remove_paused(&mut self, wanted_mb: u64, spared: &BTreeSet<u64>, cause: Cause) {
        let needed_mb = wanted_mb.saturating_sub(self.memory().survey().coming_mb);
        // Containers that are being paused will be candidates in a moment, so nobody's veto is overruled yet.
        let pausing =
            |c: &Container| matches!(self.memory().usage(c), Usage::Leaving(frees_mb) if frees_mb < c.charge_mb);
        if needed_mb == 0 || (cause == Cause::Demand && self.pool.active().any(|(_, container)| pausing(container))) {
            return;
        }
        // A container that never pauses goes after the paused ones, and only for a call that waits.
        let awake = || self.pool.active().filter(|(_, c)| c.never_pauses && c.state() == Lifecycle::Warm);
        let mut awake = if cause == Cause::Demand { Vec::from_iter(awake()) } else { Vec::new() };
        awake.sort_by_key(|(_, container)| container.has_sessions(self.now));
        let candidates = self
            .memory()
            .by_worth(needed_mb)
            .into_iter()
            .map(|victim| (victim.number, victim.container))
            .chain(awake)
            .filter(|(_, c)| self.memory().usage(c) == Usage::Paused && self.memory().may_take(c, cause));
        // A container that a claim waits to resume goes last, and not at all if room is being made for that claim.
        // So does one that is kept warm, or has local data. Vetoed ones go before these.
        // Data is also worth the wait for a program that is slow to end.
        let is_any_exiting = || self.pool.iter().any(|(_, container)| container.is_exiting(self.now));
        let may_go = |(number, c): &(u64, &Container)| {
            if spared.contains(number) || (c.has_local_data && is_any_exiting()) {
                false
            } else if self.memory().is_claimed(*number, c) || c.has_local_data {
                cause == Cause::Demand
            } else {
                let is_for_slack = self.claims.queued().is_empty();
                !(is_for_slack && cause != Cause::Demand && c.is_in_use(self.now))
            }
        };
        let mut candidates = Vec::from_iter(candidates.filter(may_go));
        candidates.sort_by_cached_key(|(n, c)| Reprieve {
            has_local_data: c.has_local_data,
            is_busy: c.veto(self.now, self.cfg()) == Some(VetoReason::Busy),
            is_claimed: self.memory().is_claimed(*n, c),
            is_vetoed: !self.memory().may_take(c, Cause::Memory),
        });
        let mut victims = Vec::new();
        let mut freed_mb = 0;
        for (number, container) in candidates {
            victims.push((number, container.charge_mb));
            freed_mb += container.charge_mb;
            if freed_mb >= needed_mb {
                break;
            }
        }
        // A large victim may free so much that smaller ones before it can stay.
        for at in (0..victims.len()).rev() {
            let (_, frees_mb) = victims[at];
            let without_mb = freed_mb - frees_mb;
            if without_mb >= needed_mb {
                victims.remove(at);
                freed_mb = without_mb;
            }
        }
        for (number, _) in victims {
            if self.memory().usage(&self.pool[number]) == Usage::Paused {
                self.note(Event::Evicting { container: number, needed_mb });
                self.open_urgent(number, IntentKind::Remove, cause);
            }
        }
    }

    /// Opens an urgent round in place of a slow one, on a container whose idle leases are taken back first.
    pub(in crate::node) fn open_urgent(&mut self, number: u64, kind: IntentKind, cause: Cause) {
        self.take_back_idle(number);
        self.overtake_intent(number);
        let never_pauses = kind == IntentKind::Pause && self.never_pauses(number);
        self.open_intent(number, if never_pauses { IntentKind::Remove } else { kind }, cause);
        self.review_streams_in(number);
        self.touch_container(number);
    }
}
