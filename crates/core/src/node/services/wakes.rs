//! A pause makes a service's work late, and never loses it. Decision 0042 gives the reasons.
//!
//! | a paused service runs | its claim |
//! | --- | --- |
//! | at once for bytes on a connection, and before a client serves a request | is that of a request |
//! | within a minute for its timers, and before a backup | pauses idle containers, but overrules no veto and evicts none |
//! | as soon as there is room, if it was paused for that | takes only free memory |
//!
//! Only a request is a use. So after any other wake it is as idle as before, and heartbeats keep nothing running.

use crate::config::Config;
use crate::container::{Cause, Container, LEAST_PAUSE_US, Lifecycle, MOMENT_US};
use crate::input::{Traffic, Wake};
use crate::node::views::Starts;
use crate::node::{Action, Node};
use crate::policy::VetoReason;
use crate::time::Time;

impl Node {
    pub(in crate::node) fn handle_connection_closed(&mut self, number: u64) {
        let Some(container) = self.pool.get_mut(number) else { return };
        container.connections = container.connections.saturating_sub(1);
        if container.connections == 0 {
            self.reassess(number);
            self.arm_idle(number);
        }
        self.touch_container(number);
    }

    pub(in crate::node) fn handle_traffic(&mut self, number: u64, traffic: Traffic) {
        let Some(container) = self.pool.get_mut(number) else { return };
        let (moved_at, is_warm) = (self.now - traffic.moved_ago_us, container.state() == Lifecycle::Warm);
        let work = &mut container.work.0;
        if traffic.was_asked {
            work.asked_at = work.asked_at.max(moved_at);
        } else if moved_at <= work.asked_at {
            // A client's bytes before the end of a run belong to that run.
            return;
        }
        work.talked_at = work.talked_at.max(moved_at);
        if is_warm && traffic.was_asked {
            work.held_until = work.held_until.max(self.now + MOMENT_US);
            self.object_to_round(number);
        } else if moved_at >= work.paused_at || (traffic.was_asked && traffic.is_unanswered) {
            self.handle_wake(number, Wake::Bytes);
        }
    }

    pub(in crate::node) fn handle_wake(&mut self, number: u64, wake: Wake) {
        let Some(container) = self.pool.get_mut(number) else { return };
        if wake == Wake::Request {
            container.idle_since = self.now;
            container.work.0.asked_at = self.now;
        }
        match container.state() {
            Lifecycle::Pausing | Lifecycle::Paused => {
                container.work.0.wake = container.work.0.wake.max(Some(wake));
                self.review_pauses(vec![number]);
            }
            Lifecycle::Warm if wake == Wake::Request => self.object_to_round(number),
            _ => {}
        }
    }

    /// Claims the memory for those of the containers that are paused, and have to go on without a request.
    pub(in crate::node) fn review_pauses(&mut self, mut numbers: Vec<u64>) {
        numbers.sort_by_key(|number| self.pool[*number].since);
        let mut room_mb = None;
        for number in numbers {
            let Some(container) = self.pool.get(number).filter(|c| c.state() == Lifecycle::Paused) else { continue };
            let (name, wants_resume) =
                (container.action.clone(), should_resume(container, &mut room_mb, self.starts()));
            self.pool.change(number, |container| container.work.0.wants_resume = wants_resume);
            let lacks_claim = |action: &Action| self.memory().awaited_paused(action) > action.claims.count() as usize;
            if wants_resume && self.actions.get(&name).is_some_and(lacks_claim) {
                self.claim(&name);
            }
        }
    }
}

impl Container {
    /// A resume has ended. Before it, the container had been idle since that time.
    pub(in crate::node) fn continue_work(&mut self, idle_since: Time, now: Time) {
        self.work.0.wake = None;
        if std::mem::take(&mut self.work.0.wants_resume) {
            self.work.0.held_until = now + MOMENT_US;
            self.idle_since = idle_since;
            self.fresh = None;
        }
    }

    /// Whether it wants a resume for which no busy container has to give way.
    pub(in crate::node) fn wakes_gently(&self) -> bool {
        self.work.0.wants_resume && self.work.0.wake < Some(Wake::Bytes) && self.work.0.jobs == 0
    }

    /// Whether only a lack of memory keeps it paused.
    fn has_yielded(&self, now: Time, cfg: &Config) -> bool {
        let has_grace_left = self.runs_started > 0 && now.since(self.idle_since) < cfg.pause_after_us(self.slots);
        matches!(self.work.0.pause_cause, Cause::Memory | Cause::Demand) && (self.stays_awake(cfg) || has_grace_left)
    }
}

/// `room_mb` is what the timers of earlier containers have left, once that is known.
fn should_resume(container: &Container, room_mb: &mut Option<u64>, starts: Starts<'_>) -> bool {
    let Starts { now, cfg, claims, drain, memory, .. } = starts;
    let work = &container.work.0;
    if work.wake >= Some(Wake::Bytes) {
        return !drain.drains(&container.action, starts.backlog, starts.copies);
    }
    if !container.is_service() || work.is_halted() || drain.is_active() {
        return false;
    }
    let has_waited = now.since(container.since) >= LEAST_PAUSE_US;
    let veto = container.veto(now, cfg);
    if has_waited && veto == Some(VetoReason::Busy) {
        return true;
    }
    // Any other reason waits behind the claims of requests, and stops no eviction.
    if container.intent.is_some() || memory.has_waiting_request() {
        return false;
    }
    let rise_mb = container.resumed_mb() - container.charge_mb;
    if container.has_timers_due(now) {
        let room_mb = room_mb.get_or_insert_with(|| memory.unopposed_mb());
        return room_mb.checked_sub(rise_mb).inspect(|left_mb| *room_mb = *left_mb).is_some();
    }
    // Below the watermark, the next request would pause it again.
    let spare_mb = claims.watermark(cfg.memory_mb, now).filter(|_| veto.is_none()).map_or(0, |(mb, _)| mb);
    has_waited && (veto.is_some() || container.has_yielded(now, cfg)) && rise_mb + spare_mb <= memory.free_mb()
}
