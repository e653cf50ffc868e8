//! The verdicts on services that count in a volume.

use std::collections::BTreeSet;

use super::Violations;
use crate::checks::Check;
use crate::counter::Acknowledgement;
use crate::evidence::{Evidence, Request};

impl Evidence {
    /// V1 and V2, if the scenario has such a service. In the order of their counts, its writes must be those of one file.
    pub(super) fn volumes_keep_writes(&self) -> Option<[Check; 2]> {
        let services = Vec::from_iter(self.scenario.workload.actions.iter().filter(|action| action.volume.is_some()));
        services.first()?;
        let mut shared =
            Violations::new("V1_one_writer", "the processes of a service have its volume one after the other");
        let mut lost =
            Violations::new("V2_no_acknowledged_write_lost", "each write builds on all that were acknowledged before");
        let mut handovers = 0;
        for service in services {
            let served = self.requests.iter().filter(|call| call.action == service.name && call.is_served());
            let mut writes =
                Vec::from_iter(served.filter_map(|call| Some((call, Acknowledgement::parse(&call.said)?))));
            writes.sort_by_key(|(call, answer)| (answer.count, call.to_ms));
            let mut former = BTreeSet::new();
            for ((before, lower), (call, answer)) in writes.iter().zip(writes.iter().skip(1)) {
                let both = || format!("{}, and {}", describe(before), describe(call));
                if answer.count == lower.count || call.to_ms < before.from_ms {
                    lost.add_at(call.to_ms.max(before.to_ms), both());
                } else if former.contains(answer.writer) && answer.writer != lower.writer {
                    shared.add_at(call.to_ms, both());
                }
                handovers += usize::from(answer.writer != lower.writer && former.insert(lower.writer));
            }
        }
        Some([shared, lost].map(|violations| violations.resting_on(handovers, "another process went on counting")))
    }
}

fn describe(Request { n, action, said, to_ms, .. }: &Request) -> String {
    format!("call {n} of {action} was counted as {said} at {to_ms} ms")
}
