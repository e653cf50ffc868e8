//! The search for the record of a tick that another node or incarnation has run.

use crate::time::{Micros, SECOND};

/// With the longest pause, these last a day.
const MOST_LOOKS: u32 = 21_600;
pub const LONGEST_PAUSE_US: Micros = 4 * SECOND;
/// The second look is for an activation that its own backup is about to take over.
const MOST_UNKNOWN: u32 = 2;
const MOST_UNANSWERED: u32 = 15;

/// What a look at all nodes found in the place of the last record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finding {
    /// The activation or its retry has not ended at its origin.
    Pending,
    /// It runs in a container of a live node, although its origin is silent or has given it up.
    Running,
    /// No node knows it.
    Unknown,
    /// No live node knows it, and another is dead, cut off or stopped.
    Silent,
    /// A live node gave no answer, and the others don't know it.
    Unanswered,
    /// The look itself failed.
    Error,
}

#[derive(Debug)]
pub struct Search {
    pause_us: Micros,
    looks: u32,
    in_vain: u32,
    /// By then a node that is cut off has ended a run that is in the next tick's way.
    yields_within_us: Micros,
    timeout_us: Micros,
    /// When the origin last showed the tick.
    pending_at_us: Micros,
}

impl Search {
    /// `timeout_us` is that of the tick's action.
    pub fn new(takeover_after_us: Micros, timeout_us: Micros) -> Self {
        let (pause_us, yields_within_us) = (takeover_after_us / 10, 2 * takeover_after_us);
        // A node that is cut off yields to a retry after the timeout, and may be late with that.
        let timeout_us = timeout_us + takeover_after_us;
        Self { pause_us, looks: 0, in_vain: 0, yields_within_us, timeout_us, pending_at_us: 0 }
    }

    /// The pause before the next look, after one that ended `at_us` into the search. Without a pause, the tick is lost.
    pub fn pause_after(&mut self, finding: Finding, at_us: Micros, is_next_due: bool) -> Option<Micros> {
        self.looks += 1;
        self.in_vain = match finding {
            Finding::Pending | Finding::Running => 0,
            Finding::Unknown | Finding::Silent | Finding::Unanswered => self.in_vain + 1,
            Finding::Error => self.in_vain,
        };
        if finding == Finding::Pending {
            self.pending_at_us = at_us;
        }
        let most_in_vain =
            if matches!(finding, Finding::Unknown | Finding::Silent) { MOST_UNKNOWN } else { MOST_UNANSWERED };
        let patience_us = self.yields_within_us.max(if is_next_due { 0 } else { self.timeout_us });
        let may_still_run = finding != Finding::Unknown && at_us.saturating_sub(self.pending_at_us) < patience_us;
        let pause_us = self.pause_us;
        self.pause_us = (2 * pause_us).min(LONGEST_PAUSE_US);
        (self.looks < MOST_LOOKS && (self.in_vain < most_in_vain || may_still_run)).then_some(pause_us)
    }
}
