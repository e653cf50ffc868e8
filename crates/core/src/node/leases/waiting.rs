//! The owner's line: Reserves of peers that wait here for a slot. A peer that is denied a place starts a container of its
//! own, so this is where a second container is decided.

use crate::config::Config;
use crate::container::Container;
use crate::ids::{ActionId, RequestId};
use crate::message::Reserve;
use crate::node::services::overflow::{Opening, overflow};
use crate::node::views::Queues;
use crate::node::{Action, Node, Timer};
use crate::output::Denial;
use crate::parts::request_dedup::Answer;
use crate::time::{Micros, Time};

impl Node {
    pub(in crate::node) fn wait_for_slot(&mut self, reserve: Reserve) {
        let name = reserve.action.clone();
        let Some(action) = self.actions.get(&name) else { return };
        if action.waiting.count_all() >= self.env.cfg.waiting_per_action {
            return self.deny(&reserve, Denial::NoCapacity);
        }
        let place = self.next_arrival();
        self.answers.keep(&reserve.request, Answer::Waiting);
        let until = self.now + reserve.wait_us.min(self.cfg().max_wait_us);
        self.timers.arm(until, Timer::WaitEnd(reserve.request.clone()));
        self.lines.join(reserve, place, &mut self.actions);
    }

    /// A peer that can't start a container soon would starve behind the own queue, so the line gets every other slot.
    pub(in crate::node) fn give_line_its_turn(&mut self, name: &ActionId) {
        let is_contended = |action: &Action| {
            !action.queue.is_empty()
                && !action.waiting.is_empty()
                && (self.copies().is_capped(action)
                    || self.costs().is_slow(action)
                    || self.costs().capacity(action).is_some())
        };
        if self.actions.get(name).is_some_and(|it| is_contended(it) && opening_for_line(it, self.queues()).is_some())
            && let Some(action) = self.actions.get_mut(name)
        {
            action.is_lines_turn = !action.is_lines_turn;
            if action.is_lines_turn {
                self.serve_first_in_line(name);
            }
        }
    }

    /// Returns false if the line is empty, or has to wait.
    pub(in crate::node) fn serve_first_in_line(&mut self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let Some(request) = action.waiting.values().next().cloned() else { return false };
        self.serve_in_line(&request, opening_for_line(action, self.queues()))
    }

    /// Answers a Reserve in the line, unless it has to wait because there is no `opening` for it.
    pub(in crate::node) fn serve_in_line(&mut self, request: &RequestId, opening: Option<Opening>) -> bool {
        let Some(reserve) = self.lines.get(request) else { return false };
        if self.actions.get(&reserve.action).is_none_or(|action| reserve.revision != action.spec.revision) {
            self.deny_waiting(request, Denial::StaleRevision);
        } else if !self.answers.is_open(request) {
            // The holder has closed the request or restarted, so it no longer expects a response.
            self.deny_waiting(request, Denial::StaleRequest);
        } else if let Some(opening) = opening
            && let Some(reserve) = self.lines.leave(request, &mut self.actions)
        {
            self.grant(opening.container, &opening.limit(reserve));
        } else {
            return false;
        }
        true
    }

    /// Peers wait and nothing warm is there or coming: a paused container is resumed for them.
    pub(in crate::node) fn resume_for_waiting(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name).filter(|a| !a.waiting.is_empty()) else { return };
        let serves = |c: &Container| c.may_lend() && (c.open_idle() > 0 || self.costs().is_under_way(c));
        if action.claims.count() == 0
            && self.memory().has_unclaimed_paused(action)
            && !self.copies().has_all_that_help(action)
            && !action.current(&self.pool).any(|(_, c)| serves(c))
        {
            self.claim(name);
        }
    }

    pub(in crate::node) fn wait_end(&mut self, request: &RequestId) {
        let Some(reserve) = self.lines.get(request) else { return };
        let name = reserve.action.clone();
        // A peer that asks again keeps the permit wanted.
        let awaits_permit = self.quotas.wanted_since(&name).is_some()
            && self.actions.get(&name).is_some_and(|action| self.starts().starves(action));
        let still_comes = self.queues().still_comes(&name) || (reserve.start && self.starts().restarts_soon(&name));
        // The holder takes `NoCapacity` for a failed start, and would not ask again for one that never began.
        let is_yet_to_start = |action: &Action| {
            action.claims.count() > 0
                || self.starts().is_held_back(&name)
                || action.staying(&self.pool).next().is_none()
        };
        let denial = if reserve.container.is_some() {
            Denial::StillComing
        } else if awaits_permit && !still_comes {
            Denial::AtLimit
        } else if self.queues().beats_start(&name) {
            Denial::WorthWaiting
        } else if still_comes {
            Denial::StillComing
        } else if reserve.start && self.actions.get(&name).is_some_and(is_yet_to_start) {
            Denial::NoRoom
        } else if self.actions.get(&name).is_some_and(|action| self.copies().is_capped(action)) {
            Denial::AtLimit
        } else {
            Denial::NoCapacity
        };
        self.deny_waiting(request, denial);
        // The action may now be unused on this node.
        self.touch(&name);
    }

    /// Denies the peers for which a container of their own pays, the last in line first.
    pub(in crate::node) fn shorten_line(&mut self, name: &ActionId) {
        while let Some(last) = self.actions.get(name).and_then(|a| a.waiting.values().next_back().cloned()) {
            // A peer that asks for a start can't make one itself.
            let stays = self.lines.get(&last).is_none_or(|reserve| reserve.start);
            if stays || self.queues().serves_soon(name, 0) {
                return self.arm_decide(name);
            }
            self.deny_waiting(&last, Denial::NoCapacity);
            let Some(start_us) = self.actions.get(name).map(|action| self.costs().start_us(action)) else { return };
            self.actions.change(name, |action| action.note_sent_away(start_us, self.now, &self.env.cfg));
        }
    }

    /// Denies all Reserves that wait here for the action.
    pub(in crate::node) fn deny_all_waiting(&mut self, name: &ActionId, denial: Denial) {
        let waiting =
            self.actions.get(name).map_or_else(Vec::new, |a| a.waiting.all().map(|(_, r)| r.clone()).collect());
        for request in waiting {
            self.deny_waiting(&request, denial);
        }
    }

    pub(in crate::node) fn deny_waiting(&mut self, request: &RequestId, denial: Denial) {
        let Some(reserve) = self.lines.leave(request, &mut self.actions) else { return };
        self.deny(&reserve, denial);
    }
}

impl Action {
    /// Counts on a denied peer's container for as long as its start takes. Otherwise all who are one too many would be
    /// denied at once, and each would start a container.
    fn note_sent_away(&mut self, start_us: Micros, now: Time, cfg: &Config) {
        if !self.waiting.is_empty() {
            self.sent_away.retain(|until| now < *until);
            self.sent_away.extend((self.sent_away.len() < cfg.waiting_per_action).then_some(now + start_us));
        }
    }
}

/// Whether peers in the line have asked for a start, and find no slot here.
pub(in crate::node) fn line_needs_start(action: &Action, queues: Queues<'_>) -> bool {
    let Queues { lines, starts, .. } = queues;
    let name = &action.spec.action;
    let is_asked = action.waiting.values().filter_map(|request| lines.get(request)).any(|reserve| reserve.start);
    is_asked && starts.may_start(name) && !starts.slot_comes(name) && starts.is_short_of_slots(action)
}

/// The line shares the closed slots that the own queue may take.
fn opening_for_line(action: &Action, queues: Queues<'_>) -> Option<Opening> {
    action.grantable(queues.pool).map(Opening::unbounded).or_else(|| {
        let first = queues.lines.get(action.waiting.values().next()?)?;
        overflow(&action.spec.action, first.waited_us.max(queues.waited_us(action)), queues.copies)
    })
}
