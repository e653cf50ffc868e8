//! M1_memory_within_limit

use super::{Checked, Invariant};
use crate::history::{Fact, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    about: |what| matches!(what, Fact::Made { .. }),
    observe,
    ..Invariant::named(
        "M1_memory_within_limit",
        "the total memory reserved for a node's containers never exceeds the node's limit",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let Fact::Made { memory_mb, .. } = &record.what else { return Ok(()) };
    let Some(life) = before.life(record) else { return Ok(()) };
    let used: u64 = life.containers.values().map(|c| c.memory_mb).sum();
    let limit = life.premises.memory_mb;
    if used + memory_mb > limit {
        Err(format!("{used} MB in use + {memory_mb} MB exceed the limit of {limit} MB"))
    } else {
        Ok(())
    }
}
