//! L2_fence_monotonic

use super::{Checked, Invariant};
use crate::history::{Fact, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[("a grant followed another", follows_grant), ("a grant followed a restart", follows_restart)],
    observe,
    ..Invariant::named(
        "L2_fence_monotonic",
        "each fence that a node issues is greater than all its earlier fences, even across restarts",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let Fact::Granted { fence, .. } = &record.what else { return Ok(()) };
    if fence.epoch != record.epoch {
        return Err(format!("{fence:?} is granted in epoch {}", record.epoch.0));
    }
    match before.fences.get(&record.node) {
        Some(last) if last >= fence => Err(format!("{fence:?} after {last:?}")),
        _ => Ok(()),
    }
}

fn follows_grant(before: &Ledger, record: &Record) -> bool {
    let Fact::Granted { .. } = &record.what else { return false };
    before.fences.contains_key(&record.node)
}

fn follows_restart(before: &Ledger, record: &Record) -> bool {
    let Fact::Granted { .. } = &record.what else { return false };
    before.fences.get(&record.node).is_some_and(|last| last.epoch != record.epoch)
}
