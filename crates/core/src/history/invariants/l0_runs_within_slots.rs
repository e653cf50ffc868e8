//! L0_runs_within_slots

use super::{Checked, Invariant};
use crate::history::{Ledger, Record, What};

pub(super) const INVARIANT: Invariant = Invariant {
    about: |what| matches!(what, What::Entered { .. }),
    observe,
    ..Invariant::named(
        "L0_runs_within_slots",
        "the number of concurrent runs that a container observes never exceeds its slots",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let What::Entered { container, run } = &record.what else { return Ok(()) };
    match before.container(record, *container) {
        Some(there) if there.inside.len() >= there.slots as usize => {
            Err(format!("{run:?} enters container {container} of {} slots with {:?} inside", there.slots, there.inside))
        }
        _ => Ok(()),
    }
}
