//! Gives each promise a verdict, by the nodes' histories or by what the `run` itself has seen.

mod run;

use std::collections::BTreeMap;

use embermesh_core::history::{FromRecords, INVARIANTS, Invariant};
use embermesh_node::telemetry::history::Judgement;
use serde::{Deserialize, Serialize};

use crate::counterexample::{Step, Story};

const FAULTS_WERE_MADE: &str = "faults were made";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Check {
    pub name: String,
    pub by: By,
    pub says: String,
    pub verdict: Verdict,
    pub seen: String,
    /// How often the run met each situation that the invariant guards.
    pub met: BTreeMap<String, u64>,
    pub counterexample: Vec<Step>,
    /// When it was first violated, if that has a moment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_ms: Option<f64>,
}

/// The source of a verdict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum By {
    /// The run's own observations: responses, records, the actions' notes and the host.
    Run,
    /// The history files of the nodes.
    Histories,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    Held,
    /// The mesh broke the promise.
    Violated,
    /// The run is no pass, but the cause may lie outside the mesh: an idle fault, an overloaded host or a backlog.
    Inconclusive,
    /// There was no evidence.
    NotJudged,
}

impl Check {
    /// The verdict as people read it.
    pub fn word(&self) -> &'static str {
        match self.verdict {
            Verdict::Held => "held",
            Verdict::Violated => "VIOLATED",
            Verdict::Inconclusive => "INCONCLUSIVE",
            Verdict::NotJudged if self.met.is_empty() => "not judged",
            Verdict::NotJudged => "not exercised",
        }
    }

    pub fn is_violated(&self) -> bool {
        self.verdict == Verdict::Violated
    }

    pub fn is_inconclusive(&self) -> bool {
        self.verdict == Verdict::Inconclusive
    }

    /// Whether this verdict keeps its run from passing.
    pub fn fails(&self) -> bool {
        self.is_violated() || self.is_inconclusive()
    }

    /// The headline of an inconclusive check.
    pub fn doubt(&self) -> String {
        match self.name.as_str() {
            FAULTS_WERE_MADE => "A fault did not strike as planned".to_owned(),
            name => format!("The run can't tell whether \"{name}\" holds"),
        }
    }
}

/// The verdicts of histories without a run's other evidence. Broken promises come first.
pub fn of_histories(judgement: &Judgement) -> Vec<Check> {
    beside(Vec::new(), &Story { judgement, evidence: None })
}

/// Adds the histories' verdicts to those of the run.
pub(crate) fn beside(mut checks: Vec<Check>, story: &Story<'_>) -> Vec<Check> {
    for check in INVARIANTS.iter().map(|invariant| of_invariant(invariant, story)) {
        if !check.met.is_empty() || check.is_violated() || checks.iter().all(|other| other.name != check.name) {
            checks.push(check);
        }
    }
    // An idle fault qualifies all other verdicts, so it comes first.
    checks.sort_by_key(|check| match check.verdict {
        Verdict::Inconclusive if check.name == FAULTS_WERE_MADE => 0,
        Verdict::Violated => 1,
        Verdict::Inconclusive => 2,
        Verdict::Held | Verdict::NotJudged => 3,
    });
    checks
}

fn of_invariant(invariant: &Invariant, story: &Story<'_>) -> Check {
    let (judgement, name) = (story.judgement, invariant.name);
    let is_unordered = invariant.needs_order && !judgement.has_one_clock;
    let count =
        |situation: &'static str| (situation.to_owned(), judgement.met.get(&(name, situation)).copied().unwrap_or(0));
    let met: Vec<_> =
        invariant.guards.iter().filter(|_| !is_unordered).map(|(situation, _)| count(situation)).collect();
    let counts = met.iter().map(|(situation, times)| format!("{times} × {situation}")).collect::<Vec<_>>().join("; ");
    let violation = judgement.violations.iter().find(|(_, violation)| violation.invariant == name);
    let (verdict, seen) = match (violation, invariant.told) {
        (Some((_, violation)), _) => (Verdict::Violated, violation.what.clone()),
        _ if is_unordered => (Verdict::NotJudged, "the histories have no common clock".to_owned()),
        (None, FromRecords::Nothing(why)) => (Verdict::NotJudged, format!("records can't tell: {why}")),
        _ if met.iter().all(|(_, times)| *times == 0) => (Verdict::NotJudged, counts),
        (None, FromRecords::All) => (Verdict::Held, counts),
        (None, FromRecords::AllBut(rest)) => (Verdict::Held, format!("{counts}; records don't tell {rest}")),
    };
    let counterexample = violation.map(|(index, violation)| story.of_violation(*index, violation)).unwrap_or_default();
    Check {
        name: name.to_owned(),
        by: By::Histories,
        says: invariant.says.to_owned(),
        verdict,
        seen,
        met: met.into_iter().collect(),
        at_ms: counterexample.last().map(|step| step.at_ms),
        counterexample,
    }
}
