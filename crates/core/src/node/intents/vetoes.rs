//! The peers' side of intents: what this node knows of a container's future that its owner does not.

use crate::container::{Cause, Container};
use crate::history::Fact;
use crate::ids::{ActionHash, ContainerId, IntentId};
use crate::node::views::{Copies, Costs, Queues};
use crate::node::{Action, Node};
use crate::output::{Event, IntentKind, IntentNotice, Output};
use crate::parts::heard_intents::HeardIntents;
use crate::policy::{MOST_SILENT_GAPS, Veto, VetoView};
use crate::time::Micros;

impl Node {
    pub(in crate::node) fn on_intent(&mut self, notice: IntentNotice) {
        let owner = notice.container.owner.clone();
        let current = self.peers.get(&owner).is_some_and(|p| p.live && p.epoch == notice.container.epoch);
        if !current || owner == self.id || !self.heard.hear(&notice, self.now, &self.env.cfg) {
            return;
        }
        self.env.evictions.note(&notice, None, self.now);
        self.record(|_| Fact::IntentHeard {
            intent: IntentId { container: notice.container.clone(), round: notice.round },
        });
        self.consider(&notice);
    }

    /// An own copy is about to go, so a peer's open round may be for the last one.
    pub(in crate::node) fn reconsider_removals(&mut self, hash: ActionHash) {
        for notice in Vec::from_iter(self.heard.removals(hash, self.now).filter(|notice| !notice.last_copy).cloned()) {
            self.consider(&notice);
        }
    }

    pub(in crate::node) fn send_veto(&mut self, container: &ContainerId, round: u32, Veto { hold_us, reason }: Veto) {
        let hold_us = hold_us.min(self.cfg().max_hold_us);
        if container.owner == self.id {
            return self.on_veto(self.id.clone(), container.clone(), round, hold_us, reason);
        }
        let to = container.owner.clone();
        let intent = IntentId { container: container.clone(), round };
        self.note(Event::VetoSent { owner: to.clone(), intent, hold_us, reason });
        self.emit(Output::SendVeto { to, container: container.clone(), round, hold_us, reason });
    }

    fn consider(&mut self, notice: &IntentNotice) {
        let veto = self.env.veto.judge(&veto_view(notice, &self.heard, self.queues()));
        if notice.window_us > 0
            && let Some(veto) = veto
        {
            self.send_veto(&notice.container, notice.round, veto);
        }
    }
}

/// What the veto policy is told of an intent.
fn veto_view(notice: &IntentNotice, heard: &HeardIntents, queues: Queues<'_>) -> VetoView {
    let Costs { now, cfg, actions, pool, estimates, .. } = queues.costs;
    let action = actions.with_hash(notice.hash);
    // An owner takes idle slots back before it opens an urgent round. Its recall may still be on the way.
    let leased = if !notice.urgent
        && let Some(action) = action
    {
        let held = action.held.iter().filter_map(|k| queues.held.get(k));
        held.filter(|l| l.container == notice.container).map(|l| l.slots).sum()
    } else {
        0
    };
    let own_free = action.map_or(0, |a| a.containers.iter().filter_map(|n| pool.get(*n)).map(|c| c.open_idle()).sum());

    // A forecast does not outweigh a need for memory when only a resume is at stake.
    let foreseen = if !notice.urgent || notice.kind == IntentKind::Remove { action } else { None };
    let scheduled = foreseen.and_then(|a| a.forecast.next()).map(|(at, _)| (at.since(now), 0));
    let observed = foreseen.and_then(|a| estimates.gap(&a.spec.action)).map(|(gap, last)| (gap, now.since(last)));
    // Other callers may come before the schedule does.
    let is_sooner = |(gap, since): &(Micros, Micros)| {
        scheduled.is_none_or(|(left, _)| *gap < left && *since <= MOST_SILENT_GAPS * gap)
    };
    let view = VetoView {
        queued: action.map_or(0, |a| a.queue.len() as u32),
        leased,
        own_free,
        gap: observed.filter(is_sooner).or(scheduled),
        start_us: action.map_or(0, |a| queues.costs.start_us(a)),
        last_copy: notice.last_copy,
        max_hold_us: cfg.max_hold_us,
        is_urgent: notice.urgent,
        removes: notice.kind == IntentKind::Remove,
        ..VetoView::default()
    };
    match action {
        Some(action) if view.removes => removal_view(action, view, heard, queues),
        _ => view,
    }
}

/// Adds what matters only if the intent is to remove the container.
fn removal_view(action: &Action, view: VetoView, heard: &HeardIntents, queues: Queues<'_>) -> VetoView {
    let Copies { now, pool, peers, costs, .. } = queues.copies;
    let goes = |c: &Container| {
        c.is_ending() || c.intent.as_ref().is_some_and(|i| i.kind == IntentKind::Remove && i.cause != Cause::Offer)
    };
    let serving = peers.owners(action.hash).filter(|(peer, _)| peers.is_serving(peer));
    let at_peers: usize = serving.map(|(_, advert)| advert.containers() as usize).sum();
    // Peers have more copies than they propose to remove. A spare copy does not stay longer than the last one.
    let stays_at_peers = !view.last_copy && at_peers > heard.removals(action.hash, now).count().max(1);
    VetoView {
        is_slow: costs.is_slow(action),
        other_copy_stays: action.current(pool).any(|(_, c)| !goes(c)) || stays_at_peers,
        own_copy_goes: action.current(pool).any(|(_, c)| goes(c))
            || action.gone_news_until.is_some_and(|until| now < until),
        is_journaled: queues.backlog.awaits(&action.spec.action),
        expected: action.forecast.next().map(|(at, reason)| (at.since(now), reason)),
        ..view
    }
}
