//! Turns a row of checks into a verdict that does not flap.

/// Something that has broken again needs up to so many times the usual good checks.
const MOST_BREAKS: u8 = 3;
/// So many good checks in a row wipe out its past.
const FORGIVEN_AFTER: u8 = 60;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Streak {
    failed: u8,
    passed: u8,
    breaks: u8,
    is_broken: bool,
}

impl Streak {
    pub(super) fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Whether the last check has failed.
    pub(super) fn is_failing(&self) -> bool {
        self.failed > 0
    }

    pub(super) fn fail(&mut self, breaks_after: u8) {
        (self.failed, self.passed) = (self.failed.saturating_add(1), 0);
        if self.failed >= breaks_after && !self.is_broken {
            (self.is_broken, self.breaks) = (true, MOST_BREAKS.min(self.breaks + 1));
        }
    }

    pub(super) fn pass(&mut self, recovers_after: u8) {
        (self.failed, self.passed) = (0, self.passed + 1);
        self.is_broken &= self.passed < recovers_after * self.breaks;
        if self.breaks == 0 || self.passed >= FORGIVEN_AFTER {
            *self = Self::default();
        }
    }
}
