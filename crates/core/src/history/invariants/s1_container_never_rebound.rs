//! S1_container_never_rebound

use super::{Checked, Invariant};
use crate::history::{Fact, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[("a run began beside a container of other code", has_neighbour)],
    observe,
    ..Invariant::named(
        "S1_container_never_rebound",
        "a container serves only the namespace, action and revision for which it was created",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let (number, action, revision) = match &record.what {
        Fact::Granted { container, action, revision, .. } | Fact::RunBegan { container, action, revision, .. } => {
            (*container, action, revision)
        }
        _ => return Ok(()),
    };
    match before.container(record, number) {
        Some(c) if (&c.action, &c.revision) != (&action.published(), revision) => Err(format!(
            "container {number} was made for {} {} and is used for {action} {revision}",
            c.action, c.revision
        )),
        _ => Ok(()),
    }
}

fn has_neighbour(before: &Ledger, record: &Record) -> bool {
    let Fact::RunBegan { action, revision, .. } = &record.what else { return false };
    before.has(record, |there| (&there.action, &there.revision) != (action, revision))
}
