//! How the leases that this node holds shrink and end, and what their owners and the history are told of that.

use crate::history::Fact;
use crate::ids::{Epoch, Fence, NodeId};
use crate::message::{Recall, Release};
use crate::node::action::Actions;
use crate::node::timers::Timers;
use crate::node::{Env, Node, Timer};
use crate::output::{Event, Output};
use crate::parts::effects::Effects;
use crate::parts::held_leases::{HeldLeases, LeaseKey};
use crate::parts::requests::Requests;
use crate::time::Time;

/// The held leases, with what they need to arm their expiry and to send releases.
pub(in crate::node) struct Holder<'n> {
    id: &'n NodeId,
    epoch: Epoch,
    now: Time,
    held: &'n mut HeldLeases,
    requests: &'n mut Requests,
    actions: &'n mut Actions,
    timers: &'n mut Timers,
    effects: &'n mut Effects,
}

impl Node {
    pub(in crate::node) fn holder(&mut self) -> Holder<'_> {
        let Self { id, held, requests, actions, timers, env: Env { effects, .. }, .. } = self;
        Holder { id, epoch: self.epoch, now: self.now, held, requests, actions, timers, effects }
    }
}

impl Holder<'_> {
    pub(in crate::node) fn on_recall(&mut self, Recall { owner, owner_epoch, fence }: Recall) {
        if fence.epoch != owner_epoch {
            return;
        }
        let key = LeaseKey { owner, fence };
        if self.held.get(&key).is_some() {
            return self.release(&key.owner, fence);
        }
        // A recall may be faster than the grant that it is for.
        self.requests.note_early_recall(&key.owner, fence);
    }

    /// Sends no more runs on a held lease, and gives its slots back as their runs end.
    pub(in crate::node) fn release(&mut self, owner: &NodeId, fence: Fence) {
        let key = LeaseKey { owner: owner.clone(), fence };
        if let Some(name) = self.held.recall(&key) {
            self.give_back(&key);
            self.effects.touch(&name);
        }
    }

    /// Gives the slots back that no run uses; with none in use the lease is over.
    pub(in crate::node) fn give_back(&mut self, key: &LeaseKey) {
        if let Some(lease) = self.held.shrink(key, self.actions) {
            let container = lease.container.clone();
            let keep = lease.running;
            let release =
                Release { holder: self.id.clone(), holder_epoch: self.epoch, container, fence: key.fence, keep };
            self.record_belief(key);
            self.effects.emit(Output::SendRelease { to: key.owner.clone(), release });
        }
        if self.held.get(key).is_some_and(|l| l.running == 0) {
            self.remove(key);
        }
    }

    pub(in crate::node) fn on_timer(&mut self, owner: NodeId, fence: Fence) {
        let key = LeaseKey { owner, fence };
        let Some(lease) = self.held.get(&key) else { return };
        if self.now < lease.expires_at {
            // Renewed since: runs move no timer.
            let at = lease.expires_at;
            return self.timers.arm(at, Timer::HeldEnd(key.owner, key.fence));
        }
        let name = lease.action.clone();
        if lease.running == 0 {
            self.remove(&key);
        }
        self.effects.touch(&name);
    }

    /// A peer came back under a newer epoch: what it granted before is void.
    pub(in crate::node) fn void_earlier(&mut self, peer: &NodeId, before: Epoch) {
        for key in self.held.granted_before(peer, before) {
            self.lose(&key);
            if self.held.get(&key).is_some_and(|l| l.running == 0) {
                self.remove(&key);
            }
        }
    }

    /// The owner does not know the lease any more: nothing more is sent on it.
    pub(super) fn lose(&mut self, key: &LeaseKey) {
        if self.held.lose(key, self.now) {
            self.record_belief(key);
            self.effects.note(Event::LeaseLost { owner: key.owner.clone(), fence: key.fence });
        }
    }

    pub(super) fn remove(&mut self, key: &LeaseKey) {
        let Some(lease) = self.held.remove(key, self.actions) else { return };
        if lease.believed_slots() > 0 {
            let container = lease.container;
            let until = lease.expires_at;
            self.effects.record(|| Fact::Believes { container, fence: key.fence, slots: 0, until });
        }
        self.effects.touch(&lease.action);
    }

    /// Tells the history of a change of the lease's slots or end.
    pub(super) fn record_belief(&mut self, key: &LeaseKey) {
        if self.effects.has_history()
            && let Some(lease) = self.held.get(key)
        {
            let container = lease.container.clone();
            self.effects.record(|| Fact::Believes {
                container,
                fence: key.fence,
                slots: lease.believed_slots(),
                until: lease.expires_at,
            });
        }
    }
}
