//! The program's veto. A service is *busy* while it holds a connection to `$EMBERMESH_BUSY`, and *working* while it uses the
//! processor without a request. Decision 0035 gives the reasons.
//!
//! | against | busy | working |
//! | --- | --- | --- |
//! | idleness | no round opens | the same |
//! | memory | only a waiting call overrules it; it then claims memory to resume | the same, but it resumes only into free memory |
//! | an update or a drain | it retires, and stays until a deadline | no effect |

use crate::config::Config;
use crate::container::{Container, Lifecycle};
use crate::history::Fact;
use crate::ids::IntentId;
use crate::node::pool::engine::end_cause;
use crate::node::services::streams::is_in_the_way;
use crate::node::views::Starts;
use crate::node::{Node, Timer};
use crate::output::{EndCause, Event, Output};
use crate::parts::effects::Effects;
use crate::policy::VetoReason;
use crate::time::{Micros, SECOND, Time};

impl Node {
    pub(in crate::node) fn handle_busy_began(&mut self, number: u64) {
        let Some(container) = self.pool.get_mut(number) else { return };
        container.work.0.jobs += 1;
        if self.pool[number].veto(self.now, self.cfg()).is_some() {
            self.object_to_round(number);
        } else {
            self.note_work(number);
        }
        self.pool[number].grant_busy(number, self.now, &mut self.env.effects);
        self.review_exit(number);
    }

    /// The program has shown that it is at work.
    pub(in crate::node) fn object_to_round(&mut self, number: u64) {
        if !self.pool[number].intent.as_ref().is_some_and(|it| it.cause.insists() || it.cause.asks_heir()) {
            self.note_use(number);
        }
        self.note_work(number);
        self.arm_idle(number);
    }

    pub(in crate::node) fn handle_busy_ended(&mut self, number: u64) {
        let has_vetoed = self.pool.get(number).is_some_and(|container| container.veto(self.now, self.cfg()).is_some());
        let Some(container) = self.pool.get_mut(number) else { return };
        let work = &mut container.work.0;
        work.jobs = work.jobs.saturating_sub(1);
        if work.jobs > 0 {
            return;
        }
        work.held_until = Time::default();
        // Beyond the bound, short jobs must not keep it awake either.
        if has_vetoed && container.state() == Lifecycle::Warm {
            container.idle_since = self.now;
        }
        self.note_work(number);
        self.arm_idle(number);
        self.end_if_retired(number);
    }

    /// The container has been idle for long enough. Returns whether its program keeps it.
    pub(in crate::node) fn vetoes_idleness(&mut self, number: u64) -> bool {
        let container = &self.pool[number];
        let Some(reason) = container.veto(self.now, self.cfg()) else { return false };
        let held_until = container.work.0.bound(self.cfg()).min(self.now + self.cfg().max_hold_us.max(SECOND));
        self.note(Event::ProgramVetoed { container: number, action: container.action.clone(), reason });
        self.pool.change(number, |container| container.work.0.held_until = held_until);
        self.note_work(number);
        self.arm_idle(number);
        true
    }

    /// An operator has opened a round, in which the program votes like a peer.
    pub(in crate::node) fn veto_for_program(&mut self, intent: &IntentId) {
        let Some(container) = self.pool.get(intent.container.number) else { return };
        if container.intent.as_ref().is_some_and(|open| !open.last_word)
            && let Some(reason) = container.veto(self.now, self.cfg())
        {
            self.on_veto(self.id.clone(), intent.container.clone(), intent.round, 0, reason);
        }
    }

    /// Called in each probe period.
    pub(in crate::node) fn review_work(&mut self) {
        let retiring = self.pool.active().filter(|(_, container)| container.work.0.ends_at.is_some());
        for number in Vec::from_iter(retiring.map(|(number, _)| number)) {
            self.review_exit(number);
            self.end_if_retired(number);
        }
        let paused = self.pool.paused().filter(|(_, c)| c.is_service() || c.work.0.wake.is_some());
        self.review_pauses(paused.map(|(number, _)| number).collect());
        let resting = self.pool.active().filter(|(_, container)| container.begins_to_rest(self.now, self.cfg()));
        for container in Vec::from_iter(resting.map(|(number, _)| number)) {
            self.pool.change(container, |it| it.rest(container, self.now, &mut self.env.effects));
        }
    }

    /// Sets until when a retiring container's busy program keeps it, and tells the program. That moment only comes closer.
    pub(in crate::node) fn review_exit(&mut self, number: u64) {
        let is_kept = |c: &&Container| c.state() == Lifecycle::Retiring && c.work.0.jobs > 0 && !c.is_frozen;
        let Some(container) = self.pool.get(number).filter(is_kept) else { return };
        let ends_at = self.now + time_to_finish_us(container, self.starts());
        if container.work.0.ends_at.is_some_and(|before| before <= ends_at) {
            return;
        }
        if container.work.0.ends_at.is_none() && self.now < ends_at {
            self.note(Event::ProgramVetoed {
                container: number,
                action: container.action.clone(),
                reason: VetoReason::Busy,
            });
        }
        self.pool.change(number, |container| container.work.0.ends_at = Some(ends_at));
        if self.now < ends_at {
            self.timers.arm(ends_at, Timer::WorkEnd(number));
        }
        self.note_work(number);
        self.pool[number].grant_busy(number, self.now, &mut self.env.effects);
    }

    pub(in crate::node) fn note_work(&mut self, number: u64) {
        self.pool.change(number, |it| it.note_work(number, &self.env.cfg, &mut self.env.effects));
    }
}

impl Container {
    /// It has been paused, or idle for a grace. The driver hears of that once after each use.
    pub(in crate::node) fn rest(&mut self, number: u64, now: Time, effects: &mut Effects) {
        if self.is_service() && self.work.0.rested_at <= self.active_at() {
            self.work.0.rested_at = now;
            self.count_requests();
            effects.emit(Output::ServiceRests { container: number });
        }
    }

    fn begins_to_rest(&self, now: Time, cfg: &Config) -> bool {
        self.work.0.rested_at <= self.active_at()
            && now.since(self.active_at()) >= cfg.pause_after_us(self.slots)
            && self.stays_awake(cfg)
            && self.takes_work()
            && self.unused()
    }

    pub(in crate::node) fn note_if_overruled(&self, number: u64, now: Time, cfg: &Config, effects: &mut Effects) {
        if let Some(reason) = (self.work.0.jobs > 0).then_some(VetoReason::Busy).or(self.veto(now, cfg)) {
            effects.note(Event::ProgramOverruled { container: number, action: self.action.clone(), reason });
        }
    }

    /// A container that is frozen, or about to be, gets its grant after the resume. A run may wait for it, though.
    pub(in crate::node) fn grant_busy(&self, number: u64, now: Time, effects: &mut Effects) {
        let is_awake = self.is_starting() || matches!(self.state(), Lifecycle::Warm | Lifecycle::Retiring);
        let is_overruled = self.unused() && self.intent.as_ref().is_some_and(|intent| intent.cause.insists());
        if is_awake && !is_overruled && !self.is_frozen && self.work.0.jobs > 0 {
            let ends_in_us = self.work.0.ends_at.map(|at| at.since(now));
            effects.emit(Output::GrantBusy { container: number, ends_in_us });
        }
    }

    /// Work restarts the count of cancelled rounds, as a run does.
    pub(in crate::node) fn note_work(&mut self, number: u64, cfg: &Config, effects: &mut Effects) {
        let work = &self.work.0;
        let busy_until = (work.jobs > 0).then(|| work.ends_at.unwrap_or(work.bound(cfg)));
        self.rounds.used();
        effects.record(|| Fact::Works { container: number, busy_until });
    }
}

fn time_to_finish_us(container: &Container, starts: Starts<'_>) -> Micros {
    let Starts { cfg, drain, .. } = starts;
    if !matches!(
        end_cause(container, starts.actions, drain),
        EndCause::Outdated
            | EndCause::SecretChanged
            | EndCause::VariablesChanged
            | EndCause::Drained
            | EndCause::VolumeNeeded
    ) {
        return 0;
    }
    let most_us = if is_in_the_way(container, starts) { cfg.stream_grace_us } else { cfg.max_work_us };
    if !drain.is_active() {
        return most_us;
    }
    // A drain keeps a third of its time for the removals.
    most_us.min(drain.deadline().map_or(0, |at| at.since(starts.now) / 3 * 2))
}
