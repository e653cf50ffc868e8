//! R8_nothing_between_commit_and_engine

use super::{Checked, Invariant};
use crate::container::Lifecycle;
use crate::history::{Fact, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    about: |what| matches!(what, Fact::Moved { to: Lifecycle::Pausing | Lifecycle::Removing, .. }),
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
