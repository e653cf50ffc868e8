//! L8_only_idle_slots_are_taken_back

use super::{Checked, Invariant};
use crate::history::{Fact, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[
        ("a slot was taken back", |_, record| matches!(record.what, Fact::TakenBack { .. })),
        ("a run crossed a recall", crosses_recall),
    ],
    observe,
    ..Invariant::named(
        "L8_only_idle_slots_are_taken_back",
        "an owner takes a slot back from a lease only while no run uses that slot",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let Fact::TakenBack { container, fence, slots } = &record.what else { return Ok(()) };
    match before.container(record, *container).and_then(|there| there.leases.get(fence)) {
        Some(lease) if (lease.running..lease.slots).contains(slots) => Ok(()),
        lease => Err(format!("{fence:?} is left with {slots} slots, but the lease was {lease:?}")),
    }
}

fn crosses_recall(before: &Ledger, record: &Record) -> bool {
    let Fact::RunRefused { container, fence, .. } = &record.what else { return false };
    before.container(record, *container).is_some_and(|there| there.taken_back.0.contains_key(fence))
}
