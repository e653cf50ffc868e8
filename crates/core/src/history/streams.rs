//! The checker's account of the streams in a node's containers, and of why each has to end.

use std::collections::BTreeMap;

use super::ledger::{Activation, Life};
use super::{Fact, Ledger, Record};
use crate::aside::Aside;
use crate::container::Lifecycle;
use crate::ids::ActivationId;
use crate::time::{Micros, SECOND, Time};

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Stream {
    pub(super) container: u64,
    activation: ActivationId,
    /// Set while its container retires or gives way.
    pub(super) grace_ends: Option<Time>,
    pub(super) since_cut: Aside<Option<Stopwatch>>,
    /// Nodes have no common clock, so this starts at the owner's first record after the origin's.
    pub(super) since_abandoned: Aside<Option<Stopwatch>>,
}

/// The time that a node has had for something. A node without a record for a second may have stood still, so the
/// lateness that the judge allows is taken off each such gap. A busy node gets none.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stopwatch {
    read_at: Time,
    pub(super) shows_us: Micros,
}

impl Stopwatch {
    fn started(at: Time) -> Self {
        Self { read_at: at, shows_us: 0 }
    }

    pub(super) fn read(self, at: Time, late_us: Micros) -> Self {
        let gap_us = at.since(self.read_at);
        let excused_us = gap_us.saturating_sub(SECOND).min(late_us);
        Self { read_at: self.read_at.max(at), shows_us: self.shows_us + gap_us - excused_us }
    }
}

impl Stream {
    /// Whether its origin has given it up, or has restarted.
    pub(super) fn is_abandoned(&self, activations: &BTreeMap<ActivationId, Activation>) -> bool {
        activations.get(&self.activation).is_some_and(|activation| activation.end.is_some() || activation.orphaned)
    }
}

impl Ledger {
    pub(super) fn stream_ended_by(&self, record: &Record) -> Option<&Stream> {
        let Fact::RunEnded { run, .. } = &record.what else { return None };
        self.life(record)?.streams.get(run)
    }
}

impl Life {
    /// Applies a record that has been applied to its container.
    pub(super) fn apply_to_streams(
        &mut self,
        record: &Record,
        activations: &BTreeMap<ActivationId, Activation>,
        late_us: Micros,
    ) {
        if let Fact::RunStreams { container, run } = record.what
            && let Some(attempt) = self.attempts.get(&run)
        {
            let (grace_ends, since_cut, since_abandoned) = Default::default();
            self.streams.insert(
                run,
                Stream { container, activation: attempt.activation, grace_ends, since_cut, since_abandoned },
            );
        }
        self.streams.retain(|run, stream| {
            let Some(container) = self.containers.get(&stream.container) else { return false };
            if container.state == Lifecycle::Retiring || container.round.as_ref().is_some_and(|round| round.gives_way) {
                stream.grace_ends.get_or_insert(record.at + self.premises.stream_grace_us);
            } else if container.closing.is_none() {
                // The grace goes on if its round is only overtaken by another reason to go.
                stream.grace_ends = None;
            }
            let is_cut = record.what == Fact::RunCut { container: stream.container, run: *run };
            let is_abandoned = stream.is_abandoned(activations);
            for (Aside(watch), starts) in [(&mut stream.since_cut, is_cut), (&mut stream.since_abandoned, is_abandoned)]
            {
                *watch =
                    watch.map(|watch| watch.read(record.at, late_us)).or(starts.then(|| Stopwatch::started(record.at)));
            }
            container.runs.get(run).is_some_and(|run| !run.overdue)
        });
    }
}
