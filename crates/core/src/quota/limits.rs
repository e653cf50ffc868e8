//! The limits of a namespace.

use std::collections::BTreeMap;
use std::sync::Arc;

/// What an operator has set for a namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Limits {
    /// By [`Limit::name`]. Names that begin with `x_` are for a custom [`Entitlement`](crate::policy::Entitlement).
    pub numbers: BTreeMap<String, u64>,
    /// The labels that a node needs to run any of its actions.
    pub require: Vec<String>,
}

/// docs/reference/tenants.md describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Limit {
    InvocationsPerMinute,
    ConcurrentInvocations,
    Containers,
    Memory,
    Weight,
    QueuedBytes,
    Connections,
    Actions,
    Code,
    ActionMemory,
    ActionTimeout,
    ActionConcurrency,
    /// Set on an action, not on a namespace.
    Instances,
    FiresPerMinute,
}

/// What a home lends.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Resource {
    /// Calls admitted in the last minute.
    Rate,
    /// Calls admitted and not ended.
    Calls,
    /// Containers, paused ones included.
    Containers,
    /// The MB of the containers that are not paused.
    Memory,
    /// The containers of the action with this name.
    Instances(Arc<str>),
}

impl Limits {
    pub fn of(numbers: impl IntoIterator<Item = (Limit, u64)>) -> Self {
        let numbers = numbers.into_iter().map(|(limit, most)| (limit.name().to_owned(), most));
        Self { numbers: numbers.collect(), require: Vec::new() }
    }

    pub fn get(&self, limit: Limit) -> Option<u64> {
        self.numbers.get(limit.name()).copied()
    }

    pub fn is_empty(&self) -> bool {
        self.numbers.is_empty() && self.require.is_empty()
    }
}

impl Limit {
    pub const OF_NAMESPACES: [Self; 13] = [
        Self::InvocationsPerMinute,
        Self::FiresPerMinute,
        Self::ConcurrentInvocations,
        Self::Containers,
        Self::Memory,
        Self::Weight,
        Self::QueuedBytes,
        Self::Connections,
        Self::Actions,
        Self::Code,
        Self::ActionMemory,
        Self::ActionTimeout,
        Self::ActionConcurrency,
    ];

    /// As JSON, refusals and metrics show it.
    pub fn name(self) -> &'static str {
        match self {
            Self::InvocationsPerMinute => "invocations_per_minute",
            Self::ConcurrentInvocations => "concurrent_invocations",
            Self::Containers => "containers",
            Self::Memory => "memory_mb",
            Self::Weight => "weight",
            Self::QueuedBytes => "queued_bytes",
            Self::Connections => "connections",
            Self::Actions => "actions",
            Self::Code => "code_bytes",
            Self::ActionMemory => "action_memory_mb",
            Self::ActionTimeout => "action_timeout_ms",
            Self::ActionConcurrency => "action_concurrency",
            Self::Instances => "instances",
            Self::FiresPerMinute => "fires_per_minute",
        }
    }
}

impl Resource {
    pub const OF_NAMESPACES: [Self; 4] = [Self::Rate, Self::Calls, Self::Containers, Self::Memory];

    pub fn limit(&self) -> Limit {
        match self {
            Self::Rate => Limit::InvocationsPerMinute,
            Self::Calls => Limit::ConcurrentInvocations,
            Self::Containers => Limit::Containers,
            Self::Memory => Limit::Memory,
            Self::Instances(_) => Limit::Instances,
        }
    }

    /// Whether its permits are lent in batches, ahead of need.
    pub(super) fn is_of_calls(&self) -> bool {
        matches!(self, Self::Rate | Self::Calls)
    }
}
