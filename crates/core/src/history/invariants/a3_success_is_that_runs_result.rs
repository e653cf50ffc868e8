//! A3_success_is_that_runs_result

use super::{Checked, FromRecords, Invariant};
use crate::history::{Fact, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    told: FromRecords::AllBut("which run's result a caller received"),
    guards: &[("a run's request came again", |_, record| matches!(record.what, Fact::RunJoined { .. }))],
    observe,
    ..Invariant::named(
        "A3_success_is_that_runs_result",
        "a repeated request joins only the run of the same activation and attempt",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let Fact::RunJoined { run, attempt } = &record.what else { return Ok(()) };
    match before.life(record).and_then(|life| life.attempts.get(run)) {
        Some(began) if began == attempt => Ok(()),
        began => Err(format!("{attempt:?} joins {run:?}, which is {began:?}")),
    }
}
