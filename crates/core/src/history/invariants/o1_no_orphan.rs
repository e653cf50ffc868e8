//! O1_no_orphan

use super::{Checked, FromRecords, Invariant};
use crate::history::{Glance, Ledger};

pub(super) const INVARIANT: Invariant = Invariant {
    told: FromRecords::Nothing("the containers on the host are not recorded"),
    at_rest,
    ..Invariant::named("O1_no_orphan", "a restarted node adopts or removes every container left by its earlier epochs")
};

fn at_rest(ledger: &Ledger, _: &Glance<'_>) -> Checked {
    match ledger.found.first() {
        Some(container) => Err(format!("{container} was found, and neither adopted nor removed")),
        None => Ok(()),
    }
}
