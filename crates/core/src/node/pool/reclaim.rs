//! Makes room: pauses idle containers, least recently used first, and then removes paused ones, least valuable
//! first.
//!
//! All go through urgent intents. A veto moves the choice to another container. A waiting call overrules vetoes when
//! none is left, or when they have held it up for long. Once a call has had to wait, room is also made ahead of need,
//! like a kernel's background reclaim. `views::memory` chooses the containers.

use std::collections::BTreeSet;

use crate::container::Cause;
use crate::node::Node;
use crate::node::leases::owner::ALL_SLOTS;
use crate::node::views::{Pauses, Usage};
use crate::output::{Event, IntentKind};
use crate::time::Micros;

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
            self.pause_all(self.memory().pauses_to_spare(plan.spare_mb, cause), cause);
            self.pause_all(self.memory().pauses_to_free(plan.pause_for_mb, cause), cause);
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
            self.pause_all(self.memory().pauses_to_free(excess_mb, Cause::Demand), Cause::Demand);
        }
    }

    /// Keeps the watermark free by pauses, and a little slack by removals.
    pub(in crate::node) fn make_room_ahead(&mut self) {
        let Some((watermark_mb, rest_us)) = self.watermark() else { return };
        let pauses = self.memory().pauses_ahead(watermark_mb, rest_us);
        let next_idle_since = pauses.next_idle_since;
        self.pause_all(pauses, Cause::Memory);
        if let Some(idle_since) = next_idle_since {
            self.arm_claims((idle_since + rest_us).max(self.now + self.cfg().short_window_us()));
        }
        let survey = self.memory().survey();
        let slack_mb = self.pool.slack_mb(self.cfg().memory_mb);
        if survey.ready_mb < slack_mb && survey.unused_mb < self.memory().capacity_mb() {
            self.remove_paused(slack_mb - (survey.ready_mb - survey.coming_mb), &BTreeSet::new(), Cause::Memory);
        }
    }

    /// While less than the watermark is free: the watermark, and how long a container must be idle to be paused for it.
    pub(super) fn watermark(&self) -> Option<(u64, Micros)> {
        let (watermark_mb, rest_us) = self.claims.watermark(self.cfg().memory_mb, self.now)?;
        if self.drain.is_active() || self.memory().free_mb() >= watermark_mb {
            return None;
        }
        Some((watermark_mb, rest_us.max(self.cfg().short_window_us())))
    }

    /// Opens an urgent round in place of a slow one, on a container whose idle leases are taken back first.
    pub(in crate::node) fn open_urgent(&mut self, number: u64, kind: IntentKind, cause: Cause) {
        self.free_slots(number, ALL_SLOTS);
        self.overtake_intent(number);
        let never_pauses = kind == IntentKind::Pause && self.pool.get(number).is_some_and(|c| c.never_pauses);
        self.open_intent(number, if never_pauses { IntentKind::Remove } else { kind }, cause);
        self.review_streams_in(number);
        self.touch_container(number);
    }

    fn pause_all(&mut self, pauses: Pauses, cause: Cause) {
        pauses.containers.into_iter().for_each(|number| self.open_urgent(number, IntentKind::Pause, cause));
    }

    /// Removes paused containers until `wanted_mb` are free or being freed.
    fn remove_paused(&mut self, wanted_mb: u64, spared: &BTreeSet<u64>, cause: Cause) {
        let needed_mb = wanted_mb.saturating_sub(self.memory().survey().coming_mb);
        for number in self.memory().evictions(needed_mb, spared, cause) {
            if self.memory().usage(&self.pool[number]) == Usage::Paused {
                self.note(Event::Evicting { container: number, needed_mb });
                self.open_urgent(number, IntentKind::Remove, cause);
            }
        }
    }
}
