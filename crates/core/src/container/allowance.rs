//! How much a running container may hold before the engine stalls it.

use crate::time::Time;

/// The headroom is what a container holds divided by this, and at least `LEAST_HEADROOM_MB`.
const HEADROOM_DIVISOR: u64 = 4;
const LEAST_HEADROOM_MB: u64 = 12;
/// An allowance changes when less than its size divided by this is left, or when more than that is needless.
const MARGIN_DIVISOR: u64 = 8;
/// A raise comes no later than this below the allowance, which is before the engine would stall the container.
const LEAST_MARGIN_MB: u64 = 6;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Allowance {
    /// At most the container's limit. While the engine changes it, this is the larger of the old and the new one.
    pub mb: u64,
    /// The allowance that the engine has been told, and has yet to confirm.
    pub(crate) asked_mb: Option<u64>,
    /// The engine's last report, unless that has proved to be out of date.
    pub(crate) held_mb: Option<u64>,
    /// A raised allowance stays until then, unless a claim waits. The next call may need as much.
    pub(crate) kept_until: Option<Time>,
    /// Set while a claim waits for the container's growth.
    pub(crate) stalled_since: Option<Time>,
}

impl Allowance {
    pub(crate) fn with_headroom(held_mb: u64) -> u64 {
        held_mb.saturating_add((held_mb / HEADROOM_DIVISOR).max(LEAST_HEADROOM_MB))
    }

    /// The allowance that suits the last report.
    pub(crate) fn wanted_mb(&self, limit_mb: u64) -> u64 {
        self.held_mb.map_or(self.mb, Self::with_headroom).min(limit_mb)
    }

    pub(crate) fn is_used_up(&self) -> bool {
        self.held_mb >= Some(self.mb)
    }

    pub(crate) fn is_nearly_used_up(&self) -> bool {
        self.held_mb >= Some(self.mb.saturating_sub(self.mb.div_ceil(MARGIN_DIVISOR).max(LEAST_MARGIN_MB)))
    }

    pub(crate) fn is_well_above(&self, mb: u64) -> bool {
        self.mb - self.mb / MARGIN_DIVISOR > mb
    }
}
