//! The search for the record of a tick that another node or incarnation has run.

use crate::time::{Micros, SECOND};

/// With the longest pause, these last a day.
const MOST_LOOKS: u32 = 21_600;
const LONGEST_PAUSE_US: Micros = 4 * SECOND;
/// The second look is for an activation that its own backup is about to take over.
const MOST_UNKNOWN: u32 = 2;
const MOST_UNANSWERED: u32 = 15;

/// What a look at all nodes found in the place of the last record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finding {
    /// The activation or its retry has not ended.
    Pending,
    /// No live node knows it.
    Unknown,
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
}

impl Search {
    pub fn new(first_pause_us: Micros) -> Self {
        Self { pause_us: first_pause_us, looks: 0, in_vain: 0 }
    }

    /// The pause before the next look. Without one, the tick is indeterminate.
    pub fn pause_after(&mut self, finding: Finding) -> Option<Micros> {
        self.looks += 1;
        self.in_vain = match finding {
            Finding::Pending => 0,
            Finding::Unknown | Finding::Unanswered => self.in_vain + 1,
            Finding::Error => self.in_vain,
        };
        let most_in_vain = if finding == Finding::Unknown { MOST_UNKNOWN } else { MOST_UNANSWERED };
        let pause_us = self.pause_us;
        self.pause_us = (2 * pause_us).min(LONGEST_PAUSE_US);
        (self.looks < MOST_LOOKS && self.in_vain < most_in_vain).then_some(pause_us)
    }
}
