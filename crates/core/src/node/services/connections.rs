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

use crate::config::Config;
use crate::container::{Call, Container, Lifecycle};
use crate::input::Traffic;
use crate::node::Node;
use crate::node::views::Starts;
use crate::time::{Micros, SECOND, Time};

/// A pause that comes so soon after bytes may have cut their handling off.
const HANDLING_US: Micros = SECOND;

impl Node {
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
        let Some(container) = self.pool.get_mut(number) else { return };
        let is_paused = matches!(container.state(), Lifecycle::Pausing | Lifecycle::Paused);
        let is_serving = container.connections > 0 && (owes || was_asked || moved_ago_us.is_some());
        // A client's bytes before the end of a run belong to that run.
        let moved_at = moved_ago_us.map(|us| self.now - us).filter(|at| was_asked || *at > container.work.0.asked_at);
        if let Some(at) = moved_at {
            let is_unread = at >= container.work.0.paused_at || (was_asked && owes);
            if container.note_talk(at, was_asked, &self.env.cfg) {
                self.object_to_round(number);
                self.note_work(number);
                self.arm_idle(number);
            } else if is_paused && is_unread {
                container.work.0.call = Some(Call::Bytes);
                container.work.0.asked_at = self.now;
                self.review_pause(number);
            }
        }
        self.set_serving(number, is_serving);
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

impl Container {
    /// One of its servers keeps another client waiting. Returns whether it should nap for that.
    pub(in crate::node) fn call_for_nap(&mut self, now: Time) -> bool {
        let may_nap = self.may_nap(now);
        self.work.0.call = self.work.0.call.max(may_nap.then_some(Call::Nap));
        may_nap
    }

    /// Bytes have moved on one of its connections. Returns whether that counts as work.
    fn note_talk(&mut self, at: Time, was_asked: bool, cfg: &Config) -> bool {
        let work = &mut self.work.0;
        work.talked_at = work.talked_at.max(at);
        if was_asked {
            work.asked_at = work.asked_at.max(at);
        }
        // Otherwise a client's heartbeat would keep it and its server awake for ever.
        let is_work = at.since(work.asked_at) < cfg.max_work_us && self.state() == Lifecycle::Warm;
        if is_work {
            self.idle_since = self.idle_since.max(at);
        }
        is_work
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
