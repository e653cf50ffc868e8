//! R1_nothing_begins_on_a_used_container

use super::{Checked, Invariant};
use crate::container::Lifecycle;
use crate::history::{Fact, Ledger, Record};
use crate::output::IntentEnd;

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[
        ("a container was used during a round", |_, record| {
            matches!(record.what, Fact::Closed { end: IntentEnd::Used, .. })
        }),
        ("a container retired while in use", retires_in_use),
    ],
    observe,
    ..Invariant::named(
        "R1_nothing_begins_on_a_used_container",
        "no pause or removal begins while a container has an unexpired lease or a run that has not timed out, unless \
         the container has failed",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let Fact::Moved { container, to: to @ (Lifecycle::Pausing | Lifecycle::Removing) } = &record.what else {
        return Ok(());
    };
    let Some(there) = before.container(record, *container) else { return Ok(()) };
    let used = !there.leases.is_empty() || there.runs.values().any(|run| !run.overdue);
    if used && there.state != Lifecycle::Failed {
        return Err(format!("container {container} goes to {to} with {:?} and {:?}", there.leases, there.runs));
    }
    Ok(())
}

fn retires_in_use(before: &Ledger, record: &Record) -> bool {
    let Fact::Moved { container, to: Lifecycle::Retiring } = &record.what else { return false };
    before.container(record, *container).is_some_and(|there| there.taken() > 0)
}
