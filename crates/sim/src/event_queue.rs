//! Scheduled events in the order of their time, then of their insertion.

use std::collections::BTreeMap;

#[derive(Clone)]
pub(crate) struct EventQueue<E> {
    events: BTreeMap<(u64, u64), E>,
    inserted: u64,
}

impl<E> EventQueue<E> {
    pub(crate) fn new() -> Self {
        Self { events: BTreeMap::new(), inserted: 0 }
    }

    pub(crate) fn push(&mut self, at: u64, event: E) {
        self.inserted += 1;
        self.events.insert((at, self.inserted), event);
    }

    /// The time of the next event, or `u64::MAX`.
    pub(crate) fn next_at(&self) -> u64 {
        self.events.first_key_value().map_or(u64::MAX, |((at, _), _)| *at)
    }

    /// Removes the next event and returns it with its sequence number.
    pub(crate) fn pop(&mut self) -> Option<(u64, E)> {
        self.events.pop_first().map(|((_, sequence), event)| (sequence, event))
    }

    /// Puts a popped event back. Events that are postponed to the same time keep their order of insertion.
    pub(crate) fn postpone(&mut self, until: u64, sequence: u64, event: E) {
        self.events.insert((until, sequence), event);
    }
}
