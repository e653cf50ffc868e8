//! R8_nothing_between_commit_and_engine

use super::{Checked, Invariant};
use crate::container::Lifecycle;
use crate::history::{Fact, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[("a container was wanted while the engine had it", wants_committed)],
    observe,
    ..Invariant::named(
        "R8_nothing_between_commit_and_engine",
        "a container gets no lease or run between the commit of its pause or removal and the engine's response",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let number = match &record.what {
        Fact::Granted { container, .. } | Fact::RunBegan { container, .. } => *container,
        _ => return Ok(()),
    };
    match before.container(record, number).map(|c| c.state) {
        Some(state @ (Lifecycle::Pausing | Lifecycle::Removing)) => {
            Err(format!("container {number} is {state}: {:?}", record.what))
        }
        _ => Ok(()),
    }
}

fn wants_committed(before: &Ledger, record: &Record) -> bool {
    let (Fact::Denied { action, .. } | Fact::StartQueued { action, .. }) = &record.what else { return false };
    before
        .has(record, |there| there.action == *action && matches!(there.state, Lifecycle::Pausing | Lifecycle::Removing))
}
