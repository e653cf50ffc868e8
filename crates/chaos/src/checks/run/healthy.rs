//! The verdict on calls at healthy nodes beside a sick one.

use super::Violations;
use crate::checks::Check;
use crate::evidence::{Evidence, Request};
use crate::fault::{Fault, How, Kind};

/// A call has this long to end before the fault does, beside its run time. Otherwise the healing may have saved it.
const ANSWERED_WITHIN_MS: u64 = 2_500;

impl Evidence {
    /// H1, if the scenario makes a node sick. It is judged while no other fault can have an effect.
    pub(super) fn healthy_nodes_serve(&self) -> Option<Check> {
        let mut planned = Vec::from_iter(self.scenario.faults.iter().filter(|fault| fault.kind == Kind::Sick));
        if planned.is_empty() {
            return None;
        }
        planned.sort_by_key(|fault| fault.at);
        let mut violations = Violations::new(
            "H1_healthy_nodes_serve",
            "once the mesh has had time to notice a sick node, calls at the healthy nodes succeed",
        );
        let (noticed_ms, successful, mut judged) = (self.scenario.noticed_within().as_ms(), self.successful(), 0);
        let injected = self.faults.iter().filter(|fault| fault.kind == Kind::Sick);
        for (fault, made) in planned.into_iter().zip(injected) {
            let is_disturbed = |call: &Request| {
                let mut others = self.faults.iter().filter(|other| !std::ptr::eq(*other, made));
                others.any(|other| other.from_ms <= call.to_ms && call.from_ms < other.to_ms + noticed_ms)
            };
            let is_due = |call: &Request| {
                call.from_ms >= made.from_ms + noticed_ms && call.from_ms + call.ms + ANSWERED_WITHIN_MS <= made.to_ms
            };
            for call in self.calls().filter(|call| is_due(call) && !is_disturbed(call) && self.is_spared(call, fault)) {
                judged += 1;
                if !call.has_succeeded(&successful) || call.to_ms > made.to_ms {
                    let Request { n, action, node, outcome, said, .. } = call;
                    let took_ms = call.to_ms - call.from_ms;
                    violations.add_late(
                        Some(call.to_ms),
                        self.overload(made.from_ms..call.to_ms),
                        format!("call {n} of {action} at {node}: {outcome:?} after {took_ms} ms {said}"),
                    );
                }
            }
        }
        Some(violations.resting_on(judged, "a healthy node got a call beside a sick one"))
    }

    /// A node with one broken link or a broken runtime serves too. A limit may refuse a call in any case.
    fn is_spared(&self, call: &Request, fault: &Fault) -> bool {
        let action = self.scenario.workload.action(&call.action);
        let needs_it = action.and_then(|action| action.runs_at.as_ref()).is_some_and(|id| fault.nodes.contains(id));
        let is_spared = match fault.how {
            Some(How::Link) => true,
            Some(How::Runtime) => !needs_it,
            _ => !needs_it && !fault.nodes.contains(&call.node),
        };
        is_spared && !call.said.starts_with("Too many") && action.is_some_and(|action| !action.is_service())
    }
}
