//! The node's timers, and the rule that each of them wakes.

use std::collections::BTreeSet;

use crate::ids::{ActionHash, ActionId, ActivationId, Fence, NodeId, RequestId, StreamId};
use crate::node::Node;
use crate::time::Time;

/// An early or spurious timer is harmless, because each handler checks the state.
/// Only `TrialHold` has to be disarmed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Timer {
    GiveUp(ActivationId),
    LeaseEnd(u64, Fence),
    HeldEnd(NodeId, Fence),
    /// Ordered before `Idle`: if both are due at once, the closing round makes room for the new one.
    Close(u64),
    Idle(u64),
    WaitEnd(RequestId),
    HomeSilent(ActionId),
    Decide(ActionId),
    Limits(ActionId),
    Claims,
    Allowance(u64),
    Advert(ActionHash),
    Forget(ActionId),
    Successors,
    Offers,
    Drain,
    Quotas,
    KeepWarm(ActionId),
    Forecast(ActionId),
    /// A removal may be stuck by now.
    Recount(ActionId),
    /// Gossip has had the time to show the mesh.
    Joined,
    Cells,
    Trial(ActionId),
    Stream(StreamId),
    /// A retiring container waits no longer for its busy program.
    WorkEnd(u64),
    /// A trial that has passed waits no longer for its revision to be published.
    TrialHold(ActionId),
    /// An adopted container still lacks its permit.
    Adoption(u64),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Timers(BTreeSet<(Time, Timer)>);

impl Timers {
    pub(super) fn next(&self) -> Option<Time> {
        self.0.first().map(|(at, _)| *at)
    }

    pub(super) fn arm(&mut self, at: Time, timer: Timer) {
        self.0.insert((at, timer));
    }

    pub(super) fn disarm(&mut self, at: Option<Time>, timer: Timer) {
        if let Some(at) = at {
            self.0.remove(&(at, timer));
        }
    }

    pub(super) fn disarm_all(&mut self, timer: &Timer) {
        self.0.retain(|(_, other)| other != timer);
    }

    #[cfg(test)]
    pub(super) fn iter(&self) -> impl Iterator<Item = &(Time, Timer)> {
        self.0.iter()
    }

    fn take_due(&mut self, now: Time) -> Option<Timer> {
        if self.next()? <= now { self.0.pop_first().map(|(_, timer)| timer) } else { None }
    }
}

impl Node {
    pub(super) fn fire_due(&mut self) {
        while let Some(timer) = self.timers.take_due(self.now) {
            match timer {
                Timer::GiveUp(activation) => self.give_up(activation),
                Timer::LeaseEnd(container, fence) => self.lease_end(container, fence),
                Timer::HeldEnd(owner, fence) => self.holder().on_timer(owner, fence),
                Timer::Idle(container) => self.idle_end(container),
                Timer::Close(container) => self.close_window(container),
                Timer::WaitEnd(request) => self.wait_end(&request),
                Timer::HomeSilent(action) => self.home_silent(&action),
                Timer::Decide(action) => self.decide_due(&action),
                Timer::Limits(action) => self.limits_due(&action),
                Timer::Forget(action) => {
                    if let Some(state) = self.actions.get_mut(&action) {
                        state.forget_armed = false;
                        self.touch(&action);
                    }
                }
                Timer::Claims => self.claims_due(),
                Timer::Allowance(container) => self.review_allowance(container),
                Timer::Advert(hash) => {
                    if let Some(action) = self.actions.with_hash(hash) {
                        self.env.effects.touch(&action.spec.action);
                    }
                }
                Timer::Successors => self.successors_due(),
                Timer::Offers => self.offers_due(),
                Timer::Drain => self.drain_due(),
                Timer::Quotas => {
                    self.quotas_at.take_if(|at| *at <= self.now);
                    self.quotas.fire_due();
                    self.settle_quotas();
                }
                Timer::Forecast(action) => self.follow_forecast(&action),
                Timer::KeepWarm(action) => {
                    self.actions.change(&action, |action| action.warmth.is_armed = false);
                    self.touch(&action);
                }
                Timer::Recount(action) => self.recount(&action),
                Timer::Joined => self.members_changed(),
                Timer::Trial(trial) => self.trial_due(&trial),
                Timer::TrialHold(trial) => self.trial_hold_due(&trial),
                Timer::WorkEnd(container) => self.end_if_retired(container),
                Timer::Adoption(container) => self.seek_adoption_permit(container),
                Timer::Cells => self.cells_due(),
                Timer::Stream(stream) => self.stream_due(stream),
            }
        }
    }
}
