//! R3_other_vetoes_change_nothing

use super::r2_countable_veto_stops_commit::is_countable;
use super::{Checked, Invariant};
use crate::history::{Fact, Glance, Ledger, Record};
use crate::input::Input;
use crate::output::IntentEnd;
use std::collections::BTreeMap;

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[("a veto could not count", |_, record| matches!(record.what, Fact::Veto { counted: false, .. }))],
    observe,
    look,
    ..Invariant::named(
        "R3_other_vetoes_change_nothing",
        "a veto that names another round, epoch or container does not change the owner's state",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    match &record.what {
        Fact::Veto { container, round, counted: true, .. } if !is_countable(before, record, container, *round) => {
            Err(format!("a veto of round {round} of {container} counts"))
        }
        Fact::Closed { intent, end: IntentEnd::Vetoed { by }, .. } => {
            let open = before.container(record, intent.container.number).and_then(|c| c.round.as_ref());
            let counted: BTreeMap<_, _> = open.map(|r| r.vetoes.clone()).unwrap_or_default();
            let told: BTreeMap<_, _> = by.iter().cloned().collect();
            if told == counted {
                Ok(())
            } else {
                Err(format!("{intent} ends as vetoed by {told:?}, but the counted vetoes were {counted:?}"))
            }
        }
        _ => Ok(()),
    }
}

/// The step itself: one whose veto did not count leaves the node as it was.
fn look(_: &Ledger, glance: &Glance<'_>) -> Checked {
    let Some((before, Input::VetoReceived { container, round, .. }, after)) = &glance.step else { return Ok(()) };
    let open = before.containers().find(|c| c.id == *container).and_then(|c| c.container.intent.as_ref());
    let named = open.is_some_and(|intent| intent.round == *round);
    if !named && before != after {
        Err(format!("a veto of round {round} of {container} changed the node"))
    } else {
        Ok(())
    }
}
