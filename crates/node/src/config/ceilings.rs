//! How large an action may be and how long it may run, where no setting says so.

use std::time::Duration;

use super::LimitsSection;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ceilings {
    pub(crate) memory_mb: u64,
    pub(crate) timeout_ms: u64,
}

impl Ceilings {
    /// On small nodes, an action may still ask for OpenWhisk's 512 MB.
    pub(crate) fn defaults(largest_node_mb: u64) -> Self {
        Self { memory_mb: largest_node_mb.max(512), timeout_ms: 3_600_000 }
    }
}

impl LimitsSection {
    pub(crate) fn ceilings_or(&self, defaults: Ceilings) -> Ceilings {
        Ceilings {
            memory_mb: self.memory_max_mb.unwrap_or(defaults.memory_mb),
            timeout_ms: self.timeout_max_ms().unwrap_or(defaults.timeout_ms),
        }
    }

    pub(crate) fn timeout_max_ms(&self) -> Option<u64> {
        self.timeout_max.map(|most| u64::try_from(most.as_millis()).unwrap_or(u64::MAX))
    }

    /// The longest timeout that an action may have.
    pub(crate) fn longest_run(&self) -> Duration {
        Duration::from_millis(self.ceilings_or(Ceilings::defaults(0)).timeout_ms)
    }
}
