//! Which containers are evicted first, and how long paused ones stay.

use std::fmt::Debug;

use crate::time::{Micros, SECOND};

/// A spare copy's start counts as that of the last copy divided by this.
const SPARE_COST_DIVISOR: u64 = 4;
/// A spare copy stays paused for the idle timeout divided by this.
const SPARE_TIMEOUT_DIVISOR: u64 = 2;

/// A last copy counts as in use until it has been idle for so many times its start, and at least for `LEAST_IN_USE_US`.
const STARTS_IN_USE: u64 = 30;
const LEAST_IN_USE_US: Micros = 30 * SECOND;

/// Decides how much a warm container is worth, and how long a paused one is kept while memory suffices. When memory is
/// short, the lowest value is evicted first.
pub trait KeepAlive: Debug + Send + Sync {
    fn value(&self, view: &KeepView) -> u64;

    /// How long a paused container stays before an intent to remove it. Unless the user has set the timeout, it is longer
    /// for a last copy that is slow to start.
    fn keep_paused(&self, view: &KeepView, idle_timeout_us: Micros) -> Micros;

    /// How long after its last run a container counts as *in use*. Others are evicted before it, whatever their value,
    /// and a claim waits rather than evict it if that is quicker than its next start.
    fn in_use_us(&self, view: &KeepView) -> Micros;
}

#[derive(Debug, Clone, Copy)]
pub struct KeepView {
    /// Runs since the container started.
    pub runs: u64,
    /// What a start would cost beyond a warm run.
    pub start_us: Micros,
    pub memory_mb: u64,
    /// Whether this node counts it as the last warm copy in the mesh.
    pub last_copy: bool,
    /// The eviction clock (the value of the last evicted container) at this container's last use. It provides ageing.
    pub clock: u64,
}

/// Greedy dual, size, frequency (FaasCache): value = clock + frequency · cost / size. A copy that a peer also
/// has costs a quarter, and is kept half as long as the last one.
#[derive(Debug, Clone, Copy, Default)]
pub struct GreedyDual;

impl KeepAlive for GreedyDual {
    fn value(&self, view: &KeepView) -> u64 {
        let cost = if view.last_copy { view.start_us } else { view.start_us / SPARE_COST_DIVISOR };
        view.clock.saturating_add(view.runs.max(1).saturating_mul(cost) / view.memory_mb.max(1))
    }

    fn keep_paused(&self, view: &KeepView, idle_timeout_us: Micros) -> Micros {
        if view.last_copy { idle_timeout_us } else { idle_timeout_us / SPARE_TIMEOUT_DIVISOR }
    }

    fn in_use_us(&self, view: &KeepView) -> Micros {
        if view.last_copy { view.start_us.saturating_mul(STARTS_IN_USE).max(LEAST_IN_USE_US) } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::MS;

    #[test]
    fn a_spare_copy_is_worth_less_and_goes_sooner_than_the_last() {
        let last = KeepView { runs: 10, start_us: 300 * MS, memory_mb: 256, last_copy: true, clock: 5 };
        let spare = KeepView { last_copy: false, ..last };
        assert!(GreedyDual.value(&spare) < GreedyDual.value(&last));
        assert!(GreedyDual.keep_paused(&spare, 600) < GreedyDual.keep_paused(&last, 600));
    }
}
