//! O2_hands_off_others

use super::{Checked, FromRecords, Invariant};
use crate::history::{Fact, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    told: FromRecords::AllBut("which other containers are on the host"),
    guards: &[("a restarted node found a container", |_, record| matches!(record.what, Fact::Found { .. }))],
    observe,
    ..Invariant::named(
        "O2_hands_off_others",
        "of the containers that a node finds on its host, it adopts or removes only those left by its own earlier \
         epochs",
    )
};

fn observe(_: &Ledger, record: &Record) -> Checked {
    let (Fact::Found { container } | Fact::Settled { container }) = &record.what else { return Ok(()) };
    if container.owner == record.node && container.epoch < record.epoch {
        Ok(())
    } else {
        Err(format!("{} in epoch {} treats {container} as its own", record.node, record.epoch.0))
    }
}
