//! The verdicts on calls that were accepted with a 202.

use std::collections::{BTreeMap, BTreeSet};

use super::Violations;
use crate::checks::Check;
use crate::counterexample::Story;
use crate::evidence::{Evidence, InjectedFault, Outcome, Record, Request, Stage};
use crate::fault::Kind;

/// The time in which a lost second copy should be there again.
const RESTORED_WITHIN_MS: u64 = 20_000;

impl Evidence {
    /// A5: each 202 ends in one record, which never changes. Only a replicated one may be at other nodes than the call's.
    pub(super) fn accepted_end_once(&self, story: &Story<'_>) -> Check {
        let mut violations = Violations::new(
            "A5_accepted_has_one_outcome",
            "each 202 ends in exactly one record, which never changes, as long as its data folder survives",
        );
        let mut kept: BTreeMap<&str, Vec<&Record>> = BTreeMap::new();
        for record in &self.records {
            kept.entry(&record.activation_id).or_default().push(record);
        }
        let told = |r: &&Request| r.outcome == Outcome::Accepted && !self.run.silent.contains(&r.node);
        let accepted: Vec<&Request> = self.requests.iter().filter(told).collect();
        let is_replicated = self.is_replicated();
        let mut unrecorded = Vec::new();
        for request in &accepted {
            let id = request.activation_id.as_deref().unwrap_or_default();
            let copies = kept.get(id).map(Vec::as_slice).unwrap_or_default();
            let Some(one) = copies.first() else {
                if !self.may_be_lost(request) {
                    unrecorded.push((id, request));
                }
                continue;
            };
            if let Some(stray) = copies.iter().find(|copy| !is_replicated && copy.node != request.node) {
                violations.add(format!("{id}, accepted by {}, has a record at {}", request.node, stray.node));
            }
            if let Some(other) = copies.iter().copied().chain(&request.seen).find(|other| !other.is_copy_of(one)) {
                violations.add_of(id, story, format!("{id} has had two records: {other:?} and {one:?}"));
            }
        }
        // A record that its caller has seen can't be one that is still owed.
        let are_owed =
            unrecorded.len() as u64 <= self.run.owed && unrecorded.iter().all(|(_, call)| call.seen.is_none());
        if !are_owed {
            for (id, request) in unrecorded {
                violations.add_of(id, story, format!("{id}, accepted by {}, has no record", request.node));
            }
        } else if !unrecorded.is_empty() {
            violations.doubt(format!("{} accepted calls still waited or ran when the run ended", unrecorded.len()));
        }
        violations.unless(
            !accepted.is_empty(),
            "no call was accepted with a 202",
            format!("{} accepted, {} lost with a data folder", accepted.len(), self.lost_202s().len()),
        )
    }

    fn is_replicated(&self) -> bool {
        self.run.stage == Stage::RunningMesh || self.copies().map_or(self.run.nodes.len() >= 3, |copies| copies > 1)
    }

    /// The scenario's `journal.copies`.
    fn copies(&self) -> Option<u32> {
        self.scenario.agent_config().ok()?.journal.copies
    }

    /// By default, a call that is accepted during a fault, or soon after it, may get no second copy.
    fn may_have_one_copy(&self, request: &Request) -> bool {
        let is_near = |fault: &InjectedFault| {
            let takes_only_its_node = fault.kind == Kind::Wipe && fault.nodes == [request.node.clone()];
            let is_ended_by_it = takes_only_its_node && request.from_ms <= fault.from_ms;
            !is_ended_by_it && fault.from_ms <= request.to_ms && request.from_ms <= fault.to_ms + RESTORED_WITHIN_MS
        };
        let is_lost = |fault: &InjectedFault| {
            fault.kind == Kind::Wipe && request.from_ms <= fault.to_ms && fault.nodes.contains(&request.node)
        };
        self.faults.iter().any(is_lost) && self.faults.iter().any(is_near) && self.copies().is_none()
    }

    /// Whether a data folder was lost that may have had the call.
    fn was_wiped(&self, request: &Request) -> bool {
        let mut later = self.faults.iter().filter(|fault| fault.kind == Kind::Wipe && request.from_ms <= fault.to_ms);
        later.any(|fault| fault.nodes.contains(&request.node) || self.is_replicated())
    }

    /// Two copies bear one failure at a time.
    fn may_be_lost(&self, request: &Request) -> bool {
        let mut wipes = self.faults.iter().filter(|fault| fault.kind == Kind::Wipe && request.from_ms <= fault.to_ms);
        let is_one_too_many = |wipe: &InjectedFault| {
            let is_recent = |ms: u64| wipe.from_ms <= ms + RESTORED_WITHIN_MS;
            let near = self.faults.iter().filter(|fault| fault.from_ms <= wipe.to_ms && is_recent(fault.to_ms));
            near.filter(|fault| fault.kind == Kind::Wipe || is_recent(request.to_ms))
                .flat_map(|fault| &fault.nodes)
                .count()
                > 1
        };
        self.was_wiped(request)
            && (!self.is_replicated() || wipes.any(is_one_too_many) || self.may_have_one_copy(request))
    }

    /// Whether every data folder that had some 202 may have been lost.
    pub(crate) fn has_lost_every_copy(&self) -> bool {
        self.requests.iter().any(|request| request.outcome == Outcome::Accepted && self.may_be_lost(request))
    }

    /// The 202s that went with a data folder before their callers saw a record.
    pub(crate) fn lost_202s(&self) -> Vec<&Request> {
        let kept: BTreeSet<_> = self.records.iter().map(|record| Some(&record.activation_id)).collect();
        let unseen =
            self.requests.iter().filter(|request| request.outcome == Outcome::Accepted && request.seen.is_none());
        unseen.filter(|request| !kept.contains(&request.activation_id.as_ref()) && self.was_wiped(request)).collect()
    }

    pub(super) fn accepted_are_kept(&self, story: &Story<'_>) -> Option<Check> {
        let (most, lost) = (self.scenario.expect.lost_202s?, self.lost_202s());
        let mut violations =
            Violations::new("202s are kept", "no more 202s are lost with a data folder than the scenario allows");
        if let Some(last) = lost.last().filter(|_| lost.len() as u64 > most) {
            let id = last.activation_id.as_deref().unwrap_or_default();
            violations.counterexample = story.of_activation(id, "has no record of the activation");
            let wipe = self.faults.iter().rfind(|fault| fault.kind == Kind::Wipe && fault.nodes.contains(&last.node));
            violations.at_ms = wipe.map(|wipe| wipe.from_ms as f64);
            violations.add(format!("{} lost 202s, such as {id} at {}", lost.len(), last.node));
        }
        let wipes = self.faults.iter().filter(|fault| fault.kind == Kind::Wipe).flat_map(|fault| &fault.nodes).count();
        Some(violations.resting_on(wipes, "a data folder was lost"))
    }
}
