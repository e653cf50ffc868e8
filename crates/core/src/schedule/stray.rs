//! A tick at a node that may no longer have its cursor.

use super::{Cursor, Overlap};

/// For so many `takeover_after` a recovered tick waits for a node that fires its schedule.
const TICK_PATIENCE: u64 = 2;
/// For so many `takeover_after` a recovered handler waits for an heir, which may call it too.
const HANDLER_PATIENCE: u64 = 12;

/// A tick that runs or waits here.
#[derive(Debug, Clone, Copy)]
pub struct Stray {
    pub at_ms: u64,
    /// The tick after it, unless the schedule is paused or over.
    pub next_ms: Option<u64>,
    pub overlap: Overlap,
    /// The timeout of its action, if an heir would retry the tick after that.
    pub retried_after_ms: Option<u64>,
}

/// Who fires a schedule.
#[derive(Debug)]
pub enum Firing {
    Node(Box<Cursor>),
    /// All nodes that have not left say that they don't.
    Nobody,
    Unknown,
}

/// What becomes of a tick, or of its failure's handler, that a node has recovered from a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resumption {
    Run,
    Drop,
    /// Look for the firing node again.
    Wait,
}

impl Firing {
    pub fn cursor(&self) -> Option<&Cursor> {
        match self {
            Self::Node(cursor) => Some(cursor),
            Self::Nobody | Self::Unknown => None,
        }
    }

    /// Whether this shows that the run of a tick is in no other's way.
    pub fn confirms(&self, at_ms: u64) -> bool {
        match self {
            Self::Node(cursor) => cursor.is_open(at_ms),
            Self::Nobody => true,
            Self::Unknown => false,
        }
    }
}

impl Stray {
    /// Whether its run has to end, when for `unconfirmed_ms` no firing node has shown the tick as open. An heir waits
    /// twice `takeover_after_ms` before it gives a tick up, so the run ends before the next tick or the retry begins.
    pub fn has_to_yield(self, now_ms: u64, unconfirmed_ms: u64, takeover_after_ms: u64) -> bool {
        self.overlap != Overlap::Run
            && unconfirmed_ms >= takeover_after_ms
            && (self.next_ms.is_some_and(|next_ms| next_ms <= now_ms + takeover_after_ms)
                || self.retried_after_ms.is_some_and(|after_ms| unconfirmed_ms >= after_ms))
    }

    /// Whether it is still retried after it has yielded.
    pub fn has_time_for_retry(self, now_ms: u64) -> bool {
        self.retried_after_ms.is_some_and(|timeout_ms| self.next_ms.is_none_or(|next_ms| now_ms + timeout_ms < next_ms))
    }

    /// Decides on a recovered tick, whose run would end by `until_ms`.
    pub fn resume(self, firing: &Firing, waited_ms: u64, takeover_after_ms: u64, until_ms: u64) -> Resumption {
        if firing.cursor().is_none() && waited_ms < TICK_PATIENCE * takeover_after_ms {
            Resumption::Wait
        } else if self.may_resume(firing.cursor(), until_ms) {
            Resumption::Run
        } else {
            Resumption::Drop
        }
    }

    /// Decides on a recovered handler. Until it closes the tick, an heir may yet call the handler itself.
    pub fn resume_handler(self, firing: &Firing, waited_ms: u64, takeover_after_ms: u64) -> Resumption {
        let is_closed = firing.cursor().is_some_and(|cursor| !cursor.is_open(self.at_ms));
        if is_closed || waited_ms >= HANDLER_PATIENCE * takeover_after_ms { Resumption::Run } else { Resumption::Wait }
    }

    /// Whether it may begin a run after a restart or a takeover, which would end by `until_ms`. `firing` is the cursor
    /// of the node that fires the schedule, if one answers.
    pub(super) fn may_resume(self, firing: Option<&Cursor>, until_ms: u64) -> bool {
        let is_later = |next_ms: Option<u64>| next_ms.is_none_or(|next_ms| next_ms > until_ms);
        match firing {
            _ if self.overlap == Overlap::Run => true,
            Some(cursor) if cursor.is_open(self.at_ms) => true,
            Some(cursor) => cursor.open().chain(cursor.queued()).next().is_none() && is_later(cursor.due_ms()),
            None => is_later(self.next_ms),
        }
    }
}
