//! Starts for which no call waits at their node: a peer's part of a rush, a container for a coming tick, a successor, and
//! a copy that spares calls a slow link.

use std::cmp::Reverse;
use std::sync::Arc;

use crate::ids::{ActionId, ActionSpec, IntentId, NodeId};
use crate::message::StartAhead;
use crate::node::views::{HostRank, Starts};
use crate::node::{Action, Node};
use crate::output::{Fit, Output};
use crate::pressure::Pressure;
use crate::time::{Micros, SECOND, Time};

/// The time that calls must lose beyond one start. It stands for the memory of the new copy.
pub(in crate::node) const COPY_US: Micros = 2 * SECOND;
/// A start that a peer was asked for is remembered for this many times the action's start time.
const STARTS_REMEMBERED: u64 = 4;

/// The starts that this node has asked one peer for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::node) struct AskedAhead {
    /// How many containers the peer has once these starts have begun.
    containers: u32,
    pub(in crate::node) starts: u32,
    pub(in crate::node) at: Time,
}

/// A peer that could be asked to start the next container.
pub(in crate::node) struct BetterHost {
    pub(super) peer: NodeId,
    pub(in crate::node) rank: HostRank,
    pub(in crate::node) start_us: Micros,
    asked: AskedAhead,
}

impl Node {
    /// Has that peer start the next container. Returns whether there is one.
    pub(in crate::node) fn start_at(&mut self, host: Option<BetterHost>, name: &ActionId) -> bool {
        let Some(BetterHost { peer, asked, .. }) = host else { return false };
        self.actions.change(name, |action| action.asked_ahead.extend([(peer.clone(), asked)]));
        self.send_start_ahead(peer, name, asked.containers, None);
        true
    }

    pub(in crate::node) fn send_start_ahead(
        &mut self,
        to: NodeId,
        name: &ActionId,
        containers: u32,
        succeeds: Option<IntentId>,
    ) {
        let Some(revision) = self.actions.get(name).map(|action| action.spec.revision.clone()) else { return };
        let is_offer = succeeds.is_some() && !self.drain.is_active();
        let message = Box::new(StartAhead { action: name.clone(), revision, containers, succeeds, is_offer });
        self.emit(Output::SendStartAhead { to, message });
    }

    pub(in crate::node) fn on_start_ahead(&mut self, message: StartAhead, spec: Option<Arc<ActionSpec>>) {
        if self.drain.is_active() {
            return;
        }
        let Some(spec) = spec.filter(|spec| spec.revision == message.revision) else { return };
        self.learn_spec(spec);
        match message.succeeds {
            Some(intent) if message.is_offer => self.on_offer(&message.action, &intent),
            Some(intent) => {
                let Some(action) = self.actions.get_mut(&message.action) else { return };
                let containers =
                    action.predecessors.place(&intent.container, message.containers, self.now, &self.env.cfg);
                self.start_and_veto(&message.action, containers, &intent);
            }
            None if self.actions.get(&message.action).is_some_and(|action| self.copies().lacks_processors(action)) => {}
            None => self.want_containers(&message.action, message.containers),
        }
    }
}

/// The time that calls must have lost for one more container: its start, its memory, and the slow starts that it displaces.
pub(in crate::node) fn copy_us(start_us: Micros, fit: Fit) -> Micros {
    fit.loss_us().map_or(Micros::MAX, |loss_us| loss_us.saturating_add(start_us + COPY_US))
}

/// The best peer at which the next container fits better than here, or loads beside fewer others, within that time.
pub(in crate::node) fn better_host(action: &Action, within_us: Micros, starts: Starts<'_>) -> Option<BetterHost> {
    let Starts { now, cfg, pool, hosts, copies, .. } = starts;
    let spec = &*action.spec;
    if starts.quotas.is_limited(spec) {
        return None;
    }
    let rank_of = |node, fit, starts: u32| HostRank {
        rounds: Reverse(starts as usize / cfg.parallel_starts),
        ..hosts.rank(node, spec, fit)
    };
    let starting = action.current(pool).filter(|(_, container)| container.is_starting()).count() as u32;
    let is_slow_here = copies.lacks_processors(action)
        || copies.strains_quota(action)
        || action.current(pool).any(|(_, c)| c.pace.0.is_outlier);
    let own = rank_of(hosts.id, starts.own_fit(action), starting + action.claims.count());
    let price_us = starts.costs.start_us(action);
    let better = hosts.starters(action).filter_map(|(name, peer)| {
        let advert = hosts.peers.advert(name, action.hash).unwrap_or_default();
        let asked = action.asked_ahead.get(name).filter(|asked| now.since(asked.at) < STARTS_REMEMBERED * price_us);
        let unseen = asked.map_or(0, |asked| asked.containers.saturating_sub(advert.containers()));
        let has_declined = unseen > 0 && asked.is_some_and(|a| now.since(a.at) >= cfg.news_within_us());
        let fit = peer.room.fit((u64::from(unseen) + 1) * spec.memory_mb);
        let rank = rank_of(name, fit, advert.starting.saturating_add(unseen));
        let start_us = price_us + rank.fetch_us.0;
        let is_better =
            rank.relieves(own) || (is_slow_here && fit == Fit::Ready && peer.room.pressure != Pressure::Saturated);
        if has_declined || start_us >= within_us || !rank.has_room || !is_better {
            return None;
        }
        let containers = advert.containers().saturating_add(unseen + 1);
        let starts = copies.starts_asked(action).find(|(other, _)| *other == name).map_or(0, |(_, starts)| starts);
        let asked = AskedAhead { containers, starts: starts + 1, at: now };
        Some(BetterHost { peer: name.clone(), rank, start_us, asked })
    });
    // Each of these peers has the code in time, so its fetch only breaks ties.
    better.max_by_key(|host| {
        (HostRank { fetch_us: Reverse(0), ..host.rank }, host.rank.fetch_us, action.hash.weight(&host.peer))
    })
}
