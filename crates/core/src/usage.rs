//! Who used what at one node. No decision rests on it.

use std::collections::BTreeMap;

use crate::ids::{ActionId, NodeId};

/// What was used since the driver last asked.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Usage {
    /// In this node's containers.
    pub actions: BTreeMap<ActionId, Used>,
    /// By each peer's runs in this node's containers.
    pub lent: BTreeMap<NodeId, Used>,
    /// By this node's runs at each peer, with the time of their messages.
    pub borrowed: BTreeMap<NodeId, Used>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Used {
    pub calls: u64,
    /// A container's memory while it has any run. Between peers: one slot's part of it for each run.
    pub running_mb_us: u64,
    /// A container's charge at all other times.
    pub warm_mb_us: u64,
}

impl Used {
    pub(crate) fn of_run(memory_mb: u64, slots: u32, took_us: u64) -> Self {
        Self { calls: 1, running_mb_us: memory_mb.saturating_mul(took_us) / u64::from(slots.max(1)), warm_mb_us: 0 }
    }

    pub(crate) fn add(&mut self, more: Self) {
        self.calls += more.calls;
        self.running_mb_us = self.running_mb_us.saturating_add(more.running_mb_us);
        self.warm_mb_us = self.warm_mb_us.saturating_add(more.warm_mb_us);
    }
}
