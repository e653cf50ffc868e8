//! The kernel knows no teams, so one that sweeps through much memory would page out the others' busy containers. While
//! several namespaces are busy, each therefore has its busy containers *protected*, up to its share.
//!
//! A team that is alone has its new containers protected, so that the kernel leaves their pages for `page_outs` to sort.

use std::collections::{BTreeMap, BTreeSet};

use crate::container::{Container, Lifecycle};
use crate::node::Node;
use crate::node::views::Memory;
use crate::output::Output;
use crate::parts::swap::StartPages;
use crate::time::{Micros, SECOND, Time};

/// A container counts as busy for so long after a run, which covers a visitor's next click.
const BUSY_US: Micros = 10 * SECOND;
/// The shares add up to this much of the memory. The rest is for the others, and for cached files.
const PROTECTED_PERCENT: u64 = 75;

impl Node {
    pub(in crate::node) fn review_protection(&mut self) {
        let protected = to_protect(self.memory());
        let changed = self.pool.iter().filter(|(number, c)| c.pages.0.is_protected != protected.contains(number));
        for container in Vec::from_iter(changed.map(|(number, _)| number)) {
            let is_protected = protected.contains(&container);
            self.pool.change(container, |it| it.pages.0.is_protected = is_protected);
            self.emit(Output::Protect { container, is_protected });
        }
    }
}

fn to_protect(memory: Memory<'_>) -> BTreeSet<u64> {
    let mut protected = BTreeSet::new();
    if memory.swap.room_mb() == 0 {
        return protected;
    }
    let mut teams = BTreeMap::<&str, Vec<(u64, u64)>>::new();
    for (number, container) in memory.pool.active().filter(|(_, container)| is_busy(container, memory.now)) {
        teams.entry(container.action.namespace()).or_default().push((container.charge_mb, number));
    }
    let is_shared = teams.len() > 1;
    let weights: u64 = teams.keys().map(|namespace| memory.weight(namespace)).sum();
    for (namespace, mut containers) in teams {
        let mut share_mb = memory.cfg.memory_mb * PROTECTED_PERCENT / 100 * memory.weight(namespace) / weights;
        containers.retain(|(_, number)| is_shared || is_new(&memory.pool[*number], memory));
        containers.sort_unstable();
        for (charge_mb, number) in containers {
            let Some(left_mb) = share_mb.checked_sub(charge_mb) else { break };
            share_mb = left_mb;
            protected.insert(number);
        }
    }
    protected
}

pub(in crate::node) fn is_new(container: &Container, memory: Memory<'_>) -> bool {
    let is_young = container.is_starting() || memory.now.since(container.since) < BUSY_US;
    memory.is_overfilled() && is_young && container.pages.0.of_start == StartPages::InMemory
}

fn is_busy(container: &Container, now: Time) -> bool {
    match container.state() {
        // It has no cgroup yet.
        Lifecycle::Starting => false,
        Lifecycle::Initializing => true,
        _ => container.may_grow() && (!container.runs().is_empty() || now.since(container.idle_since) < BUSY_US),
    }
}
