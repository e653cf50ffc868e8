//! The verdict on services that must never run twice.

use std::collections::BTreeMap;

use embermesh_core::tenure::FEWEST_MEMBERS;

use super::Violations;
use crate::beats::{Beat, SILENCE};
use crate::checks::Check;
use crate::evidence::Evidence;

impl Evidence {
    /// P5, if the scenario has such a service. No process may beat between two close beats of another.
    pub(super) fn singles_run_once(&self) -> Option<Check> {
        let singles = Vec::from_iter(self.scenario.workload.actions.iter().filter(|action| action.is_own_single()));
        singles.first()?;
        let mut violations =
            Violations::new("P5_single_instance_never_runs_twice", "a single service or worker never runs twice");
        let has_majorities = self.scenario.mesh.nodes as usize >= FEWEST_MEMBERS;
        let mut handovers = 0;
        for service in singles.into_iter().filter(|service| has_majorities || service.volume.is_some()) {
            let beats = self.beats.get(&service.name).map_or(&[][..], Vec::as_slice);
            let mut last_ms = BTreeMap::new();
            for (before, Beat { process, unix_ms }) in beats.iter().zip(beats.iter().skip(1)) {
                last_ms.insert(&before.process, before.unix_ms);
                match last_ms.get(process).filter(|_| *process != before.process) {
                    Some(last_ms) if u128::from(unix_ms.abs_diff(*last_ms)) < SILENCE.as_millis() => {
                        let at_ms = unix_ms.saturating_sub(self.run.began_unix_ms);
                        let what = format!("{} ran as {process} and as {} at {at_ms} ms", service.name, before.process);
                        violations.add_at(at_ms, what);
                        break;
                    }
                    _ => handovers += usize::from(*process != before.process),
                }
            }
        }
        Some(violations.resting_on(handovers, "another process took its place"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::{Action, Scenario, Span};

    fn verdict(nodes: u32, beats: &[(&str, u64)]) -> Option<&'static str> {
        let mut evidence = Evidence::before(Scenario::calm(Span::ms(1_000), 0));
        evidence.scenario.mesh.nodes = nodes;
        evidence.scenario.workload.actions = vec![Action { name: "jobs".into(), worker: true, ..Action::default() }];
        let beats = beats.iter().map(|&(process, unix_ms)| Beat { process: process.to_owned(), unix_ms });
        evidence.beats.insert("jobs".to_owned(), beats.collect());
        evidence.singles_run_once().map(|check| check.word())
    }

    #[test]
    fn a_process_may_go_on_after_a_freeze_but_not_beside_another() {
        assert_eq!(verdict(3, &[("a", 0), ("b", 4_000), ("a", 9_000)]), Some("held"));
        assert_eq!(verdict(3, &[("a", 0), ("b", 20), ("a", 50)]), Some("VIOLATED"));
        assert_eq!(verdict(3, &[("a", 0), ("a", 50)]), Some("not exercised"));
    }

    #[test]
    fn two_nodes_do_not_promise_it_of_a_worker() {
        assert_eq!(verdict(2, &[("a", 0), ("b", 20), ("a", 50)]), Some("not exercised"));
    }
}
