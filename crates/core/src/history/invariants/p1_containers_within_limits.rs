//! P1_containers_within_limits

use super::{Checked, Invariant};
use crate::history::{Fact, Ledger, Record};
use crate::ids::ContainerId;

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[("a container counted against a limit", |_, record| matches!(record.what, Fact::Counted { .. }))],
    needs_order: true,
    observe,
    ..Invariant::named(
        "P1_containers_within_limits",
        "the containers that accept runs stay within the limits of their action and namespace, also when nodes die, \
         restart or join; only a live node that another does not see suspends this, until 2 · permit_ttl afterwards",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let Fact::RunBegan { container, .. } = &record.what else { return Ok(()) };
    let id = ContainerId { owner: record.node.clone(), epoch: record.epoch, number: *container };
    match before.life(record).and_then(|life| before.permits.0.passed(&id, record, life)) {
        Some((of, most, used)) => {
            Err(format!("{id} accepts a run although {of} has reached {used}; the limit is {most}"))
        }
        None => Ok(()),
    }
}
