//! A1_started_at_most_once

use super::{Checked, Invariant};
use crate::history::{Fact, Ledger, Record};
use crate::output::Attempt;

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[
        ("a run's request came again", |_, record| matches!(record.what, Fact::RunJoined { .. })),
        ("an activation was submitted again", is_submitted_again),
        ("a run was refused", |_, record| matches!(record.what, Fact::RunRefused { .. })),
    ],
    observe,
    ..Invariant::named(
        "A1_started_at_most_once",
        "an activation starts at most once in the whole mesh; an idempotent one starts at most once per attempt, and \
         at most three times",
    )
};

/// An idempotent activation has as many attempts at most.
const MOST_ATTEMPTS: u32 = 3;

fn observe(before: &Ledger, record: &Record) -> Checked {
    if let Fact::Entered { run, .. } = &record.what {
        let attempt = before.life(record).and_then(|life| life.attempts.get(run));
        return attempt.map_or(Ok(()), |attempt| enters_once(before, *attempt));
    }
    let Fact::RunBegan { run, attempt, .. } = &record.what else { return Ok(()) };
    if before.life(record).is_some_and(|life| life.attempts.contains_key(run)) {
        return Err(format!("{run:?} begins twice"));
    }
    let id = attempt.activation;
    let Some(known) = before.activations.get(&id).filter(|_| !before.taken_over.contains(&id)) else { return Ok(()) };
    let all: u32 = known.begun.values().sum();
    if known.origin.is_some() && !known.idempotent && all > 0 {
        return Err(format!("{id} begins at {} after it began {all} times", record.node));
    }
    if known.begun.get(&attempt.attempt).is_some_and(|begun| *begun > 0) {
        return Err(format!("attempt {} of {id} begins again at {}", attempt.attempt, record.node));
    }
    if all >= MOST_ATTEMPTS { Err(format!("{id} begins after it began {all} times")) } else { Ok(()) }
}

/// After a takeover the former origin may still bind the activation to a slot, but must not dispatch it.
fn enters_once(before: &Ledger, entering: Attempt) -> Checked {
    let id = entering.activation;
    let Some(known) = before.activations.get(&id).filter(|_| before.taken_over.contains(&id)) else { return Ok(()) };
    let mut rivals = known.begun.iter().filter(|(attempt, _)| !known.idempotent || **attempt == entering.attempt);
    if rivals.any(|(attempt, begun)| *begun as usize > before.runs_outside(Attempt { attempt: *attempt, ..entering })) {
        return Err(format!("{id} was taken over, and enters a container for the second time"));
    }
    Ok(())
}

fn is_submitted_again(before: &Ledger, record: &Record) -> bool {
    let Fact::Invoked { activation, .. } = &record.what else { return false };
    before.activations.contains_key(activation)
}
