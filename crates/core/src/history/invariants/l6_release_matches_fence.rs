//! L6_release_matches_fence

use super::{Checked, Invariant};
use crate::container::Lease;
use crate::history::{Fact, Glance, Ledger, Record};
use crate::ids::Fence;
use crate::input::Input;
use crate::message::Release;

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[("a holder gave slots back", |_, record| matches!(record.what, Fact::Released { .. }))],
    observe,
    look,
    ..Invariant::named(
        "L6_release_matches_fence",
        "a release changes only the lease whose fence it names, and only if the holder and the holder's epoch match",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let Fact::Released { container, fence, holder, holder_epoch, slots } = &record.what else { return Ok(()) };
    let lease = before.container(record, *container).and_then(|c| c.leases.get(fence));
    match lease {
        Some(l) if (&l.holder, l.holder_epoch) == (holder, *holder_epoch) && (l.running..=l.slots).contains(slots) => {
            Ok(())
        }
        _ => Err(format!(
            "{holder:?} of epoch {} releases {fence:?} down to {slots} slots, but the lease was {lease:?}",
            holder_epoch.0
        )),
    }
}

/// The step itself: all other leases are what they were. A valid release may leave its container idle, and the owner may
/// then take idle slots back to make room, which L8 judges.
fn look(_: &Ledger, glance: &Glance<'_>) -> Checked {
    let Some((before, Input::ReleaseReceived(Release { fence, holder, holder_epoch, .. }), after)) = &glance.step
    else {
        return Ok(());
    };
    let is_named =
        |of: &Fence, lease: &Lease| of == fence && (&lease.holder, lease.holder_epoch) == (holder, *holder_epoch);
    let is_valid = before.containers().any(|view| view.container.leases().iter().any(|(of, l)| is_named(of, l)));
    for view in before.containers() {
        let now = after.containers().find(|c| c.id == view.id);
        for (of, lease) in view.container.leases() {
            let kept = now.as_ref().and_then(|c| c.container.leases().get(of));
            let (slots, running) = kept.map_or((0, 0), |kept| (kept.slots, kept.running));
            let stays = running == lease.running && (slots == lease.slots || (is_valid && slots < lease.slots));
            if !stays && !is_named(of, lease) {
                return Err(format!("{of:?} {lease:?} became {kept:?}"));
            }
        }
    }
    Ok(())
}
