//! L1_owner_table_within_slots

use super::{Checked, Invariant};
use crate::history::{Fact, Glance, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[("a container's last slot was given", takes_last_slot)],
    observe,
    look,
    ..Invariant::named(
        "L1_owner_table_within_slots",
        "in the owner's table, a container's leased slots plus its runs outside any lease never exceed its slots",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let (number, more) = match &record.what {
        Fact::Granted { container, slots, .. } => (*container, *slots),
        Fact::RunBegan { container, lease: None, .. } => (*container, 1),
        _ => return Ok(()),
    };
    match before.container(record, number) {
        Some(there) if there.taken() + more > there.slots => {
            Err(format!("{} slots of {} are taken and {more} more are given", there.taken(), there.slots))
        }
        _ => Ok(()),
    }
}

/// The owner's own table, counted anew.
fn look(_: &Ledger, glance: &Glance<'_>) -> Checked {
    for view in glance.nodes.iter().flat_map(|(node, _)| node.containers()) {
        let leased: u32 = view.container.leases().values().map(|l| l.slots).sum();
        let outside = view.container.runs().values().filter(|r| r.lease.is_none()).count() as u32;
        if leased + outside > view.container.slots {
            return Err(format!(
                "{}: {leased} leased slots + {outside} runs outside leases exceed {} slots",
                view.id, view.container.slots
            ));
        }
    }
    Ok(())
}

fn takes_last_slot(before: &Ledger, record: &Record) -> bool {
    let (Fact::Granted { container, .. } | Fact::RunBegan { container, lease: None, .. }) = &record.what else {
        return false;
    };
    before.container(record, *container).is_some_and(|there| there.taken() + 1 == there.slots)
}
