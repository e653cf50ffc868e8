//! R9_retiring_container_ends

use super::{Checked, Invariant};
use crate::container::Lifecycle;
use crate::history::streams::Stream;
use crate::history::{Fact, Ledger, Record};
use crate::time::{Micros, SECOND, Time};

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[("a stream was cut for its container to go", |before, record| {
        before.stream_ended_by(record).is_some_and(|stream| stream.grace_ends.is_some() && stream.since_cut.0.is_some())
    })],
    observe,
    ..Invariant::named(
        "R9_retiring_container_ends",
        "in a container that retires or gives way, each stream is cut within stream_grace unless it gets another, and ends within 5 s of its cut; \
         a retiring container's removal begins with the end of its last lease, run and job, unless it is handed over",
    )
};

const ENDS_WITHIN_US: Micros = 5 * SECOND;

fn observe(before: &Ledger, record: &Record) -> Checked {
    let settled = before.after_last_step(record);
    for (run, stream) in before.life(record).iter().flat_map(|life| &life.streams) {
        // A step fires its timers before it takes its input, so the cut needs no allowance for lateness.
        let fired_at = matches!(record.what, Fact::RunEnded { .. }).then_some(record.at);
        if fired_at.or(settled.map(|life| life.last.0.1)).is_some_and(|at| outlasts_grace(stream, at)) {
            return Err(format!("run {} holds up container {} beyond its grace", run.0, stream.container));
        }
        if stream.since_cut.0.is_some_and(|watch| watch.read(record.at, before.late_us).shows_us > ENDS_WITHIN_US) {
            return Err(format!("run {} goes on in container {} although it was cut", run.0, stream.container));
        }
    }
    let settled_at = settled.map(|life| life.last.0.1);
    let mut containers = settled.iter().filter(|life| !life.hands_over).flat_map(|life| &life.containers);
    match containers.find(|(_, container)| {
        container.state == Lifecycle::Retiring && container.taken() == 0 && container.busy_until <= settled_at
    }) {
        Some((number, _)) => Err(format!("container {number} has retired, and its removal does not begin")),
        None => Ok(()),
    }
}

fn outlasts_grace(stream: &Stream, at: Time) -> bool {
    stream.since_cut.0.is_none() && stream.grace_ends.is_some_and(|end| end <= at)
}
