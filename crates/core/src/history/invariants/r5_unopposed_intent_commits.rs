//! R5_unopposed_intent_commits

use super::{Checked, Invariant};
use crate::container::Cause;
use crate::history::{Fact, Ledger, Record};
use crate::output::IntentEnd;

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[("a round stayed unopposed", |_, record| matches!(record.what, Fact::AwaitsEngine { .. }))],
    observe,
    ..Invariant::named(
        "R5_unopposed_intent_commits",
        "a round commits unless it is vetoed, the owner notices its end too late, an urgent round replaces it, or the \
         container is used, claimed for a resume, found to have a database, changes state or is handed over, or still lacks its successor; \
         an offer's round never commits",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    if let Some(life) = before.after_last_step(record) {
        for (number, container) in &life.containers {
            if let Some(closing) = &container.closing {
                return Err(format!(
                    "a round of container {number} ended as {:?} without a matching change to the container",
                    closing.end
                ));
            }
        }
    }
    let Fact::Closed { intent, end, .. } = &record.what else { return Ok(()) };
    let Some(life) = before.life(record) else { return Ok(()) };
    let Some(round) = life.containers.get(&intent.container.number).and_then(|c| c.round.as_ref()) else {
        return Err(format!("{intent} is closed and was not open"));
    };
    let late = record.at.since(round.closes_at) > life.premises.late_after_us;
    match end {
        IntentEnd::Vetoed { .. } if round.vetoes.is_empty() => Err(format!("{intent} ends by a veto that never came")),
        IntentEnd::Committed if record.at < round.closes_at => {
            Err(format!("{intent} commits before {:?}", round.closes_at))
        }
        IntentEnd::Committed if round.cause.0 == Cause::Offer => Err(format!("{intent} is an offer, and commits")),
        IntentEnd::Late if !late => Err(format!("{intent} is closed as late, but was due at {:?}", round.closes_at)),
        _ => Ok(()),
    }
}
