//! Checks a history record by record, and reports violated invariants with the records that led to them.

use std::collections::VecDeque;
use std::fmt;

use super::{INVARIANTS, Ledger, Record};
use crate::ids::{LeaseId, NodeId};
use crate::input::Input;
use crate::node::Node;
use crate::time::{Micros, Time};

/// The limit on recent records that are reported with a violation.
const LONGEST_STORY: usize = 40;

/// An invariant that does not hold.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Violation {
    /// Its name in docs/internals/protocol.md.
    pub invariant: &'static str,
    pub what: String,
    /// What happened last, oldest first; empty unless the judge keeps stories.
    pub story: Vec<Record>,
    /// The leases concerned, if the last record does not name them.
    pub leases: Vec<LeaseId>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.what)?;
        for record in &self.story {
            write!(f, "\n  {record}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {} (epoch {}, step {}): {:?}", self.at, self.node, self.epoch.0, self.step, self.what)
    }
}

/// A snapshot of the nodes, where their state is accessible.
#[derive(Debug)]
pub struct Glance<'a> {
    /// Each with what its clock shows.
    pub nodes: Vec<(&'a Node, Time)>,
    /// The step just made: the node before it, with all that was due fired, what it was given, and the node after.
    pub step: Option<(&'a Node, &'a Input, &'a Node)>,
}

/// Judges one history of one mesh, in the order in which it happened.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Judge {
    ledger: Ledger,
    keeps_story: bool,
    story: VecDeque<Record>,
}

impl Judge {
    /// A judge that reports the preceding records with each violation.
    pub fn with_story() -> Self {
        Self { keeps_story: true, ..Self::default() }
    }

    /// Allows nodes to act up to `late_us` late, as on a busy or stalled machine. The default is no tolerance.
    pub fn allowing(mut self, late_us: Micros) -> Self {
        self.ledger.late_us = late_us;
        self
    }

    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    pub fn observe(&mut self, record: &Record) -> Result<(), Violation> {
        self.add_to_story(record);
        for invariant in INVARIANTS {
            (invariant.observe)(&self.ledger, record).map_err(|what| self.violation(invariant.name, what))?;
        }
        self.ledger.apply(record);
        Ok(())
    }

    /// Returns all violations of this record. The record is applied anyway, so that checking can continue.
    pub fn observe_all(&mut self, record: &Record) -> Vec<Violation> {
        self.add_to_story(record);
        let broken = INVARIANTS.iter().filter_map(|invariant| {
            let what = (invariant.observe)(&self.ledger, record).err()?;
            Some(Violation { leases: (invariant.leases)(&self.ledger, record), ..self.violation(invariant.name, what) })
        });
        let broken = broken.collect();
        self.ledger.apply(record);
        broken
    }

    /// Forgets the requests of that node and its activations that have their end: for a model that knows that no
    /// record will name them again.
    pub fn forget_asker(&mut self, node: &NodeId) {
        self.ledger.forget_asker(node);
    }

    /// Stops judging L1b and L3 by records for the leases that the node holds now.
    pub fn forget_beliefs_of(&mut self, holder: &NodeId) {
        self.ledger.beliefs.0.forget(holder);
    }

    /// Looks at the nodes themselves.
    pub fn look(&self, glance: &Glance<'_>) -> Result<(), Violation> {
        for invariant in INVARIANTS {
            (invariant.look)(&self.ledger, glance).map_err(|what| self.violation(invariant.name, what))?;
        }
        Ok(())
    }

    /// Checks that all work has ended. Call it when all nodes are up and no request has arrived for long enough.
    pub fn at_rest(&self, glance: &Glance<'_>) -> Result<(), Violation> {
        for invariant in INVARIANTS {
            (invariant.at_rest)(&self.ledger, glance).map_err(|what| self.violation(invariant.name, what))?;
        }
        Ok(())
    }

    fn add_to_story(&mut self, record: &Record) {
        if self.keeps_story {
            if self.story.len() >= LONGEST_STORY {
                self.story.pop_front();
            }
            self.story.push_back(record.clone());
        }
    }

    fn violation(&self, invariant: &'static str, what: String) -> Violation {
        Violation { invariant, what, story: self.story.iter().cloned().collect(), leases: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{End, Fact, Heard, Premises};
    use super::*;
    use crate::container::Lifecycle::{Pausing, Warm};
    use crate::ids::{ActionId, ActivationId, ContainerId, Epoch, Fence, IntentId, RequestId, Revision, RunId};
    use crate::output::{Attempt, IntentEnd, IntentKind};

    const ONE: ActivationId = ActivationId(1);

    /// What is wrong with these, each a step of one node.
    fn violations(all: impl IntoIterator<Item = Fact>) -> Vec<&'static str> {
        let premises = Premises {
            turn_us: None,
            accepts_us: 1,
            late_after_us: 1,
            max_hold_us: 1,
            memory_mb: 1,
            max_wait_us: 1,
            max_promise_wait_us: 1,
            rounds_within_us: 1,
            news_within_us: 1,
            excess_within_us: 1,
            stream_grace_us: 1,
        };
        let mut judge = Judge::default();
        let records = std::iter::once(Fact::Began(premises)).chain(all).zip(1..).map(|(what, step)| Record {
            at: Time(step),
            node: NodeId::new("n1"),
            epoch: Epoch(1),
            step,
            what,
        });
        records.flat_map(|record| judge.observe_all(&record)).map(|violation| violation.invariant).collect()
    }

    fn invoked() -> Fact {
        Fact::Invoked { activation: ONE, idempotent: false, attempt: 0, timeout_us: 1 }
    }

    fn ended(end: End) -> Fact {
        Fact::Ended { activation: ONE, end }
    }

    #[test]
    fn an_activation_that_was_promised_is_asked_for_again_after_a_refusal() {
        assert_eq!(violations([invoked(), ended(End::Refused), invoked(), ended(End::Answered)]), [""; 0]);
        assert_eq!(violations([invoked(), ended(End::Withdrawn), invoked(), ended(End::Refused)]), [""; 0]);
    }

    #[test]
    fn what_an_earlier_life_sent_and_nobody_took_may_be_asked_for_again_and_refused() {
        let request = RequestId { holder: NodeId::new("n1"), epoch: Epoch(1), number: 1 };
        let sent = Fact::BodySent { attempt: Attempt { activation: ONE, attempt: 0 }, request, lease: None };
        let refused = violations([invoked(), sent.clone(), ended(End::Refused)]);
        assert_eq!(refused, ["A2_indeterminate_iff_unknown"], "it may have run");
        assert_eq!(violations([invoked(), sent, invoked(), ended(End::Refused)]), [""; 0]);
    }

    #[test]
    fn one_whose_earlier_attempt_may_have_run_is_put_off_as_often_as_need_be() {
        let again = Fact::Invoked { activation: ONE, idempotent: true, attempt: 1, timeout_us: 1 };
        let kept = [again.clone(), ended(End::PutOff), again.clone(), ended(End::PutOff), again.clone()];
        assert_eq!(violations(kept.into_iter().chain([ended(End::Indeterminate)])), [""; 0]);
        assert_eq!(violations([again, ended(End::Refused)]), ["A2_indeterminate_iff_unknown"]);
    }

    #[test]
    fn what_is_heard_once_more_of_a_request_that_was_settled_says_nothing_of_the_next_one() {
        let sent = |number| {
            let request = RequestId { holder: NodeId::new("n1"), epoch: Epoch(1), number };
            Fact::BodySent { attempt: Attempt { activation: ONE, attempt: 0 }, request, lease: None }
        };
        let settled = || {
            let request = RequestId { holder: NodeId::new("n1"), epoch: Epoch(1), number: 1 };
            Fact::Heard { request, heard: Heard::Settled }
        };
        assert_eq!(violations([invoked(), sent(1), settled(), sent(2), settled(), ended(End::Indeterminate)]), [""; 0]);
        let told = violations([invoked(), sent(1), settled(), ended(End::Indeterminate)]);
        assert_eq!(told, ["A2_indeterminate_iff_unknown"]);
    }

    #[test]
    fn an_activation_that_ends_twice_is_flagged_each_time_and_judging_goes_on() {
        let twice = violations([invoked(), ended(End::Answered), ended(End::Answered), ended(End::Refused)]);
        assert_eq!(twice, ["A4_every_request_answered"; 2]);
        let again = violations([invoked(), ended(End::Answered), invoked(), ended(End::Answered)]);
        assert_eq!(again, ["A4_every_request_answered"]);
    }

    /// Most of them are broken by no bug of the mutation gate.
    #[test]
    fn each_of_these_promises_is_broken_by_a_short_history() {
        let revision = Revision { counter: 1, node: NodeId::new("n1") };
        let made = |slots, memory_mb| {
            let action = ActionId::new("ns", "a");
            let revision = revision.clone();
            Fact::Made { container: 1, action, revision, slots, memory_mb, charge_mb: None, is_service: false }
        };
        let moved = |to| Fact::Moved { container: 1, to };
        let granted = |counter, slots, name| Fact::Granted {
            request: RequestId { holder: NodeId::new("n2"), epoch: Epoch(1), number: counter },
            container: 1,
            fence: Fence { epoch: Epoch(1), counter },
            slots,
            action: ActionId::new("ns", name),
            revision: revision.clone(),
        };
        let container = ContainerId { owner: NodeId::new("n1"), epoch: Epoch(1), number: 1 };
        let intent = IntentId { container, round: 1 };
        let opened = |last_word| {
            let (intent, kind) = (intent.clone(), IntentKind::Pause);
            Fact::Opened { intent, kind, window_us: 1, last_word, cause: crate::container::Cause::Idle }
        };
        let closed = Fact::Closed { intent: intent.clone(), end: IntentEnd::Used, own_waits: false };
        let entered = |run| Fact::Entered { container: 1, run: RunId(run) };
        // A step in which nothing happens to the round.
        let idle = || Fact::Left { container: 1, run: RunId(9) };
        let joined = Fact::RunJoined { run: RunId(9), attempt: Attempt { activation: ONE, attempt: 0 } };
        for (promise, history) in [
            ("L0_runs_within_slots", vec![made(1, 1), moved(Warm), entered(1), entered(2)]),
            ("L1_owner_table_within_slots", vec![made(1, 1), moved(Warm), granted(1, 2, "a")]),
            ("L2_fence_monotonic", vec![made(2, 1), moved(Warm), granted(2, 1, "a"), granted(1, 1, "a")]),
            ("R4_intent_resolved_at_deadline", vec![made(1, 1), moved(Warm), opened(false), idle(), idle()]),
            ("R5_unopposed_intent_commits", vec![made(1, 1), moved(Warm), opened(false), closed, idle()]),
            ("R7_veto_bounded", vec![made(1, 1), moved(Warm), opened(true)]),
            ("R8_nothing_between_commit_and_engine", vec![made(1, 1), moved(Warm), moved(Pausing), granted(1, 1, "a")]),
            ("S1_container_never_rebound", vec![made(1, 1), moved(Warm), granted(1, 1, "b")]),
            ("G1_advert_is_hint_only", vec![made(1, 1), granted(1, 1, "a")]),
            ("A3_success_is_that_runs_result", vec![joined]),
            ("M1_memory_within_limit", vec![made(1, 2)]),
        ] {
            let broken = violations(history);
            assert!(broken.contains(&promise), "{promise}: {broken:?}");
        }
        assert_eq!(violations([made(1, 1), moved(Warm), granted(1, 1, "a")]), [""; 0]);
    }
}
