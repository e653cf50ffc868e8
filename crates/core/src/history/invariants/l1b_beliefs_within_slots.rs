//! L1b_beliefs_within_slots

use super::{Checked, Invariant};
use crate::container::Lifecycle;
use crate::history::beliefs::{Believed, beliefs};
use crate::history::{Fact, Glance, Ledger, Record};
use crate::ids::LeaseId;
use std::cell::LazyCell;
use std::collections::BTreeMap;

pub(super) const INVARIANT: Invariant = Invariant {
    look,
    guards: &[("a holder relied on a lease of a full container", relies_on_full_container)],
    needs_order: true,
    leases,
    observe,
    ..Invariant::named(
        "L1b_beliefs_within_slots",
        "with clock rates within the bound, the leases that holders consider unexpired never add up to more than a \
         warm container's slots, not counting leases from which slots were taken back",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let ids: Vec<String> = leases(before, record).iter().map(ToString::to_string).collect();
    if ids.is_empty() {
        return Ok(());
    }
    Err(format!("holders rely on the leases {} at once, which have more slots than their container", ids.join(" and ")))
}

fn leases(before: &Ledger, record: &Record) -> Vec<LeaseId> {
    let in_all = LazyCell::new(|| before.beliefs.0.slots_by_container());
    let too_many = before.beliefs.0.proven_by(record).find_map(|own| {
        let container = before.lives.get(&own.container.owner)?.containers.get(&own.container.number)?;
        // The search for a common moment is quadratic, and needless if all leases fit at once.
        if in_all[&own.container] <= container.slots {
            return None;
        }
        let others = before.beliefs.0.beside(own);
        let slots = own.slots + others.iter().map(|other| other.slots).sum::<u32>();
        (slots > container.slots).then(|| others.into_iter().chain([own]).map(Believed::id).collect())
    });
    too_many.unwrap_or_default()
}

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

fn relies_on_full_container(before: &Ledger, record: &Record) -> bool {
    let Fact::Believes { container, slots: 1.., .. } = &record.what else { return false };
    before.containers().any(|(id, there)| id == *container && there.taken() == there.slots)
}
