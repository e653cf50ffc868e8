//! Turns what was found against one promise into its verdict.

use std::collections::BTreeMap;

use crate::checks::{By, Check, Verdict};
use crate::counterexample::{Step, Story};

/// A check lists at most this many violations.
const EXAMPLES: usize = 5;

pub(super) struct Violations {
    name: &'static str,
    says: &'static str,
    found: Vec<String>,
    /// Findings that need not be the mesh's doing.
    doubts: Vec<String>,
    pub(super) counterexample: Vec<Step>,
    pub(super) at_ms: Option<f64>,
}

impl Violations {
    pub(super) fn new(name: &'static str, says: &'static str) -> Self {
        Self { name, says, found: Vec::new(), doubts: Vec::new(), counterexample: Vec::new(), at_ms: None }
    }

    pub(super) fn add(&mut self, what: String) {
        self.found.push(what);
    }

    pub(super) fn add_at(&mut self, ms: u64, what: String) {
        self.at_ms = Some(self.at_ms.map_or(ms as f64, |first| first.min(ms as f64)));
        self.add(what);
    }

    pub(super) fn add_of(&mut self, activation: &str, story: &Story<'_>, what: String) {
        if self.found.is_empty() {
            self.counterexample = story.of_activation(activation, &what);
        }
        self.add(what);
    }

    pub(super) fn doubt(&mut self, what: String) {
        self.doubts.push(what);
    }

    /// A missed time bound. With an excuse it is no violation.
    pub(super) fn add_late(&mut self, at_ms: Option<u64>, excuse: Option<&str>, what: String) {
        match (excuse, at_ms) {
            (Some(excuse), _) => self.doubt(format!("{what}, but {excuse}")),
            (None, Some(at_ms)) => self.add_at(at_ms, what),
            (None, None) => self.add(what),
        }
    }

    /// `seen` summarizes the evidence, and is shown if the promise held.
    pub(super) fn check(self, seen: String) -> Check {
        let Self { name, says, found, doubts, counterexample, at_ms } = self;
        // These counterexamples end with the verdict, which comes only after the run.
        let at_ms = at_ms.or(counterexample.iter().rfind(|step| !step.is_fault).map(|step| step.at_ms));
        let (verdict, seen) = match (&found[..], &doubts[..]) {
            ([], []) => (Verdict::Held, seen),
            ([], doubts) => (Verdict::Inconclusive, examples(doubts)),
            (found, _) => (Verdict::Violated, examples(found)),
        };
        Check {
            name: name.to_owned(),
            by: By::Run,
            says: says.to_owned(),
            verdict,
            seen,
            met: BTreeMap::new(),
            counterexample,
            at_ms,
        }
    }

    /// Like `check`, but a pass becomes `not exercised` if the situation never came.
    pub(super) fn resting_on(self, times: usize, situation: &str) -> Check {
        let seen = format!("{times} × {situation}");
        Check { met: [(situation.to_owned(), times as u64)].into(), ..self.unless(times > 0, &seen, seen.clone()) }
    }

    pub(super) fn not_judged(self, why_not: &str) -> Check {
        self.unless(false, why_not, String::new())
    }

    /// Like `check`, but a pass becomes `not judged` if `judged` is false. A violation always counts.
    pub(super) fn unless(self, judged: bool, why_not: &str, seen: String) -> Check {
        let check = self.check(seen);
        if judged || check.fails() {
            return check;
        }
        Check { verdict: Verdict::NotJudged, seen: why_not.to_owned(), ..check }
    }
}

fn examples(all: &[String]) -> String {
    match all.split_at(all.len().min(EXAMPLES)) {
        (shown, []) => shown.join("; "),
        (shown, more) => format!("{}; and {} more", shown.join("; "), more.len()),
    }
}
