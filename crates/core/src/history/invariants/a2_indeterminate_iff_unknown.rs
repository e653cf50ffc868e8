//! A2_indeterminate_iff_unknown

use super::{Checked, Invariant};
use crate::history::{End, Fact, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[
        ("an outcome stayed unknown", |_, record| matches!(record.what, Fact::Ended { end: End::Indeterminate, .. })),
        ("an activation was refused", |_, record| matches!(record.what, Fact::Ended { end: End::Refused, .. })),
    ],
    observe,
    ..Invariant::named(
        "A2_indeterminate_iff_unknown",
        "an activation without a result is reported as indeterminate if, and only if, its body was dispatched and \
         neither a response nor a conclusive refusal arrived",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let Fact::Ended { activation, end } = &record.what else { return Ok(()) };
    if before.taken_over.contains(activation) {
        return Ok(());
    }
    let Some(known) = before.activations.get(activation) else { return Ok(()) };
    let unsettled = known.unsettled.values().any(|sends| *sends > 0);
    let begun: u32 = known.begun.values().sum();
    match end {
        End::Refused | End::Dropped if unsettled || begun > 0 => Err(format!(
            "{activation} may have run and ends as {end:?}: began {begun} times, sends {:?}",
            known.unsettled
        )),
        End::Indeterminate | End::PutOff if !unsettled => {
            Err(format!("the body of {activation} never left or was answered"))
        }
        _ => Ok(()),
    }
}
