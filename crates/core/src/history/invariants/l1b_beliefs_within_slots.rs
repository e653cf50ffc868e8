//! L1b_beliefs_within_slots

use super::beliefs::beliefs;
use super::{Checked, FromRecords, Invariant};
use crate::container::Lifecycle;
use crate::history::{Glance, Ledger};
use std::collections::BTreeMap;

pub(super) const INVARIANT: Invariant = Invariant {
    look,
    told: FromRecords::Nothing("the holders' view of their leases is not recorded"),
    ..Invariant::named(
        "L1b_beliefs_within_slots",
        "with clock rates within the bound, the leases that holders consider unexpired never add up to more than a \
         warm container's slots, not counting leases from which slots were taken back",
    )
};

fn look(ledger: &Ledger, glance: &Glance<'_>) -> Checked {
    let mut believed = BTreeMap::new();
    for belief in beliefs(ledger, glance) {
        *believed.entry(belief.container).or_insert(0) += belief.slots;
    }
    for (id, slots) in believed {
        let mut containers = glance.nodes.iter().flat_map(|(node, _)| node.containers());
        let there = containers.find(|c| c.id == id);
        if there.is_some_and(|c| c.container.state() == Lifecycle::Warm && slots > c.container.slots) {
            return Err(format!("holders consider leases on {slots} slots of {id} valid"));
        }
    }
    Ok(())
}
