//! A4_every_request_answered

use super::{Checked, FromRecords, Invariant};
use crate::history::{Fact, Glance, Ledger, Record};
use crate::ids::ActivationId;
use crate::time::MS;

pub(super) const INVARIANT: Invariant = Invariant {
    told: FromRecords::AllBut("that each activation has an end at all"),
    guards: &[("an activation ended", |_, record| matches!(record.what, Fact::Ended { .. }))],
    observe,
    at_rest,
    ..Invariant::named(
        "A4_every_request_answered",
        "each activation ends exactly once, within the wait limit and timeout of three attempts, unless its origin \
         goes down or a backup takes it over; the limit grows by the start timeout if its code is loading, and a stream \
         has none",
    )
};

/// The first run of an idempotent action, and as many more as may follow it.
const MOST_RUNS: u64 = 3;

fn observe(before: &Ledger, record: &Record) -> Checked {
    let Fact::Ended { activation, end } = &record.what else { return Ok(()) };
    if before.taken_over.contains(activation) {
        return Ok(());
    }
    match before.activations.get(activation).and_then(|a| a.end) {
        Some(first) => Err(format!("{activation} ended as {first:?} and ends as {end:?}")),
        None => in_time(before, record, *activation),
    }
}

fn in_time(before: &Ledger, record: &Record, id: ActivationId) -> Checked {
    let promised = before.promises.contains_key(&id);
    let wait_us = before.life(record).map_or(0, |life| match promised {
        true => life.premises.max_promise_wait_us,
        false => life.premises.max_wait_us,
    });
    let (asked_at, timeout_us) = before.activations.get(&id).map(|a| a.asked.0).unwrap_or_default();
    let longest_us = MOST_RUNS * (wait_us + timeout_us + before.late_us);
    let took_us = record.at.since(asked_at);
    if wait_us > 0 && timeout_us > 0 && took_us > longest_us {
        return Err(format!("{id} ends after {} ms; the limit is {} ms", took_us / MS, longest_us / MS));
    }
    Ok(())
}

fn at_rest(ledger: &Ledger, glance: &Glance<'_>) -> Checked {
    let open = |a: &&ActivationId| {
        !ledger.taken_over.contains(a)
            && ledger.activations.get(a).is_some_and(|a| a.origin.is_some() && a.end.is_none() && !a.orphaned)
    };
    if let Some(id) = ledger.activations.keys().find(open) {
        return Err(format!("{id} has no end"));
    }
    for (node, _) in &glance.nodes {
        let known = ledger.activations.keys().find(|id| node.knows_activation(**id));
        if node.activations().queued() > 0 || known.is_some() {
            return Err(format!(
                "{:?} still has {} queued activations and tracks {known:?}",
                node.id(),
                node.activations().queued()
            ));
        }
    }
    Ok(())
}
