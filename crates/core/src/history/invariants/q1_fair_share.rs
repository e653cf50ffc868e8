//! Q1_fair_share

use super::{Checked, Invariant};
use crate::history::{Fact, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[
        ("a run ended while another namespace starved", |before, record| {
            is_within_namespace(before, record) == Some(false)
        }),
        ("a run ended while an action of its namespace starved", |before, record| {
            is_within_namespace(before, record) == Some(true)
        }),
    ],
    observe,
    ..Invariant::named(
        "Q1_fair_share",
        "while a namespace, or an action within one, has nothing running and waits for memory, another's container that \
         is large enough and has had its turn begins no further run, unless other memory is on its way",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let Fact::RunBegan { container, action, .. } = &record.what else { return Ok(()) };
    match before.life(record).and_then(|life| life.turns.owed.get(container)) {
        Some(starved) => Err(format!("container {container} of {action} begins another run while {starved} starves")),
        None => Ok(()),
    }
}

fn is_within_namespace(before: &Ledger, record: &Record) -> Option<bool> {
    let (holder, starved) = before.life(record)?.rivals(record)?;
    Some(holder.namespace() == starved.namespace())
}
