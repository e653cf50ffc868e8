//! L9_abandoned_stream_ends

use super::{Checked, Invariant};
use crate::history::{Ledger, Record};
use crate::time::{MS, Micros, SECOND};

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[("a stream's origin left first", |before, record| {
        before.stream_ended_by(record).is_some_and(|stream| stream.is_abandoned(&before.activations))
    })],
    needs_order: true,
    observe,
    ..Invariant::named(
        "L9_abandoned_stream_ends",
        "a stream's slot is free at most 12 s after its origin has hung up, lost the owner or restarted",
    )
};

/// A ping's patience of 5 s begins once more if anything was heard during the first. The rest is for the step.
const WITHIN_US: Micros = 12 * SECOND;

fn observe(before: &Ledger, record: &Record) -> Checked {
    for (run, stream) in before.life(record).iter().flat_map(|life| &life.streams) {
        let took_us = stream.since_abandoned.0.map_or(0, |watch| watch.read(record.at, before.late_us).shows_us);
        if took_us > WITHIN_US {
            return Err(format!(
                "run {} has a slot of container {}, {} ms after its origin left",
                run.0,
                stream.container,
                took_us / MS
            ));
        }
    }
    Ok(())
}
