//! L3_holder_stops_before_owner_frees

use super::{Checked, Invariant};
use crate::container::Lifecycle;
use crate::history::beliefs::{Believed, beliefs};
use crate::history::{Fact, Glance, Ledger, Record};
use crate::ids::LeaseId;

pub(super) const INVARIANT: Invariant = Invariant {
    look,
    guards: &[("a lease expired on which its holder had relied", ends_known_lease)],
    needs_order: true,
    leases,
    observe,
    ..Invariant::named(
        "L3_holder_stops_before_owner_frees",
        "with clock rates within the bound, a holder stops using a lease before the lease expires at its owner",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    match leases(before, record).first() {
        Some(lease) => Err(format!("{} still relies on lease {lease}, which has expired at its owner", record.node)),
        None => Ok(()),
    }
}

fn leases(before: &Ledger, record: &Record) -> Vec<LeaseId> {
    before.beliefs.0.proven_by(record).filter(|lease| lease.has_expired).take(1).map(Believed::id).collect()
}

/// While a holder believes in a lease, its owner has it with as many slots and would accept a run on it; a container
/// that is gone, ends without asking or lost a slot to a timed-out run excepted, and so is a lease of which slots were
/// taken back while nothing ran on them.
fn look(ledger: &Ledger, glance: &Glance<'_>) -> Checked {
    for belief in beliefs(ledger, glance) {
        let owner = glance.nodes.iter().find(|(node, _)| *node.id() == belief.container.owner);
        let Some((node, clock)) = owner.filter(|(node, _)| node.epoch() == belief.container.epoch) else { continue };
        let Some(view) = node.containers().find(|c| c.id == belief.container) else { continue };
        if view.container.state() != Lifecycle::Warm {
            continue;
        }
        let lease = view.container.leases().get(&belief.fence);
        if !lease.is_some_and(|l| l.slots >= belief.slots && *clock < l.expires_at) {
            return Err(format!("the holder still relies on {belief:?}, but the owner has {lease:?} at {clock:?}"));
        }
    }
    Ok(())
}

fn ends_known_lease(before: &Ledger, record: &Record) -> bool {
    let Fact::Expired { fence, .. } = &record.what else { return false };
    before.beliefs.0.get(&record.node, *fence).is_some_and(|lease| lease.until.is_some())
}
