//! The streams that pass through a node, and when each has to end.

use std::collections::BTreeMap;

use crate::config::{Config, STREAM_REPORTS_US};
use crate::ids::StreamId;
use crate::output::Cut;
use crate::time::Time;

/// Each stream has a slot, which bounds their number.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Streams(BTreeMap<StreamId, Stream>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum StreamKind {
    /// Its client opens it again after a cut.
    Endless,
    Transfer,
    /// Its caller watches it, and can't take it up again.
    Command,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Stream {
    began_at: Time,
    moved_at: Time,
    kind: StreamKind,
    grace_ends: Option<Time>,
    timer: Option<Time>,
}

impl Streams {
    pub(crate) fn ids(&self) -> impl Iterator<Item = StreamId> {
        self.0.keys().copied()
    }

    pub(crate) fn add(&mut self, id: StreamId, kind: StreamKind, now: Time) {
        self.0.insert(id, Stream { began_at: now, moved_at: now, kind, grace_ends: None, timer: None });
    }

    /// Returns when the stream's timer would have fired.
    pub(crate) fn remove(&mut self, id: StreamId) -> Option<Time> {
        self.0.remove(&id)?.timer
    }

    /// Returns false if there is no such stream.
    pub(crate) fn note_move(&mut self, id: StreamId, kind: StreamKind, now: Time) -> bool {
        let Some(stream) = self.0.get_mut(&id) else { return false };
        stream.moved_at = now;
        stream.kind = kind;
        true
    }

    pub(crate) fn is_transfer_that_moved(&self, id: StreamId, since: Time) -> bool {
        self.0.get(&id).is_some_and(|stream| stream.kind == StreamKind::Transfer && stream.moved_at >= since)
    }

    /// A grace that has begun is never extended. `None` calls it off.
    pub(crate) fn set_grace(&mut self, id: StreamId, ends: Option<Time>) {
        if let Some(stream) = self.0.get_mut(&id) {
            stream.grace_ends = ends.map(|at| at.min(stream.grace_ends.unwrap_or(at)));
        }
    }

    /// When the stream has to end, and why.
    pub(crate) fn end(&self, id: StreamId, cfg: &Config) -> Option<(Time, Cut)> {
        let stream = self.0.get(&id)?;
        let idle = (stream.moved_at + cfg.stream_idle_us + STREAM_REPORTS_US, Cut::Idle);
        let old = (stream.kind != StreamKind::Command).then_some((stream.began_at + cfg.stream_max_age_us, Cut::Age));
        [idle].into_iter().chain(old).chain(stream.grace_ends.map(|at| (at, Cut::Grace))).min_by_key(|(at, _)| *at)
    }

    /// Returns when the stream's earlier timer would have fired.
    pub(crate) fn set_timer(&mut self, id: StreamId, at: Time) -> Option<Time> {
        self.0.get_mut(&id)?.timer.replace(at)
    }
}
