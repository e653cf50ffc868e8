//! Finds out why a start is needed, and what a refused activation lacked.

use std::sync::Arc;

use crate::cause::{ColdCause, Lack};
use crate::container::Lifecycle;
use crate::ids::ActionId;
use crate::node::Action;
use crate::node::views::{Copies, Starts};
use crate::output::Refusal;
use crate::parts::backlog::Backlog;
use crate::parts::evictions::Evictions;
use crate::parts::peer_view::Peer;
use crate::quota::{Limit, Quotas, Resource};
use crate::time::{Micros, SECOND};

/// Calls wait so long for a starved peer that has fallen silent, if no other may run them.
const STARVED_SILENCE_US: Micros = 30 * SECOND;

/// Why no wait would get a call of the action a slot.
pub(in crate::node) fn hopeless(action: &Action, copies: Copies<'_>) -> Option<Refusal> {
    let lack = match forbidding_limit(action, copies.quotas) {
        Some((limit, most)) => Lack::Limit { limit, most },
        None if copies.quotas.is_joining() => return None,
        None if copies.quotas.lacks_tenure(&action.spec) && !copies.hosts.has_majority() => Lack::Majority,
        None if copies.hosts.belongs_here(&action.spec) => return None,
        None if copies.hosts.lacks_majority(&action.spec) => Lack::Majority,
        None => lack_of_nodes(action, copies)?,
    };
    Some(Refusal::NoCapacity { retry_after_us: SECOND, lack })
}

fn lack_of_nodes(action: &Action, copies: Copies<'_>) -> Option<Lack> {
    let Copies { peers, .. } = copies;
    // A function's call may wait for a drain to end, but a visitor should hear at once.
    let counts = |peer: &Peer| !(action.spec.is_service() && peer.draining);
    let is_slow = |peer: &Peer| peer.starved_at.0.is_some_and(|at| copies.now.since(at) < STARVED_SILENCE_US);
    let mut hosts = peers.iter().filter(|(_, peer)| copies.hosts.may_host(peer, action));
    if hosts.any(|(_, peer)| (peer.live || is_slow(peer)) && counts(peer)) || copies.awaits_host(action) {
        return None;
    }
    if copies.hosts.wishes(&action.spec).required().next().is_some()
        || !copies.actions.is_too_large(&action.spec.action, copies.cfg)
    {
        return Some(Lack::Placement);
    }
    // A node without the memory is a front door, whose calls wait for the nodes behind it to come back.
    let may_come = peers.is_empty()
        || peers.iter().any(|(_, peer)| copies.hosts.may_host(peer, action))
        || copies.quotas.members().peers().any(|member| peers.get(member).is_none());
    let is_too_small =
        |peer: &Peer| peer.profile.as_ref().is_some_and(|profile| profile.memory_mb < action.spec.memory_mb);
    if may_come {
        None
    } else if peers.iter().all(|(_, peer)| is_too_small(peer)) {
        Some(Lack::LargeNode)
    } else {
        Some(Lack::Placement)
    }
}

/// A limit of the namespace that allows not even one container of the action.
fn forbidding_limit(action: &Action, quotas: &Quotas) -> Option<(Limit, u64)> {
    [(Resource::Containers, 1), (Resource::Memory, action.spec.memory_mb)].into_iter().find_map(|(resource, needed)| {
        let most = quotas.most(action.spec.action.namespace(), &resource)?;
        (most < needed).then(|| (resource.limit(), most))
    })
}

/// The refusal of an activation that has waited in vain.
pub(in crate::node) fn no_capacity(name: &ActionId, starts: Starts<'_>) -> Refusal {
    let lack = starts.actions.get(name).map_or(Lack::Slot, |action| lack_of(action, starts));
    Refusal::NoCapacity { retry_after_us: SECOND, lack }
}

fn lack_of(action: &Action, starts: Starts<'_>) -> Lack {
    let Starts { pool, quotas, hosts, memory, copies, .. } = starts;
    let name = &action.spec.action;
    let needed_mb = action.spec.memory_mb;
    let is_warm = action.current(pool).any(|(_, c)| c.state() == Lifecycle::Warm);
    let instances = if copies.has_all_instances(action) { action.spec.constraints.instances } else { None };
    if let Some(Refusal::NoCapacity { lack, .. }) = hopeless(action, copies) {
        lack
    } else if hosts.are_all_drained(action) {
        Lack::Placement
    } else if let Some(instances) = instances.filter(|_| action.spec.is_service()) {
        // More instances would be the wrong advice for a database, or for a server that does not come up.
        if is_warm || copies.owners(action).any(|(_, advert)| advert.warm > 0) {
            Lack::Concurrency { slots: action.spec.concurrency, instances }
        } else if copies.has_copy(action.hash) && !copies.is_starting_at_peer(action) {
            Lack::Memory
        } else {
            Lack::Engine
        }
    } else if let Some((limit, most)) = instances.map(|most| (Limit::Instances, most)).or(quotas.obstacle(name)) {
        Lack::Limit { limit, most }
    } else if quotas.wanted_since(name).is_some() {
        Lack::Permit
    } else if is_warm || !action.held.is_empty() || copies.owners(action).any(|(_, advert)| advert.warm > 0) {
        Lack::Slot
    } else if starts.actions.is_too_large(name, starts.cfg)
        && hosts.peers.serving().all(|(_, peer)| peer.room.total_mb < needed_mb)
    {
        Lack::LargeNode
    } else if action.current(pool).any(|(_, c)| starts.costs.is_under_way(c))
        || (starts.may_start(name) && memory.outlook_for(action).is_coming())
    {
        Lack::Engine
    } else if memory.is_mostly_starting() {
        Lack::OtherStarts
    } else {
        Lack::Memory
    }
}

pub(in crate::node) fn cold_cause(
    action: &Action,
    backlog: &Backlog,
    evictions: &Evictions,
    copies: Copies<'_>,
) -> Arc<ColdCause> {
    let head = backlog.first_in(&action.queue);
    let serves_here = action.current(copies.pool).any(|(_, c)| c.state().is_copy() || copies.costs.is_under_way(c));
    let evicted = evictions.cause(action.hash, copies.now);
    if serves_here || !action.held.is_empty() {
        return Arc::new(ColdCause::AllBusy);
    }
    Arc::new(match head.and_then(|head| head.search.setback.0.clone()) {
        Some(ColdCause::StaleAdvert) => evicted.unwrap_or(ColdCause::StaleAdvert),
        Some(setback) => setback,
        None if copies.owners(action).next().is_some() => ColdCause::AllBusy,
        None => evicted.unwrap_or(ColdCause::NoCopy),
    })
}
