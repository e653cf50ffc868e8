//! The owner's side of intents: it wants to pause or remove a container, and counts the peers' vetoes.
//!
//! Silence is not consent: safety rests on the owner's own table, looked at again in the step that commits.
//!
//! | file | subject |
//! | --- | --- |
//! | `askers` | the peers that are told of an intent |
//! | `vetoes` | the peers' side of an intent |
//! | `offers` | the rounds for only copies that get a successor before they are evicted |
//! | `relief`, `spreading` | the offers of a node that pages, and of one that has more services than a peer |
//! | `work` | the vetoes of programs that work between requests |

pub(super) mod askers;
mod offers;
pub(super) mod relief;
mod spreading;
mod vetoes;
mod work;

use super::{Node, Timer};
use crate::container::{Cause, Closing, Container, Lifecycle, OpenIntent, STUCK_CALL_US};
use crate::history::Fact;
use crate::ids::{ActionHash, ContainerId, IntentId, NodeId};
use crate::mutations::{Mutation, on};
use crate::node::views::Memory;
use crate::output::{EndCause, Event, IntentEnd, IntentKind, IntentNotice, IntentProblem, Output};
use crate::policy::VetoReason;
use crate::time::{MS, Micros, Time};

impl Node {
    /// Opens a round, unless one is open or an earlier veto still holds that counts for this one.
    pub(super) fn open_intent(&mut self, number: u64, kind: IntentKind, cause: Cause) -> Option<IntentId> {
        let last_copy = self.memory().is_last_copy(number);
        let id = self.container_id(number);
        let now = self.now;
        let action = self.actions.get(&self.pool.get(number)?.action)?;
        let is_costly = kind == IntentKind::Remove && self.costs().is_slow(action);
        let to = if is_costly {
            action.askers.all_concerned(action.hash, &self.peers)
        } else {
            action.askers.recent(&self.peers, now)
        };
        let window_us = window_us(kind, cause, !to.is_empty(), self.memory());
        let forced = cause.insists();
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
        if cause.asks_heir() {
            // Only the heir is asked.
            self.timers.arm(closes_at, Timer::Close(number));
            return Some(intent);
        }
        if is_costly {
            self.reconsider_removals(hash);
        }
        self.env.evictions.note(&notice, self.claims.room_for(), now);
        self.emit(Output::SendIntent { to, gossip: kind == IntentKind::Remove, notice });
        if forced {
            self.recall_all(number);
        }
        if window_us == 0 {
            self.close_window(number);
        } else {
            self.timers.arm(closes_at, Timer::Close(number));
        }
        Some(intent)
    }

    pub(super) fn handle_intent_request(&mut self, number: u64, kind: IntentKind, force: bool) {
        self.end_offer(number);
        let answer = |answer| Output::IntentAnswer { container: number, answer };
        let Some(container) = self.pool.get(number) else {
            return self.emit(answer(Err(IntentProblem::UnknownContainer)));
        };
        // Only the end of a container needs no round.
        let needs_no_round = force && kind == IntentKind::Remove;
        let last_round = IntentId { container: self.container_id(number), round: container.rounds.last() };
        if needs_no_round && container.is_finishing_work(self.now) {
            self.emit(answer(Ok(last_round)));
            self.pool.change(number, |container| container.work.0.ends_at = Some(self.now));
            self.end_if_retired(number);
        } else if !container.fits(kind) {
            self.emit(answer(Err(IntentProblem::WrongState(container.state()))));
        } else if needs_no_round {
            self.emit(answer(Ok(last_round)));
            self.note_end_cause(number, EndCause::Operator);
            self.retire(number);
        } else if let Some(open) = &container.intent {
            self.emit(answer(Err(IntentProblem::AlreadyOpen(open.round))));
        } else {
            let held_ms = container.rounds.hold_until.since(self.now) / MS;
            let intent = self.open_intent(number, kind, if force { Cause::Force } else { Cause::Operator });
            intent.iter().for_each(|intent| self.veto_for_program(intent));
            self.emit(answer(intent.ok_or(IntentProblem::Held(held_ms))));
        }
    }

    /// Records a grant, run or resume. Resets the container's age for eviction and cancels any open intent. Without a
    /// run, the round counts towards the limit of cancelled rounds.
    pub(super) fn note_use(&mut self, number: u64) {
        self.end_offer(number);
        if self.pool.note_use(number).is_none_or(|container| container.intent.is_none() || container.asks_heir()) {
            return;
        }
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

    pub(super) fn on_veto(
        &mut self,
        from: NodeId,
        container: ContainerId,
        round: u32,
        hold_us: Micros,
        reason: VetoReason,
    ) {
        let max_hold = self.cfg().max_hold_us;
        let own = container.owner == self.id && container.epoch == self.epoch;
        let open = if own { self.pool.get_mut(container.number).and_then(|c| c.intent.as_mut()) } else { None };
        let counted = open
            .filter(|i| i.round == round || on(Mutation::OldRoundVeto))
            .is_some_and(|i| i.veto(&from, hold_us, max_hold, self.now));
        self.record(|_| Fact::Veto { from: from.clone(), container: container.clone(), round, hold_us, counted });
        if counted {
            let hold_us = hold_us.min(max_hold);
            if let Some(vetoed) = self.pool.get_mut(container.number) {
                vetoed.vetoed_by.0.insert(from.clone(), reason);
            }
            if reason == VetoReason::Successor {
                self.actions.change(&self.pool[container.number].action, |it| it.moves.note_accepted(container.number));
            }
            self.note(Event::VetoCounted { intent: IntentId { container, round }, peer: from, hold_us, reason });
        } else {
            if from == self.id {
                self.emit(Output::VetoRefused);
            }
            self.note(Event::VetoIgnored { peer: from, container, round });
        }
    }

    /// The window of a round has closed: commit, or cancel and say why.
    pub(super) fn close_window(&mut self, number: u64) {
        let now = self.now;
        let id = self.container_id(number);
        let Some(container) = self.pool.get_mut(number) else { return };
        let Some(intent) = container.intent.as_mut() else { return };
        if intent.awaits_engine {
            return self.commit(number);
        }
        if now < intent.closes_at {
            return;
        }
        let kind = intent.kind;
        let cause = intent.cause;
        let closing = intent.close(now, self.env.cfg.gossip_interval_us);
        let by: Vec<_> = intent.vetoes.iter().map(|(n, h)| (n.clone(), *h)).collect();
        let hold = intent.longest_hold();
        match closing {
            _ if cause.asks_heir() => self.close_heirs_round(number, by),
            Closing::Commit => {
                // Whether the container is unused is looked at in the step that commits.
                intent.awaits_engine = true;
                let intent = IntentId { container: id, round: intent.round };
                self.record(|_| Fact::AwaitsEngine { intent });
                self.commit(number);
            }
            Closing::Vetoed => {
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

    /// The one step that carries an intent out: no lease, no run, no countable veto, a free engine, and then
    /// the engine call, with nothing in between.
    fn commit(&mut self, number: u64) {
        if self.pool.engine_calls(self.now) >= self.cfg().parallel_starts {
            // The commit is retried when an engine call ends, or by this timer if all calls are stuck.
            return self.timers.arm(self.now + STUCK_CALL_US, Timer::Close(number));
        }
        let Some(container) = self.pool.get(number) else { return };
        let Some(intent) = container.intent.as_ref().filter(|i| i.awaits_engine) else { return };
        if !container.unused() && container.gives_way() {
            // The end of its last run commits the round.
            return;
        }
        if !container.unused() && !on(Mutation::CommitWithoutRecheck) {
            return self.note_use(number);
        }
        let kind = intent.kind;
        if !container.fits(kind) {
            return self.overtake_intent(number);
        }
        let is_eviction = kind == IntentKind::Remove && matches!(intent.cause, Cause::Memory | Cause::Demand);
        let round = intent.round;
        let cause = intent.cause;
        if self.pool.note_commit(number) && kind == IntentKind::Remove {
            let container = &self.pool[number];
            let action = container.action.clone();
            let for_action = self.env.evictions.made_room_for(container);
            self.note(Event::Evicted { container: number, action, for_action });
        }
        if is_eviction {
            self.offer_evicted(IntentId { container: self.container_id(number), round });
        }
        self.end_round(number, IntentEnd::Committed, |_, _| {});
        self.pool[number].note_if_overruled(number, self.now, &self.env.cfg, &mut self.env.effects);
        match kind {
            IntentKind::Pause => {
                self.pool.change(number, |it| (it.work.0.paused_at, it.work.0.pause_cause) = (self.now, cause));
                if self.moved(number, Lifecycle::Pausing) {
                    self.emit(Output::PauseContainer { container: number });
                }
            }
            IntentKind::Remove => {
                self.note_end_cause(number, cause.into());
                self.begin_removal(number);
            }
        }
    }

    /// Lets waiting commits use the free engine calls, round robin between namespaces. Pauses go first: they are
    /// quicker, and free more.
    pub(super) fn resume_commits(&mut self) {
        while self.pool.engine_calls(self.now) < self.cfg().parallel_starts
            && let Some(number) = self.pool.next_commit()
        {
            self.commit(number);
            self.touch_container(number);
        }
    }

    pub(super) fn end_round(&mut self, number: u64, end: IntentEnd, then: impl FnOnce(&mut Container, Time)) {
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
        // Whatever overtakes the round needs the container to go too, and must not begin its streams' grace anew.
        if end != IntentEnd::Overtaken {
            self.review_streams_in(number);
        }
        self.env.memory_moved = true;
        self.record(|node| Fact::Closed {
            intent: closed.clone(),
            end: end.clone(),
            own_waits: node.actions.get(&name).is_some_and(|a| !a.queue.is_empty()),
        });
        if intent.cause.insists() && end != IntentEnd::Committed {
            self.pool[number].grant_busy(number, self.now, &mut self.env.effects);
        }
        self.note(Event::IntentClosed { intent: closed, kind: intent.kind, end });
    }
}

/// A waiting call waits only for vetoes that can come and would count. Gossip is slower than an urgent window.
fn window_us(kind: IntentKind, cause: Cause, has_askers: bool, memory: Memory<'_>) -> Micros {
    let Memory { cfg, claims, peers, .. } = memory;
    match (cause, kind) {
        (Cause::Demand | Cause::Limit, _) => 0,
        (Cause::Memory, _) if !has_askers && (!claims.queued().is_empty() || peers.live_count() == 0) => 0,
        (Cause::Memory, IntentKind::Pause) => cfg.short_window_us(),
        (Cause::Memory, IntentKind::Remove) => cfg.urgent_window_us,
        (Cause::Idle | Cause::Drain | Cause::Offer | Cause::Operator | Cause::Force, _) => cfg.window_us,
    }
}
