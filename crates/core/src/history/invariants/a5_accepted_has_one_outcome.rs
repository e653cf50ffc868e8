//! A5_accepted_has_one_outcome

use super::{Checked, FromRecords, Invariant};
use crate::history::ledger::Kept;
use crate::history::{Fact, Glance, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    told: FromRecords::AllBut("that activations still pending at the end get their records later"),
    guards: &[
        (
            "a node restarted with open 202s",
            |_, record| matches!(&record.what, Fact::Owes { activations, .. } if !activations.is_empty()),
        ),
        ("a backup took a 202 over", |_, record| matches!(record.what, Fact::TakenOver { .. })),
    ],
    observe,
    at_rest,
    ..Invariant::named(
        "A5_accepted_has_one_outcome",
        "an activation accepted with a 202 gets exactly one record, even across restarts, as long as the data folder \
         survives",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    match &record.what {
        Fact::Recording { activation } | Fact::Recorded { activation }
            if before.promises.get(activation).is_some_and(|promise| promise.kept == Kept::Recorded) =>
        {
            Err(format!("{activation} gets a second record"))
        }
        Fact::Owes { folder, activations } => {
            let of_folder = |node| before.folders.get(node).is_some_and(|known| known == folder);
            for (id, promise) in before.promises.iter().filter(|(_, promise)| promise.node == record.node) {
                let owed = activations.contains(id);
                if promise.kept == Kept::Recorded && owed {
                    return Err(format!("{id} has a record but is still pending"));
                }
                if promise.kept == Kept::Owed && !owed && of_folder(&record.node) {
                    return Err(format!("{id} was accepted, has no record, and is not in its node's journal"));
                }
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

fn at_rest(ledger: &Ledger, _: &Glance<'_>) -> Checked {
    match ledger.promises.iter().find(|(_, promise)| promise.kept != Kept::Recorded) {
        Some((id, promise)) => Err(format!("{id}, which {} accepted, has no record", promise.node)),
        None => Ok(()),
    }
}
