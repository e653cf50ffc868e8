//! Tells a mesh that has more work than it can do from one that does none.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::evidence::{Evidence, Outcome, Request};
use crate::load;

/// A call that waits this long has queued, and a run of this length makes others queue.
const LONG_MS: u64 = 1_000;

/// The seconds of a run in which the mesh worked off a backlog.
pub(super) struct Backlog(BTreeSet<u64>);

impl Backlog {
    /// Whether the backlog took at least half of this time.
    pub(super) fn fills(&self, during_ms: Range<u64>) -> bool {
        let seconds = during_ms.start / 1000..=during_ms.end.max(during_ms.start) / 1000;
        2 * self.0.range(seconds.clone()).count() >= seconds.count()
    }
}

impl Evidence {
    /// The successful runs of all calls that had queued, and the long runs of this action.
    pub(super) fn backlog_before(&self, action: Option<&str>) -> Backlog {
        let successes = self.records.iter().filter(|record| record.status == 0);
        let records = BTreeMap::from_iter(successes.map(|record| (&record.activation_id, record)));
        let in_run = |unix_ms: u64| unix_ms.saturating_sub(self.run.began_unix_ms);
        let ran_ms = |call: &Request| match &call.activation_id {
            Some(id) => records.get(id).map(|record| in_run(record.start_ms)..in_run(record.end_ms)),
            None => (call.outcome == Outcome::Answered).then_some(call.to_ms.saturating_sub(call.ms)..call.to_ms),
        };
        let mut seconds = BTreeSet::new();
        for call in self.calls() {
            let Some(ran) = ran_ms(call) else { continue };
            let has_queued = ran.start >= call.from_ms + LONG_MS;
            let holds_up = action == Some(&call.action) && ran.end >= ran.start + LONG_MS;
            if has_queued || holds_up {
                seconds.extend(ran.start / 1000..=ran.end.min(self.run.calls_ended_ms) / 1000);
            }
        }
        Backlog(seconds)
    }

    /// Whether each action that some node served too late had a backlog meanwhile. Probes queue like all calls.
    pub(super) fn probes_met_backlog(&self) -> bool {
        let is_in_time = |call: &&Request| call.is_probe && call.is_served() && call.to_ms <= self.healing_due_ms();
        let served =
            BTreeSet::from_iter(self.requests.iter().filter(is_in_time).map(|call| (&call.node, &call.action)));
        let ids = self.scenario.node_ids();
        let actions = &self.scenario.workload.actions;
        let probed = load::probes(&self.scenario).into_iter().map(|(node, action)| (&ids[node], &actions[action].name));
        let late = BTreeSet::from_iter(probed.filter(|pair| !served.contains(pair)).map(|(_, action)| action));
        let healing = self.run.faults_ended_ms..self.run.healed_ms.unwrap_or(self.run.calls_ended_ms);
        !late.is_empty() && late.iter().all(|action| self.backlog_before(Some(action)).fills(healing.clone()))
    }
}
