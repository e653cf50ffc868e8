//! The state derived from the records so far: the checker's independent copy of every owner's table.

use std::collections::{BTreeMap, BTreeSet};

use super::beliefs::Beliefs;
use super::permits::Permits;
use super::streams::Stream;
use super::table::Container;
use super::turns::Turns;
use super::{End, Fact, Heard, Premises, Record};
use crate::aside::Aside;
use crate::container::Lifecycle;
use crate::ids::{ActivationId, ContainerId, Epoch, Fence, NodeId, RequestId, RunId};
use crate::input::RunEnd;
use crate::output::Attempt;
use crate::time::{Micros, Time};

/// What is known of all nodes before the next record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Ledger {
    pub(super) lives: BTreeMap<NodeId, Life>,
    /// The last fence of each node, across all its epochs.
    pub(super) fences: BTreeMap<NodeId, Fence>,
    pub(super) activations: BTreeMap<ActivationId, Activation>,
    /// Containers whose removal has begun.
    pub(super) removed: BTreeSet<ContainerId>,
    /// Activations accepted with a 202, and the data folder of each node that journals them.
    pub(super) promises: BTreeMap<ActivationId, Promise>,
    pub(super) folders: BTreeMap<NodeId, String>,
    /// Activations with more than one origin: only what enters containers and their records are judged.
    pub(super) taken_over: BTreeSet<ActivationId>,
    /// Containers of earlier epochs that are neither adopted nor discarded yet.
    pub(super) found: BTreeSet<ContainerId>,
    /// Whether the history records runs entering containers.
    tells_insides: bool,
    /// By how much a node may do something late.
    pub(super) late_us: Micros,
    pub(super) permits: Aside<Permits>,
    pub(super) beliefs: Aside<Beliefs>,
}

/// An activation accepted with a 202.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Promise {
    pub(super) node: NodeId,
    pub(super) kept: Kept,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Kept {
    Owed,
    /// Its record may be on disk.
    Recording,
    Recorded,
}

/// One incarnation (epoch) of a node.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Life {
    pub(super) epoch: Epoch,
    pub(super) premises: Premises,
    /// The number and time of the last step that emitted a record. They matter only to checks between steps, which
    /// [`Glance`](super::Glance) also makes on the nodes.
    pub(super) last: Aside<(u64, Time)>,
    pub(super) containers: BTreeMap<u64, Container>,
    /// The node is handing over to its next epoch, so paused containers stay paused.
    pub(super) hands_over: bool,
    pub(super) grants: BTreeMap<RequestId, Fence>,
    /// Which attempt each run is, runs that have ended included.
    pub(super) attempts: BTreeMap<RunId, Attempt>,
    /// Runs that have begun, and neither entered their container nor ended.
    outside: BTreeSet<RunId>,
    /// Which attempt's body each request carried.
    pub(super) bodies: BTreeMap<RequestId, Attempt>,
    /// The newest epoch of each peer that gossip showed to this incarnation.
    pub(super) shown: BTreeMap<NodeId, Epoch>,
    pub(super) turns: Turns,
    pub(super) streams: BTreeMap<RunId, Stream>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Activation {
    pub(super) origin: Option<NodeId>,
    pub(super) idempotent: bool,
    /// Runs begun by each attempt, without those that provably never reached their container.
    pub(super) begun: BTreeMap<u32, u32>,
    /// Sends of its body that neither answer nor refusal has settled, by attempt.
    pub(super) unsettled: BTreeMap<u32, i32>,
    pub(super) end: Option<End>,
    /// The origin's epoch at that end.
    pub(super) ended_in: Option<Epoch>,
    /// Its origin went down before it had an end.
    pub(super) orphaned: bool,
    /// When the activation was last submitted, and its action's timeout.
    pub(super) asked: Aside<(Time, Micros)>,
}

impl Ledger {
    /// Sends of an activation's body that neither answer nor refusal has settled.
    pub fn unsettled_sends(&self, id: ActivationId) -> i32 {
        self.activations.get(&id).map_or(0, |a| a.unsettled.values().sum())
    }

    /// Runs of that attempt that have begun and not entered their container.
    pub(super) fn runs_outside(&self, attempt: Attempt) -> usize {
        let outside = self.lives.values().flat_map(|life| life.outside.iter().filter_map(|run| life.attempts.get(run)));
        outside.filter(|outside| **outside == attempt).count()
    }

    /// The incarnation that a record belongs to.
    pub(super) fn life(&self, record: &Record) -> Option<&Life> {
        self.lives.get(&record.node).filter(|life| life.epoch == record.epoch)
    }

    pub(super) fn container(&self, record: &Record, number: u64) -> Option<&Container> {
        self.life(record)?.containers.get(&number)
    }

    /// Whether the record's node has such a container.
    pub(super) fn has(&self, record: &Record, is_such: impl Fn(&Container) -> bool) -> bool {
        self.life(record).is_some_and(|life| life.containers.values().any(is_such))
    }

    /// Containers of the node as its last step left them, if this record is of a later one.
    pub(super) fn after_last_step(&self, record: &Record) -> Option<&Life> {
        self.life(record).filter(|life| life.last.0.0 < record.step)
    }

    /// All containers of all nodes that live.
    pub(super) fn containers(&self) -> impl Iterator<Item = (ContainerId, &Container)> {
        self.lives.iter().flat_map(|(node, life)| {
            let id = |number| ContainerId { owner: node.clone(), epoch: life.epoch, number };
            life.containers.iter().map(move |(number, container)| (id(*number), container))
        })
    }

    pub(super) fn apply(&mut self, record: &Record) {
        self.permits.0.apply(record, &self.lives);
        self.beliefs.0.apply(record);
        let node = &record.node;
        if let Fact::Began(premises) = &record.what {
            return self.begin(record, premises.clone());
        }
        if let Fact::Granted { fence, .. } = &record.what {
            self.fences.insert(node.clone(), *fence);
        }
        if let Fact::Moved { container, to: Lifecycle::Removing } = &record.what {
            let id = ContainerId { owner: node.clone(), epoch: record.epoch, number: *container };
            self.removed.insert(id);
        }
        self.apply_to_promises(record);
        let Some(life) = self.lives.get_mut(node).filter(|life| life.epoch == record.epoch) else { return };
        // The driver records container events outside the node's steps.
        if record.step > 0 {
            life.last = Aside((record.step, record.at));
        }
        match &record.what {
            Fact::Streams { activation } => self.activations.entry(*activation).or_default().asked.0.1 = 0,
            Fact::AwaitsStart { activation, for_us } => {
                self.activations.entry(*activation).or_default().asked.0.1 += for_us
            }
            Fact::Invoked { activation, idempotent, attempt, timeout_us } => {
                let activation = self.activations.entry(*activation).or_default();
                activation.asked = Aside((record.at, *timeout_us));
                activation.origin = Some(node.clone());
                activation.idempotent = *idempotent;
                activation.orphaned = false;
                // A resubmission: the last submission did not run, or an earlier epoch did not persist its outcome.
                let again = activation.ended_in != Some(record.epoch);
                activation.end.take_if(|end| again || matches!(end, End::Refused | End::PutOff | End::Withdrawn));
                // An attempt of an earlier epoch is resubmitted only if its owner reported it as not taken.
                activation.unsettled.remove(attempt);
                if *attempt > 0 {
                    // The previous attempt was sent or run by an earlier epoch, or by this one without a response.
                    let sends = activation.unsettled.entry(attempt - 1).or_default();
                    *sends = (*sends).max(1);
                }
            }
            Fact::BodySent { attempt, request, .. } => {
                life.bodies.insert(request.clone(), *attempt);
                let activation = self.activations.entry(attempt.activation).or_default();
                *activation.unsettled.entry(attempt.attempt).or_default() += 1;
            }
            Fact::Heard { request, heard } => {
                if let Some(attempt) = life.bodies.get(request)
                    && let Some(activation) = self.activations.get_mut(&attempt.activation)
                    && let Some(sends) = activation.unsettled.get_mut(&attempt.attempt)
                {
                    *sends = if *heard == Heard::Settled { 0 } else { *sends - 1 };
                    if *heard == Heard::Settled {
                        // A later response to another copy of this request says nothing about the next request's body.
                        life.bodies.remove(request);
                    }
                }
            }
            Fact::Ended { activation, end } => {
                let activation = self.activations.entry(*activation).or_default();
                (activation.end, activation.ended_in) = (Some(*end), Some(record.epoch));
            }
            Fact::Shown { peer, epoch } => {
                let known = life.shown.entry(peer.clone()).or_insert(*epoch);
                *known = (*known).max(*epoch);
            }
            Fact::HandsOver => life.hands_over = true,
            Fact::Granted { request, fence, .. } => {
                life.grants.insert(request.clone(), *fence);
            }
            Fact::RunBegan { run, attempt, .. } => {
                life.attempts.insert(*run, *attempt);
                life.outside.insert(*run);
                let activation = self.activations.entry(attempt.activation).or_default();
                *activation.begun.entry(attempt.attempt).or_default() += 1;
            }
            Fact::Entered { run, .. } => {
                life.outside.remove(run);
                self.tells_insides = true;
            }
            Fact::RunEnded { run, end, .. } => {
                life.outside.remove(run);
                if let (RunEnd::NeverStarted | RunEnd::Withdrawn, Some(attempt)) = (end, life.attempts.get(run)) {
                    never_ran(&mut self.activations, attempt);
                }
            }
            _ => {}
        }
        life.apply_to_container(record);
        life.apply_to_turns(record);
        life.apply_to_streams(record, &self.activations, self.late_us);
    }

    /// Applies records made outside the node's steps, even before the first. They belong to no incarnation.
    fn apply_to_promises(&mut self, record: &Record) {
        let promises = &mut self.promises;
        let mut keep = |id: &ActivationId, kept| {
            if kept == Kept::Recorded || !self.taken_over.contains(id) {
                promises.insert(*id, Promise { node: record.node.clone(), kept });
            }
        };
        match &record.what {
            Fact::Promised { activation } => keep(activation, Kept::Owed),
            Fact::Recording { activation } => keep(activation, Kept::Recording),
            Fact::Recorded { activation } => keep(activation, Kept::Recorded),
            Fact::TakenOver { activation } => {
                self.taken_over.insert(*activation);
                if self.promises.get(activation).is_some_and(|promise| promise.kept != Kept::Recorded) {
                    self.promises.remove(activation);
                }
            }
            Fact::Owes { folder, activations } => {
                for activation in activations {
                    keep(activation, Kept::Owed);
                }
                // An activation that is no longer pending has its record, or was lost with its data folder.
                let rest =
                    |id: &ActivationId, promise: &Promise| promise.node == record.node && !activations.contains(id);
                self.promises.retain(|id, promise| !rest(id, promise) || promise.kept == Kept::Recorded);
                self.folders.insert(record.node.clone(), folder.clone());
                // A driver that records its journal also records container events.
                self.tells_insides = true;
            }
            Fact::Found { container } => {
                self.found.insert(container.clone());
            }
            Fact::Settled { container } => {
                self.found.remove(container);
            }
            _ => {}
        }
    }

    pub(super) fn forget_asker(&mut self, node: &NodeId) {
        let ended = |a: &Activation| a.origin.as_ref() == Some(node) && (a.end.is_some() || a.orphaned);
        let mut forgotten = BTreeSet::new();
        self.activations.retain(|id, activation| !ended(activation) || !forgotten.insert(*id));
        for life in self.lives.values_mut() {
            life.grants.retain(|request, _| request.holder != *node);
            life.bodies.retain(|request, _| request.holder != *node);
            life.attempts.retain(|_, attempt| !forgotten.contains(&attempt.activation));
        }
    }

    fn begin(&mut self, record: &Record, premises: Premises) {
        let orphans = self.activations.values_mut().filter(|a| a.origin.as_ref() == Some(&record.node));
        for activation in orphans.filter(|a| a.end.is_none()) {
            activation.orphaned = true;
        }
        // The incarnation that would have dispatched these runs is gone.
        let before = self.lives.remove(&record.node).filter(|_| self.tells_insides);
        for run in before.iter().flat_map(|life| life.outside.iter().filter_map(|run| life.attempts.get(run))) {
            never_ran(&mut self.activations, run);
        }
        let life = Life {
            epoch: record.epoch,
            premises,
            last: Aside((record.step, record.at)),
            containers: BTreeMap::new(),
            hands_over: false,
            grants: BTreeMap::new(),
            attempts: BTreeMap::new(),
            outside: BTreeSet::new(),
            bodies: BTreeMap::new(),
            shown: BTreeMap::new(),
            turns: Turns::default(),
            streams: BTreeMap::new(),
        };
        self.lives.insert(record.node.clone(), life);
    }
}

/// A run of this attempt provably never reached its container.
fn never_ran(activations: &mut BTreeMap<ActivationId, Activation>, attempt: &Attempt) {
    if let Some(begun) = activations.get_mut(&attempt.activation).and_then(|a| a.begun.get_mut(&attempt.attempt)) {
        *begun = begun.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::config::Config;
    use crate::history::{End, Fact, Glance, Judge, Record};
    use crate::ids::{ActionId, ActionSpec, ActivationId, Epoch, NodeId, Revision, RunId};
    use crate::input::RunEnd;
    use crate::output::Output;
    use crate::{Input, Node, Time};

    const ID: ActivationId = ActivationId(7);

    fn spec() -> Arc<ActionSpec> {
        Arc::new(ActionSpec {
            action: ActionId::new("guest", "hello"),
            revision: Revision { counter: 1, node: NodeId::new("n1") },
            concurrency: 1,
            memory_mb: 256,
            timeout_us: 1_000_000,
            idempotent: true,
            start_timeout_us: 120_000_000,
            constraints: Default::default(),
        })
    }

    fn node(epoch: u64) -> Node {
        Node::new(NodeId::new("n1"), Epoch(epoch), Arc::new(Config::default()), 1).with_history()
    }

    /// A step, judged; what it put out.
    fn step(judge: &mut Judge, node: &mut Node, at: u64, input: Input) -> Vec<Output> {
        let mut outputs = Vec::new();
        node.handle(Time(at), input, &mut outputs);
        for output in &outputs {
            if let Output::History(record) = output {
                assert_eq!(judge.observe(record), Ok(()));
            }
        }
        outputs
    }

    fn invoke(attempt: u32) -> Input {
        Input::InvokeRequested {
            activation: ID,
            spec: spec(),
            body_bytes: 1,
            attempt,
            journaled: true,
            container: None,
        }
    }

    fn run_of(outputs: &[Output]) -> Option<RunId> {
        outputs.iter().find_map(|o| if let Output::RunLocal { run, .. } = o { Some(*run) } else { None })
    }

    /// That attempt runs in a new container.
    fn begin(judge: &mut Judge, node: &mut Node, attempt: u32) -> RunId {
        step(judge, node, 2_000_000, invoke(attempt));
        step(judge, node, 2_000_001, Input::ContainerCreated { container: 1 });
        run_of(&step(judge, node, 2_000_002, Input::ContainerReady { container: 1 })).expect("it runs")
    }

    fn run_to_its_end(judge: &mut Judge, node: &mut Node, attempt: u32) {
        let run = begin(judge, node, attempt);
        step(judge, node, 2_000_003, Input::RunFinished { container: 1, run, end: RunEnd::Answered });
    }

    #[test]
    fn an_activation_whose_answer_was_not_on_disk_may_end_again_in_the_next_life() {
        let mut judge = Judge::default();
        run_to_its_end(&mut judge, &mut node(1), 0);
        run_to_its_end(&mut judge, &mut node(2), 1);
        // Twice without being asked for again is still wrong.
        let again = Fact::Ended { activation: ID, end: End::Answered };
        let record = Record { at: Time(2_000_004), node: NodeId::new("n1"), epoch: Epoch(2), step: 9, what: again };
        assert!(judge.observe(&record).is_err_and(|v| v.invariant == "A4_every_request_answered"));
    }

    #[test]
    fn an_attempt_that_an_earlier_life_ran_itself_may_end_as_indeterminate() {
        let mut judge = Judge::default();
        begin(&mut judge, &mut node(1), 0);
        let mut second = node(2);
        step(&mut judge, &mut second, 2_000_000, invoke(1));
        let ended = step(&mut judge, &mut second, 2_000_001, Input::StopRequested { deadline_us: 1, force: false });
        assert!(ended.iter().any(|o| matches!(o, Output::Indeterminate { .. })), "{ended:?}");
    }

    #[test]
    fn a_run_that_its_container_never_saw_before_a_crash_may_begin_in_the_next_life_and_no_other() {
        for entered in [false, true] {
            let mut judge = Judge::default();
            let run = begin(&mut judge, &mut node(1), 0);
            // It is known that a container saw something.
            let run = if entered { run } else { RunId(run.0 + 1) };
            let what = Fact::Entered { container: 1, run };
            let record = Record { at: Time(2_000_003), node: NodeId::new("n1"), epoch: Epoch(1), step: 0, what };
            assert_eq!(judge.observe(&record), Ok(()));
            let mut second = node(2);
            step(&mut judge, &mut second, 2_000_000, invoke(0));
            step(&mut judge, &mut second, 2_000_001, Input::ContainerCreated { container: 1 });
            let mut outputs = Vec::new();
            second.handle(Time(2_000_002), Input::ContainerReady { container: 1 }, &mut outputs);
            let records =
                outputs.iter().filter_map(|o| if let Output::History(record) = o { Some(record) } else { None });
            let wrong: Vec<&str> = records.filter_map(|r| judge.observe(r).err()).map(|v| v.invariant).collect();
            let expected: &[&str] = if entered { &["A1_started_at_most_once"] } else { &[] };
            assert_eq!((wrong.as_slice(), run_of(&outputs).is_some()), (expected, true));
        }
    }

    #[test]
    fn a_run_that_was_never_handed_over_may_be_refused_in_the_next_life_though_no_container_ever_saw_one() {
        let mut judge = Judge::default();
        let owes = |epoch, activations| {
            let what = Fact::Owes { folder: "data".to_owned(), activations };
            Record { at: Time(1), node: NodeId::new("n1"), epoch: Epoch(epoch), step: 0, what }
        };
        assert_eq!(judge.observe(&owes(1, Vec::new())), Ok(()));
        begin(&mut judge, &mut node(1), 0);
        let mut second = node(2);
        step(&mut judge, &mut second, 2_000_000, Input::StopRequested { deadline_us: 1, force: false });
        assert_eq!(judge.observe(&owes(2, vec![ID])), Ok(()));
        let refused = step(&mut judge, &mut second, 2_000_001, invoke(0));
        assert!(refused.iter().any(|o| matches!(o, Output::Refuse { .. })), "{refused:?}");
    }

    #[test]
    fn a_round_of_a_paused_container_may_be_overtaken_by_a_hand_over_only() {
        for (input, right) in
            [(Input::HandOverRequested { deadline_us: 1_000_000, with_services: false }, true), (Input::Tick, false)]
        {
            let mut judge = Judge::default();
            let mut node = node(1);
            run_to_its_end(&mut judge, &mut node, 0);
            // Idle, paused, idle: two rounds, of which the second is open.
            let mut opened = None;
            for second in 3..2_000 {
                let outputs = step(&mut judge, &mut node, second * 1_000_000, Input::Tick);
                if outputs.iter().any(|o| matches!(o, Output::PauseContainer { .. })) {
                    let paused = Input::PauseEnded { container: 1, charge_mb: Some(256) };
                    step(&mut judge, &mut node, second * 1_000_000 + 1, paused);
                }
                opened = node.inventory().intents().first().map(|i| i.notice.round).filter(|_| second > 600);
                if opened.is_some() {
                    break;
                }
            }
            assert!(opened.is_some(), "no round is open");
            let at = node.now().0 + 1;
            step(&mut judge, &mut node, at, input);
            let next = step(&mut judge, &mut node, at + 1, Input::Tick);
            assert_eq!(node.inventory().intents().is_empty(), right, "{next:?}");
        }
    }

    #[test]
    fn a_node_that_does_not_tell_of_a_container_is_found_out() {
        for silent in [false, true] {
            let (mut judge, mut node, mut outputs) = (Judge::default(), node(1), Vec::new());
            node.handle(Time(2_000_000), invoke(0), &mut outputs);
            let records =
                outputs.iter().filter_map(|o| if let Output::History(record) = o { Some(record) } else { None });
            for record in records.filter(|record| !silent || !matches!(record.what, Fact::Made { .. })) {
                assert_eq!(judge.observe(record), Ok(()));
            }
            let looked = judge.look(&Glance { nodes: vec![(&node, node.now())], step: None });
            let expected = if silent { Err("the history is faithful") } else { Ok(()) };
            assert_eq!(looked.map_err(|violation| violation.invariant), expected);
        }
    }
}
