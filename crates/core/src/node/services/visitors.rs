//! Visitors: requests for the one container that has their client's session. They wait for that container and wake it, and
//! are no demand for another. Once it is gone, or streams have all its slots, they join the action's queue.

use std::collections::BTreeSet;

use super::overflow::Opening;
use crate::container::Container;
use crate::ids::{ActionId, ActivationId, ContainerId};
use crate::message::Reserve;
use crate::node::action::Actions;
use crate::node::leases::reserve::{Ask, Candidate};
use crate::node::membership::absences::Absences;
use crate::node::views::Candidates;
use crate::node::{Action, Node};
use crate::output::{Denial, SendReserve};
use crate::parts::peer_view::PeerView;
use crate::parts::pool::ContainerPool;
use crate::time::{Micros, SECOND, Time};

/// Visitors give up on an owner that does not answer after so long, even if gossip shows it.
const UNREACHABLE_US: Micros = 10 * SECOND;

impl Node {
    /// Binds a visitor to a slot of its container, if there is one to be had at once.
    pub(in crate::node) fn bind_visitor(&mut self, id: ActivationId, name: &ActionId, wanted: &ContainerId) -> bool {
        if self.owns(wanted)
            && visitable(name, wanted.number, &self.actions, &self.pool).is_some_and(|container| container.idle() > 0)
        {
            self.pool.change(wanted.number, |container| container.note_visit(self.now));
            self.bind_local(id, wanted.number);
        } else if let Some(action) = self.actions.get(name)
            && let Some(lease) = self.held.usable_on(&action.held, wanted, &action.spec.revision, self.now)
            && self.peers.is_live(&lease.owner)
        {
            self.bind_leased(id, lease.clone());
        } else {
            return false;
        }
        true
    }

    /// Serves the visitors, own ones and those of peers, whose number of arrival is below `before`.
    pub(in crate::node) fn serve_visitors(&mut self, name: &ActionId, before: u64) {
        let Some(action) = self.actions.get(name).filter(|action| action.has_visitors()) else { return };
        let of_peers = action.waiting.visitors().keys().map(|number| self.container_id(*number));
        for wanted in BTreeSet::from_iter(action.queue.visitors().keys().cloned().chain(of_peers)) {
            let may_exist = if self.owns(&wanted) {
                visitable(name, wanted.number, &self.actions, &self.pool).is_some()
            } else {
                may_exist_at_peer(&wanted, &self.peers, &self.env.absences, self.now)
            };
            if may_exist {
                while self.serve_next_visitor(name, &wanted, before) {}
            } else {
                self.dismiss_visitors(name, &wanted);
            }
        }
    }

    /// Resumes the own containers that visitors wait for, and asks the owners of the others for slots.
    pub(in crate::node) fn acquire_for_visitors(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name).filter(|action| action.has_visitors()) else { return };
        let unasked =
            action.queue.visitors().iter().filter(|(wanted, _)| may_ask_for(action, wanted, self.candidates()));
        let unasked = Vec::from_iter(unasked.map(|(wanted, visitors)| (wanted.clone(), visitors.len() as u32)));
        if self.memory().awaited_paused(action) > action.claims.count() as usize {
            self.claim(name);
        }
        for (wanted, visitors) in unasked {
            let wait_us = self.cfg().longest_wait_us();
            let owner = Candidate { peer: wanted.owner, ask: Ask::Visit, cost: 0, lost_us: 0, wait_us, run: None };
            self.send_reserve(name, owner, visitors, Some(wanted.number));
        }
        self.arm_decide(name);
    }

    /// The owner's side of a Reserve that names its container.
    pub(in crate::node) fn on_visit(&mut self, reserve: Reserve, number: u64) {
        match visitable(&reserve.action, number, &self.actions, &self.pool) {
            None => self.deny(&reserve, Denial::NoContainer),
            Some(container) if container.may_lend() && container.idle() > 0 => self.grant(number, &reserve),
            Some(_) => self.wait_for_slot(reserve),
        }
    }

    /// The owner has denied a Reserve for visitors, or (`None`) has given no usable answer.
    pub(in crate::node) fn on_visit_denied(&mut self, send: &SendReserve, number: u64, denial: Option<Denial>) {
        let wanted = ContainerId { owner: send.to.clone(), epoch: send.owner_epoch, number };
        let first =
            self.actions.get(&send.action).and_then(|action| action.queue.visitors().get(&wanted)?.values().next());
        let waited_us = first.and_then(|id| self.backlog.get(*id)).map_or(0, |first| self.now.since(first.waits_since));
        match denial {
            Some(Denial::StillComing) => {}
            Some(Denial::NoContainer | Denial::Draining | Denial::StaleRevision | Denial::UnknownAction) => {
                self.dismiss_visitors(&send.action, &wanted)
            }
            None | Some(Denial::WrongEpoch)
                if waited_us >= UNREACHABLE_US && !self.env.absences.may_adopt(&send.to, self.now) =>
            {
                self.dismiss_visitors(&send.action, &wanted)
            }
            _ => {
                let until = self.now + self.cfg().decide_interval_us;
                self.actions.change(&send.action, |a| a.backoff.extend([((send.to.clone(), Ask::Visit), until)]));
            }
        }
    }

    /// The action has got no memory for a resume.
    pub(in crate::node) fn dismiss_visitors_of_paused(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name).filter(|action| action.has_visitors()) else { return };
        for wanted in Vec::from_iter(self.memory().resumable(action).map(|(number, _)| self.container_id(number))) {
            self.dismiss_visitors(name, &wanted);
        }
    }

    /// Lets the visitors of a container go to any other.
    pub(in crate::node) fn dismiss_visitors(&mut self, name: &ActionId, wanted: &ContainerId) {
        self.backlog.dismiss_visitors(name, wanted, &mut self.actions);
        let is_own = *wanted == self.container_id(wanted.number);
        let line = self.actions.get(name).and_then(|action| action.waiting.visitors().get(&wanted.number));
        if is_own && let Some(line) = line.cloned() {
            line.values().for_each(|request| self.deny_waiting(request, Denial::NoContainer));
        }
        self.touch(name);
    }

    fn serve_next_visitor(&mut self, name: &ActionId, wanted: &ContainerId, before: u64) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let own = action.queue.visitors().get(wanted).and_then(|queue| queue.range(..before).next());
        let before = own.map_or(before, |(arrival, _)| *arrival);
        let may_grant = |container: &Container| container.may_lend() && container.idle() > 0;
        if self.owns(wanted)
            && may_grant(&self.pool[wanted.number])
            && let Some(line) = action.waiting.visitors().get(&wanted.number)
            && let Some((_, request)) = line.range(..before).next()
        {
            return self.serve_in_line(&request.clone(), Some(Opening::unbounded(wanted.number)));
        }
        own.map(|(_, id)| *id).is_some_and(|id| self.bind_visitor(id, name, wanted))
    }
}

/// An own container of the action in which a visitor can expect a slot.
fn visitable<'n>(name: &ActionId, number: u64, actions: &Actions, pool: &'n ContainerPool) -> Option<&'n Container> {
    let container = pool.get(number)?;
    let stays = !container.is_ending() && !actions.is_outdated(container);
    (container.action == *name && stays && container.streams() < container.slots).then_some(container)
}

/// Only a peer's answer tells whether its container still exists, since gossip lags.
fn may_exist_at_peer(wanted: &ContainerId, peers: &PeerView, absences: &Absences, now: Time) -> bool {
    let owner = peers.get(&wanted.owner).filter(|owner| owner.epoch == wanted.epoch);
    owner.is_some_and(|owner| owner.live || absences.may_adopt(&wanted.owner, now))
}

fn may_ask_for(action: &Action, wanted: &ContainerId, candidates: Candidates<'_>) -> bool {
    let mut open = candidates.requests.reserves(&action.asked).map(|reserve| &reserve.send);
    candidates.peers.is_live(&wanted.owner)
        && action.backoff.get(&(wanted.owner.clone(), Ask::Visit)).is_none_or(|until| *until <= candidates.now)
        && !open.any(|send| send.to == wanted.owner && send.container == Some(wanted.number))
}
