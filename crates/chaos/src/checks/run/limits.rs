//! The verdicts on a namespace's limits that histories can't give.

use std::collections::{BTreeMap, BTreeSet};

use embermesh_core::quota::Limit;
use embermesh_types::annotations::NEEDS_MAJORITY;

use super::{SLACK_MS, Violations};
use crate::checks::Check;
use crate::evidence::{Evidence, Outcome, Request};
use crate::fault::{Fault, How, Kind};
use crate::scenario::Span;

/// With no more delay on their messages, nodes still count as reaching their home.
const SHORT_DELAY: Span = Span::ms(100);
const HOME_UNREACHED: &str = "a fault may have kept nodes from the namespace's home";

impl Evidence {
    /// P2, if an action asks for it. A container counts from its first run to its last.
    pub(super) fn majority_is_needed(&self) -> Option<Check> {
        let guarded = self
            .scenario
            .workload
            .actions
            .iter()
            .filter(|action| action.annotations.get(NEEDS_MAJORITY) == Some(&true.into()));
        let guarded: Vec<_> = guarded.filter_map(|action| Some((&action.name, action.instances?))).collect();
        let mut violations = Violations::new(
            "P2_majority_keeps_instances",
            "an action that needs a majority stays within `instances` in a partition too",
        );
        for (name, most) in &guarded {
            let calls: BTreeSet<_> = self.calls().filter(|call| call.action == **name).map(|call| call.n).collect();
            let mut spans = BTreeMap::new();
            for (at, note) in
                self.notes.iter().filter(|note| note.event == "begin" && calls.contains(&note.n)).enumerate()
            {
                spans.entry(&note.container).or_insert(at..at).end = at + 1;
            }
            let at_once = spans
                .values()
                .map(|own| spans.values().filter(|other| other.contains(&own.start)).count() as u64)
                .max();
            if let Some(count) = at_once.filter(|count| count > most) {
                violations.add(format!("{count} containers of {name} took runs at once; the limit is {most}"));
            }
        }
        let partitions = self.faults.iter().filter(|fault| fault.kind == Kind::Partition).count();
        (!guarded.is_empty()).then(|| match self.run.stage.lacks_notes(&self.scenario) {
            Some(why_not) => violations.not_judged(why_not),
            None => violations.resting_on(partitions, "the mesh was partitioned"),
        })
    }

    /// P3 and P4, if the scenario limits the rate. Calls at a node that was killed are forgotten with it.
    pub(super) fn rate_is_held(&self) -> Option<[Check; 2]> {
        let most = *self.scenario.workload.limits.get(Limit::InvocationsPerMinute.name())?;
        let mut passed = Violations::new("P3_calls_within_limits", "no minute has more than 105 % of the rate's limit");
        let mut early = Violations::new("P4_no_throttle_below_limit", "no call is throttled below 90 % of that limit");
        let was_killed = |r: &Request| {
            self.faults.iter().any(|f| f.kind.ends_agent() && f.nodes.contains(&r.node) && r.from_ms <= f.to_ms)
        };
        let is_throttled = |r: &&Request| r.is_throttled();
        let served = |r: &&Request| matches!(r.outcome, Outcome::Answered | Outcome::Accepted) && !was_killed(r);
        let served: Vec<_> = self.requests.iter().filter(|r| self.is_limited(r)).filter(served).collect();
        let minute_from = |at: usize| {
            let end_ms = served[at].from_ms + 60_000;
            served[at..].iter().take_while(|r| r.from_ms < end_ms).filter(|r| r.to_ms < end_ms).count() as u64
        };
        let busiest = (0..served.len()).map(minute_from).max().unwrap_or(0);
        let is_whole = self.homes_were_reached();
        if is_whole && busiest > most.saturating_add(most / 20) {
            passed.add(format!("{busiest} calls in one minute; the limit is {most}"));
        }
        for request in self.requests.iter().filter(is_throttled) {
            let before = |ms: u64| self.requests.partition_point(|other| other.from_ms <= ms);
            let offered = (before(request.to_ms) - before(request.from_ms.saturating_sub(60_000 + SLACK_MS))) as u64;
            if is_whole && offered < most - most / 10 {
                early.add_at(request.to_ms, format!("call {} was throttled after {offered} in its minute", request.n));
            }
        }
        if !is_whole {
            return Some([passed, early].map(|check| check.not_judged(HOME_UNREACHED)));
        }
        let throttled = self.requests.iter().filter(is_throttled).count();
        let near = busiest.saturating_sub(most - most / 5) as usize;
        Some([
            passed.resting_on(throttled, "a call was throttled"),
            early.resting_on(near, "a call was served beyond 80 % of the rate"),
        ])
    }

    /// P3 for calls at once, if the scenario limits them. A run of an answered call lies within that call.
    pub(super) fn concurrency_is_held(&self) -> Option<Check> {
        let most = *self.scenario.workload.limits.get(Limit::ConcurrentInvocations.name())?;
        let mut violations =
            Violations::new("P3_concurrent_calls_within_limit", "no more calls run at once than the namespace's limit");
        let unreached = (!self.homes_were_reached()).then_some(HOME_UNREACHED);
        if let Some(why_not) = self.run.stage.lacks_notes(&self.scenario).or(unreached) {
            return Some(violations.not_judged(why_not));
        }
        let answered = self.requests.iter().filter(|r| r.outcome == Outcome::Answered && self.is_limited(r));
        let (answered, mut running, mut at_limit) = (BTreeSet::from_iter(answered.map(|r| r.n)), BTreeSet::new(), 0);
        for note in self.notes.iter().filter(|note| answered.contains(&note.n)) {
            if note.event != "begin" {
                running.remove(&note.n);
                continue;
            }
            running.insert(note.n);
            at_limit += usize::from(running.len() as u64 == most);
            if running.len() as u64 > most {
                violations.add(format!("call {} was one of {} at once; the limit is {most}", note.n, running.len()));
            }
        }
        Some(violations.resting_on(at_limit, "the calls at once reached their limit"))
    }

    fn is_limited(&self, request: &Request) -> bool {
        let workload = &self.scenario.workload;
        workload
            .actions
            .iter()
            .any(|a| a.name == request.action && a.namespace.as_ref().is_none_or(|own| *own == workload.namespace))
    }

    fn homes_were_reached(&self) -> bool {
        let is_short_delay =
            |fault: &Fault| fault.how == Some(How::Delay) && fault.delay.max(fault.jitter) <= Some(SHORT_DELAY);
        let may_split = |fault: &Fault| {
            fault.kind.is_link_fault()
                || matches!(fault.kind, Kind::Stop | Kind::Message | Kind::Sick) && !is_short_delay(fault)
        };
        !self.scenario.faults.iter().any(may_split)
    }
}
