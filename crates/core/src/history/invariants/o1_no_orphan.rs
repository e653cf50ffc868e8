//! O1_no_orphan

use super::{Checked, FromRecords, Invariant};
use crate::history::{Glance, Ledger};

pub(super) const INVARIANT: Invariant = Invariant {
    told: FromRecords::Nothing("they don't tell what is on the host"),
    at_rest,
    ..Invariant::named("O1_no_orphan", "a restarted node adopts or removes every container left by its earlier epochs")
};

fn at_rest(ledger: &Ledger, _: &Glance<'_>) -> Checked {
    match ledger.found.first() {
        Some(container) => Err(format!("{container} was found, and neither taken over nor ended")),
        None => Ok(()),
    }
}
