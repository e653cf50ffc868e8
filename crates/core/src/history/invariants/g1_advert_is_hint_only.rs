//! G1_advert_is_hint_only

use super::{Checked, Invariant};
use crate::container::Lifecycle;
use crate::history::{Fact, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[("a peer asked for a container that was not warm", finds_nothing_warm)],
    observe,
    ..Invariant::named(
        "G1_advert_is_hint_only",
        "an owner grants a lease or starts a run only on a container that is warm at that moment",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let number = match &record.what {
        Fact::Granted { container, .. } | Fact::RunBegan { container, .. } => *container,
        _ => return Ok(()),
    };
    if before.life(record).is_none() {
        return Err(format!("{:?} comes from an epoch that has ended", record.what));
    }
    match before.container(record, number).map(|c| c.state) {
        Some(Lifecycle::Warm) => Ok(()),
        state => Err(format!("container {number} is {state:?}: {:?}", record.what)),
    }
}

fn finds_nothing_warm(before: &Ledger, record: &Record) -> bool {
    let Fact::Denied { action, .. } = &record.what else { return false };
    !before.has(record, |there| there.action == *action && there.state == Lifecycle::Warm)
}
