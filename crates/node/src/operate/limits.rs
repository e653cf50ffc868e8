//! Sets a namespace's limits beside what it uses of them in the whole mesh.

use std::collections::BTreeMap;

use embermesh_core::container::Lifecycle;
use embermesh_core::quota::Limit;
use embermesh_proto::v1;
use embermesh_types::tenant_api::{LimitsBody, LimitsInUse};

use super::Operations;
use crate::actions::registry::LIMITS_ENTRY;
use crate::actions::registry::entity::NamespaceLimits;

/// The limits that hold for each node by itself.
const OF_EACH_NODE: [Limit; 2] = [Limit::QueuedBytes, Limit::Connections];

impl Operations {
    pub(crate) fn limits(&self, namespace: &str) -> LimitsBody {
        let entry = self.actions.registry().get_as::<NamespaceLimits>(namespace, LIMITS_ENTRY);
        let set = entry.iter().flat_map(|entry| &entry.set);
        LimitsBody { limits: set.map(|(name, value)| (name.clone(), Some(value.clone()))).collect() }
    }

    pub(crate) async fn limits_in_use(&self, namespace: &str) -> LimitsInUse {
        let question =
            v1::InspectRequest { what: "use".to_owned(), namespace: namespace.to_owned(), ..Default::default() };
        let (of_peers, unreachable) = self.membership.peers().inspect::<BTreeMap<String, u64>>(question).await;
        let mut used = self.own_use(namespace);
        of_peers.into_iter().for_each(|more| add_use(&mut used, more));
        let registry = self.actions.registry();
        used.extend(registry.use_of(namespace).map(|(limit, amount)| (limit.name().to_owned(), amount)));
        let uncounted = (!unreachable.is_empty()).then(|| format!("the use at {} is missing", unreachable.join(", ")));
        let lacks_labels = self.actions.lacks_labels(&registry.limits_of(namespace).require);
        let warnings = [lacks_labels, registry.lost_hosts(namespace), uncounted];
        LimitsInUse {
            namespace: namespace.to_owned(),
            home: self.context.driver().look(|core| core.quotas().members().home(namespace).to_string()),
            limits: self.limits(namespace).limits,
            used,
            warnings: warnings.into_iter().flatten().collect(),
        }
    }

    /// Calls and connections are counted only for a namespace that has limits.
    pub(crate) fn own_use(&self, namespace: &str) -> BTreeMap<String, u64> {
        let (mut used, calls) = self.context.driver().look_now(|core| {
            let own = || core.containers().map(|view| view.container).filter(|c| c.action.namespace() == namespace);
            let running_mb = own().filter(|c| c.state() != Lifecycle::Paused).map(|c| c.booked_mb()).sum();
            (
                vec![(Limit::Containers, own().count() as u64), (Limit::Memory, running_mb)],
                core.quotas().calls_in_use(namespace),
            )
        });
        if let Some(tenant) = self.actions.tenants().get(namespace) {
            used.extend([
                (Limit::InvocationsPerMinute, calls.last_minute),
                (Limit::ConcurrentInvocations, calls.in_flight),
                (Limit::QueuedBytes, calls.bytes),
                (Limit::Connections, tenant.connections()),
            ]);
        }
        used.extend(self.actions.tenants().fires(namespace).map(|fires| (Limit::FiresPerMinute, fires)));
        used.into_iter().map(|(limit, amount)| (limit.name().to_owned(), amount)).collect()
    }
}

pub(super) fn add_use(used: &mut BTreeMap<String, u64>, more: BTreeMap<String, u64>) {
    for (name, more) in more {
        let is_of_each = OF_EACH_NODE.iter().any(|limit| limit.name() == name);
        let sum = used.entry(name).or_default();
        *sum = if is_of_each { more.max(*sum) } else { sum.saturating_add(more) };
    }
}
