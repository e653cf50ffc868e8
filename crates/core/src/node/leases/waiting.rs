//! The owner's line: Reserves of peers that wait here for a slot. A peer that is denied a place starts a container of its
//! own, so this is where a second container is decided.

use crate::container::{Container, Lifecycle};
use crate::ids::{ActionId, RequestId};
use crate::message::Reserve;
use crate::node::services::overflow::{Opening, overflow};
use crate::node::{Action, Node, Timer};
use crate::output::Denial;
use crate::parts::claims::Outlook;
use crate::parts::request_dedup::Answer;
use crate::time::Micros;

/// An action's runs count as short if this many of them fit into its start time.
const SHORT_RUNS_PER_START: u64 = 3;

impl Node {
    pub(in crate::node) fn wait_for_slot(&mut self, reserve: Reserve) {
        let name = reserve.action.clone();
        let most = self.cfg().waiting_per_action;
        let Some(action) = self.actions.get(&name) else { return };
        if action.waiting.count_all() >= most {
            return self.deny(&reserve, Denial::NoCapacity);
        }
        let place = self.next_arrival();
        self.answers.keep(&reserve.request, Answer::Waiting);
        let until = self.now + reserve.wait_us.min(self.cfg().max_wait_us);
        self.timers.arm(until, Timer::WaitEnd(reserve.request.clone()));
        self.lines.join(reserve, place, &mut self.actions);
    }

    /// Grants free slots to peers that wait, in order of arrival, once no own activation does.
    pub(in crate::node) fn serve_waiting(&mut self, name: &ActionId) {
        while self.actions.get(name).is_some_and(|action| action.queue.is_empty()) && self.serve_first_in_line(name) {}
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
        if self.actions.get(name).is_some_and(is_contended)
            && self.opening_for_line(name).is_some()
            && let Some(action) = self.actions.get_mut(name)
        {
            action.is_lines_turn = !action.is_lines_turn;
            if action.is_lines_turn {
                self.serve_first_in_line(name);
            }
        }
    }

    /// Returns false if the line is empty, or has to wait.
    fn serve_first_in_line(&mut self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let Some(request) = action.waiting.values().next().cloned() else { return false };
        self.serve_in_line(&request, self.opening_for_line(name))
    }

    /// The line shares the closed slots that the own queue may take.
    fn opening_for_line(&self, name: &ActionId) -> Option<Opening> {
        self.grantable(name).map(Opening::unbounded).or_else(|| {
            let action = self.actions.get(name)?;
            let first = self.lines.get(action.waiting.values().next()?)?;
            overflow(name, first.waited_us.max(self.queues().waited_us(action)), self.copies())
        })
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
            self.grant_within(opening, reserve);
        } else {
            return false;
        }
        true
    }

    /// Claims a container for peers that requested a start and find no slot here.
    pub(in crate::node) fn start_for_waiting(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        let asked = action.waiting.values().filter_map(|r| self.lines.get(r)).any(|reserve| reserve.start);
        if asked
            && self.starts().may_start(name)
            && !self.starts().slot_comes(name)
            && self.starts().is_short_of_slots(action)
        {
            self.claim(name);
        }
    }

    /// Whether a peer that asks for a start may expect the memory within its wait, or is owed a turn.
    pub(in crate::node) fn has_room_soon(&self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        // The peer is better off in the line of a container that exists.
        let is_at_limit = self.starts().is_held_back(name)
            && !self.starts().expects_permit(name)
            && self.copies().runs_at_peers(action);
        if is_at_limit || self.copies().has_all_instances(action) || self.copies().lacks_processors(action) {
            return false;
        }
        let first = self.claims.of(&action.spec.action, &action.claims).next();
        match first.map_or_else(|| self.memory().outlook_for(action), |claim| claim.outlook) {
            Outlook::Coming(_) => true,
            Outlook::AfterRuns(wait_us) if wait_us <= self.cfg().longest_wait_us() => true,
            _ => self
                .memory()
                .awaits_other_namespace(&self.claims.draft(&action.spec, self.now), &self.memory().holdings()),
        }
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
        let still_comes = self.still_comes(&name) || (reserve.start && self.starts().restarts_soon(&name));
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
        } else if self.beats_start(&name) {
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

    /// Whether code loads or a slow action's containers work, and the line will be served sooner than by a new container.
    fn beats_start(&self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name).filter(|action| !self.copies().is_capped(action)) else {
            return false;
        };
        let serves =
            |c: &Container| c.state() == Lifecycle::Initializing || (c.takes_work() && self.costs().is_slow(action));
        action.staying(&self.pool).any(|(_, container)| serves(container)) && self.serves_soon(name, 0)
    }

    /// Whether a peer whose wait is over should ask again: containers are on their way or have just come, and all who
    /// wait here will be served within the time of one start.
    fn still_comes(&self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        if action.switch.is_some() {
            return true;
        }
        let is_new = |c: &Container| c.takes_work() && self.now < c.turn_ends;
        let coming = self.slots_where(action, |c| self.costs().is_under_way(c) || is_new(c));
        let slots = coming + action.claims.count() * self.costs().slots(action);
        let waiting = (action.queue.len() + action.waiting.len()) as u64;
        let service_us = self.costs().run_us(action);
        slots > 0
            && waiting.saturating_mul(service_us) / u64::from(slots + self.slots_sent_away(action, service_us))
                <= self.costs().start_us(action)
    }

    /// The slots of the containers that peers start because they were sent away. They count only for short runs, where the
    /// line moves on meanwhile: whoever stays in it can't use them.
    fn slots_sent_away(&self, action: &Action, service_us: Micros) -> u32 {
        let starting = action.sent_away.iter().filter(|until| self.now < **until).count() as u32;
        if service_us <= self.costs().start_us(action) / SHORT_RUNS_PER_START {
            starting * self.costs().slots(action)
        } else {
            0
        }
    }

    /// Counts on a denied peer's container for as long as its start takes. Otherwise all who are one too many would be
    /// denied at once, and each would start a container.
    fn note_sent_away(&mut self, name: &ActionId) {
        let Some(until) = self.actions.get(name).map(|action| self.now + self.costs().start_us(action)) else { return };
        let now = self.now;
        let most = self.cfg().waiting_per_action;
        let Some(action) = self.actions.get_mut(name).filter(|action| !action.waiting.is_empty()) else { return };
        action.sent_away.retain(|until| now < *until);
        if action.sent_away.len() < most {
            action.sent_away.push(until);
        }
    }

    fn slots_where(&self, action: &Action, which: impl Fn(&Container) -> bool) -> u32 {
        action.current(&self.pool).filter(|(_, c)| which(c)).count() as u32 * self.costs().slots(action)
    }

    /// Whether all who wait here, and `more`, would be served sooner than a new container would be ready.
    pub(in crate::node) fn serves_soon(&self, name: &ActionId, more: u32) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let in_line = self.queues().demand_in_line(action).saturating_add(more);
        let waiting = in_line.saturating_add(action.queue.len() as u32);
        let demand = in_line.saturating_add(self.queues().demand(action));
        let supply = self.queues().supply(action);
        let paused = self.memory().resumable(action).skip(action.claims.count() as usize).count() as u32
            * self.costs().slots(action);
        let resumes_soon = paused > 0 && self.memory().memory_wait_us(action) <= self.costs().start_us(action);
        let coming = supply.coming + if resumes_soon { paused } else { 0 };
        let beside = if supply.slots + coming > 0 { self.slots_sent_away(action, supply.service_us) } else { 0 };
        waiting <= coming
            || action.switch.is_some()
            || supply.work_us(demand, coming + beside) <= self.costs().start_us(action)
            || self.copies().is_capped(action)
            // The home decides on further containers, and a long wait ends in a closed slot.
            || (supply.slots > 0 && self.costs().capacity(action).is_some())
    }

    /// Denies the peers for which a container of their own pays, the last in line first.
    pub(in crate::node) fn shorten_line(&mut self, name: &ActionId) {
        while let Some(last) = self.actions.get(name).and_then(|a| a.waiting.values().next_back().cloned()) {
            // A peer that asks for a start can't make one itself.
            let stays = self.lines.get(&last).is_none_or(|reserve| reserve.start);
            if stays || self.serves_soon(name, 0) {
                return self.arm_decide(name);
            }
            self.deny_waiting(&last, Denial::NoCapacity);
            self.note_sent_away(name);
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
