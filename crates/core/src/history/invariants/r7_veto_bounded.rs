//! R7_veto_bounded

use super::{Checked, FromRecords, Invariant};
use crate::container::Cause;
use crate::history::{Fact, Glance, Ledger, Record};
use crate::time::MS;

pub(super) const INVARIANT: Invariant = Invariant {
    told: FromRecords::AllBut("that an unused container is eventually removed"),
    guards: &[("a fourth round in a row opened", is_fourth)],
    observe,
    at_rest,
    ..Invariant::named(
        "R7_veto_bounded",
        "after three rounds in a row are cancelled without a run, the fourth has the last word; for an idle container \
         all four end within a time bound, and an unused container is eventually removed; the rounds of a drain \
         or an offer end with its deadline instead",
    )
};

const MOST_IN_VAIN: u32 = 3;
const OPEN_AT_ONCE: u64 = 8;

fn observe(before: &Ledger, record: &Record) -> Checked {
    if let Some(life) = before.after_last_step(record)
        && let Some((number, container)) = life.containers.iter().find(|(_, c)| c.in_vain > MOST_IN_VAIN)
    {
        return Err(format!("{} rounds of container {number} were cancelled in vain", container.in_vain));
    }
    let Fact::Opened { intent, window_us, last_word, cause, .. } = &record.what else { return Ok(()) };
    let container = before.container(record, intent.container.number);
    if let (Some(life), Some(since)) = (before.life(record), container.and_then(|c| c.rounds_since.0))
        && *cause == Cause::Idle
    {
        // The gossip ring has limited places. Further removals wait for a window to close.
        let (within_us, ahead) = (life.premises.rounds_within_us, life.containers.len() as u64 / OPEN_AT_ONCE);
        let took_us = (record.at + *window_us).since(since);
        if within_us > 0 && took_us > within_us + ahead * window_us + before.late_us {
            return Err(format!(
                "{intent} closes {} ms after the first round; the limit is {} ms",
                took_us / MS,
                within_us / MS
            ));
        }
    }
    match container {
        _ if cause.asks_heir() => Ok(()),
        Some(c) if (c.cancelled >= MOST_IN_VAIN || cause.insists()) != *last_word => {
            Err(format!("{intent} has the last word: {last_word}, after {} cancelled rounds", c.cancelled))
        }
        _ => Ok(()),
    }
}

fn at_rest(ledger: &Ledger, glance: &Glance<'_>) -> Checked {
    if let Some((id, container)) = ledger.containers().next() {
        return Err(format!("{id} is still {}", container.state));
    }
    match glance.nodes.iter().flat_map(|(node, _)| node.containers()).next() {
        Some(view) => Err(format!("{} is still {}", view.id, view.container.state())),
        None => Ok(()),
    }
}

fn is_fourth(before: &Ledger, record: &Record) -> bool {
    let Fact::Opened { intent, .. } = &record.what else { return false };
    before.container(record, intent.container.number).is_some_and(|there| there.cancelled >= MOST_IN_VAIN)
}
