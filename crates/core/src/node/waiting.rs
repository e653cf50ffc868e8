//! Peers that wait here for a slot: until one comes free, a container is started or resumed for them, or their wait is
//! over.

use super::request_dedup::Answer;
use super::{Node, Timer};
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
                // Its holder has closed it, or is another life of it now: nobody waits for the answer.
                self.deny_waiting(&request, Denial::StaleRequest);
            } else if let Some(number) = self.grantable(name) {
                let Some(waiting) = self.forget_waiting(&request) else { return };
                self.grant(number, &waiting.reserve);
            } else {
                return;
            }
        }
    }

    /// Makes a start for peers that asked for one and find nothing here.
    pub(super) fn start_for_waiting(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        let asked = action.waiting.values().filter_map(|r| self.waiting.get(r)).any(|w| w.reserve.start);
        // What was room when it asked may be none now.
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
        // That may have been the last that this node had to do with the action.
        self.touch(&name);
    }

    /// Whether a container is on its way that should do for all who wait here, in the time of one start.
    pub(super) fn still_comes(&self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let containers = action.containers.iter().filter_map(|n| self.containers.get(n));
        let coming = containers.filter(|c| c.revision == action.spec.revision && self.is_under_way(c));
        let slots = coming.map(|c| c.slots).sum::<u32>() + action.starts_queued * action.spec.concurrency;
        let waiting = (action.queue.len() + action.waiting.len()) as u64;
        let work = waiting.saturating_mul(self.env.estimates.service(name).unwrap_or(0));
        slots > 0 && work / u64::from(slots) <= self.env.estimates.start(&action.spec.image)
    }

    /// Whether this node has slots for all who wait here, and so many more, sooner than another container would be there.
    /// What it has and what comes counts; where nothing is known, time tells.
    pub(super) fn serves_soon(&self, name: &ActionId, more: u32) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let waiting = (action.queue.len() + action.waiting.len()) as u32 + more;
        let supply = self.supply(name);
        let own = action.containers.iter().filter_map(|n| self.containers.get(n));
        let paused = own.filter(|c| c.state() == Lifecycle::Paused && c.revision == action.spec.revision);
        let coming = supply.coming + paused.map(|c| c.slots).sum::<u32>();
        let slots = supply.slots + coming;
        slots == 0
            || waiting <= coming
            || self.drained_in(name, waiting, slots) <= self.env.estimates.start(&action.spec.image)
    }

    /// Peers that would wait longer here than for a container of their own are told so, the last first.
    pub(super) fn deny_in_vain(&mut self, name: &ActionId) {
        while let Some(last) = self.actions.get(name).and_then(|a| a.waiting.values().next_back().cloned()) {
            // One that asks for a start can't make one itself.
            if self.waiting.get(&last).is_some_and(|waiting| waiting.reserve.start) || self.serves_soon(name, 0) {
                return self.arm_decide(name);
            }
            self.deny_waiting(&last, Denial::NoCapacity);
        }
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

    /// Nothing of what peers wait for here will come.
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
