//! L3_holder_stops_before_owner_frees

use super::beliefs::beliefs;
use super::{Checked, FromRecords, Invariant};
use crate::container::Lifecycle;
use crate::history::{Glance, Ledger};

pub(super) const INVARIANT: Invariant = Invariant {
    look,
    told: FromRecords::Nothing("the holders' view of their leases is not recorded"),
    ..Invariant::named(
        "L3_holder_stops_before_owner_frees",
        "with clock rates within the bound, a holder stops using a lease before the lease expires at its owner",
    )
};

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
