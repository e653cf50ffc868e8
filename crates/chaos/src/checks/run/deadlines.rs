//! The verdicts on healing and resting in time, and what excuses a missed time bound.

use std::ops::Range;

use super::Violations;
use crate::checks::Check;
use crate::evidence::{Evidence, Request};
use crate::host::Sample;
use crate::rest;

pub(super) const OVERLOAD: &str = "the host was overloaded meanwhile";
pub(super) const BACKLOG: &str = "the mesh had a backlog of calls";

impl Evidence {
    pub(super) fn views_converge(&self) -> Check {
        let violations = Violations::new(
            "G3_views_converge",
            "after the last fault, every node is soon ready and knows every other",
        );
        self.in_time(violations, "agreeing on the members", self.run.converged_ms.or(self.run.healed_ms))
    }

    pub(super) fn actions_are_served(&self) -> Check {
        let mut violations =
            Violations::new("no action starves", "after the last fault, every node soon serves every action");
        if self.views_converge().fails() {
            return violations.not_judged("the views did not converge in time");
        }
        let is_late = self.run.healed_ms.is_none_or(|ms| ms > self.healing_due_ms());
        if !is_late || !self.probes_met_backlog() {
            return self.in_time(violations, "healing", self.run.healed_ms);
        }
        if self.faults.is_empty() {
            return violations.not_judged(BACKLOG);
        }
        violations.add_late(None, Some(BACKLOG), "not every node served a new call in time".to_owned());
        violations.check(String::new())
    }

    pub(super) fn at_rest(&self) -> Check {
        let mut violations = Violations::new(
            "L7_no_slot_leak",
            "after the last call no lease, no run and no waiting call is left at any node",
        );
        let run = &self.run;
        if run.at_rest_ms.is_none() {
            // A host that is merely busy frees a slot in that time.
            let patience_ms = rest::patience_ms(&self.scenario);
            let stuck = run.waited_until_ms.saturating_sub(patience_ms)..run.waited_until_ms;
            let has_stalled = self.host_ms(stuck, Sample::has_stall) >= patience_ms / 2;
            let what = format!("the mesh is not idle: {}", run.not_at_rest.join("; "));
            violations.add_late(None, self.backlog().or(has_stalled.then_some(OVERLOAD)), what);
        }
        let took_ms = run.at_rest_ms.unwrap_or_default().saturating_sub(run.calls_ended_ms);
        violations.check(format!("idle {took_ms} ms after the last call"))
    }

    pub(super) fn backlog(&self) -> Option<&'static str> {
        self.run.has_backlog.then_some(BACKLOG)
    }

    /// An excuse, if the host was overloaded for at least half of this time.
    pub(super) fn overload(&self, during: Range<u64>) -> Option<&'static str> {
        let half_ms = during.end.saturating_sub(during.start) / 2;
        (self.host_ms(during, Sample::is_overloaded) >= half_ms.max(1)).then_some(OVERLOAD)
    }

    pub(super) fn overload_of_call(&self, call: &Request) -> Option<&'static str> {
        let ended_ms = call.seen.as_ref().map_or(0, |record| record.end_ms.saturating_sub(self.run.began_unix_ms));
        self.overload(call.from_ms..call.to_ms.max(ended_ms) + 1)
    }

    pub(super) fn healing_due_ms(&self) -> u64 {
        self.run.faults_ended_ms.saturating_add(self.scenario.expect.healed_within.as_ms())
    }

    fn in_time(&self, mut violations: Violations, stage: &str, reached_ms: Option<u64>) -> Check {
        let due_ms = self.healing_due_ms();
        let healing = self.run.faults_ended_ms..reached_ms.unwrap_or(self.run.calls_ended_ms);
        let took_ms = healing.end.saturating_sub(healing.start);
        let never = format!("the mesh never healed: {}", self.run.not_healed.join("; "));
        match reached_ms {
            None => violations.add_late(Some(due_ms), self.overload(healing), never),
            Some(reached_ms) if reached_ms > due_ms => {
                let covers_miss = self.host_ms(healing.clone(), Sample::is_overloaded) >= reached_ms - due_ms;
                let excuse = if covers_miss { Some(OVERLOAD) } else { self.overload(healing) };
                let mut what =
                    format!("{stage} took {took_ms} ms, the limit is {}", self.scenario.expect.healed_within);
                if self.run.healed_ms.is_none() {
                    what += &format!("; {never}");
                }
                violations.add_late(Some(due_ms), excuse, what);
            }
            Some(_) => {}
        }
        violations.check(format!("{stage} took {took_ms} ms after the last fault"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::{Scenario, Span};

    /// A run of a minute, whose host was overloaded in these seconds.
    fn overloaded(seconds: Range<u64>) -> Evidence {
        let sample = |second: u64| Sample {
            from_ms: second * 1000,
            to_ms: second * 1000 + 1000,
            waited: Some(if seconds.contains(&second) { 0.9 } else { 0.1 }),
            late_ms: 1,
        };
        Evidence { host: (0..60).map(sample).collect(), ..Evidence::before(Scenario::calm(Span::ms(60_000), 0)) }
    }

    #[test]
    fn late_healing_is_excused_only_by_enough_overload_at_that_time() {
        for (seconds, converged_ms, word) in [
            (0..60, Some(19_000), "held"),
            (0..0, Some(23_000), "VIOLATED"),
            (0..12, Some(23_000), "VIOLATED"),
            (12..15, Some(23_000), "INCONCLUSIVE"),
            (12..15, None, "VIOLATED"),
            (10..40, None, "INCONCLUSIVE"),
        ] {
            let mut evidence = overloaded(seconds.clone());
            evidence.run.faults_ended_ms = 10_000;
            evidence.run.calls_ended_ms = 60_000;
            evidence.run.converged_ms = converged_ms;
            assert_eq!(evidence.views_converge().word(), word, "{seconds:?}, {converged_ms:?}");
        }
    }

    #[test]
    fn a_mesh_whose_views_converge_is_not_said_to_have_healed_while_an_action_starves() {
        for converged_ms in [1_000, 22_331] {
            let mut evidence = overloaded(0..0);
            evidence.run.converged_ms = Some(converged_ms);
            evidence.run.not_healed = vec!["no call of a1 succeeds at n2".to_owned()];
            let said = format!("{:?}", [evidence.views_converge(), evidence.actions_are_served()]);
            assert!(said.contains("never healed: no call of a1") && !said.contains("healing took"), "{said}");
        }
    }

    #[test]
    fn a_busy_host_excuses_no_leaked_slot() {
        let mut evidence = overloaded(0..60);
        evidence.run.waited_until_ms = 60_000;
        assert!(evidence.at_rest().is_violated());
    }
}
