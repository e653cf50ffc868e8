//! Judges the evidence of a run and gives each promise a verdict. The checks read only the report's folder, so a report
//! always gets the same verdicts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use embermesh_core::history::{FromRecords, INVARIANTS};
use embermesh_core::quota::Limit;
use embermesh_node::config::EngineKind;
use embermesh_node::telemetry::history::{self, HistoryError, Judgement};
use serde::Serialize;

use super::evidence::{Evidence, InjectedFault, Note, Outcome, Record, ReportError, Request};
use super::scenario::Kind;

/// The tolerance for comparing the time of a call with the time of a fault.
const SLACK_MS: u64 = 2_000;
/// A check lists at most this many violations.
const EXAMPLES: usize = 5;
const AT_REST_WITHIN_MS: u64 = 30_000;
const RUNS_NOT_RECORDED: &str = "the histories do not record the runs inside containers";
const NOT_EXERCISED: &str = "nothing happened that it applies to";

#[derive(Debug, Clone, Serialize)]
pub struct Check {
    pub name: String,
    pub(crate) by: By,
    pub(crate) says: String,
    pub verdict: Verdict,
    pub seen: String,
}

/// The source of a verdict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum By {
    /// The run's own observations: responses, records, the actions' notes and the host.
    Run,
    /// The history files of the nodes.
    Histories,
}

impl By {
    pub(crate) fn name(self) -> &'static str {
        match self {
            By::Run => "run",
            By::Histories => "histories",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    Held,
    Violated,
    /// There was no evidence. This is not a pass.
    NotJudged,
}

/// Why nothing could be judged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JudgeError {
    #[error(transparent)]
    Report(#[from] ReportError),
    #[error(transparent)]
    History(#[from] HistoryError),
    #[error(
        "{path} lacks its end, but its agent was not killed: the file was cut off when it was written; make a new run"
    )]
    CutOff { path: PathBuf },
}

/// Judges a report's folder.
pub(super) fn judge(folder: &Path) -> Result<(Evidence, Vec<Check>), JudgeError> {
    let evidence = Evidence::read(folder)?;
    let histories = evidence.histories(folder);
    let judgement = history::judge(&histories)?;
    for (id, path) in evidence.run.nodes.iter().zip(histories) {
        if judgement.unfinished.contains(&path) && !evidence.may_have_been_killed(id) {
            return Err(JudgeError::CutOff { path });
        }
    }
    let mut checks = evidence.checks();
    let by_run: BTreeSet<String> = checks.iter().map(|check| check.name.clone()).collect();
    let by_histories = of_histories(&judgement).into_iter();
    // Leave out a `not judged` of the histories if the run has its own verdict.
    checks.extend(by_histories.filter(|c| c.verdict != Verdict::NotJudged || !by_run.contains(&c.name)));
    Ok((evidence, checks))
}

/// Gives each invariant of the protocol a verdict from the histories.
pub(crate) fn of_histories(judgement: &Judgement) -> Vec<Check> {
    let violated: BTreeMap<&str, String> =
        judgement.violation.iter().chain(&judgement.further).map(|v| (v.invariant, v.to_string())).collect();
    let checks = INVARIANTS.iter().map(|invariant| {
        let inside = invariant.name == "L0_runs_within_slots" && !judgement.has_container_runs;
        let told = if inside { FromRecords::Nothing(RUNS_NOT_RECORDED) } else { invariant.told };
        let records = judgement.judged.get(invariant.name).copied().unwrap_or_default();
        let (verdict, seen) = match (violated.get(invariant.name), told) {
            (Some(what), _) => (Verdict::Violated, what.clone()),
            (None, FromRecords::Nothing(why)) => (Verdict::NotJudged, format!("records can't tell: {why}")),
            (None, _) if records == 0 => (Verdict::NotJudged, NOT_EXERCISED.to_owned()),
            (None, FromRecords::All) => (Verdict::Held, format!("{records} records")),
            (None, FromRecords::AllBut(rest)) => (Verdict::Held, format!("{records} records; they don't tell {rest}")),
        };
        let (name, says) = (invariant.name.to_owned(), invariant.says.to_owned());
        Check { name, by: By::Histories, says, verdict, seen }
    });
    checks.collect()
}

/// Collects the violations of one promise.
struct Violations {
    name: &'static str,
    says: &'static str,
    found: Vec<String>,
}

impl Violations {
    fn new(name: &'static str, says: &'static str) -> Self {
        Self { name, says, found: Vec::new() }
    }

    fn add(&mut self, what: String) {
        self.found.push(what);
    }

    /// `seen` summarizes the evidence, and is shown if the promise held.
    fn check(self, seen: String) -> Check {
        let Self { name, says, found } = self;
        let (verdict, seen) = match found.len() {
            0 => (Verdict::Held, seen),
            count => {
                let examples = found.iter().take(EXAMPLES).map(String::as_str).collect::<Vec<_>>().join("; ");
                let more = if count > EXAMPLES { format!("; and {} more", count - EXAMPLES) } else { String::new() };
                (Verdict::Violated, format!("{examples}{more}"))
            }
        };
        Check { name: name.to_owned(), by: By::Run, says: says.to_owned(), verdict, seen }
    }

    /// Like `check`, but a pass becomes `not judged` if `judged` is false. A violation always counts.
    fn unless(self, judged: bool, why_not: &str, seen: String) -> Check {
        let check = self.check(seen);
        if judged || check.verdict == Verdict::Violated {
            return check;
        }
        Check { verdict: Verdict::NotJudged, seen: why_not.to_owned(), ..check }
    }
}

impl Evidence {
    fn checks(&self) -> Vec<Check> {
        let runs = NotedRuns::of(&self.notes);
        let mut checks = vec![
            self.accepted_end_once(),
            self.nothing_runs_twice(&runs),
            self.outcomes_are_true(&runs),
            self.within_slots(&runs),
            self.every_call_is_answered(),
            self.calls_came_when_due(),
            self.healed(),
            self.at_rest(),
            self.nothing_left_behind(),
            self.agents_stay(),
            self.faults_were_made(),
            self.expectations(),
        ];
        checks.extend(self.rate_is_held().into_iter().flatten());
        checks.extend(self.left_out());
        checks
    }

    /// The history of a killed or crashed agent may lack its last line.
    fn may_have_been_killed(&self, id: &str) -> bool {
        let killed = |made: &InjectedFault| made.kind == Kind::Kill && made.nodes.iter().any(|node| node == id);
        self.faults.iter().any(killed) || !self.run.agent_failures.is_empty()
    }

    fn takes_notes(&self) -> bool {
        self.scenario.mesh.engine == EngineKind::Process
    }

    /// A5: each 202 ends in one record, which never changes. Only a replicated one may be at other nodes than the call's.
    fn accepted_end_once(&self) -> Check {
        let mut violations = Violations::new(
            "A5_accepted_has_one_outcome",
            "each 202 ends in exactly one record, which never changes: none is lost",
        );
        let mut kept: BTreeMap<&str, Vec<&Record>> = BTreeMap::new();
        for record in &self.records {
            kept.entry(&record.activation_id).or_default().push(record);
        }
        let told = |r: &&Request| r.outcome == Outcome::Accepted && !self.run.silent.contains(&r.node);
        let accepted: Vec<&Request> = self.requests.iter().filter(told).collect();
        let is_replicated = self.scenario.agent_config().is_ok_and(|config| config.journal.copies > 1);
        for request in &accepted {
            let id = request.activation_id.as_deref().unwrap_or_default();
            let copies = kept.get(id).map(Vec::as_slice).unwrap_or_default();
            let Some(one) = copies.first() else {
                violations.add(format!("{id}, accepted by {}, has no record", request.node));
                continue;
            };
            if let Some(stray) = copies.iter().find(|copy| !is_replicated && copy.node != request.node) {
                violations.add(format!("{id}, accepted by {}, has a record at {}", request.node, stray.node));
            }
            if let Some(other) = copies.iter().copied().chain(&request.seen).find(|other| !other.is_copy_of(one)) {
                violations.add(format!("{id} has had two records: {other:?} and {one:?}"));
            }
        }
        violations.unless(
            !accepted.is_empty(),
            "no call was accepted with a 202",
            format!("{} accepted", accepted.len()),
        )
    }

    /// A1, judged by the actions' notes.
    fn nothing_runs_twice(&self, runs: &NotedRuns<'_>) -> Check {
        let mut violations =
            Violations::new("A1_started_at_most_once", "no call ran twice, according to the actions' notes");
        for (n, notes) in &runs.by_call {
            if notes.len() > 1 {
                let places: Vec<String> =
                    notes.iter().map(|note| format!("{} as {}", note.container, note.activation_id)).collect();
                violations.add(format!("call {n} ran in {}", places.join(" and in ")));
            }
        }
        violations.unless(
            self.takes_notes(),
            "Docker containers can't write notes",
            format!("{} runs", runs.by_call.len()),
        )
    }

    /// A2 and A3, judged by the actions' notes: a successful call has run, and a refused call has not.
    fn outcomes_are_true(&self, runs: &NotedRuns<'_>) -> Check {
        let mut violations = Violations::new(
            "A2_A3_outcomes_are_true",
            "a successful call ran to its end; a call that was refused or failed internally did not run",
        );
        let records: BTreeMap<&str, &Record> = self.records.iter().map(|r| (r.activation_id.as_str(), r)).collect();
        for request in &self.requests {
            let ran = runs.by_call.get(&request.n);
            let record = request.activation_id.as_deref().and_then(|id| records.get(id));
            let (must, must_not) = match request.outcome {
                Outcome::Answered => (true, false),
                Outcome::Refused | Outcome::Unreached => (false, true),
                Outcome::Accepted => match record {
                    Some(record) => (record.status == 0, record.status == 3 && !record.indeterminate),
                    None => (false, false),
                },
                Outcome::Odd => {
                    violations.add(format!("call {}: {}", request.n, request.said));
                    continue;
                }
                _ => (false, false),
            };
            if request.outcome == Outcome::Answered && !request.said.is_empty() {
                violations.add(format!("call {}: {}", request.n, request.said));
            }
            if !self.takes_notes() {
                continue;
            }
            if must && (ran.is_none() || !runs.ended.contains(&request.n)) {
                violations.add(format!("call {} succeeded and has not run to its end", request.n));
            }
            if must_not && let Some(note) = ran.and_then(|notes| notes.first()) {
                violations.add(format!(
                    "call {} ({:?}: {}) ran in {}",
                    request.n, request.outcome, request.said, note.container
                ));
            }
        }
        let why_not = "Docker containers can't write notes; each response matched its call";
        violations.unless(self.takes_notes(), why_not, format!("{} calls", self.requests.len()))
    }

    /// L0, judged by the containers' own counts.
    fn within_slots(&self, runs: &NotedRuns<'_>) -> Check {
        let mut violations =
            Violations::new("L0_runs_within_slots", "a container never has more concurrent runs than slots");
        let slots: BTreeMap<&str, u64> =
            self.scenario.workload.actions.iter().map(|a| (a.name.as_str(), u64::from(a.concurrency))).collect();
        let action_of: BTreeMap<u64, &str> = self.requests.iter().map(|r| (r.n, r.action.as_str())).collect();
        let mut inside: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
        for note in &self.notes {
            let Some(slots) = action_of.get(&note.n).and_then(|action| slots.get(action)) else { continue };
            let there = inside.entry(&note.container).or_default();
            if note.event == "end" {
                there.remove(&note.n);
                continue;
            }
            there.insert(note.n);
            let most = note.running.max(there.len() as u64);
            if most > *slots {
                violations.add(format!("{most} runs at once in {}, which has {slots} slots", note.container));
            }
        }
        // A full container rejects further runs with this message.
        for request in self.requests.iter().filter(|r| r.said.contains("runs are in progress")) {
            violations.add(format!("call {} exceeded the slots of its container: {}", request.n, request.said));
        }
        let seen = format!("{} runs in {} containers", runs.by_call.len(), inside.len());
        violations.unless(self.takes_notes(), "Docker containers can't write notes", seen)
    }

    /// A4: only a killed node may leave a call unanswered.
    fn every_call_is_answered(&self) -> Check {
        let mut violations = Violations::new(
            "A4_every_request_answered",
            "every call is answered, unless its node was killed meanwhile",
        );
        for request in &self.requests {
            let excused = match request.outcome {
                Outcome::Broken | Outcome::Unreached => self.was_killed(request),
                Outcome::Silent => false,
                _ => continue,
            };
            if !excused {
                violations.add(format!(
                    "call {} at {} ended as {:?}: {}",
                    request.n, request.node, request.outcome, request.said
                ));
            }
        }
        if self.run.open_calls > 0 {
            violations.add(format!("{} calls were still open long after the traffic stopped", self.run.open_calls));
        }
        violations.check(format!("{} calls", self.requests.len()))
    }

    /// P3 and P4, if the scenario limits the rate. Calls at a node that was killed are forgotten with it.
    fn rate_is_held(&self) -> Option<[Check; 2]> {
        let most = *self.scenario.workload.limits.get(Limit::InvocationsPerMinute.name())?;
        let mut passed = Violations::new("P3_calls_within_limits", "no minute has more than 105 % of the rate's limit");
        let mut early = Violations::new("P4_no_throttle_below_limit", "no call is throttled below 90 % of that limit");
        let was_killed = |r: &Request| {
            self.faults.iter().any(|f| f.kind == Kind::Kill && f.nodes.contains(&r.node) && r.from_ms <= f.to_ms)
        };
        let is_throttled = |r: &&Request| r.said.starts_with("Too many requests in the last minute");
        let served = |r: &&Request| matches!(r.outcome, Outcome::Answered | Outcome::Accepted) && !was_killed(r);
        let served: Vec<_> = self.requests.iter().filter(served).collect();
        let minute_from = |at: usize| {
            let end_ms = served[at].from_ms + 60_000;
            served[at..].iter().take_while(|r| r.from_ms < end_ms).filter(|r| r.to_ms < end_ms).count() as u64
        };
        let busiest = (0..served.len()).map(minute_from).max().unwrap_or(0);
        let is_whole = !self
            .faults
            .iter()
            .any(|fault| matches!(fault.kind, Kind::Partition | Kind::Stop | Kind::Loss | Kind::Delay));
        if is_whole && busiest > most.saturating_add(most / 20) {
            passed.add(format!("{busiest} calls in one minute; the limit is {most}"));
        }
        for request in self.requests.iter().filter(is_throttled) {
            let before = |ms: u64| self.requests.partition_point(|other| other.from_ms <= ms);
            let offered = (before(request.to_ms) - before(request.from_ms.saturating_sub(60_000 + SLACK_MS))) as u64;
            if is_whole && offered < most - most / 10 {
                early.add(format!("call {} was throttled after {offered} in its minute", request.n));
            }
        }
        let (why_not, seen) = (
            "a fault may have kept nodes from the namespace's home",
            format!("at most {busiest} of {most} calls a minute"),
        );
        Some([passed, early].map(|violations| violations.unless(is_whole, why_not, seen.clone())))
    }

    /// Skipped calls mean that the mesh had less load than the scenario asked for.
    fn calls_came_when_due(&self) -> Check {
        let name = "calls came when due";
        let violations = Violations::new(name, "each call started on schedule, however long earlier calls took");
        let skipped_calls = self.run.skipped_calls;
        let why_not = format!("{skipped_calls} calls were not made, since too many others were open");
        violations.unless(skipped_calls == 0, &why_not, format!("{} calls", self.requests.len()))
    }

    /// Whether the call's node was killed while the call was open.
    fn was_killed(&self, request: &Request) -> bool {
        self.faults.iter().any(|made: &InjectedFault| {
            made.kind == Kind::Kill
                && made.nodes.contains(&request.node)
                && made.from_ms <= request.to_ms + SLACK_MS
                && request.from_ms <= made.to_ms + SLACK_MS
        })
    }

    fn healed(&self) -> Check {
        let within = self.scenario.expect.healed_within;
        let mut violations = Violations::new(
            "G3_views_converge",
            "after the last fault, every node soon knows every other and serves every action",
        );
        let took = self.run.healed_ms.map(|at| at.saturating_sub(self.run.faults_ended_ms));
        match took {
            None => violations.add(format!("the mesh never healed: {}", self.run.not_healed.join("; "))),
            Some(took) if took > within.as_ms() => {
                violations.add(format!("healing took {took} ms, the limit is {within}"))
            }
            Some(_) => {}
        }
        violations.check(format!("healed {} ms after the last fault", took.unwrap_or_default()))
    }

    fn at_rest(&self) -> Check {
        let mut violations = Violations::new(
            "L7_no_slot_leak",
            "after the last call no lease, no run and no waiting call is left at any node",
        );
        let took = self.run.at_rest_ms.map(|at| at.saturating_sub(self.run.calls_ended_ms));
        if took.is_none_or(|took| took > AT_REST_WITHIN_MS) {
            violations.add(format!("the mesh is not idle: {}", self.run.not_at_rest.join("; ")));
        }
        violations.check(format!("idle {} ms after the last call", took.unwrap_or_default()))
    }

    fn nothing_left_behind(&self) -> Check {
        let mut violations = Violations::new("O1_no_orphan", "no process and no container outlives the mesh");
        self.run.left_behind.iter().for_each(|left| violations.add(left.clone()));
        violations.check("nothing was left".to_owned())
    }

    fn agents_stay(&self) -> Check {
        let mut violations =
            Violations::new("agents stay up", "no agent crashes or panics, and each agent leaves on request");
        self.run.agent_failures.iter().chain(&self.run.panics).for_each(|what| violations.add(what.clone()));
        violations.check(format!("{} agents", self.run.nodes.len()))
    }

    fn faults_were_made(&self) -> Check {
        let mut violations =
            Violations::new("faults were made", "each fault of the scenario was injected and reverted");
        for made in &self.faults {
            if let Some(why) = &made.failed {
                violations.add(format!("{}: {why}", made.says));
            }
        }
        let planned = self.scenario.faults.iter().filter(|f| !self.run.left_out.contains_key(&f.kind)).count();
        if self.faults.len() != planned {
            violations.add(format!("{planned} faults were planned, {} were injected", self.faults.len()));
        }
        violations.check(format!("{} faults", self.faults.len()))
    }

    /// A requested fault that this host can't inject must not count as passed.
    fn left_out(&self) -> impl Iterator<Item = Check> {
        self.run.left_out.iter().map(|(kind, why)| Check {
            name: format!("fault {}", kind.name()),
            by: By::Run,
            says: "the mesh tolerates this fault".to_owned(),
            verdict: Verdict::NotJudged,
            seen: format!("left out: {why}"),
        })
    }

    fn expectations(&self) -> Check {
        let expect = &self.scenario.expect;
        let mut violations = Violations::new("expectations", "calls succeed as the scenario expects");
        let succeeded = self.successes();
        let made = self.requests.len() as u64;
        if succeeded < expect.successes {
            violations.add(format!("{succeeded} of {made} calls succeeded, the scenario expects {}", expect.successes));
        }
        let failed = (made - succeeded) as f64 / made.max(1) as f64;
        if failed > expect.failed_share {
            violations
                .add(format!("{failed:.3} of the calls did not succeed, the scenario allows {}", expect.failed_share));
        }
        violations.check(format!("{succeeded} of {made} calls succeeded"))
    }

    /// Counts the calls whose response or record is a success.
    pub(super) fn successes(&self) -> u64 {
        let successful: BTreeSet<&str> =
            self.records.iter().filter(|r| r.status == 0).map(|r| r.activation_id.as_str()).collect();
        let succeeded = self.requests.iter().filter(|r| match r.outcome {
            Outcome::Answered => true,
            Outcome::Accepted => r.activation_id.as_deref().is_some_and(|id| successful.contains(id)),
            _ => false,
        });
        succeeded.count() as u64
    }
}

/// Which calls the actions began, and which they ended.
struct NotedRuns<'a> {
    by_call: BTreeMap<u64, Vec<&'a Note>>,
    ended: BTreeSet<u64>,
}

impl<'a> NotedRuns<'a> {
    fn of(notes: &'a [Note]) -> Self {
        let (mut by_call, mut ended) = (BTreeMap::<u64, Vec<&Note>>::new(), BTreeSet::new());
        for note in notes {
            if note.event == "end" {
                ended.insert(note.n);
            } else {
                by_call.entry(note.n).or_default().push(note);
            }
        }
        Self { by_call, ended }
    }
}
