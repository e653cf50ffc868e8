//! Prevents herds of cold starts. Gossip is slower than a start, so a node tells an action's *home* before it starts
//! what may be the first container. The home knows who else is starting one. Its advice is only a hint.

use crate::ids::ActionId;
use crate::input::Advice;
use crate::message::Notice;
use crate::node::leases::reserve::Lead;
use crate::node::views::{Copies, overdue_after};
use crate::node::{Action, Node, Timer};
use crate::output::{Advert, Event, Output};
use crate::parts::start_notices::StartNotices;
use crate::time::{MS, Micros, SECOND, Time};

/// The shortest wait for a home's advice.
const LEAST_PATIENCE_US: Micros = 100 * MS;
/// The longest wait for a home's advice, unless two round trips take longer.
const MOST_PATIENCE_US: Micros = 500 * MS;
/// A home remembers a notice for at most this long. Gossip shows a longer start by itself.
const LONGEST_NOTICE_US: Micros = 10 * SECOND;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::node) enum HomeStep {
    Unasked,
    /// The node waits for advice until then.
    Asked {
        until: Time,
    },
    /// The node may start containers without asking until then.
    Cleared {
        until: Time,
    },
}

impl Node {
    /// Starts a container, or first asks the home if no copy is known.
    pub(in crate::node) fn start_or_ask_home(&mut self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let here = !action.containers.is_empty() || !action.held.is_empty() || action.claims.count() > 0;
        // A slow start is worth the question even if copies are known: they may be retiring, or busy for other nodes too.
        let known = if self.costs().is_slow(action) {
            action.staying(&self.pool).next().is_some() || action.claims.count() > 0
        } else {
            here || self.copies().owners(action).any(|(_, advert)| advert.has_copy())
        };
        if known || self.peers.live_count() == 0 || matches!(action.home, HomeStep::Cleared { .. }) {
            return self.claim(name);
        } else if action.home != HomeStep::Unasked {
            return false;
        }
        let hash = action.hash;
        let start_us = self.costs().start_us(action);
        let notice = Notice { from: self.id.clone(), from_epoch: self.epoch, hash, start_us };
        let home = self.hosts().home_of(hash);
        if home == self.id {
            let advice = self.notices.advise(notice, notice_lasts_us(start_us), self.now);
            self.follow_advice(name, advice);
        } else {
            // A busy home answers late, and a short wait costs less than a needless start.
            let half_us = if self.costs().is_priced(action) { start_us / 2 } else { Micros::MAX };
            let patience_us = half_us.clamp(LEAST_PATIENCE_US, MOST_PATIENCE_US).max(2 * self.env.estimates.rtt(&home));
            self.set_home(name, HomeStep::Asked { until: self.now + patience_us });
            self.note(Event::HomeAsked { home: home.clone(), action: name.clone() });
            self.emit(Output::SendNotice { to: home, notice });
        }
        true
    }

    pub(in crate::node) fn home_silent(&mut self, name: &ActionId) {
        match self.actions.get(name).map(|action| action.home) {
            Some(HomeStep::Asked { until }) if until <= self.now => self.follow_advice(name, Advice::Start),
            Some(HomeStep::Cleared { until }) if until <= self.now => self.set_home(name, HomeStep::Unasked),
            _ => {}
        }
    }

    pub(in crate::node) fn follow_advice(&mut self, name: &ActionId, advice: Advice) {
        if let Advice::ReserveAt { peer, .. } = &advice {
            self.note(Event::HomeSaidReserve { action: name.clone(), at: peer.clone() });
        }
        self.take_advice(name, advice);
    }

    pub(in crate::node) fn take_advice(&mut self, name: &ActionId, advice: Advice) {
        let Some(start_us) = self.actions.get(name).map(|action| self.costs().start_us(action)) else { return };
        // Long enough to wait in vain at the other node, and then to start here without asking again.
        let until = self.now + notice_lasts_us(start_us) + self.cfg().max_wait_us + SECOND;
        self.set_home(name, HomeStep::Cleared { until });
        if let (Advice::ReserveAt { peer, epoch }, Some(action)) = (advice, self.actions.get_mut(name)) {
            let advert = Advert { starting: 1, ..Advert::default() };
            action.lead = Some(Lead { owner: peer, epoch, advert });
        }
    }

    fn set_home(&mut self, name: &ActionId, step: HomeStep) {
        let Some(action) = self.actions.get_mut(name) else { return };
        action.home = step;
        if let HomeStep::Asked { until } | HomeStep::Cleared { until } = step {
            self.timers.arm(until, Timer::HomeSilent(name.clone()));
        }
        self.touch(name);
    }
}

impl StartNotices {
    /// Answers a peer that has this node as the action's home.
    pub(in crate::node) fn on_notice(&mut self, notice: Notice, now: Time) -> Output {
        let Notice { hash, start_us, .. } = notice;
        let to = notice.from.clone();
        Output::AnswerNotice { to, hash, advice: self.advise(notice, notice_lasts_us(start_us), now) }
    }
}

fn notice_lasts_us(start_us: Micros) -> Micros {
    overdue_after(start_us).min(LONGEST_NOTICE_US)
}

/// A peer has got the action's first container. Returns whether a start that still waits here should be dropped, so that the
/// ladder chooses again. It stays if others count on it, or the backlog needs both.
pub(in crate::node) fn is_first_start_spare(action: &Action, copies: Copies<'_>) -> bool {
    let is_promised = !action.waiting.is_empty() || action.lacks_warmth(copies.pool, copies.now);
    action.claims.count() > 0 && action.containers.is_empty() && !is_promised && copies.peer_will_do(action)
}
