//! Q1_fair_share

use super::{Checked, Invariant};
use crate::history::{Fact, Ledger, LeftStage, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    about: |what| matches!(what, Fact::StartLeft { how: LeftStage::InTurn, .. }),
    observe,
    ..Invariant::named(
        "Q1_fair_share",
        "while two namespaces both have starts waiting, the memory that one gets in its turns exceeds what the other \
         gets by at most two quanta plus the largest start of each",
    )
};

/// What a namespace may spend each turn.
const QUANTUM_MB: u64 = 256;

fn observe(before: &Ledger, record: &Record) -> Checked {
    let Fact::StartLeft { action, memory_mb, how: LeftStage::InTurn } = &record.what else { return Ok(()) };
    let name = action.namespace();
    match before.life(record).and_then(|life| life.shares.falls_behind(name, *memory_mb, QUANTUM_MB)) {
        Some((other, mine, theirs)) => Err(format!("{name} gets {mine} MB and {other} {theirs} MB, both waiting")),
        None => Ok(()),
    }
}
