//! Connections to TCP services. A run opens one, and ends. From then on the connection keeps its slot, but keeps neither
//! end awake: only its bytes do. Decision 0042 gives the reasons.
//!
//! | what the driver sees | the server | the client |
//! | --- | --- | --- |
//! | bytes move | is busy | is not idle |
//! | the client has had the last word | is busy, and beyond `max_work` naps | may be paused |
//! | bytes come for a paused end | resumes | resumes |
//! | another client waits long | | naps, since it may hold a lock |
//!
//! A *nap* is a resume for a moment. The longer a container has been silent, the rarer are its naps.

use crate::container::{Call, Container, Lifecycle};
use crate::input::Traffic;
use crate::node::Node;
use crate::node::views::Starts;
use crate::time::{Micros, SECOND, Time};

/// A pause that comes so soon after bytes may have cut their handling off.
const HANDLING_US: Micros = SECOND;

impl Node {
    pub(in crate::node) fn handle_connection_opened(&mut self, number: u64) {
        let Some(container) = self.pool.get_mut(number) else { return };
        container.connections += 1;
        self.touch_container(number);
    }

    pub(in crate::node) fn handle_connection_closed(&mut self, number: u64) {
        let Some(container) = self.pool.get_mut(number) else { return };
        container.connections = container.connections.saturating_sub(1);
        if container.connections == 0 {
            self.set_serving(number, false);
            self.reassess(number);
            self.arm_idle(number);
        }
        self.touch_container(number);
    }

    pub(in crate::node) fn handle_traffic(&mut self, number: u64, Traffic { moved_ago_us, was_asked, owes }: Traffic) {
        let Some(container) = self.pool.get(number) else { return };
        let is_paused = matches!(container.state(), Lifecycle::Pausing | Lifecycle::Paused);
        let is_serving = container.connections > 0 && (owes || was_asked || moved_ago_us.is_some());
        // A client's bytes before the end of a run belong to that run.
        let moved_at = moved_ago_us.map(|us| self.now - us).filter(|at| was_asked || *at > container.work.0.asked_at);
        if let Some(at) = moved_at {
            self.note_talk(number, at, was_asked);
            let is_unread = at >= self.pool[number].work.0.paused_at || (was_asked && owes);
            if is_paused && is_unread {
                self.call(number, Call::Bytes);
            }
        }
        self.set_serving(number, is_serving);
    }

    /// A server of the container keeps another client waiting.
    pub(in crate::node) fn handle_others_wait(&mut self, number: u64) {
        if self.pool.get(number).is_some_and(|container| container.may_nap(self.now)) {
            self.call(number, Call::Nap);
        }
    }

    fn note_talk(&mut self, number: u64, at: Time, was_asked: bool) {
        let max_work_us = self.cfg().max_work_us;
        let Some(container) = self.pool.get_mut(number) else { return };
        let work = &mut container.work.0;
        work.talked_at = work.talked_at.max(at);
        if was_asked {
            work.asked_at = work.asked_at.max(at);
        }
        // Otherwise a client's heartbeat would keep it and its server awake for ever.
        if at.since(work.asked_at) < max_work_us && container.state() == Lifecycle::Warm {
            container.idle_since = container.idle_since.max(at);
            self.object_to_round(number);
            self.note_work(number);
            self.arm_idle(number);
        }
    }

    fn call(&mut self, number: u64, call: Call) {
        let Some(work) = self.pool.get_mut(number).map(|container| &mut container.work.0) else { return };
        work.call = work.call.max(Some(call));
        if call == Call::Bytes {
            work.asked_at = self.now;
        }
        self.review_pause(number);
    }

    fn set_serving(&mut self, number: u64, is_serving: bool) {
        let Some(container) = self.pool.get_mut(number) else { return };
        match (std::mem::replace(&mut container.work.0.is_serving, is_serving), is_serving) {
            (false, true) => self.handle_busy_began(number),
            (true, false) => self.handle_busy_ended(number),
            _ => {}
        }
    }
}

/// Whether a paused container has to run for the sake of a connection.
pub(in crate::node) fn has_conversation(container: &Container, starts: Starts<'_>) -> bool {
    let work = &container.work.0;
    let was_cut_off = work.talked_at > Time::default() && work.paused_at.since(work.talked_at) < HANDLING_US;
    let wants_nap = work.call.is_some() || ((work.is_serving || was_cut_off) && container.may_nap(starts.now));
    match work.call {
        Some(Call::Bytes) => !starts.drain.drains(&container.action, starts.backlog, starts.copies),
        _ => wants_nap && !starts.drain.is_active(),
    }
}
