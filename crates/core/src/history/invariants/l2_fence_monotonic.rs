//! L2_fence_monotonic

use super::{Checked, Invariant};
use crate::history::{Fact, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    about: |what| matches!(what, Fact::Granted { .. }),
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
