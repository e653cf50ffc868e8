//! R2_countable_veto_stops_commit

use super::{Checked, Invariant};
use crate::history::{Fact, Ledger, Record};
use crate::ids::ContainerId;
use crate::output::IntentEnd;

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[
        ("a veto came in time", |_, record| matches!(record.what, Fact::Veto { counted: true, .. })),
        ("a veto came in the window's last tenth", comes_at_edge),
    ],
    observe,
    ..Invariant::named(
        "R2_countable_veto_stops_commit",
        "a veto that names the open round in time, or a busy program, stops its commit, unless the round has the last word; \
         during the veto's hold no new round opens, unless an operator forces one, the owner asks for a successor, or a waiting \
         call has no other choice",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    match &record.what {
        Fact::Veto { container, round, counted: false, .. } if is_countable(before, record, container, *round) => {
            Err(format!("a veto of round {round} of {container} does not count"))
        }
        Fact::Closed { intent, end: IntentEnd::Committed, .. } => {
            let container = before.container(record, intent.container.number);
            match container.and_then(|c| c.round.as_ref()) {
                Some(round) if !round.vetoes.is_empty() => Err(format!("{intent} committed over {:?}", round.vetoes)),
                Some(round)
                    if !round.last_word
                        && !round.asks_heir
                        && container.and_then(|c| c.busy_until) > Some(record.at) =>
                {
                    Err(format!("{intent} committed while its program was busy"))
                }
                _ => Ok(()),
            }
        }
        Fact::Opened { intent, cause, .. } if !cause.insists() && !cause.asks_heir() => {
            match before.container(record, intent.container.number) {
                Some(c) if record.at < c.hold_until => {
                    Err(format!("{intent} opens while a veto holds until {:?}", c.hold_until))
                }
                _ => Ok(()),
            }
        }
        _ => Ok(()),
    }
}

/// Whether a veto arrives in time and names the open round of a container of this epoch, and that round accepts vetoes.
pub(super) fn is_countable(before: &Ledger, record: &Record, container: &ContainerId, round: u32) -> bool {
    let own = container.owner == record.node && container.epoch == record.epoch;
    let open = before.container(record, container.number).filter(|_| own).and_then(|c| c.round.as_ref());
    open.is_some_and(|r| r.number == round && !r.last_word && !r.awaits_engine && record.at < r.closes_at)
}

fn comes_at_edge(before: &Ledger, record: &Record) -> bool {
    let Fact::Veto { container, counted: true, .. } = &record.what else { return false };
    let round = before.container(record, container.number).and_then(|there| there.round.as_ref());
    round.is_some_and(|round| round.closes_at.since(record.at) <= round.window_us.0 / 10)
}
