//! The owner's line: Reserves of peers that wait here for a slot. A peer that is denied a place starts a container of its
//! own, so this is where a second container is decided.

use super::request_dedup::Answer;
use super::{Action, Node, Timer};
use crate::container::{Container, Lifecycle};
use crate::ids::{ActionId, RequestId};
use crate::message::Reserve;
use crate::output::Denial;

/// A Reserve held until a slot comes free or its wait is over.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Waiting {
    pub(super) reserve: Reserve,
    /// Its place in the line.
    seq: u64,
}

impl Node {
    pub(super) fn wait_for_slot(&mut self, reserve: Reserve) {
        let name = reserve.action.clone();
        let most = self.cfg().waiting_per_action;
        let Some(action) = self.actions.get_mut(&name) else { return };
        if action.waiting.len() >= most {
            return self.deny(&reserve, Denial::NoCapacity);
        }
        self.counters.arrival += 1;
        let seq = self.counters.arrival;
        action.waiting.insert(seq, reserve.request.clone());
        self.answers.keep(&reserve.request, Answer::Waiting);
        let until = self.now + reserve.wait_us.min(self.cfg().max_wait_us);
        self.arm(until, Timer::WaitEnd(reserve.request.clone()));
        self.waiting.insert(reserve.request.clone(), Waiting { reserve, seq });
        self.resume_for_waiting(&name);
    }

    /// Grants free slots to peers that wait, in order of arrival, once no own activation does.
    pub(super) fn serve_waiting(&mut self, name: &ActionId) {
        loop {
            let Some(action) = self.actions.get(name) else { return };
            if !action.queue.is_empty() {
                return;
            }
            let Some(request) = action.waiting.values().next().cloned() else { return };
            let Some(waiting) = self.waiting.get(&request) else { return };
            if waiting.reserve.revision != action.spec.revision {
                self.deny_waiting(&request, Denial::StaleRevision);
            } else if !self.answers.is_open(&request) {
                // The holder has closed the request or restarted, so it no longer expects a response.
                self.deny_waiting(&request, Denial::StaleRequest);
            } else if let Some(number) = self.grantable(name) {
                let Some(waiting) = self.forget_waiting(&request) else { return };
                self.grant(number, &waiting.reserve);
            } else {
                return;
            }
        }
    }

    /// Queues a start for peers that requested one and find no slot here.
    pub(super) fn start_for_waiting(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        let asked = action.waiting.values().filter_map(|r| self.waiting.get(r)).any(|w| w.reserve.start);
        // Memory that was free when the peer asked may be taken by now.
        if asked && self.has_room(action.spec.memory_mb) && !self.slot_comes(name) && self.still_needed(name) {
            self.request_start(name);
        }
    }

    /// Peers wait and nothing warm is there or coming: a paused container is resumed for them.
    pub(super) fn resume_for_waiting(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name).filter(|a| !a.waiting.is_empty()) else { return };
        let stays = |c: &&Container| {
            c.revision == action.spec.revision && !c.intent.as_ref().is_some_and(|intent| intent.last_word)
        };
        let mut paused = None;
        for number in &action.containers {
            let Some(container) = self.containers.get(number).filter(stays) else { continue };
            if container.idle() > 0 || self.is_under_way(container) {
                return;
            }
            if container.state() == Lifecycle::Paused {
                paused = Some(*number);
            }
        }
        if let Some(number) = paused {
            self.resume(number);
        }
    }

    pub(super) fn wait_end(&mut self, request: &RequestId) {
        let Some(name) = self.waiting.get(request).map(|waiting| waiting.reserve.action.clone()) else { return };
        self.deny_waiting(request, if self.still_comes(&name) { Denial::StillComing } else { Denial::NoCapacity });
        // The action may now be unused on this node.
        self.touch(&name);
    }

    /// Whether containers are on their way that would serve all who wait here within the time of one start.
    fn still_comes(&self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let slots = self.slots_where(action, |c| self.is_under_way(c)) + action.starts_queued * action.spec.concurrency;
        let waiting = (action.queue.len() + action.waiting.len()) as u64;
        let work = waiting.saturating_mul(self.env.estimates.service(name).unwrap_or(0));
        slots > 0 && work / u64::from(slots) <= self.start_us(action)
    }

    fn slots_where(&self, action: &Action, which: impl Fn(&Container) -> bool) -> u32 {
        self.current(action).filter(|(_, c)| which(c)).map(|(_, c)| c.slots).sum()
    }

    /// Whether all who wait here, and `more`, would be served sooner than a new container would be ready.
    pub(super) fn serves_soon(&self, name: &ActionId, more: u32) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let waiting = (action.queue.len() + action.waiting.len()) as u32 + more;
        let supply = self.supply(action);
        let coming = supply.coming + self.slots_where(action, |c| c.state() == Lifecycle::Paused);
        supply.slots + coming == 0 || waiting <= coming || supply.wait_us(waiting, coming) <= self.start_us(action)
    }

    /// Denies the peers for which a container of their own pays, the last in line first.
    pub(super) fn shorten_line(&mut self, name: &ActionId) {
        let mut saturated = self.saturation_due(name);
        while let Some(last) = self.actions.get(name).and_then(|a| a.waiting.values().next_back().cloned()) {
            // A peer that asks for a start can't make one itself.
            let stays = self.waiting.get(&last).is_none_or(|waiting| waiting.reserve.start);
            if stays || (!saturated && self.serves_soon(name, 0)) {
                return self.arm_decide(name);
            }
            self.deny_waiting(&last, Denial::NoCapacity);
            saturated = false;
        }
    }

    /// Short waits add up. A container costs at least its start and its pause grace, before which it can't be evicted.
    /// This is true once each time that the slots here have been contended for that long without a break.
    fn saturation_due(&mut self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let has_line = !action.waiting.is_empty();
        let Some(since) = action.saturated_since.or(has_line.then_some(self.now)) else { return false };
        let price_us = self.start_us(action) + self.cfg().pause_after_us(action.spec.concurrency);
        let relieved = self.slot_comes(name);
        let due = has_line && !relieved && self.now.since(since) >= price_us;
        if let Some(action) = self.actions.get_mut(name) {
            action.saturated_since = (!relieved && !due).then_some(since);
        }
        due
    }

    /// Whether a slot is free or on its way; a full container is neither.
    pub(super) fn slot_comes(&self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let mut containers = action.containers.iter().filter_map(|n| self.containers.get(n));
        action.starts_queued > 0
            || containers.any(|c| {
                let coming = matches!(
                    c.state(),
                    Lifecycle::Starting | Lifecycle::Initializing | Lifecycle::Pausing | Lifecycle::Resuming
                );
                c.revision == action.spec.revision && (coming || c.idle() > 0)
            })
    }

    /// Whether a container of the action is there, full ones included, or on its way.
    pub(super) fn worth_waiting(&self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let mut containers = action.containers.iter().filter_map(|n| self.containers.get(n));
        action.starts_queued > 0
            || matches!(action.home, super::HomeStep::Asked { .. })
            || containers.any(|c| {
                c.revision == action.spec.revision
                    && !c.intent.as_ref().is_some_and(|i| i.last_word)
                    && matches!(
                        c.state(),
                        Lifecycle::Starting
                            | Lifecycle::Initializing
                            | Lifecycle::Warm
                            | Lifecycle::Pausing
                            | Lifecycle::Paused
                            | Lifecycle::Resuming
                    )
            })
    }

    /// Denies all Reserves that wait here for the action.
    pub(super) fn deny_all_waiting(&mut self, name: &ActionId, denial: Denial) {
        let waiting = self.actions.get(name).map_or_else(Vec::new, |a| a.waiting.values().cloned().collect());
        for request in waiting {
            self.deny_waiting(&request, denial);
        }
    }

    pub(super) fn deny_waiting(&mut self, request: &RequestId, denial: Denial) {
        let Some(waiting) = self.forget_waiting(request) else { return };
        self.deny(&waiting.reserve, denial);
    }

    pub(super) fn forget_waiting(&mut self, request: &RequestId) -> Option<Waiting> {
        let waiting = self.waiting.remove(request)?;
        if let Some(action) = self.actions.get_mut(&waiting.reserve.action) {
            action.waiting.remove(&waiting.seq);
        }
        Some(waiting)
    }
}
