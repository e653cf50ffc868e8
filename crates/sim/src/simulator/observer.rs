//! Observes all events in order and records them as the trace. The nodes' history records go to the judge, and are
//! compared with what callers and containers observe.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use embermesh_chaos::beats::Beat;
use embermesh_chaos::counter::Acknowledgement;
use embermesh_chaos::evidence::{Note, Outcome};
use embermesh_chaos::schedule::TICK;
use embermesh_chaos::stream::{Ending, Script};
use embermesh_core::cause::Lack;
use embermesh_core::history::{Fact, Glance, Judge, Record, Violation};
use embermesh_core::output::IntentEnd;
use embermesh_core::schedule::tick_ms;
use embermesh_core::time::SECOND;
use embermesh_core::{ActivationId, Epoch, Micros, Node as Core, NodeId, Time};
use embermesh_node::invoke::invocation::{InvokeError, Invoked};
use embermesh_node::telemetry::history::HistorySink;
use embermesh_store::{ActivationRecord, ActivationStatus};
use parking_lot::{Mutex, MutexGuard};

use super::engine::Answered;

/// Nodes stand still for up to 4 s, and their engines stall.
const LATE_US: Micros = 5 * SECOND;
/// The most attempts of an activation that may be retried.
const MOST_RUNS: usize = 3;
/// A trace keeps only this many lines from its start, plus violations.
const MOST_LINES: usize = 400_000;

#[derive(Debug)]
pub struct Observer(Mutex<State>);

#[derive(Debug)]
struct State {
    now: Duration,
    judge: Judge,
    violation: Option<String>,
    records: u64,
    trace: Trace,
    /// How often each thing happened.
    counts: BTreeMap<String, u64>,
    calls: BTreeMap<u64, Called>,
    /// How often containers began to run each activation.
    runs: BTreeMap<String, usize>,
    /// The times of the ticks that began to run.
    ticks: BTreeSet<u64>,
    /// Calls whose first container refused them.
    refused_once: BTreeSet<u64>,
    /// Accepted asynchronous activations, each with its call and node.
    promised: BTreeMap<ActivationId, (u64, usize)>,
    /// The counts that the service with a volume has answered.
    acknowledged: BTreeSet<u64>,
    /// Nodes that stand still, and since when.
    paused: BTreeMap<String, Duration>,
    collected: Option<Collected>,
}

/// What a scenario's report is judged by afterwards.
#[derive(Debug, Default)]
pub(super) struct Collected {
    pub(super) records: Vec<(Micros, Record)>,
    pub(super) notes: Vec<Note>,
    /// By action.
    pub(super) beats: BTreeMap<String, Vec<Beat>>,
    clocks: BTreeMap<(NodeId, Epoch), Time>,
}

#[derive(Debug, Default)]
struct Called {
    at: usize,
    idempotent: bool,
    runs: usize,
    /// The caller was told that the activation did not run.
    refused: bool,
    ended: bool,
    given_up: bool,
    /// The highest count that was acknowledged before the call.
    count_before: u64,
}

/// All that happened, a line each.
#[derive(Debug)]
struct Trace {
    hash: blake3::Hasher,
    kept: Option<Vec<String>>,
}

impl Observer {
    pub(super) fn new(keeps_trace: bool) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State {
            now: Duration::ZERO,
            judge: Judge::with_story().allowing(LATE_US),
            violation: None,
            records: 0,
            trace: Trace { hash: blake3::Hasher::new(), kept: keeps_trace.then(Vec::new) },
            counts: BTreeMap::new(),
            calls: BTreeMap::new(),
            runs: BTreeMap::new(),
            ticks: BTreeSet::new(),
            refused_once: BTreeSet::new(),
            promised: BTreeMap::new(),
            acknowledged: BTreeSet::new(),
            paused: BTreeMap::new(),
            collected: None,
        })))
    }

    pub(super) fn set_now(&self, now: Duration) {
        self.state().now = now;
    }

    pub(super) fn set_paused(&self, node: &str, is_paused: bool) {
        let State { paused, now, .. } = &mut *self.state();
        if is_paused {
            paused.insert(node.to_owned(), *now)
        } else {
            paused.remove(node)
        };
    }

    /// Returns what was collected so far. From the first call on, events are collected instead of judged.
    pub(super) fn collect(&self) -> Collected {
        self.state().collected.replace(Collected::default()).unwrap_or_default()
    }

    pub(super) fn add_note(&self, note: Note) {
        if let Some(collected) = &mut self.state().collected {
            collected.notes.push(note);
        }
    }

    pub(super) fn add_beat(&self, action: &str, container: &str, now: Duration) {
        if let Some(beats) = self.state().collected.as_mut().and_then(|collected| collected.beats.get_mut(action)) {
            beats.push(Beat { process: container.to_owned(), unix_ms: now.as_millis() as u64 });
        }
    }

    pub(super) fn collect_beats(&self, action: &str) {
        self.state().collected.get_or_insert_default().beats.insert(action.to_owned(), Vec::new());
    }

    /// Traces an event from outside the nodes: a fault, a call, or a container event.
    pub(super) fn trace(&self, text: &str) {
        self.state().line(text);
    }

    pub(super) fn note(&self, what: &str) {
        self.state().count(what);
    }

    pub(super) fn fail(&self, what: String) {
        self.state().fail(what);
    }

    /// Ends the run with an error of the simulator itself, also while events are only collected.
    pub(super) fn abort(&self, why: String) {
        self.state().violation.get_or_insert(why);
    }

    /// Writes the run's violation to the trace.
    pub(super) fn trace_violation(&self, what: &str) {
        self.state().violated(what);
    }

    /// The first violation, if any.
    pub fn violation(&self) -> Option<String> {
        self.state().violation.clone()
    }

    pub(super) fn calls(&self, call: u64, at: usize, idempotent: bool) {
        let mut state = self.state();
        let count_before = state.acknowledged.last().copied().unwrap_or(0);
        state.calls.insert(call, Called { at, idempotent, count_before, ..Called::default() });
    }

    pub(super) fn is_first_refusal(&self, call: u64) -> bool {
        self.state().refused_once.insert(call)
    }

    /// How often containers began to run that activation.
    pub fn runs_of(&self, activation: &str) -> usize {
        self.state().runs.get(activation).copied().unwrap_or(0)
    }

    pub(super) fn ticks(&self) -> BTreeSet<u64> {
        self.state().ticks.clone()
    }

    /// A container begins to run an activation.
    pub(super) fn ran(&self, activation: &str, call: u64, container: &str, violation: Option<String>) {
        let mut state = self.state();
        state.line(&format!("{container} runs {activation} (call {call})"));
        if let Some(violation) = violation {
            state.fail(violation);
        }
        let runs = state.runs.entry(activation.to_owned()).or_default();
        *runs += 1;
        if call == TICK && tick_ms(activation).is_some_and(|ms| !state.ticks.insert(ms)) {
            state.fail(format!("T1_tick_at_most_once: tick {activation} runs again in {container}"));
        }
        let Some(called) = state.calls.get_mut(&call) else { return };
        called.runs += 1;
        let most = if called.idempotent { MOST_RUNS } else { 1 };
        let violation = match called {
            c if c.runs > most => Some(format!("A1_started_at_most_once: call {call} runs for the {}th time", c.runs)),
            c if c.refused => Some(format!(
                "A2_indeterminate_iff_unknown: call {call} runs after its caller was told that it did not"
            )),
            _ => None,
        };
        if let Some(violation) = violation {
            state.fail(violation);
        }
    }

    /// Records and checks the result that a caller receives.
    pub(super) fn ended(&self, call: u64, at: usize, waited: bool, result: &Result<Invoked, InvokeError>) {
        let mut state = self.state();
        let line = match result {
            Ok(Invoked::Ended(record)) => {
                let violation = state.judge_answer(call, record);
                if let Some(violation) = violation {
                    state.fail(violation);
                }
                let how = record.annotations.iter().find(|a| a.key == "served");
                let served = how.and_then(|a| a.value.as_str()).unwrap_or("without a run").to_owned();
                let indeterminate = record.annotations.iter().any(|a| a.key == "indeterminate");
                state.count(&format!("answered: {served}"));
                if indeterminate {
                    state.count("answered: indeterminate");
                }
                let odd = if indeterminate { ", indeterminate" } else { "" };
                format!("call {call} ends: {:?}, {served}{odd}", record.response.status)
            }
            Ok(Invoked::Accepted { activation_id }) => {
                state.count(if waited { "promised while its caller waited" } else { "promised" });
                if let Ok(id) = u128::from_str_radix(activation_id, 16) {
                    state.promised.insert(ActivationId(id), (call, at));
                }
                format!("call {call} is promised: {activation_id}")
            }
            Err(error) => {
                state.count(&format!("refused: {}", name_of(error)));
                let certain = !may_still_run(error, waited);
                let called = state.calls.entry(call).or_default();
                called.refused = certain;
                if certain && called.runs > 0 {
                    let runs = called.runs;
                    state.fail(format!(
                        "A2_indeterminate_iff_unknown: call {call} ran {runs} times and is refused: {error}"
                    ));
                }
                format!("call {call} is refused: {error}")
            }
        };
        state.calls.entry(call).or_default().ended = true;
        state.line(&line);
    }

    pub(super) fn stream_ended(&self, Script { n, reader, .. }: Script, (outcome, said): Ending) {
        let mut state = self.state();
        state.line(&format!("call {n} ends: {outcome:?} {said}"));
        match Acknowledgement::parse(&said) {
            Some(Acknowledgement { count, .. }) => state.acknowledge(n, count),
            None => state.count(&format!("stream: {reader:?}, {outcome:?}")),
        }
        let called = state.calls.entry(n).or_default();
        (called.ended, called.refused) = (true, outcome == Outcome::Refused);
        let broken = match outcome {
            Outcome::Refused if called.runs > 0 => "A2_indeterminate_iff_unknown",
            Outcome::Odd => "A4_every_request_answered",
            Outcome::Garbled => "A6_broken_body_never_looks_whole",
            _ => return,
        };
        state.fail(format!("{broken}: call {n} ends as {outcome:?}: {said}"));
    }

    /// Accepted asynchronous activations, each with its call and the node that accepted it.
    pub(super) fn promised(&self) -> Vec<(ActivationId, u64, usize)> {
        self.state().promised.iter().map(|(id, (call, at))| (*id, *call, *at)).collect()
    }

    /// A call that was made and has no answer, unless its node went down or its caller left.
    pub(super) fn unanswered(&self) -> Option<u64> {
        self.state().calls.iter().find(|(_, called)| !called.ended && !called.given_up).map(|(call, _)| *call)
    }

    /// Stops expecting a response to the matching calls, because their node went down or their caller left.
    pub(super) fn give_up(&self, fits: impl Fn(u64, usize) -> bool) {
        for (call, called) in &mut self.state().calls {
            called.given_up |= !called.ended && fits(*call, called.at);
        }
    }

    /// Stops tracking the asynchronous activations that were lost with a disk.
    pub(super) fn forget_promises(&self, is_gone: impl Fn(ActivationId) -> bool) {
        self.state().promised.retain(|id, _| !is_gone(*id));
    }

    /// Checks the invariants on the nodes' state, each at its local time.
    pub(super) fn check(&self, cores: &[(Core, Time)]) {
        let glance = Glance { nodes: cores.iter().map(|(core, now)| (core, *now)).collect(), step: None };
        let mut state = self.state();
        let looked = state.judge.look(&glance);
        state.judged(looked);
    }

    /// Checks that no work is left unfinished.
    pub(super) fn at_rest(&self, cores: &[(Core, Time)]) -> Result<(), Violation> {
        let glance = Glance { nodes: cores.iter().map(|(core, now)| (core, *now)).collect(), step: None };
        self.state().judge.at_rest(&glance)
    }

    pub(super) fn records(&self) -> u64 {
        self.state().records
    }

    pub(super) fn counts(&self) -> BTreeMap<String, u64> {
        self.state().counts.clone()
    }

    /// A hash of all lines.
    pub(super) fn trace_hash(&self) -> String {
        self.state().trace.hash.finalize().to_hex().to_string()
    }

    pub(super) fn take_trace(&self) -> Option<Vec<String>> {
        self.state().trace.kept.take()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl HistorySink for Observer {
    fn write(&self, record: &Record) {
        let mut state = self.state();
        // What a paused node still does belongs to the moment at which its clock stopped.
        let (paused_at, now) = (state.paused.get(record.node.as_str()).copied(), state.now);
        if let Some(collected) = &mut state.collected {
            // That clock is stopped from outside its host, where it seems a step behind.
            let latest = collected.clocks.entry((record.node.clone(), record.epoch)).or_default();
            *latest = record.at.max(*latest);
            return collected
                .records
                .push((paused_at.unwrap_or(now).as_micros() as Micros, Record { at: *latest, ..record.clone() }));
        }
        state.records += 1;
        let mut line = String::with_capacity(160);
        write!(line, "{} {:?} step {}: {:?}", record.node, record.at, record.step, record.what).ok();
        state.line(&line);
        if let Some(name) = counter_of(&record.what) {
            state.count(name);
        }
        if let Fact::Counted { of, .. } = &record.what {
            state.count(&format!("permit: {}", of.split(' ').next().unwrap_or_default()));
        }
        // The judge would take a stopped clock for proof that the node still relies on its leases.
        if paused_at.is_some() {
            state.judge.forget_beliefs_of(&record.node);
        }
        let observed = state.judge.observe(record);
        state.judged(observed);
    }
}

impl State {
    fn line(&mut self, text: &str) {
        self.add_line(text, MOST_LINES);
    }

    /// Adds a violation to the trace, even beyond the line limit.
    fn violated(&mut self, what: &str) {
        self.add_line(&format!("VIOLATION {what}"), usize::MAX);
    }

    fn add_line(&mut self, text: &str, most: usize) {
        let line = format!("{:>10.3}  {text}", self.now.as_secs_f64());
        self.trace.hash.update(line.as_bytes()).update(b"\n");
        if let Some(kept) = &mut self.trace.kept
            && kept.len() < most
        {
            kept.push(line);
        }
    }

    fn count(&mut self, what: &str) {
        *self.counts.entry(what.to_owned()).or_default() += 1;
    }

    /// Records only the first violation, since later ones may follow from it.
    fn fail(&mut self, what: String) {
        if self.violation.is_none() && self.collected.is_none() {
            self.violated(&what);
            self.violation = Some(what);
        }
    }

    fn judged(&mut self, judged: Result<(), Violation>) {
        if let Err(violation) = judged {
            self.fail(format!("{}: {}", violation.invariant, violation.what));
        }
    }

    fn acknowledge(&mut self, call: u64, count: u64) {
        self.count("write acknowledged");
        let is_new = self.acknowledged.insert(count);
        if !is_new || self.calls.get(&call).is_some_and(|called| count < called.count_before) {
            self.fail(format!("V2_no_acknowledged_write_lost: call {call} is counted as {count}, which came before"));
        }
    }

    /// What is wrong with an answer.
    fn judge_answer(&self, call: u64, record: &ActivationRecord) -> Option<String> {
        if record.response.status != ActivationStatus::Success {
            return None;
        }
        let text = record.response.result.as_ref().map(|r| r.get()).unwrap_or_default();
        let Ok(answer) = serde_json::from_str::<Answered>(text) else {
            return Some(format!("A3_success_is_that_runs_result: call {call} was answered {text}"));
        };
        if (answer.call, &answer.activation) != (call, &record.activation_id) {
            return Some(format!("A3_success_is_that_runs_result: call {call} has the answer {answer:?}"));
        }
        let ran = self.calls.get(&call).is_some_and(|called| called.runs > 0);
        (!ran).then(|| format!("A3_success_is_that_runs_result: call {call} succeeded and never ran"))
    }
}

/// The coverage counter for a history record. A campaign must reach every counter.
fn counter_of(what: &Fact) -> Option<&'static str> {
    Some(match what {
        Fact::Granted { .. } => "lease granted",
        Fact::GrantRepeated { .. } => "grant repeated",
        Fact::RunJoined { .. } => "run joined",
        Fact::Expired { .. } => "lease expired",
        Fact::Released { .. } => "lease released",
        Fact::TakenBack { .. } => "slot taken back",
        Fact::Veto { counted: true, .. } => "veto counted",
        Fact::Veto { counted: false, .. } => "veto not counted",
        Fact::Closed { end: IntentEnd::Committed, .. } => "round committed",
        Fact::Closed { end: IntentEnd::Vetoed { .. }, .. } => "round vetoed",
        Fact::Closed { end: IntentEnd::Used, .. } => "round cancelled by use",
        Fact::Closed { end: IntentEnd::Late, .. } => "round late",
        Fact::TakenOver { .. } => "activation taken over",
        Fact::Injected { .. } => "message hit",
        Fact::RunCut { .. } => "stream cut by its owner",
        Fact::Began(_) => "life of a node",
        Fact::RunBegan { lease: Some(_), .. } => "run on a lease",
        Fact::RunBegan { lease: None, .. } => "run without a lease",
        _ => return None,
    })
}

/// An asynchronous activation may be on disk even though accepting it failed.
pub(super) fn may_still_run(error: &InvokeError, waited: bool) -> bool {
    match error {
        InvokeError::NotDurable { .. } | InvokeError::Unconfirmed { .. } | InvokeError::NotPromised { .. } => true,
        InvokeError::Draining => !waited,
        _ => false,
    }
}

fn name_of(error: &InvokeError) -> &'static str {
    match error {
        InvokeError::NotFound { .. } => "not found",
        InvokeError::ProtectedParameter { .. } => "protected parameter",
        InvokeError::QueueFull { .. } => "queue full",
        InvokeError::NoCapacity { lack: Lack::Limit { .. } | Lack::Concurrency { .. }, .. } => {
            "at a limit on containers"
        }
        InvokeError::NoCapacity { lack: Lack::Majority, .. } => "no majority",
        InvokeError::NoCapacity { lack: Lack::Permit, .. } => "no permit",
        InvokeError::NoCapacity { .. } => "no capacity",
        InvokeError::Throttled(refusal) => refusal.throttle.limit.name(),
        InvokeError::Service { .. } => "a service",
        InvokeError::Draining => "draining",
        InvokeError::Deleted { .. } => "deleted",
        InvokeError::Cancelled => "cancelled",
        InvokeError::NotDurable { .. } => "not kept",
        InvokeError::NotPromised { .. } => "not promised",
        InvokeError::Unconfirmed { .. } => "copy unconfirmed",
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn what_is_violated_is_in_a_trace_that_is_longer_than_what_is_kept() {
        let observer = Observer::new(true);
        for _ in 0..=MOST_LINES {
            observer.trace("a line");
        }
        observer.fail("a promise: broken".to_owned());
        observer.trace_violation("a promise: broken");
        let trace = observer.take_trace().unwrap();
        assert_eq!(trace.len(), MOST_LINES + 2);
        assert!(trace[MOST_LINES..].iter().all(|line| line.ends_with("  VIOLATION a promise: broken")));
    }
}
