//! Adds up the nodes' parts of an overview.

use std::cmp::Reverse;

use embermesh_types::overview::{Function, Health, Load, Overview};

use crate::operate::limits::add_use;
use crate::telemetry::MOST_NOTABLE;
use crate::telemetry::call_book::ByAction;

const MOST_FAILING: usize = 200;

/// `actions` are listed even if no part has them.
pub(super) fn of(parts: impl Iterator<Item = Overview>, mut actions: ByAction) -> Overview {
    let mut sum = Overview::default();
    for part in parts {
        let has_memory = part.nodes.iter().any(|node| node.memory_mb > 0);
        for Function { namespace, name, load, .. } in part.functions {
            sum.starts_saved +=
                u64::from(has_memory && load.calls.leased > 0 && load.calls.cold + load.containers == 0);
            actions.entry((namespace, name)).or_default().add(&load);
        }
        sum.series.resize_with(part.series.len(), Load::default);
        sum.series.iter_mut().zip(&part.series).for_each(|(point, more)| point.add(more));
        for (name, more) in part.namespaces {
            add_use(&mut sum.namespaces.entry(name).or_default().used, more.used);
        }
        sum.refresh_ms = sum.refresh_ms.max(part.refresh_ms);
        sum.nodes.extend(part.nodes);
        sum.containers.extend(part.containers);
        sum.leases.extend(part.leases);
        sum.intents.extend(part.intents);
        sum.events.extend(part.events);
    }
    for ((namespace, _), load) in &mut actions {
        sum.total.add(load);
        sum.namespaces.entry(namespace.clone()).or_default().load.add(load);
        load.finish();
    }
    let mut failing = Vec::from_iter(actions.iter().filter(|(_, load)| load.health == Some(Health::Failing)));
    failing.sort_by_key(|(_, load)| Reverse(load.calls.failed + load.calls.refused));
    sum.failing_count = failing.len();
    sum.failing =
        failing.iter().take(MOST_FAILING).map(|((namespace, name), _)| format!("{namespace}/{name}")).collect();
    let crashing =
        actions.iter().filter_map(|((namespace, name), load)| Some((format!("{namespace}/{name}"), load.crashes?)));
    sum.crash_loops = crashing.take(MOST_FAILING).collect();
    let loads =
        sum.nodes.iter_mut().map(|node| &mut node.load).chain(sum.namespaces.values_mut().map(|one| &mut one.load));
    loads.chain(&mut sum.series).chain([&mut sum.total]).for_each(Load::finish);
    sum.nodes.sort_by(|a, b| a.node_id.cmp(&b.node_id));
    sum.events.sort_by_key(|event| Reverse(event.at_ms));
    sum.events.truncate(MOST_NOTABLE);
    Overview { functions: super::functions(actions), ..sum }
}
