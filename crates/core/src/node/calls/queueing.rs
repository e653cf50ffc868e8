//! How own activations enter and leave their queues, how long they may wait, and how they end.

use crate::config::Config;
use crate::history::{End, Fact};
use crate::ids::{ActionId, ActivationId, NodeId};
use crate::node::action::Actions;
use crate::node::membership::drain::Drain;
use crate::node::timers::Timers;
use crate::node::{Env, Node, Timer};
use crate::output::{Output, Refusal};
use crate::parts::backlog::{Activation, Backlog};
use crate::parts::effects::Effects;
use crate::parts::failed_starts::FailedStarts;
use crate::time::Time;

/// The backlog, with what it needs to arm deadlines and to answer callers. It reaches no container and no lease.
pub(in crate::node) struct Queueing<'n> {
    now: Time,
    cfg: &'n Config,
    backlog: &'n mut Backlog,
    actions: &'n mut Actions,
    drain: &'n mut Drain,
    failed_starts: &'n mut FailedStarts,
    timers: &'n mut Timers,
    effects: &'n mut Effects,
}

impl Node {
    #[inline]
    pub(in crate::node) fn queueing(&mut self) -> Queueing<'_> {
        let Self { backlog, actions, drain, timers, env: Env { cfg, failed_starts, effects, .. }, .. } = self;
        Queueing { now: self.now, cfg, backlog, actions, drain, failed_starts, timers, effects }
    }
}

impl Queueing<'_> {
    pub(in crate::node) fn keep_body(&mut self, id: ActivationId, action: ActionId, bytes: u64) {
        if let Some(complete) = self.backlog.keep_body(id, action, bytes) {
            self.effects.touch(&complete);
        }
        if self.backlog.get(id).is_some_and(Activation::is_queued) {
            self.arm_give_up(id);
        }
    }

    pub(in crate::node) fn cancel(&mut self, id: ActivationId) {
        let Some(activation) = self.backlog.cancel(id) else { return };
        if activation.is_queued() && activation.maybe_ran {
            self.refuse(id, Refusal::Cancelled);
        } else if activation.is_queued() {
            self.dequeue(id);
            self.backlog.remove(id);
            self.effects.record(|| Fact::Ended { activation: id, end: End::Dropped });
        }
    }

    /// Ends an own activation that got a response, successful or not. Returns its action.
    #[inline]
    pub(in crate::node) fn answered(&mut self, id: ActivationId) -> Option<ActionId> {
        let ended = self.backlog.remove(id)?;
        self.effects.record(|| Fact::Ended { activation: id, end: End::Answered });
        Some(ended.action)
    }

    /// Ends an activation that was withdrawn before dispatch.
    pub(in crate::node) fn withdrawn(&mut self, id: ActivationId) {
        if let Some(name) = self.backlog.withdraw(id) {
            self.effects.record(|| Fact::Ended { activation: id, end: End::Withdrawn });
            self.effects.touch(&name);
        }
    }

    /// Refuses an activation without queueing it.
    pub(super) fn turn_away(&mut self, id: ActivationId, refusal: Refusal, attempt: u32) {
        let maybe_ran = attempt > 0;
        match refusal {
            // These refusals are permanent, so a retry can't help.
            Refusal::Deleted | Refusal::GivenUp | Refusal::Aborted if maybe_ran => {
                self.effects.emit(Output::Indeterminate { activation: id })
            }
            refusal => self.emit_refusal(id, refusal, maybe_ran, Vec::new()),
        }
    }

    /// Ends an activation that has not run or whose outcome is unknown. Its task is always notified, because the task
    /// waits even after the caller has left.
    pub(in crate::node) fn refuse(&mut self, id: ActivationId, refusal: Refusal) {
        self.dequeue(id);
        let Some(activation) = self.backlog.remove(id) else { return };
        if refusal == Refusal::StartFailed {
            self.note_failed_start(&activation.action);
        }
        if activation.maybe_ran {
            self.effects.emit(Output::Indeterminate { activation: id });
        } else {
            self.emit_refusal(id, refusal, false, activation.search.failed_starters.into_iter().collect());
        }
        self.effects.touch(&activation.action);
    }

    /// Refuses the action's queued activations. Journaled ones are included only if `promised_too`.
    pub(in crate::node) fn refuse_queue(&mut self, name: &ActionId, refusal: Refusal, promised_too: bool) {
        let Some(action) = self.actions.get(name) else { return };
        for id in action.queue.values().copied().collect::<Vec<_>>() {
            if promised_too || !self.backlog.is_kept(id) {
                self.refuse(id, refusal);
            }
        }
    }

    #[inline]
    pub(in crate::node) fn dequeue(&mut self, id: ActivationId) {
        if let Some(at) = self.backlog.dequeue(id, self.actions) {
            self.timers.disarm(Some(at), Timer::GiveUp(id));
        }
    }

    pub(super) fn enqueue(&mut self, id: ActivationId) {
        if let Some((name, at)) = self.backlog.enqueue(id, self.now, self.cfg, self.actions) {
            self.timers.arm(at, Timer::GiveUp(id));
            self.effects.touch(&name);
        }
    }

    pub(super) fn arm_give_up(&mut self, id: ActivationId) {
        if let Some((before, at)) = self.backlog.renew_deadline(id, self.now, self.cfg) {
            self.timers.disarm(before, Timer::GiveUp(id));
            self.timers.arm(at, Timer::GiveUp(id));
        }
    }

    fn emit_refusal(&mut self, id: ActivationId, refusal: Refusal, maybe_ran: bool, failed_starters: Vec<NodeId>) {
        if refusal == Refusal::GivenUp {
            self.drain.count_given_up();
        }
        self.effects.emit(Output::Refuse { activation: id, refusal, maybe_ran, failed_starters });
    }

    pub(in crate::node) fn note_failed_start(&mut self, name: &ActionId) {
        if let Some(action) = self.actions.get(name).filter(|a| a.spec.is_service() && a.trial.is_none()) {
            self.failed_starts.note(action.hash, self.now);
        }
    }
}
