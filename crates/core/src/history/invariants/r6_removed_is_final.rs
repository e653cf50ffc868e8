//! R6_removed_is_final

use super::{Checked, Invariant};
use crate::container::Lifecycle;
use crate::history::{Fact, Glance, Ledger, Record};
use crate::ids::ContainerId;
use crate::output::RunRefusal;

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[
        ("a container was wanted during its removal", wants_leaving),
        ("a run named a removed container", |_, record| {
            matches!(record.what, Fact::RunRefused { refusal: RunRefusal::UnknownContainer, .. })
        }),
    ],
    observe,
    look,
    ..Invariant::named(
        "R6_removed_is_final",
        "once a container's removal has begun, the container gets no lease or run and never returns to service",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let number = match &record.what {
        Fact::Granted { container, .. } | Fact::RunBegan { container, .. } | Fact::Made { container, .. } => *container,
        Fact::Moved { container, to } if *to != Lifecycle::Removed => *container,
        _ => return Ok(()),
    };
    let id = ContainerId { owner: record.node.clone(), epoch: record.epoch, number };
    if before.removed.contains(&id) { Err(format!("{id} was removed: {:?}", record.what)) } else { Ok(()) }
}

/// No input may bring a removed container back into a node's table.
fn look(ledger: &Ledger, glance: &Glance<'_>) -> Checked {
    for view in glance.nodes.iter().flat_map(|(node, _)| node.containers()) {
        let back = !matches!(view.container.state(), Lifecycle::Removing | Lifecycle::Removed);
        if back && ledger.removed.contains(&view.id) {
            return Err(format!("{} was removed and is {}", view.id, view.container.state()));
        }
    }
    Ok(())
}

fn wants_leaving(before: &Ledger, record: &Record) -> bool {
    let (Fact::Denied { action, .. } | Fact::StartQueued { action, .. }) = &record.what else { return false };
    before.has(record, |there| there.action == *action && there.state == Lifecycle::Removing)
}
