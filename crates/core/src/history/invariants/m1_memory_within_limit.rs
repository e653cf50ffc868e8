//! M1_memory_within_limit

use super::{Checked, Invariant};
use crate::container::Lifecycle;
use crate::history::{Fact, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[("a claim found too little memory", lacks_memory)],
    observe,
    ..Invariant::named(
        "M1_memory_within_limit",
        "the charges of a node's containers never exceed its memory and swap, and a container starts, resumes or grows only \
         while its own limit would fit",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let more_mb = match &record.what {
        Fact::Made { memory_mb, paused_mb, .. } => paused_mb.unwrap_or(*memory_mb),
        Fact::Charged { container, charge_mb } => match before.container(record, *container) {
            Some(c) if c.state == Lifecycle::Paused => charge_mb.saturating_sub(c.charge_mb),
            Some(c) if *charge_mb <= c.charge_mb => 0,
            Some(c) => c.memory_mb.saturating_sub(c.charge_mb),
            None => return Err(format!("container {container} is charged, but does not exist")),
        },
        Fact::PagesOut { container } => {
            return match before.container(record, *container).map(|c| c.state) {
                Some(Lifecycle::Paused) => Ok(()),
                other => Err(format!("container {container} is paged out while {other:?}")),
            };
        }
        Fact::Moved { container, to: Lifecycle::Resuming } => {
            before.container(record, *container).map_or(0, |c| c.memory_mb.saturating_sub(c.charge_mb))
        }
        _ => return Ok(()),
    };
    let Some(life) = before.life(record) else { return Ok(()) };
    let used_mb: u64 = life.containers.values().map(|c| c.charge_mb).sum();
    let limit_mb = life.premises.memory_mb;
    if used_mb + more_mb > limit_mb {
        Err(format!("{used_mb} MB in use + {more_mb} MB exceed the limit of {limit_mb} MB"))
    } else {
        Ok(())
    }
}

fn lacks_memory(before: &Ledger, record: &Record) -> bool {
    let Fact::StartQueued { memory_mb, .. } = &record.what else { return false };
    before.life(record).is_some_and(|life| {
        life.containers.values().map(|c| c.charge_mb).sum::<u64>() + memory_mb > life.premises.memory_mb
    })
}
