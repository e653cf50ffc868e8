//! The peers' side of intents: what this node knows of a container's future that its owner does not.

use crate::container::{Cause, Container};
use crate::history::Fact;
use crate::ids::{ActionHash, ContainerId, IntentId};
use crate::node::{Action, Node};
use crate::output::{Event, IntentKind, IntentNotice, Output};
use crate::policy::{MOST_SILENT_GAPS, Veto, VetoReason, VetoView};
use crate::time::Micros;

impl Node {
    pub(in crate::node) fn on_intent(&mut self, notice: IntentNotice) {
        let owner = notice.container.owner.clone();
        let current = self.peers.get(&owner).is_some_and(|p| p.live && p.epoch == notice.container.epoch);
        if !current || owner == self.id || !self.heard.hear(&notice, self.now, &self.env.cfg) {
            return;
        }
        self.note_removal(&notice);
        self.record(|_| Fact::IntentHeard {
            intent: IntentId { container: notice.container.clone(), round: notice.round },
        });
        self.consider(&notice);
    }

    /// An own copy is about to go, so a peer's open round may be for the last one.
    pub(in crate::node) fn reconsider_removals(&mut self, hash: ActionHash) {
        for notice in Vec::from_iter(self.heard_removals(hash).filter(|notice| !notice.last_copy).cloned()) {
            self.consider(&notice);
        }
    }

    pub(in crate::node) fn handle_veto_request(&mut self, container: ContainerId, round: u32, hold_us: Option<Micros>) {
        self.send_veto(
            &container,
            round,
            Veto { hold_us: hold_us.unwrap_or(Micros::MAX), reason: VetoReason::Operator },
        );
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
        let veto = self.env.veto.judge(&self.veto_view(notice));
        if notice.window_us > 0
            && let Some(veto) = veto
        {
            self.send_veto(&notice.container, notice.round, veto);
        }
    }

    fn heard_removals(&self, hash: ActionHash) -> impl Iterator<Item = &IntentNotice> {
        self.heard
            .open(self.now)
            .map(|heard| &heard.notice)
            .filter(move |n| n.hash == hash && n.kind == IntentKind::Remove)
    }

    /// Adds what matters only if the intent is to remove the container.
    fn removal_view(&self, action: &Action, notice: &IntentNotice, view: VetoView) -> VetoView {
        let goes = |c: &Container| {
            c.is_ending() || c.intent.as_ref().is_some_and(|i| i.kind == IntentKind::Remove && i.cause != Cause::Offer)
        };
        VetoView {
            is_slow: self.costs().is_slow(action),
            other_copy_stays: action.current(&self.pool).any(|(_, c)| !goes(c)) || self.stays_at_peers(action, notice),
            own_copy_goes: action.current(&self.pool).any(|(_, c)| goes(c))
                || action.gone_news_until.is_some_and(|until| self.now < until),
            is_journaled: self.backlog.awaits(&action.spec.action),
            expected: action.forecast.next().map(|(at, reason)| (at.since(self.now), reason)),
            ..view
        }
    }

    /// Whether peers have more copies than they propose to remove. A spare copy does not stay longer than the last one.
    fn stays_at_peers(&self, action: &Action, notice: &IntentNotice) -> bool {
        let serving = self.peers.owners(action.hash).filter(|(peer, _)| self.peers.is_serving(peer));
        let copies: usize = serving.map(|(_, advert)| advert.containers() as usize).sum();
        !notice.last_copy && copies > self.heard_removals(action.hash).count().max(1)
    }

    fn veto_view(&self, notice: &IntentNotice) -> VetoView {
        let action = self.actions.with_hash(notice.hash);
        // An owner takes idle slots back before it opens an urgent round. Its recall may still be on the way.
        let leased = if !notice.urgent
            && let Some(action) = action
        {
            let held = action.held.iter().filter_map(|k| self.held.get(k));
            held.filter(|l| l.container == notice.container).map(|l| l.slots).sum()
        } else {
            0
        };
        let own_free =
            action.map_or(0, |a| a.containers.iter().filter_map(|n| self.pool.get(*n)).map(|c| c.open_idle()).sum());
        let estimates = &self.env.estimates;
        // A forecast does not outweigh a need for memory when only a resume is at stake.
        let foreseen = if !notice.urgent || notice.kind == IntentKind::Remove { action } else { None };
        let scheduled = foreseen.and_then(|a| a.forecast.next()).map(|(at, _)| (at.since(self.now), 0));
        let observed =
            foreseen.and_then(|a| estimates.gap(&a.spec.action)).map(|(gap, last)| (gap, self.now.since(last)));
        // Other callers may come before the schedule does.
        let is_sooner = |(gap, since): &(Micros, Micros)| {
            scheduled.is_none_or(|(left, _)| *gap < left && *since <= MOST_SILENT_GAPS * gap)
        };
        let view = VetoView {
            queued: action.map_or(0, |a| a.queue.len() as u32),
            leased,
            own_free,
            gap: observed.filter(is_sooner).or(scheduled),
            start_us: action.map_or(0, |a| self.costs().start_us(a)),
            last_copy: notice.last_copy,
            max_hold_us: self.cfg().max_hold_us,
            is_urgent: notice.urgent,
            removes: notice.kind == IntentKind::Remove,
            ..VetoView::default()
        };
        match action {
            Some(action) if view.removes => self.removal_view(action, notice, view),
            _ => view,
        }
    }
}
