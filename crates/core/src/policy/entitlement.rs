//! How much a namespace may use in the whole mesh.

use std::fmt::Debug;
use std::sync::Arc;

use crate::quota::{Limits, Resource};

/// Decides the limits on calls, containers and memory of each namespace for which an operator has set anything. All
/// nodes need the same policy.
///
/// Every node asks once with nothing used, to learn which resources need permits and their highest limits. The namespace's
/// home then asks at each report of a node, and may answer less. Calls beyond a limit get 429, and containers are retired.
pub trait Entitlement: Debug + Send + Sync {
    /// `None` leaves the resource unlimited.
    fn limit(&self, resource: &Resource, view: &TenantView<'_>) -> Option<Entitled>;
}

#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct TenantView<'a> {
    pub namespace: &'a str,
    pub limits: &'a Limits,
    /// Memory times duration of the calls that ended in the last minute. Nodes report it while calls need permits.
    pub mb_ms_last_minute: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entitled {
    pub most: u64,
    /// What a refused caller is told instead of the usual words.
    pub reason: Option<Arc<str>>,
}

/// The limits as they are set.
#[derive(Debug, Clone, Copy, Default)]
pub struct Configured;

impl Entitlement for Configured {
    fn limit(&self, resource: &Resource, view: &TenantView<'_>) -> Option<Entitled> {
        view.limits.get(resource.limit()).map(|most| Entitled { most, reason: None })
    }
}
