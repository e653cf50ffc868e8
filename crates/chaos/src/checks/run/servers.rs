//! The verdicts on services with a broken server.

use embermesh_core::ContainerId;
use embermesh_core::container::Lifecycle;
use embermesh_core::history::Fact;
use embermesh_types::fault_api::Symptom;

use super::Violations;
use crate::checks::Check;
use crate::counterexample::Story;
use crate::evidence::{BrokenServer, Evidence, InjectedFault, Request};
use crate::fault::Kind;

/// How long a node waits for the answer to a check.
const CHECK_MS: u64 = 10_000;

impl Evidence {
    /// H2 and H3, if the scenario breaks a server. They are judged where no other fault concerns its service.
    pub(super) fn broken_servers_heal(&self, story: &Story<'_>) -> Option<[Check; 2]> {
        self.scenario.faults.iter().find(|fault| fault.kind == Kind::Server)?;
        let alone = self.faults.iter().filter(|fault| self.is_undisturbed(fault));
        let struck = Vec::from_iter(alone.filter_map(|fault| Some((fault, fault.broken.as_ref()?))));
        Some([self.broken_servers_are_avoided(&struck), self.broken_servers_are_replaced(&struck, story)])
    }

    fn broken_servers_are_avoided(&self, struck: &[(&InjectedFault, &BrokenServer)]) -> Check {
        let mut violations = Violations::new(
            "H2_broken_server_is_avoided",
            "once the mesh has had time to notice a broken server, the requests to its service succeed",
        );
        let mut judged = 0;
        for (fault, server) in struck {
            let due = fault.from_ms + self.noticed_within_ms(server)..fault.to_ms;
            for call in self.calls().filter(|call| call.action == server.action && due.contains(&call.from_ms)) {
                judged += 1;
                if !call.is_served() {
                    let Request { n, action, node, outcome, said, .. } = call;
                    let what = format!("call {n} of {action} at {node}: {outcome:?} {said}");
                    violations.add_late(Some(call.to_ms), self.overload(fault.from_ms..call.to_ms), what);
                }
            }
        }
        violations.resting_on(judged, "a request came after a server had broken")
    }

    fn broken_servers_are_replaced(&self, struck: &[(&InjectedFault, &BrokenServer)], story: &Story<'_>) -> Check {
        let mut violations =
            Violations::new("H3_broken_server_is_replaced", "a server that stays broken is ended or paused");
        let mut judged = 0;
        for (fault, server) in struck {
            let action = self.scenario.workload.action(&server.action);
            // A silent server gets its timeout, and a further check.
            let silence_ms =
                action.filter(|_| server.how == Symptom::Hang).map_or(0, |it| it.timeout.as_ms() + CHECK_MS);
            let due_ms = fault.from_ms + self.noticed_within_ms(server) + silence_ms;
            if due_ms > fault.to_ms {
                continue;
            }
            judged += 1;
            if self.is_warm_at(story, &server.container, due_ms) {
                let what = format!(
                    "{} of {} is still warm after {} ms",
                    server.container,
                    server.action,
                    due_ms - fault.from_ms
                );
                violations.add_late(Some(due_ms), self.overload(fault.from_ms..due_ms), what);
            }
        }
        violations.resting_on(judged, "a server stayed broken")
    }

    fn noticed_within_ms(&self, server: &BrokenServer) -> u64 {
        self.scenario.noticed_within().as_ms() + if server.how == Symptom::Hang { CHECK_MS } else { 0 }
    }

    fn is_undisturbed(&self, fault: &InjectedFault) -> bool {
        let noticed_ms = self.scenario.noticed_within().as_ms();
        self.faults.iter().filter(|other| !std::ptr::eq(*other, fault)).all(|other| {
            let is_apart = other.to_ms + noticed_ms <= fault.from_ms || fault.to_ms <= other.from_ms;
            is_apart || other.broken.as_ref().zip(fault.broken.as_ref()).is_some_and(|(a, b)| a.action != b.action)
        })
    }

    fn is_warm_at(&self, story: &Story<'_>, container: &str, at_ms: u64) -> bool {
        let Ok(id) = container.parse::<ContainerId>() else { return false };
        let earlier = story.judgement.records.iter().filter(|(at, _)| self.ms_at(*at) <= at_ms as f64);
        let of_owner = earlier.filter(|(_, record)| record.node == id.owner && record.epoch == id.epoch);
        let mut states = of_owner.filter_map(|(_, record)| match record.what {
            Fact::Moved { container, to } if container == id.number => Some(to),
            _ => None,
        });
        states.next_back() == Some(Lifecycle::Warm)
    }
}
