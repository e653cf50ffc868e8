//! M1_memory_within_limit

use super::{Checked, Invariant};
use crate::container::Lifecycle;
use crate::history::table::Container;
use crate::history::{Fact, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[("a claim found too little memory", lacks_memory)],
    observe,
    ..Invariant::named(
        "M1_memory_within_limit",
        "the charges of a node's containers never exceed its memory and swap, and a function's container resumes or \
         grows only while its limit would fit beside the other functions that run",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let Some(life) = before.life(record) else { return Ok(()) };
    let limit_mb = life.premises.memory_mb;
    let fits = |more_mb: u64| match life.containers.values().map(|c| c.charge_mb).sum::<u64>() {
        used_mb if used_mb + more_mb <= limit_mb => Ok(()),
        used_mb => Err(format!("{used_mb} MB in use + {more_mb} MB exceed the limit of {limit_mb} MB")),
    };
    let can_finish = |number: &u64, memory_mb: u64| {
        let others = life.containers.iter().filter(|(other, c)| *other != number && is_running_function(c));
        match others.map(|(_, c)| c.charge_mb).sum::<u64>() {
            used_mb if used_mb + memory_mb <= limit_mb => Ok(()),
            used_mb => Err(format!("{used_mb} MB of functions + a limit of {memory_mb} MB exceed {limit_mb} MB")),
        }
    };
    match &record.what {
        Fact::Made { memory_mb, charge_mb, .. } => fits(charge_mb.unwrap_or(*memory_mb)),
        Fact::Charged { container, charge_mb } => match life.containers.get(container) {
            Some(c) if *charge_mb <= c.charge_mb => Ok(()),
            Some(c) if is_running_function(c) => fits(charge_mb - c.charge_mb).and(can_finish(container, c.memory_mb)),
            Some(c) => fits(charge_mb - c.charge_mb),
            None => Err(format!("container {container} is charged, but does not exist")),
        },
        Fact::Moved { container, to: Lifecycle::Resuming } => {
            let function = life.containers.get(container).filter(|c| !c.is_service);
            function.map_or(Ok(()), |c| can_finish(container, c.memory_mb))
        }
        _ => Ok(()),
    }
}

fn is_running_function(container: &Container) -> bool {
    let runs = matches!(
        container.state,
        Lifecycle::Starting | Lifecycle::Initializing | Lifecycle::Resuming | Lifecycle::Warm | Lifecycle::Pausing
    );
    runs && !container.is_service
}

fn lacks_memory(before: &Ledger, record: &Record) -> bool {
    let Fact::StartQueued { memory_mb, .. } = &record.what else { return false };
    before.life(record).is_some_and(|life| {
        life.containers.values().map(|c| c.charge_mb).sum::<u64>() + memory_mb > life.premises.memory_mb
    })
}
