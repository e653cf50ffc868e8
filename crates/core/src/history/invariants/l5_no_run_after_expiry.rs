//! L5_no_run_after_expiry

use super::{Checked, Invariant};
use crate::history::{Fact, Ledger, Record};
use crate::output::RunRefusal;

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[("a run came after its lease's end", comes_late)],
    observe,
    ..Invariant::named(
        "L5_no_run_after_expiry",
        "an owner accepts a run on a lease only before ttl + grace has passed since the grant or the last renewing run",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let Fact::RunBegan { container, lease: Some(shown), .. } = &record.what else { return Ok(()) };
    let Some(there) = before.container(record, *container) else { return Ok(()) };
    let Some(lease) = there.leases.get(&shown.fence) else {
        return Err(format!("a run begins on {:?}, which container {container} does not have", shown.fence));
    };
    if (&lease.holder, lease.holder_epoch) != (&shown.request.holder, shown.request.epoch) {
        return Err(format!("{:?} runs on a lease of {:?}", shown.request, lease.holder));
    }
    if lease.running >= lease.slots {
        return Err(format!("a run begins on {:?} with all its {} slots busy", shown.fence, lease.slots));
    }
    if record.at >= lease.expires_at {
        return Err(format!("a run begins on {:?}, which expired at {:?}", shown.fence, lease.expires_at));
    }
    Ok(())
}

fn comes_late(before: &Ledger, record: &Record) -> bool {
    let Fact::RunRefused { container, fence, refusal: RunRefusal::UnknownLease, .. } = &record.what else {
        return false;
    };
    before.container(record, *container).is_some_and(|there| !there.taken_back.0.contains_key(fence))
}
