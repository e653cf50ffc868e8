//! The verdicts on the run itself: whether its faults struck.

use std::collections::BTreeSet;

use embermesh_core::history::Fact;

use super::{SLACK_MS, Violations};
use crate::checks::{Check, FAULTS_WERE_MADE};
use crate::counterexample::Story;
use crate::evidence::{Evidence, InjectedFault, Outcome};
use crate::fault::{Kind, NO_MESSAGE_HIT};
use crate::load::BALLAST;

impl Evidence {
    pub(super) fn faults_were_made(&self, story: &Story<'_>) -> Check {
        let mut violations = Violations::new(FAULTS_WERE_MADE, "each fault of the scenario struck, and was reverted");
        let records = story.judgement.records.iter();
        let hits = records.filter(|(_, record)| matches!(record.what, Fact::Injected { peer: Some(_), .. }));
        let hits_ms: BTreeSet<_> = hits.map(|(us, _)| self.ms_at(*us) as u64).collect();
        for fault in &self.faults {
            if let Some(why) = fault.failed.as_deref().or_else(|| self.why_idle(fault, &hits_ms)) {
                violations.doubt(format!("{}: {why}", fault.says));
            }
        }
        let planned = self.scenario.faults.len();
        if self.faults.len() != planned {
            violations.doubt(format!("{planned} faults were planned, {} were injected", self.faults.len()));
        }
        violations.check(format!("{planned} of {planned} faults struck"))
    }

    /// Finds the idle faults that the nemesis can't see, or has not named.
    fn why_idle(&self, fault: &InjectedFault, hits_ms: &BTreeSet<u64>) -> Option<&'static str> {
        match fault.kind {
            _ if fault.nodes.is_empty() => Some("it hit no node"),
            Kind::Message => {
                let first_ms = hits_ms.range(fault.from_ms.saturating_sub(SLACK_MS)..).next();
                first_ms.is_none_or(|ms| *ms > fault.to_ms + SLACK_MS).then_some(NO_MESSAGE_HIT)
            }
            Kind::Memory => {
                let calls = self.requests.iter().filter(|call| call.action.starts_with(BALLAST));
                let during = fault.from_ms.saturating_sub(SLACK_MS)..fault.to_ms + SLACK_MS;
                let mut own = calls.filter(|call| {
                    fault.nodes.contains(&call.node) && call.from_ms < during.end && during.start < call.to_ms
                });
                let is_idle = own.all(|call| matches!(call.outcome, Outcome::Refused | Outcome::Unreached));
                is_idle.then_some("none of the calls that hold the memory ran")
            }
            _ => None,
        }
    }

    /// A requested fault that this host can't inject must not count as passed.
    pub(super) fn left_out(&self) -> impl Iterator<Item = Check> {
        self.run.left_out.iter().map(|(kind, why)| Check {
            name: format!("fault {}", kind.name()),
            ..Violations::new("", "the mesh tolerates this fault").not_judged(&format!("left out: {why}"))
        })
    }
}
