//! Caches the core's view of each action revision, since every warm activation needs it.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use embermesh_core::placement::{Bundle, Constraints, WorkloadKind};
use embermesh_core::{ActionId, ActionSpec, NodeId, Revision};
use embermesh_types::annotations::{NEEDS_MAJORITY, PREFER_LABELS, REQUIRE_LABELS};
use foldhash::fast::FixedState;
use parking_lot::RwLock;

use crate::actions::registry::MOST_WARM;
use crate::actions::registry::entity::Action;

const MOST_SPECS: usize = 10_000;

/// Keyed by the address of the registry entry. A weak reference keeps that address from being reused, and lets a
/// draft and its code go.
#[derive(Debug, Default)]
pub(super) struct Specs(RwLock<HashMap<usize, Known, FixedState>>);

type Known = (Weak<Action>, Arc<ActionSpec>);

impl Specs {
    pub(super) fn get(&self, entry: &Arc<Action>) -> Arc<ActionSpec> {
        let key = Arc::as_ptr(entry).addr();
        let known = self.0.read().get(&key).map(|(_, spec)| spec.clone());
        known.unwrap_or_else(|| {
            // A runtime is usually only preferred. But a service needs its engine, and no node should fetch a bundle that it
            // can't run.
            let needed =
                entry.runtime_label().filter(|_| entry.service().is_some() || entry.has_bundle()).map(str::to_owned);
            let spec = Arc::new(ActionSpec {
                action: ActionId::new(&entry.namespace, &entry.name),
                revision: Revision::from(&entry.revision),
                concurrency: entry.limits.concurrency,
                memory_mb: entry.limits.memory,
                timeout_us: entry.limits.timeout.saturating_mul(1000),
                idempotent: entry.idempotent(),
                start_timeout_us: entry.start_timeout_ms().saturating_mul(1000),
                constraints: Constraints {
                    is_one_off: false,
                    instances: entry.instances(),
                    min_warm: entry.min_warm().unwrap_or(0).min(MOST_WARM) as u32,
                    needs_majority: entry.has_flag(NEEDS_MAJORITY),
                    require: entry.labels(REQUIRE_LABELS).into_iter().chain(needed).collect(),
                    prefer: entry.labels(PREFER_LABELS),
                    arch: entry.arch_label(),
                    runtime: entry.runtime_label(),
                    tried_on: entry.tried_on.as_deref().map(NodeId::new),
                    secrets: entry.secret_names().collect(),
                    workload: match entry.service() {
                        None => WorkloadKind::Function,
                        Some(service) if service.worker => WorkloadKind::Worker,
                        Some(service) if service.always_on => WorkloadKind::AlwaysOn,
                        Some(_) => WorkloadKind::OnDemand,
                    },
                    has_ready_path: entry.service().is_some_and(|service| service.ready.is_some() && !service.tcp),
                    never_pauses: entry.service().is_some_and(|service| service.no_pause || service.stays_on()),
                    release_us: None,
                    stop_timeout_us: entry.stop_timeout_ms().map(|ms| ms * 1000),
                    volume_label: entry.volume().and_then(|volume| Some(format!("node={}", volume.place?.node))),
                    takes_no_cell: entry.is_outbound(),
                    bundles: entry.bundles().map(|it| Bundle { hash: it.hash.clone(), bytes: it.bytes }).collect(),
                },
            });
            let mut specs = self.0.write();
            if specs.len().is_power_of_two() {
                // Evict the revisions that the registry no longer holds.
                specs.retain(|_, (entry, _)| entry.strong_count() > 0);
            }
            if specs.len() >= MOST_SPECS {
                specs.clear();
            }
            specs.insert(key, (Arc::downgrade(entry), spec.clone()));
            spec
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use serde_json::json;

    use super::*;
    use crate::actions::registry::tests::parsed;

    fn revision(counter: u64) -> Arc<Action> {
        parsed(&json!({"revision": {"counter": counter, "node_id": "n1"}}))
    }

    #[test]
    fn a_draft_that_was_shown_to_the_cache_is_not_kept_alive() {
        let (specs, draft) = (Specs::default(), revision(1));
        specs.get(&draft);
        assert_eq!(Arc::strong_count(&draft), 1);
    }

    #[test]
    fn revisions_that_the_registry_has_no_more_are_forgotten() {
        let (specs, kept) = (Specs::default(), revision(1));
        let first = specs.get(&kept);
        for counter in 2..100 {
            specs.get(&revision(counter));
        }
        assert!(specs.0.read().len() <= 4);
        assert!(Arc::ptr_eq(&first, &specs.get(&kept)));
    }
}
