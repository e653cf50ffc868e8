//! A node that has paged for a while offers an app to a peer that pages less, and removes its own container once the heir
//! has one. An app with a volume moves with that. A move loses what the app has in memory, so no app with visitors is offered.

use std::sync::Arc;

use crate::container::{Cause, Container, Lifecycle, VISIT_US};
use crate::node::membership::offers::movable;
use crate::node::views::{Memory, without_volume};
use crate::node::{Action, Node};
use crate::output::{IntentKind, Output};
use crate::time::{Micros, SECOND};

/// A container that has had a run within this time stays.
pub(in crate::node) const LEAST_IDLE_US: Micros = 60 * SECOND;
/// Less is not worth a move.
const LEAST_RELIEF_MB: u64 = 16;

impl Node {
    pub(in crate::node) fn relieve_paging(&mut self) {
        if !self.memory().keeps_paging() || !self.hosts().trades_offers() || !self.successions.is_empty() {
            return;
        }
        let unvisited = self.pool.iter().filter(|(_, c)| c.intent.is_none() && has_no_visitors(c, self.memory()));
        let mut unvisited = Vec::from_iter(unvisited.map(|(number, c)| (c.resident_mb(), number)));
        unvisited.sort_unstable();
        if let Some((_, original)) = unvisited.iter().find(|(_, number)| is_replaced(*number, self.memory())) {
            self.open_intent(*original, IntentKind::Remove, Cause::Memory);
            return;
        }
        if !self.offers.take_relief_turn(self.now) {
            return;
        }
        for (_, number) in unvisited.into_iter().rev() {
            if self.offer_for_relief(number) {
                return;
            }
        }
    }

    /// Returns whether the container has been offered.
    fn offer_for_relief(&mut self, number: u64) -> bool {
        let container = &self.pool[number];
        let Some(action) = movable(number, self.costs(), self.hosts()) else { return false };
        let is_too_soon = action.moves.offered_at(number).is_some_and(|at| self.now < at + self.cfg().idle_timeout_us);
        // An app that still has requests will read its pages back.
        let is_called = container.runs_started > 0 && self.now.since(container.idle_since) < VISIT_US;
        let relief_mb = if is_called { container.charge_mb } else { container.resident_mb() };
        if is_too_soon || relief_mb < LEAST_RELIEF_MB {
            return false;
        }
        if action.spec.constraints.volume_label.is_none() {
            return !self.quotas.is_limited(&action.spec) && self.offer(number, None);
        }
        // Each move needs a call, so an idle volume can't wander.
        let unpinned = Action::new(Arc::new(without_volume(&action.spec)), action.hash);
        let Some(heir) =
            self.offers.choose_heir(&unpinned, |_| container.runs_started > 0, self.memory(), self.hosts())
        else {
            return false;
        };
        let action = container.action.clone();
        self.note_offer(number, &heir);
        self.emit(Output::OfferVolume { action, heir });
        true
    }
}

pub(super) fn is_replaced(number: u64, memory: Memory<'_>) -> bool {
    let container = &memory.pool[number];
    memory.actions.get(&container.action).is_some_and(|action| action.moves.has_replaced(number))
        && !container.has_local_data
        && !memory.is_last_copy(number)
        && !memory.is_claimed(number, container)
        && memory.may_take(container, Cause::Memory)
}

/// Many servers give a cookie to any monitor or crawler, so only sessions that clients have used count.
pub(in crate::node) fn has_no_visitors(container: &Container, memory: Memory<'_>) -> bool {
    let Memory { now, cfg, .. } = memory;
    let could_pause = container.takes_work() && container.unused() && container.veto(now, cfg).is_none();
    (container.state() == Lifecycle::Paused || (container.is_service() && could_pause && !container.never_pauses))
        && !container.has_used_sessions(now)
        && container.connections == 0
        && now.since(container.idle_since) >= LEAST_IDLE_US
}
