//! Both sides of intents: an owner that wants to pause or remove a container, and peers that may object.
//!
//! Silence is not consent: safety rests on the owner's own table, looked at again in the step that commits.

use super::{Node, Timer};
use crate::container::{Cause, Closing, Container, Lifecycle, OpenIntent, STUCK_CALL_US};
use crate::history::Fact;
use crate::ids::{ActionHash, ActionId, ContainerId, IntentId, NodeId};
use crate::mutations::{Mutation, on};
use crate::output::{Event, IntentEnd, IntentKind, IntentNotice, IntentProblem, Output};
use crate::policy::VetoView;
use crate::time::{MS, Micros, SECOND, Time};

impl Node {
    /// Opens a round, unless one is open or an earlier veto still holds that counts for this one.
    pub(super) fn open_intent(&mut self, number: u64, kind: IntentKind, cause: Cause) -> Option<IntentId> {
        let last_copy = self.is_last_copy(number);
        let id = self.container_id(number);
        let now = self.now;
        let to = self.recent_askers(&self.pool.get(number)?.action);
        let (window_us, forced) = (self.window_us(kind, cause, !to.is_empty()), cause.insists());
        let OpenIntent { round, closes_at, last_word, .. } =
            *self.pool.open_round(number, kind, cause, window_us, now)?;
        let container = &self.pool[number];
        let name = container.action.clone();
        let revision = container.revision.clone();
        let urgent = cause.is_urgent();
        let hash = ActionHash::of(&name, &revision);
        let intent = IntentId { container: id.clone(), round };
        self.reassess(number);
        self.record(|_| Fact::Opened { intent: intent.clone(), kind, window_us, last_word, cause });
        let operator = matches!(cause, Cause::Operator | Cause::Force);
        self.note(Event::IntentOpened { intent: intent.clone(), kind, urgent, operator });
        let notice = IntentNotice { container: id, hash, round, kind, urgent, window_us, last_copy };
        self.note_removal(&notice);
        self.emit(Output::SendIntent { to, gossip: kind == IntentKind::Remove, notice });
        if forced {
            self.recall_all(number);
        }
        if window_us == 0 {
            self.close_window(number);
        } else {
            self.arm(closes_at, Timer::Close(number));
        }
        Some(intent)
    }

    /// The live peers that are told of the action's intents directly.
    fn recent_askers(&self, name: &ActionId) -> Vec<NodeId> {
        let askers = self.actions.get(name).into_iter().flat_map(|action| &action.askers);
        let recent = askers.filter(|(peer, at)| self.now.since(**at) < 60 * SECOND && self.peers.is_live(peer));
        recent.map(|(peer, _)| peer.clone()).collect()
    }

    /// A waiting call waits only for vetoes that can come and would count. Gossip is slower than an urgent window.
    fn window_us(&self, kind: IntentKind, cause: Cause, has_askers: bool) -> Micros {
        match (cause, kind) {
            (Cause::Demand | Cause::Limit, _) => 0,
            (Cause::Memory, _) if !has_askers && (!self.claims.queued().is_empty() || self.live_peers() == 0) => 0,
            (Cause::Memory, IntentKind::Pause) => self.short_window_us(),
            (Cause::Memory, IntentKind::Remove) => self.cfg().urgent_window_us,
            (Cause::Idle | Cause::Operator | Cause::Force, _) => self.cfg().window_us,
        }
    }

    /// The window of a pause that makes room. A veto that misses it costs only a resume.
    pub(super) fn short_window_us(&self) -> Micros {
        self.cfg().urgent_window_us.div_ceil(10)
    }

    pub(super) fn handle_intent_request(&mut self, number: u64, kind: IntentKind, force: bool) {
        let answer = self.check_intent_request(number, kind, force);
        let answer = match answer {
            Err(problem) => Err(problem),
            // Only the end of a container needs no round.
            Ok(()) if force && kind == IntentKind::Remove => {
                let round = self.pool.get(number).map_or(0, |c| c.rounds.last());
                self.emit(Output::IntentAnswer {
                    container: number,
                    answer: Ok(IntentId { container: self.container_id(number), round }),
                });
                return self.retire(number);
            }
            Ok(()) => {
                let held = self.pool.get(number).map_or(0, |c| c.rounds.hold_until.since(self.now) / MS);
                let cause = if force { Cause::Force } else { Cause::Operator };
                self.open_intent(number, kind, cause).ok_or(IntentProblem::Held(held))
            }
        };
        self.emit(Output::IntentAnswer { container: number, answer });
    }

    fn check_intent_request(&self, number: u64, kind: IntentKind, force: bool) -> Result<(), IntentProblem> {
        let container = self.pool.get(number).ok_or(IntentProblem::UnknownContainer)?;
        let fits = match kind {
            IntentKind::Pause => container.state() == Lifecycle::Warm,
            IntentKind::Remove => matches!(container.state(), Lifecycle::Warm | Lifecycle::Paused),
        };
        if !fits {
            return Err(IntentProblem::WrongState(container.state()));
        }
        match &container.intent {
            Some(open) if !force || kind == IntentKind::Pause => Err(IntentProblem::AlreadyOpen(open.round)),
            _ => Ok(()),
        }
    }

    /// Records a grant, run or resume. Resets the container's age for eviction and cancels any open intent. Without a
    /// run, the round counts towards the limit of cancelled rounds.
    pub(super) fn note_use(&mut self, number: u64) {
        self.pool.note_use(number);
        self.end_round(number, IntentEnd::Used, |container, now| {
            if container.runs().is_empty() {
                container.rounds.cancelled(now);
            }
        });
    }

    /// Ends the round because the container retires, is handed over, is in a state that the intent does not fit, or gets
    /// an urgent round instead.
    pub(super) fn overtake_intent(&mut self, number: u64) {
        self.end_round(number, IntentEnd::Overtaken, |_, _| {});
    }

    pub(super) fn on_veto(&mut self, from: NodeId, container: ContainerId, round: u32, hold_us: Micros) {
        let (now, max_hold) = (self.now, self.cfg().max_hold_us);
        let own = container.owner == self.id && container.epoch == self.epoch;
        let open = self.pool.get_mut(container.number).filter(|_| own).and_then(|c| c.intent.as_mut());
        let counted = open
            .filter(|i| i.round == round || on(Mutation::OldRoundVeto))
            .is_some_and(|i| i.veto(&from, hold_us, max_hold, now));
        self.record(|_| Fact::Veto { from: from.clone(), container: container.clone(), round, hold_us, counted });
        if counted {
            let hold_us = hold_us.min(max_hold);
            self.note(Event::VetoCounted { intent: IntentId { container, round }, peer: from, hold_us });
        } else {
            self.note(Event::VetoIgnored { peer: from, container, round });
        }
    }

    /// The window of a round has closed: commit, or cancel and say why.
    pub(super) fn close_window(&mut self, number: u64) {
        let now = self.now;
        let late_after = self.cfg().gossip_interval_us;
        let id = self.container_id(number);
        let Some(container) = self.pool.get_mut(number) else { return };
        let Some(intent) = container.intent.as_mut() else { return };
        if intent.awaits_permit {
            return self.commit(number);
        }
        if now < intent.closes_at {
            return;
        }
        let (kind, cause) = (intent.kind, intent.cause);
        let closing = intent.close(now, late_after);
        let by: Vec<_> = intent.vetoes.iter().map(|(n, h)| (n.clone(), *h)).collect();
        let hold = intent.longest_hold();
        match closing {
            Closing::Commit => {
                // Whether it is unused is looked at in the step that commits.
                intent.awaits_permit = true;
                let intent = IntentId { container: id, round: intent.round };
                self.record(|_| Fact::AwaitsPermit { intent });
                self.commit(number);
            }
            Closing::Vetoed => {
                container.vetoed_by.0 = by.iter().map(|(peer, _)| peer.clone()).collect();
                self.end_round(number, IntentEnd::Vetoed { by }, |c, now| c.rounds.cancelled(now + hold));
            }
            Closing::Late => {
                self.end_round(number, IntentEnd::Late, |_, _| {});
                // A round for memory follows only if the memory is still needed.
                if !cause.is_urgent() {
                    self.open_intent(number, kind, cause);
                }
            }
        }
        self.arm_idle(number);
        self.touch_container(number);
    }

    /// The one step that carries an intent out: no lease, no run, no countable veto, an engine permit, and then
    /// the engine call, with nothing in between.
    fn commit(&mut self, number: u64) {
        if self.pool.engine_calls(self.now) >= self.cfg().parallel_starts {
            // The commit is retried when an engine call ends, or by this timer if all calls are stuck.
            return self.arm(self.now + STUCK_CALL_US, Timer::Close(number));
        }
        let Some(container) = self.pool.get(number) else { return };
        let Some(intent) = container.intent.as_ref().filter(|i| i.awaits_permit) else { return };
        if !container.unused() && container.gives_way() {
            // The end of its last run commits the round.
            return;
        }
        if !container.unused() && !on(Mutation::CommitWithoutRecheck) {
            return self.note_use(number);
        }
        let kind = intent.kind;
        let fits = match kind {
            IntentKind::Pause => container.state() == Lifecycle::Warm,
            IntentKind::Remove => matches!(container.state(), Lifecycle::Warm | Lifecycle::Paused),
        };
        if !fits {
            return self.overtake_intent(number);
        }
        if self.pool.note_commit(number) {
            let container = &self.pool[number];
            let (action, for_action) = (container.action.clone(), self.env.evictions.made_room_for(container));
            self.note(Event::Evicted { container: number, action, for_action });
        }
        self.end_round(number, IntentEnd::Committed, |_, _| {});
        match kind {
            IntentKind::Pause => {
                if self.moved(number, Lifecycle::Pausing) {
                    self.emit(Output::PauseContainer { container: number });
                }
            }
            IntentKind::Remove => self.begin_removal(number),
        }
    }

    /// Gives free engine permits to waiting commits, round robin between namespaces. Pauses go first: they are
    /// quicker, and free more.
    pub(super) fn resume_commits(&mut self) {
        while self.pool.engine_calls(self.now) < self.cfg().parallel_starts
            && let Some(number) = self.pool.next_commit()
        {
            self.commit(number);
            self.touch_container(number);
        }
    }

    fn end_round(&mut self, number: u64, end: IntentEnd, then: impl FnOnce(&mut Container, Time)) {
        let Some(intent) = self.pool.end_round(number) else { return };
        let id = self.container_id(number);
        let Some(container) = self.pool.get_mut(number) else { return };
        then(container, self.now);
        let closed = IntentId { container: id, round: intent.round };
        let name = container.action.clone();
        if intent.urgent() && end != IntentEnd::Committed {
            let hash = ActionHash::of(&name, &container.revision);
            self.env.evictions.forget(hash);
        }
        self.reassess(number);
        self.env.memory_moved = true;
        self.record(|node| Fact::Closed {
            intent: closed.clone(),
            end: end.clone(),
            own_waits: node.actions.get(&name).is_some_and(|a| !a.queue.is_empty()),
        });
        self.note(Event::IntentClosed { intent: closed, kind: intent.kind, end });
    }

    // The peers' side.

    pub(super) fn on_intent(&mut self, notice: IntentNotice) {
        let owner = notice.container.owner.clone();
        let current = self.peers.get(&owner).is_some_and(|p| p.live && p.epoch == notice.container.epoch);
        if !current || owner == self.id || !self.heard.hear(&notice, self.now, &self.env.cfg) {
            return;
        }
        self.note_removal(&notice);
        self.record(|_| Fact::IntentHeard {
            intent: IntentId { container: notice.container.clone(), round: notice.round },
        });
        let view = self.veto_view(&notice);
        if let Some(hold_us) = self.env.veto.hold(&view).filter(|_| notice.window_us > 0) {
            self.send_veto(&notice.container, notice.round, hold_us.min(self.cfg().max_hold_us));
        }
    }

    pub(super) fn handle_veto_request(&mut self, container: ContainerId, round: u32, hold_us: Option<Micros>) {
        let hold_us = hold_us.unwrap_or(self.cfg().max_hold_us).min(self.cfg().max_hold_us);
        self.send_veto(&container, round, hold_us);
    }

    fn send_veto(&mut self, container: &ContainerId, round: u32, hold_us: Micros) {
        if container.owner == self.id {
            return self.on_veto(self.id.clone(), container.clone(), round, hold_us);
        }
        let to = container.owner.clone();
        let intent = IntentId { container: container.clone(), round };
        self.note(Event::VetoSent { owner: to.clone(), intent, hold_us });
        self.emit(Output::SendVeto { to, container: container.clone(), round, hold_us });
    }

    fn veto_view(&self, notice: &IntentNotice) -> VetoView {
        let action = self.actions.with_hash(notice.hash);
        let name = action.map(|a| &a.spec.action);
        // An owner takes idle slots back before it opens an urgent round. Its recall may still be on the way.
        let leased = action.filter(|_| !notice.urgent).map_or(0, |a| {
            let held = a.held.iter().filter_map(|k| self.held.get(k));
            held.filter(|l| l.container == notice.container).map(|l| l.slots).sum()
        });
        let own_free =
            action.map_or(0, |a| a.containers.iter().filter_map(|n| self.pool.get(*n)).map(|c| c.idle()).sum());
        let estimates = &self.env.estimates;
        // A forecast does not outweigh a need for memory when only a resume is at stake.
        let forecast = name.filter(|_| !notice.urgent || notice.kind == IntentKind::Remove);
        let scheduled =
            action.filter(|_| forecast.is_some()).and_then(|a| a.forecast.next()).map(|at| (at.since(self.now), 0));
        let observed = forecast.and_then(|n| estimates.gap(n)).map(|(gap, last)| (gap, self.now.since(last)));
        // Other callers may come before the schedule does.
        let is_sooner =
            |(gap, since): &(Micros, Micros)| scheduled.is_none_or(|(left, _)| *gap < left && *since <= 4 * gap);
        VetoView {
            queued: action.map_or(0, |a| a.queue.len() as u32),
            leased,
            own_free,
            gap: observed.filter(is_sooner).or(scheduled),
            start_us: action.map_or(0, |a| estimates.start(&a.spec.image)),
            last_copy: notice.last_copy,
            max_hold_us: self.cfg().max_hold_us,
        }
    }
}
