//! L0_runs_within_slots

use super::{Checked, Invariant};
use crate::history::{Fact, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[("a run filled its container", fills)],
    observe,
    ..Invariant::named(
        "L0_runs_within_slots",
        "the number of concurrent runs that a container observes never exceeds its slots",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let Fact::Entered { container, run } = &record.what else { return Ok(()) };
    match before.container(record, *container) {
        Some(there) if there.inside.len() >= there.slots as usize => {
            Err(format!("{run:?} enters container {container} of {} slots with {:?} inside", there.slots, there.inside))
        }
        _ => Ok(()),
    }
}

fn fills(before: &Ledger, record: &Record) -> bool {
    let Fact::Entered { container, .. } = &record.what else { return false };
    before.container(record, *container).is_some_and(|there| there.inside.len() + 1 == there.slots as usize)
}
